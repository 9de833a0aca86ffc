"""Helpers for the engine's SQLite files: private permissions, room in the write-ahead log, errors as DriverError."""

import contextlib
import os
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path

from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import exists

_DISK_FULL_CODES = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_SHMOPEN})
"""SQLite's codes for a full disk: no space for a page, or for the index of the write-ahead log, which is created when a
database is opened."""

SMALL_CACHE = "PRAGMA cache_size=-96"
"""The cache of connections that stay open, in KiB. By default each keeps 2 MiB, which the kernel has cached as well."""

_ZEROS = bytes(1 << 16)


@contextlib.contextmanager
def translated(operation: str) -> Iterator[None]:
    """Convert SQLite's errors to DriverError DISK_FULL (retriable) or SYSTEM."""
    try:
        yield
    except sqlite3.Error as error:
        full = getattr(error, "sqlite_errorcode", 0) in _DISK_FULL_CODES
        message = "no space left on device" if full else str(error)
        fault = ErrorKind.DISK_FULL if full else ErrorKind.SYSTEM
        raise DriverError(operation, f"{operation}: {message}", kind=fault, retriable=full) from error


def create_private(path: Path) -> None:
    """Create the file with mode 0600, because SQLite would use the umask. Also creates directories. Idempotent."""
    if exists(path):
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    os.close(os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600))
    # Without this fsync, a power failure could remove the file's name, and with it every acknowledged event.
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def make_room(database: str | os.PathLike[str], size: int) -> None:
    """Extend the write-ahead log of a database to `size` bytes with zeros, which SQLite reads as its end.

    A commit that extends the file also waits for the file system's journal. On ext4 that is most of the time of an
    fsync (0.7 ms, against 0.2 ms if existing blocks are overwritten). After each copy SQLite overwrites the file from
    its beginning, so only the first round would be slow.

    Call it only from the file's only writer, and before it writes, because the zeros would overwrite frames. If the
    disk is full, the file is left unchanged. Blocking.
    """
    try:
        fd = os.open(f"{os.fspath(database)}-wal", os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        length = os.fstat(fd).st_size
        try:
            for offset in range(length, size, len(_ZEROS)):
                os.pwrite(fd, _ZEROS[: size - offset], offset)
            os.fdatasync(fd)
        except OSError:
            os.ftruncate(fd, length)
    finally:
        os.close(fd)


def position_when_full(database: sqlite3.Connection | sqlite3.Cursor, first: int, count: int, bytes_max: int) -> int:
    """Return the position at which `count` events from `first` on reach `bytes_max`; sys.maxsize if they do not."""
    query = "SELECT rowid, length(state) FROM stored_events WHERE rowid>=? ORDER BY rowid LIMIT ?"
    for position, size in database.execute(query, (first, count)).fetchall():
        bytes_max -= size
        if bytes_max <= 0:
            return int(position)
    return sys.maxsize
