"""The files of snapshots: what both drivers promise, and what the Linux driver keeps of a tree."""

import contextlib
import io
import mmap
import os
import shutil
import socket
import struct
import subprocess
import tarfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.ids import VolumeName
from engine.drivers.interfaces.snapshots import Progress, SnapshotFiles, TreeCopy
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.volume.snapshots import RESERVE_BYTES, LinuxSnapshotFiles
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd
from tests.support.storage.volume_files import DB, files, fill, freeze_after
from tests.support.trees import describe_tree

__all__ = ["files"]  # fixtures

pytestmark = pytest.mark.root


@pytest.fixture
async def linux(tmp_path: Path) -> AsyncIterator[LinuxSnapshotFiles]:
    storage = LinuxStorage(str(tmp_path))
    (tmp_path / "volumes/db/_data").mkdir(parents=True)
    yield LinuxSnapshotFiles(storage.layout, storage.workers)
    await storage.workers.launcher.retire(idle_s=0)


@pytest.fixture
def data(tmp_path: Path, linux: LinuxSnapshotFiles) -> Path:
    return tmp_path / "volumes/db/_data"


async def test_the_freeze_is_entered_once_and_a_discarded_snapshot_is_gone(files: SnapshotFiles) -> None:
    freezes: list[None] = []
    assert await files.copy([TreeCopy("one", DB)], Progress(), freeze_after(lambda: freezes.append(None))) == [0]
    assert len(freezes) == 1
    await files.copy([TreeCopy("two", from_snapshot_id="one")], Progress())
    for _ in range(2):
        await files.swap("two", VolumeName("new"))
        await files.discard("one")
    with pytest.raises(DriverError):
        await files.copy([TreeCopy("three", from_snapshot_id="one")], Progress())


async def test_a_copy_contains_the_tree_as_it_was_during_the_freeze(
    linux: SnapshotFiles, data: Path, tmp_path: Path
) -> None:
    fill(data)
    os.setxattr(data / "b", "trusted.overlay.opaque", b"y")
    with socket.socket(socket.AF_UNIX) as listener, contextlib.chdir(data):
        listener.bind("socket")
    with (data / "sparse").open("wb") as sparse:
        sparse.seek(8 << 20)
        sparse.write(b"end")
    for name in ("rewritten", "mapped", "now-a-folder"):
        (data / name).write_text("old")
    with (data / "mapped").open("r+b") as file:
        mapped = mmap.mmap(file.fileno(), 0)
    mapped[:] = b"mid"  # The page is dirty now, so further writes do not change the file's times.
    await trio.sleep(1.1)  # Younger files are left to the final pass.

    def change() -> None:
        assert (tmp_path / "snapshots/one/_data/a/file").exists(), "the first pass has copied nothing"
        mapped[:] = b"new"
        before = (data / "rewritten").stat()
        (data / "rewritten").write_text("new")
        os.utime(data / "rewritten", ns=(before.st_atime_ns, before.st_mtime_ns))
        for old, new in (("a", "c"), ("b", "a"), ("c", "b")):  # The times of their files stay.
            (data / old).rename(data / new)
        shutil.rmtree(data / "gone")
        (data / "now-a-folder").unlink()
        (data / "now-a-folder").mkdir()

    progress = Progress()
    await linux.copy([TreeCopy("one", DB)], progress, freeze_after(change))
    copy = tmp_path / "snapshots/one/_data"
    assert describe_tree(copy) == describe_tree(data)
    assert 0 < progress.total_bytes < 1 << 20 and (copy / "sparse").stat().st_blocks < 100


async def test_a_repeated_swap_does_not_swap_back(linux: SnapshotFiles, data: Path, tmp_path: Path) -> None:
    (data / "file").write_text("old")
    await linux.copy([TreeCopy("one", DB, is_for_swap=True)], Progress())
    (data / "file").write_text("new")
    for _ in range(2):
        await linux.swap("one", DB)
        assert ((data / "file").read_text(), (tmp_path / "snapshots/one/_data/file").read_text()) == ("old", "new")
    for _ in range(2):
        await linux.swap("one", DB, back=True)
        assert ((data / "file").read_text(), (tmp_path / "snapshots/one/_data/file").read_text()) == ("new", "old")


