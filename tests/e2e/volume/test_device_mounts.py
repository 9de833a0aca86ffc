"""Volumes with a device on the engine's host are mounted only while they are in use."""

import subprocess
from pathlib import Path

import pytest

from engine.drivers.linux.host.user_paths import mount_points
from tests.support.engine import Engine, running_engine

pytestmark = pytest.mark.root
FOREVER = ("busybox", "sleep", "1000")
SCRATCH = ("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "scratch")


def place(engine: Engine, name: str = "scratch") -> str:
    return str(Path(engine.json(f"/volumes/{name}")["Mountpoint"]).resolve())


def is_mounted(engine: Engine, name: str = "scratch") -> bool:
    return place(engine, name) in mount_points()


def gone(engine: Engine, name: str = "scratch") -> None:
    engine.wait_for(lambda: not is_mounted(engine, name))


@pytest.mark.slow
def test_a_volume_is_mounted_from_its_first_use_to_its_last(engine: Engine) -> None:
    engine.cli(*SCRATCH)
    assert not is_mounted(engine)
    for name in ("one", "two"):
        engine.cli("run", "-d", "--name", name, "-v", "scratch:/s", *FOREVER)
    engine.cli("exec", "one", "touch", "/s/kept")
    engine.cli("rm", "-f", "one")
    engine.cli("run", "--rm", "-v", "scratch:/s", "busybox", "true")
    failed = engine.cli("run", "--rm", "-v", "scratch:/s", "busybox", "/nothing", check=False)
    assert failed.returncode == 127
    assert engine.out("exec", "two", "ls", "/s") == "kept"
    assert is_mounted(engine)
    engine.cli("stop", "-t", "0", "two")
    gone(engine)
    engine.cli("start", "two")
    assert engine.out("exec", "two", "ls", "/s") == "", "a tmpfs anew"
    engine.cli("kill", "two")
    gone(engine)


def test_a_start_that_fails_leaves_no_mount(engine: Engine) -> None:
    engine.cli(*SCRATCH)
    assert engine.cli("run", "--name", "bad", "-v", "scratch:/s", "busybox", "/nothing", check=False).returncode == 127
    gone(engine)


def test_cp_on_a_stopped_container_sees_its_volumes(engine: Engine, tmp_path: Path) -> None:
    """`docker cp` mounts a bind with options while it reads."""
    (tmp_path / "file").write_text("of the device\n")
    bind = ("-o", "type=none", "-o", "o=bind", "-o", f"device={tmp_path}")
    engine.cli("volume", "create", *bind, "here")
    engine.cli("create", "--name", "still", "-v", "here:/h", *FOREVER)
    engine.cli("cp", "still:/h/file", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_text() == "of the device\n"
    engine.cli("cp", str(tmp_path / "copy"), "still:/h/back")
    assert (tmp_path / "back").read_text() == "of the device\n"
    gone(engine, "here")
    assert engine.cli("cp", "still:/h/none", str(tmp_path), check=False).returncode
    gone(engine, "here")


@pytest.mark.slow
def test_volumes_of_containers_that_exited_while_the_engine_was_down_are_unmounted_at_its_start(engine: Engine) -> None:
    """And it is not drift."""
    engine.cli(*SCRATCH)
    for name in ("ends", "stays"):
        engine.cli("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", f"of-{name}")
        engine.cli("run", "-d", "--name", name, "-v", f"of-{name}:/s", "-v", "scratch:/t", *FOREVER)
    engine.cli("exec", "stays", "touch", "/s/kept")
    pid = engine.json("/containers/ends/json")["State"]["Pid"]
    engine.kill()
    subprocess.run(["kill", "-9", str(pid)], check=True)
    engine.start()
    gone(engine, "of-ends")
    assert is_mounted(engine, "of-stays")
    assert is_mounted(engine)
    assert engine.out("exec", "stays", "ls", "/s") == "kept"
    assert "repaired" not in engine.log.read_text()
    engine.cli("rm", "-f", "stays")
    gone(engine)


def mount_as_the_engine(engine: Engine, *arguments: str | Path) -> None:
    """Leave what an engine leaves whose unmount has failed."""
    subprocess.run(["mount", *arguments, place(engine)], check=True)
    Path(place(engine)).with_name("unmounted").unlink()


def test_a_mount_of_the_administrator_on_a_volume_with_a_device_stays(engine: Engine) -> None:
    engine.cli(*SCRATCH)
    subprocess.run(["mount", "-t", "tmpfs", "foreign", place(engine)], check=True)
    try:
        engine.cli("run", "--rm", "-v", "scratch:/s", "busybox", "touch", "/s/file")
        assert engine.post("/drift/repair") == []
        assert "has active mounts" in engine.cli("volume", "rm", "scratch", check=False).stderr
        assert Path(place(engine), "file").exists()
    finally:
        subprocess.run(["umount", place(engine)], check=True)


def test_an_unused_mount_is_reported_as_stray(engine: Engine) -> None:
    engine.cli(*SCRATCH)
    mount_as_the_engine(engine, "-t", "tmpfs", "stray")
    (outcome,) = engine.json("/drift")
    assert (outcome["difference"]["kind"], outcome["difference"]["deviation"]) == ("mount", "stray")
    engine.request("POST", "/drift/repair")
    assert not is_mounted(engine)


@pytest.mark.slow
def test_nothing_is_mounted_when_the_containers_ended_with_the_engine() -> None:
    with running_engine("--live-restore=false") as engine:
        engine.cli(*SCRATCH)
        engine.cli("run", "-d", "--stop-timeout", "0", "-v", "scratch:/s", *FOREVER)
        mountpoint = place(engine)
        assert mountpoint in mount_points()
        engine.stop()
        assert mountpoint not in mount_points()
        engine.start()


@pytest.mark.parametrize("is_stray", [False, True])
def test_unmounting_a_recursive_bind_leaves_the_mounts_below_its_source(
    engine: Engine, tmp_path: Path, is_stray: bool
) -> None:
    """On a shared mount, the bind is a peer of its source, and an unmount in one happens in both."""
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "disk", disk], check=True)
    try:
        engine.cli("volume", "create", "-o", "type=none", "-o", "o=rbind", "-o", f"device={tmp_path}", "scratch")
        if is_stray:
            mount_as_the_engine(engine, "--rbind", tmp_path)
            assert [outcome["error"] for outcome in engine.post("/drift/repair")] == [""]
        else:
            engine.cli("run", "-d", "--name", "user", "-v", "scratch:/s", *FOREVER)
            assert engine.json("/drift") == []
            engine.cli("rm", "-f", "user")
        gone(engine)
        assert str(disk) in mount_points()
    finally:
        subprocess.run(["umount", "--lazy", "--quiet", disk], check=False)
