"""Makes sure that there is room on the disk before databases are opened.

SQLite maps the index of a write-ahead log (`-shm`) into memory, after writing one byte to each of its pages. If the
file system's blocks are smaller than a page, the rest is allocated on first use, and on a full disk that kills the
process with SIGBUS. So a database is opened only if there is room.

A reserve lets an engine start on a full disk, and record removals there, so that its user can free the space.
"""

import contextlib
import errno
import os
import tempfile
from pathlib import Path

from engine.lib.errors import DriverError, ErrorKind
from engine.lib.file_patterns import matching

RESERVE = "reserve"
RESERVE_BYTES = 2 << 20
_OPENING_BYTES = 512 << 10
"""The space for the indexes of all databases in a folder, and their first commits."""
REMOVAL_BYTES = 128 << 10
"""The space that the few commits of one removal take in a write-ahead log."""


def require_room(database: Path) -> None:
    """Check that a database and its neighbours can be opened, and give up the folder's reserve if that is necessary.

    Raises:
        DriverError: The disk is full.
    """
    folder = database.parent
    if _can_allocate(folder, _OPENING_BYTES):
        return
    with contextlib.suppress(FileNotFoundError), (folder / RESERVE).open("r+b") as reserve:
        reserve.truncate()
        os.fsync(reserve.fileno())  # the blocks are free only after the file system's next commit
    if not (_can_allocate(folder, _OPENING_BYTES) or _has_complete_indexes(database)):
        raise DriverError("open", f"cannot open {database}: no space left on device", kind=ErrorKind.DISK_FULL)


def keep_reserve(folder: Path) -> None:
    """Create the reserve, if there is enough room beside it. Idempotent."""
    path = folder / RESERVE
    with (
        contextlib.suppress(OSError),
        open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file,
    ):
        if os.fstat(file.fileno()).st_size < RESERVE_BYTES and _can_allocate(folder, 4 * RESERVE_BYTES):
            for offset in range(0, RESERVE_BYTES, REMOVAL_BYTES):  # btrfs frees only whole extents.
                os.posix_fallocate(file.fileno(), offset, REMOVAL_BYTES)


def release_reserve(folder: Path, size: int) -> bool:
    """Give up `size` bytes of the reserve, and return True. If a start needs some of them, give up nothing."""
    try:
        with (folder / RESERVE).open("r+b") as reserve:
            rest = os.fstat(reserve.fileno()).st_size - size
            if rest < _OPENING_BYTES + REMOVAL_BYTES:
                return False
            reserve.truncate(rest)
            os.fsync(reserve.fileno())
    except OSError:
        return False
    return True


def is_full(folder: Path) -> bool:
    """Return whether there may be no room for an index. For readers, which must not create files to find out."""
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize < _OPENING_BYTES


def _can_allocate(folder: Path, size: int) -> bool:
    # The numbers of statvfs do not say how much root may use, so this tries it if they look bad.
    try:
        status = os.statvfs(folder)
        if status.f_bavail * status.f_frsize < 2 * size:
            with tempfile.TemporaryFile(dir=folder) as probe:
                os.posix_fallocate(probe.fileno(), 0, size)
    except OSError as error:
        return error.errno not in (errno.ENOSPC, errno.EDQUOT)  # opening the database reports other errors
    return True


def _has_complete_indexes(database: Path) -> bool:
    """Whether the indexes have all their blocks already, as after a crash. SQLite then uses those again."""
    indexes = {path: path.stat() for path in matching(database.parent, "*-shm")}
    are_complete = all(0 < status.st_size <= 512 * status.st_blocks for status in indexes.values())
    return are_complete and Path(f"{database}-shm") in indexes
