"""This engine can open the data root of every release: its log, archive, views, keys, images, containers and swarm.

roots/__main__.py says what such a root contains.
"""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.daemon.roots.stored import ROOT_WITH_NAMES_IN_IMAGES, tags, unpack
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.real_processes]
ROOTS = sorted((Path(__file__).parent / "roots").glob("*.tar.xz"))


@pytest.fixture(scope="module", params=ROOTS, ids=lambda root: root.name.removesuffix(".tar.xz"))
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    engine = Engine()
    try:
        engine.data_root.mkdir(parents=True)
        unpack(request.param, engine)
        engine.add_uplink()
        engine.start()
        yield engine
    except BaseException:
        print(engine.log_tails())
        raise
    finally:
        engine.close()


def test_all_objects_survive_an_upgrade(engine: Engine) -> None:
    """In the data root that a release wrote."""
    output = engine.out("ps", "-a", "--format", "{{.Names}} {{.Image}} {{.Status}}").splitlines()
    assert [line.split()[:3] for line in output] == [
        ["waiting", "hello:1", "Created"],
        ["greeter", "hello:1", "Exited"],
    ]
    assert tags(engine) == ["greeter:latest", "hello:1"]
    assert engine.json("/networks/site")["IPAM"]["Config"][0]["Subnet"] == "10.77.0.0/24"
    assert engine.out("volume", "ls", "-q") == "data"


@pytest.mark.slow
@pytest.mark.skipif(os.uname().machine != "x86_64", reason="has the numbers and instructions of x86")
def test_an_existing_container_runs_unchanged_after_an_upgrade(engine: Engine) -> None:
    assert "PASSWORD=secret" in engine.json("/containers/greeter/json")["Config"]["Env"]
    before = engine.out("logs", "greeter").count("hello")
    started = engine.cli("start", "-a", "greeter", check=False)
    assert (started.returncode, started.stdout) == (3, "hello\n")
    assert engine.out("logs", "greeter").count("hello") == before + 1


@pytest.mark.slow
def test_the_old_history_can_be_explained_and_verified_after_an_upgrade(engine: Engine) -> None:
    assert "its own program ended with exit code 3" in engine.replay("why", "greeter").stdout
    assert "created as 'greeter' from hello:1" in engine.replay("why", "--all", "greeter").stdout
    verified = engine.replay("verify")
    assert (verified.returncode, verified.stdout.partition(":")[0]) == (0, "intact"), verified.stdout + verified.stderr


@pytest.mark.slow
def test_an_existing_swarm_runs_tasks_after_an_upgrade(engine: Engine) -> None:
    engine.wait_for(lambda: engine.cli("node", "ls", "--format", "{{.Status}}", check=False).stdout == "Ready\n")
    assert engine.out("secret", "ls", "--format", "{{.Name}}") == "token"
    assert "a setting" in engine.out("config", "inspect", "--pretty", "settings")
    engine.cli("service", "scale", "--detach", "greeters=1")
    engine.wait_for(lambda: "non-zero exit (3)" in engine.out("service", "ps", "--no-trunc", "greeters"))


@pytest.mark.slow
def test_old_names_of_images_can_be_moved_removed_and_restored(engine: Engine) -> None:
    greeter, hello = (engine.json(f"/images/{name}/json")["Id"] for name in ("greeter", "hello:1"))
    install_cli_plugins(engine)
    engine.cli("rmi", "greeter")
    engine.cli("undo")
    engine.cli("tag", "greeter", "hello:1")
    engine.cli("rmi", "hello:1")
    engine.restart()
    assert [tag for tag in tags(engine) if tag != "<none>:<none>"] == ["greeter:latest"]
    assert engine.json("/images/greeter/json")["Id"] == greeter
    engine.cli("tag", hello, "hello:1")
    engine.cli("tag", "greeter", "copy")
    assert "copy:latest" in engine.replay("why", "copy").stdout
    assert "Image hello:1 exists" in engine.replay("why", "hello:1").stdout


@pytest.mark.slow
def test_old_names_of_images_are_served_from_a_log_that_is_read_only() -> None:
    with contextlib.closing(Engine()) as engine:
        engine.data_root.mkdir(parents=True)
        unpack(ROOT_WITH_NAMES_IN_IMAGES, engine)
        (engine.data_root / "views.db").unlink(missing_ok=True)
        with contextlib.closing(sqlite3.connect(engine.data_root / "events.db")) as database, database:
            database.execute("UPDATE stored_events SET state=x'00' WHERE rowid=(SELECT max(rowid) FROM stored_events)")
        engine.start()
        assert engine.request("POST", "/images/greeter/tag?repo=other")[0] == 503
        assert tags(engine) == ["greeter:latest", "hello:1"]
