"""PostgreSQL in a swarm keeps its rows while its node is drained."""

import pytest

from tests.crash.bank import POSTGRES
from tests.crash.stack import PACKAGES, image_archive
from tests.support.services import running, tasks
from tests.support.swarm import node_id, running_hosts

pytestmark = [pytest.mark.root, pytest.mark.long]
WRITER = """
until psql -qc 'create table if not exists orders (id serial)'; do sleep 1; done
for attempt in $(seq 2000); do psql -qAtc 'insert into orders default values returning id' 2>/dev/null; sleep 0.2; done
"""


def test_a_drain_and_a_return_of_the_databases_node_lose_no_row() -> None:
    if not (PACKAGES / "layer.tar").exists():
        pytest.skip("no image with PostgreSQL: run scripts/fetch-tools.sh")
    with running_hosts(3, named=True) as hosts:
        manager, *workers = hosts.engines
        for engine in hosts.engines:
            engine.post("/images/load?quiet=1", image_archive())
        hosts.make_swarm(1)
        manager.cli("network", "create", "-d", "overlay", "shop")
        create = ("service", "create", "-d", "--no-resolve-image", "--network=shop", "--user=nobody")
        database = ("--name=db", "-e", "PGDATA=/tmp/db", "--mount=src=data,dst=/tmp", "--constraint=node.role==worker")
        created = manager.cli(*create, *database, "--stop-signal=SIGINT", "shop", "sh", "-ec", POSTGRES)
        assert "ishmael.volumes=disposable" in created.stderr
        variables = ("-ePGHOST=db", "-ePGDATABASE=postgres", "-ePGCONNECT_TIMEOUT=2")
        manager.cli(*create, "--name=app", *variables, "--constraint=node.role==manager", "shop", "sh", "-c", WRITER)

        def acknowledged() -> list[str]:
            return manager.out("service", "logs", "--raw", "app").split()

        manager.wait_for(lambda: len(acknowledged()) >= 5, 120)
        (first,) = running(manager, "db", 1)
        home, other = sorted(workers, key=lambda worker: node_id(worker) != first["NodeID"])
        manager.cli("node", "update", "--availability=drain", home.hostname)
        manager.wait_for(lambda: not tasks(manager, "db", "running") and tasks(manager, "db", "pending"), 60)
        waiting = f"waiting for node {home.hostname}, which has the volume data"
        assert waiting in manager.out("service", "ps", "--no-trunc", "db")
        explanation = " ".join(manager.replay("why", "db").stdout.split())
        assert waiting in explanation
        assert "ishmael.volumes=disposable" in explanation

        before = len(acknowledged())
        manager.cli("node", "update", "--availability=active", home.hostname)
        manager.wait_for(lambda: len(acknowledged()) >= before + 5, 120)
        (second,) = running(manager, "db", 1)
        written = acknowledged()
        rows = manager.out("exec", second["ID"], "psql", "-h", "/tmp", "postgres", "-Atc", "select id from orders")
        assert set(written) <= set(rows.split())
        assert len(set(written)) == len(written)
        assert other.out("volume", "ls", "-q") == ""
