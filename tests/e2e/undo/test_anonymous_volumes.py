"""Which volumes are removed with a container, and which of those `docker undo` brings back."""

import pytest

from tests.support.engine import Engine, running_engine

pytestmark = pytest.mark.root


def write_to_anonymous_volume(engine: Engine, container: str, *mount: str) -> str:
    """Run a container that writes `/data/f`, and return the name of its volume."""
    engine.cli("run", "--name", container, *mount, "busybox", "sh", "-c", "echo precious >/data/f")
    return str(engine.json(f"/containers/{container}/json")["Mounts"][0]["Name"])


def read(engine: Engine, volume: str) -> str:
    return engine.out("run", "--rm", "-v", f"{volume}:/data:ro", "busybox", "cat", "/data/f")


def exists(engine: Engine, volume: str) -> bool:
    return engine.request("GET", f"/volumes/{volume}")[0] == 200


def test_an_orphaned_anonymous_volume_survives_containers_that_mount_it_by_name(engine: Engine) -> None:
    volume = write_to_anonymous_volume(engine, "old", "-v", "/data")
    engine.cli("rm", "old")
    assert read(engine, volume) == "precious"
    engine.cli("create", "--name=named", f"--mount=src={volume},dst=/data", "busybox", "true")
    engine.cli("create", "--name=heir", "--volumes-from=named", "busybox", "true")
    engine.cli("rm", "-v", "named")
    engine.cli("rm", "-v", "heir")
    assert read(engine, volume) == "precious"


def test_undo_keeps_an_inherited_volume_that_is_removed_automatically(engine: Engine) -> None:
    volume = write_to_anonymous_volume(engine, "old", "-v", "/data")
    engine.cli("create", "--rm", "--name=heir", "--volumes-from=old", "busybox", "true")
    engine.cli("rm", "-v", "old")
    engine.cli("start", "--attach", "heir")
    engine.wait_for(lambda: not exists(engine, volume))
    assert f"volume {volume[:12]}" in engine.out("undo")
    assert read(engine, volume) == "precious"


def test_a_volume_of_an_inherited_mount_option_stays_until_the_first_start(engine: Engine) -> None:
    volume = write_to_anonymous_volume(engine, "old", "--mount=dst=/data")
    engine.cli("create", "--name=heir", "--volumes-from=old", "busybox", "true")
    engine.cli("rm", "old")
    engine.cli("rm", "-v", "heir")
    assert read(engine, volume) == "precious"


@pytest.mark.slow
def test_the_volume_of_a_task_outlives_the_swarm() -> None:
    with running_engine() as engine:
        engine.add_uplink()
        engine.cli("swarm", "init")
        options = ("--detach", "--no-resolve-image", "--stop-signal=KILL", "--mount=dst=/data")
        engine.cli("service", "create", *options, "busybox", "sleep", "1000")
        (task,) = engine.wait_for(lambda: engine.json("/containers/json"))
        engine.cli("swarm", "leave", "--force")
        engine.wait_for(lambda: not engine.json("/containers/json?all=1"))
        assert exists(engine, task["Mounts"][0]["Name"])


def test_a_prune_leaves_volumes_with_options(engine: Engine) -> None:
    volume = engine.out("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs")
    engine.post('/volumes/prune?filters={"all":["true"]}')
    assert exists(engine, volume)