def acl(user: int) -> bytes:
    """Return an access control list that lets one more user read, as the kernel stores it."""
    entries = ((0x01, 7, -1), (0x02, 4, user), (0x04, 5, -1), (0x10, 5, -1), (0x20, 5, -1))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


async def test_an_archive_keeps_every_attribute_and_holes(linux: SnapshotFiles, data: Path, tmp_path: Path) -> None:
    fill(data)
    os.setxattr(data / "setuid", "security.capability", struct.pack("<5I", 0x02000000, 1 << 10, 0, 0, 0))
    os.setxattr(data / "b", "trusted.overlay.opaque", b"y")
    os.setxattr(data / "b", "system.posix_acl_default", acl(33))
    os.setxattr(data / "a/file", "system.posix_acl_access", acl(34))
    os.utime(data / "a/file", ns=(0, -1_500_000_000))
    for name, size in (("ends-with-data", (8 << 20) + 3), ("ends-with-a-hole" * 9, 16 << 20)):
        with (data / name).open("wb") as sparse:
            sparse.write(b"start")
            sparse.seek(8 << 20)
            sparse.write(b"end")
            sparse.truncate(size)
    os.link(data / "ends-with-data", data / "sparse-link")
    await linux.copy([TreeCopy("one", DB)], Progress())
    await linux.unpack({".": "two"}, linux.archive({".": "one"}))
    await linux.unpack({"x/a": "", "x/b": "three"}, linux.archive({"x/a": "one", "x/b": "one"}))
    archive = b"".join([chunk async for chunk in linux.archive({".": "one"})])
    assert len(archive) < 1 << 20
    (tmp_path / "tar").mkdir()
    command = ["tar", "-x", "--xattrs", "--xattrs-include=*", "-C", str(tmp_path / "tar")]
    await trio.run_process(command, stdin=archive + bytes(1024), capture_stderr=True)
    assert (tmp_path / "tar/sparse-link").read_bytes() == (data / "ends-with-data").read_bytes()
    for copy in (tmp_path / "snapshots/two/_data", tmp_path / "snapshots/three/_data"):
        assert describe_tree(copy) == describe_tree(data)
        assert (copy / "ends-with-data").stat().st_blocks < 100


