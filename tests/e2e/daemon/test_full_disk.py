"""A full file system: requests fail with a message, nothing is half created, and nothing is lost."""

import contextlib
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.daemon.roots.stored import ROOT_WITH_NAMES_IN_IMAGES, tags, unpack
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
DISK_BYTES = 96 << 20
IMAGE = image_of(layer_of({"big": os.urandom(1 << 20)}), Cmd=["/big"])


class Disk:
    """A small ext4 file system for an engine's data root."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._ballast = root / "ballast"

    def fill(self, *, reserve: bool = False, spare_bytes: int = 0) -> None:
        """Fill every block. Unless `reserve`, this includes the free blocks at the end of the write-ahead logs."""
        if not reserve:
            for log in self.root.glob("*.db-wal"):
                if not log.stat().st_size:  # A stopped engine leaves an empty one, without an index.
                    continue
                frames = struct.unpack_from("I", log.with_name(log.name[:-3] + "shm").read_bytes(), 16)[0]
                os.truncate(log, 32 + frames * (24 + 4096))  # the shared index has the number of valid frames
        with self._ballast.open("ab", buffering=0) as file:
            for size in (1 << 20, 4096, 1):
                with contextlib.suppress(OSError):
                    while file.write(b"\0" * size):
                        pass
            with contextlib.suppress(OSError):
                file.truncate(os.fstat(file.fileno()).st_size - spare_bytes)
                os.fsync(file.fileno())

    def free(self) -> None:
        self._ballast.unlink()


@pytest.fixture
def small() -> Iterator[tuple[Engine, Disk]]:
    engine = Engine()
    image = engine.root / "disk.img"
    engine.data_root.mkdir()
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    # No blocks are reserved for root, so that the disk can be completely full. They are smaller than a page.
    subprocess.run(["mkfs.ext4", "-q", "-b", "1024", "-m", "0", str(image)], check=True)
    mounted = subprocess.run(["mount", "-o", "loop", str(image), str(engine.data_root)], check=False)
    if mounted.returncode:
        engine.close()
        pytest.skip("no loop devices here")
    try:
        engine.start()
        engine.load_busybox()
        yield engine, Disk(engine.data_root)
    finally:
        with contextlib.suppress(FileNotFoundError):
            (engine.data_root / "ballast").unlink()
        try:
            engine.close()
        finally:
            subprocess.run(["umount", str(engine.data_root)], check=True)
            subprocess.run(["rm", "-rf", str(engine.root)], check=True)


def test_a_full_disk_refuses_work_with_a_message_and_loses_nothing(small: tuple[Engine, Disk], tmp_path: Path) -> None:
    """Create, start, stop and pull on a full disk, and again when there is space."""
    engine, disk = small
    engine.cli("create", "--name", "waiting", "busybox", "echo", "started at last")
    engine.cli("run", "-d", "--name", "ends", "-i", "busybox", "sh", "-c", "read line; exit 7")
    engine.cli("run", "-d", "--name", "talks", "busybox", "sh", "-c", "echo before; exec sleep 1000")
    engine.wait_for(lambda: engine.out("logs", "talks") == "before")
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        registry.push("app", "v1", IMAGE)
        name = f"{registry.address}/app:v1"
        containers, images = engine.json("/containers/json?all=1"), engine.json("/images/json")
        ending = engine.json("/containers/ends/json")["State"]["Pid"]
        disk.fill()

        for arguments in (
            ("create", "busybox", "true"),
            ("run", "busybox", "true"),
            ("start", "waiting"),
            ("pull", name),
        ):
            done = engine.cli(*arguments, check=False)
            assert done.returncode != 0, arguments
            assert "no space left on device" in done.stderr, (arguments, done.stderr)

        # Read requests still work, and refused requests had no effect.
        now = engine.json("/containers/json?all=1")
        assert {row["Id"]: row["State"] for row in now} == {row["Id"]: row["State"] for row in containers}
        assert engine.json("/images/json") == images
        assert engine.out("logs", "talks") == "before"
        # The supervisor keeps an exit that cannot be recorded.
        with sending_a_line(engine, "ends"):
            engine.wait_for(lambda: not alive(ending))
            disk.free()
        assert engine.out("wait", "ends", timeout_s=60) == "7"
        assert engine.out("start", "-a", "waiting") == "started at last"
        engine.cli("pull", "-q", name)
        engine.cli("run", "--rm", "busybox", "true")
        engine.cli("stop", "-t", "0", "talks")
    verified = engine.replay("verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr


def test_operations_that_only_need_the_log_work_on_a_full_disk(small: tuple[Engine, Disk]) -> None:
    """A stop is carried out and its exit is recorded, even if an engine starts while the disk is full."""
    engine, disk = small
    engine.cli("run", "-d", "--init", "--name", "ends", "busybox", "sleep", "1000")
    disk.fill(reserve=True)
    engine.cli("stop", "ends")
    assert engine.json("/containers/ends/json")["State"]["ExitCode"] == 143
    engine.kill()
    engine.start()
    assert engine.json("/containers/ends/json")["State"]["Status"] == "exited"


def test_a_prune_frees_space_after_other_requests_have_used_up_the_log(small: tuple[Engine, Disk]) -> None:
    engine, disk = small
    engine.cli("run", "-d", "--init", "--name", "app", "busybox", "sleep", "1000")
    # With --rm, the removal could free space after the disk has been filled.
    engine.cli("run", "-v", "big:/big", "busybox", "sh", "-c", "head -c 20000000 /dev/zero > /big/file")
    disk.fill()
    assert "no space left on device" in engine.cli("rename", "app", "web", check=False).stderr
    engine.cli("stop", "app")
    engine.cli("system", "prune", "-f")
    engine.cli("volume", "prune", "-af")
    engine.wait_for(lambda: free_bytes(disk.root) > 16 << 20)
    assert engine.replay("verify").returncode == 0


def test_containers_are_stopped_with_the_engine_on_a_full_disk(small: tuple[Engine, Disk]) -> None:
    engine, disk = small
    engine.flags = ("--live-restore=false",)
    engine.restart()
    engine.cli("run", "-d", "--init", "--name", "db", "busybox", "sleep", "1000")
    engine.cli("run", "-d", "--init", "--name", "web", "--volumes-from", "db", "busybox", "sleep", "1000")
    pids = [engine.json(f"/containers/{name}/json")["State"]["Pid"] for name in ("db", "web")]
    disk.fill()
    engine.stop()
    assert not any(map(alive, pids))


def test_a_disk_that_is_full_at_a_restart_is_reported_and_survived(small: tuple[Engine, Disk]) -> None:
    """The engine is killed while the disk is full. When there is space again, it works completely."""
    engine, disk = small
    engine.cli("run", "-d", "--name", "kept", "busybox", "sleep", "1000")
    pid = engine.json("/containers/kept/json")["State"]["Pid"]
    disk.fill()
    engine.kill()
    refusal = ""
    try:
        engine.start()
    except AssertionError as error:
        refusal = str(error)
        engine.process = None
        assert "no space left on device" in refusal.lower(), refusal
        assert "Traceback" not in refusal, refusal
    disk.free()
    if refusal:
        engine.start()
    assert engine.json("/containers/kept/json")["State"]["Pid"] == pid
    engine.wait_for(lambda: engine.cli("run", "--rm", "busybox", "true", check=False).returncode == 0)
    assert engine.replay("verify").returncode == 0


def test_an_engine_that_was_stopped_starts_on_a_full_disk_or_says_why_not(small: tuple[Engine, Disk]) -> None:
    """With a few kilobytes left, SQLite's mapped index could end each start with SIGBUS."""
    engine, disk = small
    engine.stop()
    disk.fill(spare_bytes=20_000)
    engine.start()  # it gives up its reserve
    assert engine.json("/images/json")
    engine.stop()
    disk.fill(spare_bytes=20_000)
    with pytest.raises(AssertionError, match="no space left on device") as refusal:
        engine.start()
    engine.process = None
    assert "Traceback" not in str(refusal.value)
    assert engine.replay("verify").returncode == 0


