"""A container replaces its files by links and devices while the engine works on them. The test acts for it."""

import contextlib
import io
import os
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest

from engine.cli.migration.trees import copy_files
from engine.drivers.linux.libc import exchange
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.lib.errors import DriverError
from engine.lib.removal import remove_tree
from tests.support.engine import Engine
from tests.support.security.escapes import repeating
from tests.support.servers import recording_runc

pytestmark = pytest.mark.root
SECRET = b"a secret of the host"
FILES = 200


def root_of(engine: Engine) -> Path:
    engine.cli("run", "-d", "--name", "hostile", "busybox", "sleep", "999")
    return Path(f"/proc/{engine.json('/containers/hostile/json')['State']['Pid']}/root")


def test_filling_a_volume_changes_no_file_of_the_host(engine: Engine, tmp_path: Path) -> None:
    script = "mkdir /d; head -c 30000000 /dev/zero >/d/f; chmod 4777 /d/f"
    engine.cli("run", "--name", "maker", "busybox", "sh", "-c", script)
    image = engine.out("commit", "maker")
    (victim := tmp_path / "victim").touch(0o600)
    volume = Path(engine.post("/volumes/create", {"Name": "shared"})["Mountpoint"])
    (link := engine.data_root / "link").symlink_to(victim)
    with repeating(lambda: link.is_symlink() and (volume / "f").exists() and link.rename(volume / "f")):
        engine.cli("create", "-v", "shared:/d", image, check=False)
    link.unlink(missing_ok=True)
    assert stat.S_IMODE(victim.stat().st_mode) == 0o600


def test_a_commit_without_a_pause_reads_no_file_of_the_host(engine: Engine, tmp_path: Path) -> None:
    root = root_of(engine)
    (root / "a").mkdir()
    (root / "b").symlink_to(tmp_path)
    for number in range(FILES):
        (root / f"a/{number}").write_bytes(bytes(len(SECRET)))
        (tmp_path / str(number)).write_bytes(SECRET)
    with repeating(lambda: exchange(f"{root}/a", f"{root}/b")):
        images = [engine.cli("commit", "--pause=false", "hostile", check=False).stdout.split()[-1:] for _ in range(6)]
    for (image,) in filter(None, images):
        assert SECRET not in engine.request("GET", f"/images/{image}/get")[1]


@pytest.mark.parametrize("route", ["export", "archive?path=/d"])
def test_an_archive_reads_no_device(engine: Engine, route: str) -> None:
    """/dev/zero stands for the host's disk. The archive may break off instead."""
    (folder := root_of(engine) / "d").mkdir()
    (folder / "a").write_bytes(b"x" * 8192)
    os.mknod(folder / "b", stat.S_IFCHR | 0o600, os.makedev(1, 5))
    curl = ("curl", "-s", "--unix-socket", engine.socket, f"http://engine/containers/hostile/{route}")
    with repeating(lambda: exchange(f"{folder}/a", f"{folder}/b")):
        for _ in range(8):
            archive = subprocess.run(curl, capture_output=True, check=False, timeout=60).stdout
            with contextlib.suppress(tarfile.ReadError), tarfile.open(fileobj=io.BytesIO(archive)) as entries:
                for entry in (member for member in entries if member.name.startswith("d/") and member.isfile()):
                    assert set(entries.extractfile(entry).read()) == set(b"x")


def test_a_copy_follows_no_link_of_proc(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(SECRET)
    engine.cli("run", "-d", "--name", "hostile", "--pid=host", "--cap-drop=ALL", "busybox", "sleep", "999")
    engine.cli("exec", "hostile", "ln", "-s", f"/proc/{os.getpid()}/root{tmp_path}", "/out")
    assert SECRET not in engine.request("GET", "/containers/hostile/archive?path=/out/secret")[1]


def test_the_stdin_of_a_container_is_not_the_hosts_null_device(engine: Engine) -> None:
    """The native runtime opens it on a read-only mount, and runc opens the container's own node."""
    script = "readlink /proc/self/fd/0; cat /dev/stdin; chmod 666 /dev/stdin 2>/dev/null || echo refused"
    script += "; [ ! /dev/stdin -ef /dev/null ] || echo own"
    expected = ["/dev/null", "own" if recording_runc.IS_DEFAULT_RUNTIME else "refused"]
    assert engine.out("run", "--rm", "busybox", "sh", "-ec", script).split() == expected


@pytest.mark.runc_since("1.2")
def test_a_volume_of_an_image_cannot_cover_the_root(engine: Engine) -> None:
    engine.cli("run", "--name", "maker", "busybox", "ln", "-s", "/", "/x")
    image = engine.out("commit", "-c", "VOLUME /x", "maker")
    assert "on the top of rootfs" in engine.cli("run", "--rm", image, "true", check=False).stderr


def test_a_tree_of_any_depth_is_deleted(tmp_path: Path) -> None:
    top = os.open(tmp_path, os.O_RDONLY)
    (tmp_path / "d").mkdir()
    for _ in range(3000):
        (tmp_path / "new").mkdir()
        (tmp_path / "d").rename(tmp_path / "new/d")
        (tmp_path / "new").rename(tmp_path / "d")
    remove_tree(top, b"d")
    os.close(top)
    assert not list(tmp_path.iterdir())


def test_a_failed_fill_is_reported_and_costs_no_later_data(engine: Engine) -> None:
    """The second name of the file cannot be made, because the first has too long a path in the volume."""
    deep = "d/" + "/".join(["x" * 200] * 20 + ["y" * 65])
    engine.cli("run", "--name", "maker", "busybox", "sh", "-ec", f"mkdir -p {deep}; touch d/z; ln d/z {deep}/f")
    image = engine.out("commit", "maker")
    assert "failed to populate volume" in engine.cli("create", "-v", "data:/d", image, check=False).stderr
    engine.cli("run", "--rm", "-v", "data:/v", "busybox", "touch", "/v/precious")
    assert engine.out("run", "--rm", "-v", "data:/etc", "busybox", "ls", "/etc/precious")


async def test_an_import_of_dockers_volumes_copies_no_file_of_the_host(tmp_path: Path) -> None:
    volume, host = tmp_path / "volume", tmp_path / "host"
    (volume / "a").mkdir(parents=True)
    (volume / "b").symlink_to(host)
    host.mkdir()
    launcher = Launcher()
    for number in range(FILES):
        (volume / f"a/{number}").write_bytes(bytes(len(SECRET)))
        (host / str(number)).write_bytes(SECRET)
    with repeating(lambda: exchange(f"{volume}/a", f"{volume}/b")):
        for attempt in range(20):
            (imported := tmp_path / f"imported/{attempt}").mkdir(parents=True)
            with contextlib.suppress(DriverError):
                await copy_files(launcher, tmp_path / "volume", imported)
    for folder, _, names in os.walk(tmp_path / "imported"):
        assert all(Path(folder, name).read_bytes() != SECRET for name in names)
