"""The queries of docs/guides/auditing.md run on a real engine."""

import base64
import json
import re
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.guides import DOCS

pytestmark = [pytest.mark.root, pytest.mark.slow]
PAGE = DOCS / "guides/auditing.md"
OTHER_QUERIES = (
    """select c.name, count(*) as failures, sum(runs.oom_killed) as out_of_memory
       from runs join containers c on c.id = runs.container_id
       where runs.exit_code != 0 and runs.ended_by is null group by c.name""",
    """select c.name, c.image, i.origin, i.added_at, r.person
       from containers c join images i on i.id = c.image_id left join requests r on r.id = i.added_by
       where c.status = 'running'""",
    "select started_at, names, steps, cached_steps, status from builds",
    "select service, slot, node, error from tasks where state in ('failed', 'rejected')",
)
"""They cover the tables for which the page has no example."""


def query(engine: Engine, statement: str) -> list[dict[str, object]]:
    return json.loads(engine.replay("sql", statement, "--json").stdout)


def test_every_query_of_the_guide_finds_rows(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN touch /built\n")
    engine.cli("build", "-t", "audited", str(tmp_path))
    for name in ("stays", "goes"):
        engine.cli("run", "-d", "--name", name, "-v", f"{tmp_path}:/host", "audited", "sleep", "1000")
    engine.cli("exec", "goes", "true")
    engine.cli("kill", "goes")
    engine.cli("create", "--name", "stays", "busybox", check=False)
    engine.cli("swarm", "init", "--advertise-addr", "127.0.0.1")
    engine.cli("service", "create", "-d", "--no-resolve-image", "--restart-condition", "none", "busybox", "false")
    engine.wait_for(lambda: query(engine, "select 1 from tasks where state = 'failed'"))

    statements = re.findall(r"(?s)```sql\n(.*?)```", PAGE.read_text())
    assert statements
    for statement in (*statements, *OTHER_QUERIES):
        assert query(engine, statement), statement
    built = query(engine, "select i.names, b.status from images i join builds b on b.id = i.build_id")
    assert built == [{"names": '["audited:latest"]', "status": "finished"}]
    assert query(engine, "pragma foreign_key_check") == []
    engine.cli("swarm", "leave", "--force")
    engine.cli("rm", "-f", "stays", "goes")
    engine.cli("rmi", "audited")


def test_the_export_has_no_secret(engine: Engine, tmp_path: Path) -> None:
    credentials = base64.urlsafe_b64encode(b'{"username": "carol", "password": "hunter2-registry"}').decode()
    registry_auth = {"X-Registry-Auth": credentials}
    health_check = ("--health-cmd", "echo $PASSWORD; false", "--health-interval", "100ms", "--health-retries", "1")
    engine.cli("run", "-d", "--name", "db", "-e", "PASSWORD=hunter2-env", *health_check, "busybox", "sleep", "1000")
    engine.cli("exec", "-e", "TOKEN=hunter2-exec-env", "db", "echo", "hunter2-exec-argument")
    engine.request("POST", "/images/create?fromImage=127.0.0.1:1/private&tag=latest", **registry_auth)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nARG TOKEN\nRUN env\n")
    engine.cli("build", "--build-arg", "TOKEN=hunter2-build", "-t", "private", str(tmp_path))
    engine.cli("swarm", "init", "--advertise-addr", "127.0.0.1")
    (tmp_path / "secret").write_text("hunter2-secret")
    engine.cli("secret", "create", "password", str(tmp_path / "secret"))
    service = {
        "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Env": ["PASSWORD=hunter2-service"]}},
    }
    assert engine.request("POST", "/services/create", service, **registry_auth)[0] == 201
    engine.wait_for(lambda: engine.json("/containers/db/json")["State"]["Health"]["Status"] == "unhealthy")

    engine.replay("export", "--sqlite", str(tmp_path / "audit.db"))
    exported = (tmp_path / "audit.db").read_bytes()
    for event_name in (b"exec.created", b"transfer.failed", b"build.finished", b"secret.created", b"service.created"):
        assert event_name in exported
    for secret in (b"hunter2", base64.b64encode(b"hunter")[:8], credentials.encode(), b"SWMTKN"):
        assert secret not in exported
    engine.cli("swarm", "leave", "--force")
    engine.cli("rm", "-f", "db")
    engine.cli("rmi", "private")