def test_old_names_of_images_are_served_and_removed_on_a_full_disk(small: tuple[Engine, Disk]) -> None:
    engine, disk = small
    engine.stop()
    subprocess.run(["find", engine.data_root, "-mindepth", "1", "-not", "-name", "reserve", "-delete"], check=True)
    unpack(ROOT_WITH_NAMES_IN_IMAGES, engine)
    disk.fill(spare_bytes=20_000)
    engine.start()
    assert tags(engine) == ["greeter:latest", "hello:1"]
    engine.cli("rmi", "greeter")
    assert tags(engine) == ["hello:1"]


def test_a_start_says_so_if_the_disk_fills_while_an_index_is_created(small: tuple[Engine, Disk]) -> None:
    engine, disk = small
    engine.stop()
    (disk.root / "reserve").unlink()
    (disk.root / "views-events.db").unlink()
    (disk.root / "views-events.db-shm").write_bytes(b"\0")  # The check for room passes, as if there still were some.
    disk.fill()
    with pytest.raises(AssertionError, match="no space left on device") as refusal:
        engine.start()
    engine.process = None
    assert "Traceback" not in str(refusal.value)


def test_the_container_that_filled_the_disk_is_named_and_its_space_can_be_freed(
    small: tuple[Engine, Disk], tmp_path: Path
) -> None:
    engine, disk = small
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        registry.push("app", "v1", IMAGE)
        engine.cli("run", "--name", "hog", "busybox", "sh", "-c", "cat /dev/zero > /big", check=False)
        pull = engine.cli("pull", f"{registry.address}/app:v1", check=False)
    assert "no space left on device" in pull.stderr
    assert "Retrying" not in pull.stdout
    engine.wait_for(lambda: "`docker why` shows what uses the most space" in engine.log.read_text(), timeout_s=60)
    why = " ".join(engine.replay("why").stdout.split())
    assert "Most was taken by the files of container hog" in why
    assert f"could not pull {registry.address}/app:v1" in why
    engine.cli("rm", "hog")
    engine.wait_for(lambda: free_bytes(disk.root) > DISK_BYTES // 4)


@pytest.mark.parametrize("way", ["load", "pull"])
def test_an_image_that_does_not_fit_gives_its_space_back(small: tuple[Engine, Disk], tmp_path: Path, way: str) -> None:
    """There is space for the blob, but not for the unpacked layer. The client gets an error, the container
    continues, and the state is the same as before."""
    engine, disk = small
    pid = engine.json(f"/containers/{engine.out('run', '-d', 'busybox', 'sleep', '1000')}/json")["State"]["Pid"]
    room = os.statvfs(disk.root)
    part = os.urandom(room.f_bavail * room.f_frsize * 3 // 10)
    image = image_of(layer_of({"first": part}), layer_of({"second": part[::-1]}))
    before = free_bytes(disk.root)
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        name = f"{registry.address}/large:v1"
        if way == "pull":
            registry.push("large", "v1", image)
            done = engine.cli("pull", name, check=False)
        else:
            archive = tmp_path / "large.tar"
            archive.write_bytes(image.docker_archive(name))
            done = engine.cli("load", "-i", str(archive), check=False)
        assert done.returncode != 0
        assert "no space left on device" in done.stderr + done.stdout
        assert engine.out("images", "-q", f"{registry.address}/large") == ""
        engine.wait_for(lambda: before - free_bytes(disk.root) < 1 << 20, timeout_s=60)
        assert alive(pid)
        assert engine.out("run", "--rm", "busybox", "echo", "room") == "room"
        assert engine.replay("verify").returncode == 0


def free_bytes(path: Path) -> int:
    status = os.statvfs(path)
    return status.f_bavail * status.f_frsize


@contextlib.contextmanager
def sending_a_line(engine: Engine, name: str) -> Iterator[None]:
    """Attach, and send the line for which the container waits. The client stays until the exit is reported."""
    arguments = [tool("docker"), "attach", "--sig-proxy=false", name]
    client = subprocess.Popen(arguments, env=engine.environment, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    assert client.stdin is not None
    client.stdin.write(b"go\n")
    client.stdin.close()
    try:
        yield
        assert client.wait(60) == 7
    finally:
        client.kill()
        client.wait()


def alive(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def test_a_build_on_a_full_disk_fails_with_a_message_and_works_when_there_is_room(
    small: tuple[Engine, Disk], tmp_path: Path
) -> None:
    """By both protocols, and without anything half-made."""
    engine, disk = small
    install_buildx(engine)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nCOPY big /big\nRUN cat /big /big > /twice\n")
    (tmp_path / "big").write_bytes(os.urandom(4 << 20))
    disk.fill(reserve=True)
    for buildkit in ("0", "1"):
        refused = subprocess.run(
            [tool("docker"), "build", str(tmp_path)], env={**engine.environment, "DOCKER_BUILDKIT": buildkit},
            capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        assert refused.returncode and "no space left on device" in refused.stderr, refused.stderr
    disk.free()
    engine.cli("build", "-t", "twice", str(tmp_path))
    assert engine.out("run", "--rm", "twice", "stat", "-c", "%s", "/twice") == str(8 << 20)


def test_volumes_are_removed_though_the_trash_cannot_grow(small: tuple[Engine, Disk]) -> None:
    """A block of the trash has room for four of these names. On xfs, three of the usual length fill its inode."""
    engine, disk = small
    names = [letter * 200 for letter in "abcdefghij"]
    for name in names:
        engine.out("volume", "create", name)
    for name in names:
        disk.fill(reserve=True)
        assert engine.request("DELETE", f"/volumes/{name}") == (204, b"")
