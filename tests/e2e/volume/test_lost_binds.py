"""A restart policy does not start a container on an empty folder in the place of its data."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine, run_ishmaeld, running_engine
from tests.support.storage.host_mounts import mounted

pytestmark = [pytest.mark.root, pytest.mark.core]
ADD_A_ROW = ("busybox", "sh", "-c", "echo row >>/data/rows; exec sleep 1000")


@pytest.fixture
def engine() -> Iterator[Engine]:
    with running_engine("--live-restore=false", "--default-stop-timeout=0") as engine:
        yield engine


def running(engine: Engine) -> set[str]:
    return set(engine.out("ps", "--filter=status=running", "--format={{.Names}}").split())


def waiting(engine: Engine) -> set[str]:
    conditions = json.loads(engine.request("GET", "/health")[1])["Conditions"]
    return {condition["Subject"] for condition in conditions if condition["Kind"] == "bind"}


def test_a_boot_without_a_disk_starts_nothing_on_its_folders_until_it_is_mounted(
    engine: Engine, tmp_path: Path
) -> None:
    disk, mount_point = tmp_path / "disk", tmp_path / "mnt"
    for folder in (disk, mount_point):
        folder.mkdir()
    (tmp_path / "link").symlink_to(mount_point)
    sources = {"top": mount_point, "below": mount_point / "a/b", "linked": tmp_path / "link/c", "volume": "bound"}
    with mounted("--bind", disk, mount_point):
        engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={mount_point}", "bound")
        for name, source in (sources | {"other": tmp_path / "other"}).items():
            engine.cli("run", "-d", "--name", name, "--restart=always", "-v", f"{source}:/data", *ADD_A_ROW)
        engine.wait_for((disk / "a/b/rows").exists)
        engine.stop()
    engine.start()
    engine.wait_for(lambda: waiting(engine) == set(sources))
    assert (running(engine), list(mount_point.iterdir())) == ({"other"}, [])
    assert f"below waits for {mount_point}/a/b" in engine.cli("info").stderr
    assert f"top waits for {mount_point}" in run_ishmaeld("doctor", *engine.arguments).stdout
    # During each new attempt, the answer is only that the container is being started.
    engine.wait_for(lambda: f"when it was on the mount {mount_point}" in engine.replay("why", "top").stdout)

    with mounted("--bind", disk, mount_point):
        engine.wait_for(lambda: running(engine) == {*sources, "other"} and not waiting(engine), 90)
        engine.wait_for(lambda: (disk / "a/b/rows").read_text() == "row\nrow\n")
        engine.cli("rm", "--force", *sources)


def test_files_that_a_start_without_the_disk_has_left_do_not_pass_for_the_data(engine: Engine, tmp_path: Path) -> None:
    disk, mount_point = tmp_path / "disk", tmp_path / "mnt"
    for folder in (disk, mount_point):
        folder.mkdir()
    with mounted("--bind", disk, mount_point):
        for name, source in (("db", mount_point / "db"), ("files", mount_point)):
            engine.cli("run", "-d", "--name", name, "--restart=always", "-v", f"{source}:/data", *ADD_A_ROW)
        engine.stop()
    engine.start()
    engine.cli("start", "db")
    engine.wait_for((mount_point / "db/rows").exists)
    with mounted("--bind", disk, mount_point):
        engine.wait_for(lambda: running(engine) == {"db", "files"} and waiting(engine) == {"db"}, 90)
        advice = engine.cli("info").stderr.partition(f"from before {mount_point} was mounted")[2].split("`")[1]
        engine.cli(*advice.split()[1:])
        engine.wait_for(lambda: not waiting(engine))
        engine.stop()
    engine.start()
    engine.wait_for(lambda: waiting(engine) == {"db", "files"})
    assert (running(engine), (mount_point / "db/rows").read_text()) == (set(), "row\n")
    assert not (mount_point / "rows").exists()


def test_a_start_by_hand_goes_on_and_so_do_folders_that_a_boot_empties(engine: Engine, tmp_path: Path) -> None:
    memory = tmp_path / "memory"
    memory.mkdir()
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
        sources = {"moved": tmp_path / "data", "emptied": tmp_path / "cache", "tmp": Path(temporary, "cache")}
        with mounted("-t", "tmpfs", "tmpfs", memory):
            for name, source in (sources | {"memory": memory / "cache"}).items():
                engine.cli("run", "-d", "--name", name, "--restart=unless-stopped", "-v", f"{source}:/data", *ADD_A_ROW)
                engine.wait_for((source / "rows").exists)
            engine.stop()
        for name in ("moved", "tmp"):
            sources[name].rename(sources[name].with_name("elsewhere"))
        (sources["emptied"] / "rows").unlink()
        with mounted("-t", "tmpfs", "tmpfs", memory):
            engine.start()
            engine.wait_for(lambda: waiting(engine) == {"moved"} and running(engine) == {"emptied", "tmp", "memory"})
            assert not sources["moved"].exists()
            engine.cli("start", "moved")
            engine.wait_for(lambda: (sources["moved"] / "rows").exists() and not waiting(engine))
