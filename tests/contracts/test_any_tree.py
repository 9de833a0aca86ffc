"""Any tree that a process without privileges can make survives snapshot, restore, export and import."""

import os
import stat
import struct
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio

from engine.aggregates.values.ids import VolumeName
from engine.drivers.interfaces.snapshots import Progress, TreeCopy
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.volume.snapshots import LinuxSnapshotFiles
from tests.sampling import SEED, sample_size
from tests.support.storage.deep_trees import inside, nest

pytestmark = pytest.mark.root
NAMES = (
    b"a", b"b", b"n" * 255, "\N{SNOWMAN}".encode() * 85, b"\xff\xfe", b"line\nbreak", b"...", b"a.", b"..a", b" ", b"-",
    b".wh.a", b".wh..wh..opq", b"project.json", b"end", b"GNUSparseFile.0", b"PaxHeaders.0", b"back\\slash",
)  # fmt: skip
XATTRS = (b"user.a", b"user.a=b", b"user.%3D%25", b"user.\n\xff", b"user.overlay.opaque", b"user." + b"x" * 250)
TIMES_S = (0, -1, 1 << 31, 1 << 33, 1 << 34, -(1 << 63), (1 << 63) - 1)
MODES = (0, 0o644, 0o777, 0o1777)
NESTINGS = ((1, b"a"), (1, b"b"), (70, b"b"), (270, b"d"), (17, b"n" * 255))
"""The number of directories that are entered at once, and their name."""
ACL = struct.pack("<I" + "HHi" * 5, 2, 0x01, 7, -1, 0x02, 4, 33, 0x04, 5, -1, 0x10, 5, -1, 0x20, 5, -1)