async def archive_with(name: str, size: int) -> AsyncIterator[bytes]:
    """Yield a compressed archive with one file of zeros."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as archive:
        entry = tarfile.TarInfo(name)
        entry.size = size
        archive.addfile(entry, io.BytesIO(bytes(size)))
    yield buffer.getvalue()


async def test_an_archive_with_a_very_long_path_needs_its_directories(linux: SnapshotFiles, tmp_path: Path) -> None:
    """Otherwise one entry could stand for half a million of them."""
    with pytest.raises(DriverError, match="no such file or directory"):
        await linux.unpack({".": "one"}, archive_with("d/" * 3000 + "file", 1))
    assert not any((tmp_path / "snapshots").iterdir())


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[None]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={RESERVE_BYTES + (16 << 20)}", "tmpfs", tmp_path], check=True)
    yield
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


async def test_an_archive_does_not_take_the_last_space_of_the_disk(small_disk: None, linux: SnapshotFiles) -> None:
    assert await linux.unpack({".": "one"}, archive_with("file", 8 << 20)) == ({".": 8 << 20}, [])
    with pytest.raises(DriverError, match="no space left on device"):
        await linux.unpack({".": "two"}, archive_with("file", 16 << 20))


@pytest.mark.parametrize("has_reflinks", [False, True])
async def test_a_growing_volume_does_not_take_the_last_space_of_the_disk(
    small_disk: None, linux: SnapshotFiles, data: Path, monkeypatch: pytest.MonkeyPatch, has_reflinks: bool
) -> None:
    """A file system with reflinks may copy the data anyway, as btrfs does for files with `chattr +C`."""
    monkeypatch.setattr("engine.drivers.linux.volume.snapshots._has_reflinks", lambda _: has_reflinks)
    grow = freeze_after(lambda: (data / "film").write_bytes(bytes(12 << 20)))
    with pytest.raises(DriverError, match="no space left on device"):
        await linux.copy([TreeCopy("one", DB)], Progress(), grow)


@pytest.fixture
def ext4_image(data: Path, tmp_path: Path) -> Iterator[Path]:
    """The disk of the volume's data."""
    image = tmp_path / "disk.img"
    subprocess.run(["mkfs.ext4", "-q", image, "8M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, data], check=True)
    yield image
    subprocess.run(["umount", "--lazy", data], check=True)


def replace_page(image: Path) -> None:
    """Change a file's data on its disk, and not its times."""
    with image.open("r+b") as disk:
        disk.seek(disk.read().index(b"old page"))
        disk.write(b"new page")


async def test_times_from_before_a_disk_was_mounted_again_do_not_prove_that_a_file_is_unchanged(
    linux: SnapshotFiles, data: Path, ext4_image: Path, tmp_path: Path
) -> None:
    """A disk that was unplugged can have what `fdatasync` wrote, with the old times."""
    (data / "table").write_bytes(b"old page")
    await trio.sleep(1.1)  # Younger files are never taken for unchanged.
    await linux.copy([TreeCopy("one", DB)], Progress(), contextlib.nullcontext)
    replugged = tmp_path / "replugged.img"  # Another mount namespace may keep the first one mounted.
    shutil.copyfile(ext4_image, replugged)
    replace_page(replugged)
    await trio.run_process(["umount", "--lazy", data])
    await trio.run_process(["mount", "-o", "loop", replugged, data])

    await linux.copy([TreeCopy("two", DB, "one")], Progress(), contextlib.nullcontext)
    assert (tmp_path / "snapshots/two/_data/table").read_bytes() == b"new page"
    await linux.restore_folder("one", DB)
    assert (data / "table").read_bytes() == b"old page"


async def test_a_direct_write_that_reaches_the_disk_late_is_in_this_snapshot_and_the_next(
    linux: SnapshotFiles, data: Path, ext4_image: Path, tmp_path: Path
) -> None:
    with (
        (data / "buffered").open("wb"),
        closing_fd(os.open(data / "table", os.O_CREAT | os.O_RDWR | os.O_DIRECT)) as fd,
    ):
        (data / "table").write_bytes(b"old page")
        await trio.sleep(1.1)  # Younger files are never taken for unchanged.

        def complete_write() -> None:
            """Do what the kernel does at the end of a direct write. It has set the file's times at the start."""
            assert (tmp_path / "snapshots/one/_data/buffered").exists(), "the first pass has copied nothing"
            replace_page(ext4_image)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            assert (data / "table").read_bytes() == b"new page"

        await linux.copy([TreeCopy("one", DB)], Progress(), freeze_after(complete_write))
    await linux.copy([TreeCopy("two", DB, "one")], Progress(), contextlib.nullcontext)
    for name in ("one", "two"):
        assert (tmp_path / "snapshots" / name / "_data/table").read_bytes() == b"new page"


async def test_snapshots_share_files_with_each_other_but_never_with_the_volume(
    linux: SnapshotFiles, data: Path, tmp_path: Path
) -> None:
    one, two = (tmp_path / "snapshots" / name / "_data" for name in ("one", "two"))
    for name in ("same", "changed"):
        (data / name).write_text("old")
    await trio.sleep(1.1)  # Younger files are never taken for unchanged.
    await linux.copy([TreeCopy("one", DB)], Progress(), contextlib.nullcontext)
    (data / "changed").write_text("new")
    await linux.copy([TreeCopy("two", DB, "one")], Progress(), contextlib.nullcontext)
    assert (one / "same").samefile(two / "same")
    assert [(tree / "changed").read_text() for tree in (one, two)] == ["old", "new"]

    with pytest.raises(DriverError, match="may share files"):
        await linux.swap("two", DB)
    await linux.copy([TreeCopy("restore", from_snapshot_id="two")], Progress())
    await linux.swap("restore", DB)
    assert (data / "same").stat().st_nlink == 1