class Writer:
    """Changes the tree of the current directory at random, with calls that need no privileges."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._root = os.open(".", os.O_PATH)
        self._places = [self._root]
        """Directories in which it has been, for hard links between them."""

    def write(self, steps: int) -> None:
        changes: list[Callable[[bytes], object]] = [
            self._descend, self._file, self._file, self._holes, self._node, self._symlink, self._hard_link,
            self._attributes, self._attributes, self._attributes, os.unlink, lambda _: os.fchdir(self._root),
        ]  # fmt: skip
        for _ in range(steps):
            existing = sorted(os.listdir(b".")) if self._random.random() < 0.5 else ()
            with suppress(OSError):  # The kernel refuses many combinations.
                self._random.choice(changes)(self._random.choice(existing or NAMES))
        for place in self._places:
            os.close(place)

    def _descend(self, _: bytes) -> None:
        depth, name = self._random.choice(NESTINGS)
        nest(depth, name)
        self._places.append(os.open(".", os.O_PATH))

    def _file(self, name: bytes) -> None:
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK), "wb") as file:
            file.write(self._random.randbytes(self._random.choice((0, 1, 512, 200_000))))

    def _holes(self, name: bytes) -> None:
        with open(name, "xb") as file:
            for _ in range(self._random.choice((0, 1, 3))):
                os.pwrite(file.fileno(), b"data", self._random.randrange(1 << self._random.choice((14, 33, 42))))
            file.truncate(os.fstat(file.fileno()).st_size + self._random.choice((0, 1, 1 << 42)))

    def _node(self, name: bytes) -> None:
        os.mknod(name, self._random.choice((stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR)) | 0o600, 0)

    def _symlink(self, name: bytes) -> None:
        os.symlink(self._random.choice((b"/nowhere/" + name, b"missing/" * 500, b"missing\xff\n")), name)

    def _hard_link(self, name: bytes) -> None:
        place = self._random.choice(self._places)
        other = self._random.choice(sorted(os.listdir(f"/proc/self/fd/{place}")) or ["missing"])
        os.link(other, name, src_dir_fd=place, follow_symlinks=False)

    def _attributes(self, name: bytes) -> None:
        random = self._random
        name = random.choice((name, name, b"."))
        time_ns = random.choice(TIMES_S) * 10**9 + random.choice((0, 999_999_999))
        random.choice((
            partial(os.utime, name, ns=(0, time_ns), follow_symlinks=False),
            partial(os.chmod, name, random.choice(MODES)),
            partial(os.setxattr, name, random.choice(XATTRS), random.choice((b"", b"=\n\0\xff"))),
            partial(os.setxattr, name, f"system.posix_acl_{random.choice(('access', 'default'))}", ACL),
        ))()  # fmt: skip


def data_of(name: bytes, size: int) -> dict[int, bytes]:
    """Return the blocks of a file that are not zero, by their offsets."""
    blocks, offset = {}, 0
    with open(name, "rb") as file, suppress(OSError):  # ENXIO: only a hole remains.
        while offset < size:
            offset = os.lseek(file.fileno(), offset, os.SEEK_DATA)
            if (block := os.pread(file.fileno(), 4096, offset)).strip(b"\0"):
                blocks[offset] = block
            offset += 4096
    return blocks


def describe(root: Path) -> list[tuple[object, ...]]:
    """Return the depth, name, attributes and content of each entry, and which earlier entry has the same inode."""
    rows: list[tuple[object, ...]] = []
    first_rows: dict[int, int] = {}
    unvisited = [[b"."]]
    with inside(root):
        while unvisited:
            if not unvisited[-1]:
                unvisited.pop()
                os.chdir("..")
                continue
            status = os.lstat(name := unvisited[-1].pop())
            keys = os.listxattr(name, follow_symlinks=False)
            xattrs = {key: os.getxattr(name, key, follow_symlinks=False) for key in keys}
            content: object = os.readlink(name) if stat.S_ISLNK(status.st_mode) else None
            if stat.S_ISREG(status.st_mode):
                content = (status.st_size, hash(tuple(data_of(name, status.st_size).items())))
            attributes = (oct(status.st_mode), status.st_uid, status.st_gid, status.st_rdev, status.st_mtime_ns, xattrs)
            rows.append((len(unvisited), name, *attributes, content, first_rows.setdefault(status.st_ino, len(rows))))
            if stat.S_ISDIR(status.st_mode):
                os.chdir(name)
                unvisited.append(sorted(os.listdir(b"."), reverse=True))
    return rows


def assert_equal(root: Path, expected: list[tuple[object, ...]]) -> None:
    actual = describe(root)
    for actual_row, expected_row in zip(actual, expected, strict=False):
        assert actual_row == expected_row
    assert len(actual) == len(expected)


@asynccontextmanager
async def new_host(file_system: str = "") -> AsyncIterator[tuple[LinuxSnapshotFiles, Path]]:
    """Yield the driver, and a directory with its data root `root`, the volume `db` and the folder `folder`."""
    top = Path(tempfile.mkdtemp(prefix="ishmael-test-"))  # pytest cannot delete deep trees.
    if file_system:
        subprocess.run(["mount", "-t", file_system, "none", top], check=True)
    for path in ("root/volumes/db/_data", "folder"):
        (top / path).mkdir(parents=True)
    storage = LinuxStorage(str(top / "root"))
    try:
        yield LinuxSnapshotFiles(storage.layout, storage.workers), top
    finally:
        await storage.workers.launcher.retire(idle_s=0)
        if file_system:
            subprocess.run(["umount", "--lazy", top], check=True)
        subprocess.run(["rm", "-rf", top], check=True)


async def check_folder(files: LinuxSnapshotFiles, top: Path, change: Callable[[], None]) -> None:
    """Take a snapshot, change the folder, and restore it. Then bring the change back through an archive."""
    path = top / "folder"
    folder, before = await files.find_folder(str(path)), describe(path)
    await files.copy([TreeCopy("before", folder)], Progress(), nullcontext)
    with inside(path):
        change()
    after = describe(path)
    await files.copy([TreeCopy("after", folder, "before")], Progress(), nullcontext)
    assert [chunk async for chunk in files.changes("after", folder)] == []
    await files.restore_folder("before", folder)
    assert_equal(path, before)
    await files.unpack({"folders/1": "imported"}, files.archive({"folders/1": "after"}), ["folders/1"])
    await files.restore_folder("imported", folder)
    assert_equal(path, after)


@pytest.mark.parametrize("seed", range(SEED, SEED + sample_size(2, long=100)))
async def test_a_random_tree_survives(seed: int) -> None:
    """tmpfs has a wider range of times than ext4, and gets no first pass."""
    random = Random(seed)
    async with new_host("tmpfs" if seed % 2 else "") as (files, top):
        volume = top / "root/volumes/db/_data"
        for path in (top / "folder", volume):
            with inside(path):
                Writer(random).write(60)
        await check_folder(files, top, lambda: Writer(random).write(60))
        await files.copy([TreeCopy("taken", VolumeName("db"))], Progress(), nullcontext)
        await files.unpack({".": "moved"}, files.archive({".": "taken"}))
        expected = describe(volume)
        await files.swap("moved", VolumeName("db"))
        assert_equal(volume, expected)


def add_largest_xattr(path: str | Path, name: str) -> None:
    for size in range(4096, 0, -4):
        with suppress(OSError):
            os.setxattr(path, name, bytes(size))
            return


async def test_xattrs_that_take_all_the_room_for_them_survive() -> None:
    """ext4 has one block for them, and a few bytes in the inode. Whether they fit depends on their order."""

    def change() -> None:
        os.setxattr(".", "user.a", b"")
        add_largest_xattr(".", "user.b")
        os.setxattr("file", "user.z", bytes(60))
        os.setxattr("file", "user.a", b"")
        add_largest_xattr("file", "user.m")

    async with new_host() as (files, top):
        (top / "folder/file").touch()
        os.setxattr(top / "folder", "user.a", bytes(3000))
        os.setxattr(top / "folder", "user.b", bytes(500))
        await check_folder(files, top, change)


def make_many_holes() -> None:
    with open("image", "wb") as file:
        for number in range(26_000):
            os.pwrite(file.fileno(), b"data", number << 27)


@pytest.mark.slow
async def test_a_tree_that_is_deeper_than_the_longest_path_survives() -> None:
    async with new_host() as (files, top):
        await check_folder(files, top, partial(nest, 2100, b"d"))


@pytest.mark.long
async def test_a_file_with_very_many_holes_survives() -> None:
    async with new_host() as (files, top):
        await check_folder(files, top, make_many_holes)


@pytest.mark.long
async def test_a_file_with_very_many_names_survives() -> None:
    async with new_host() as (files, top):
        with inside(top / "folder"):
            Path("file").touch()
            for number in range(33_000):  # ext4 allows 65,000.
                os.link("file", str(number))
        await trio.sleep(1.1)  # Snapshots share only files that have not changed for a second.
        await check_folder(files, top, lambda: None)
