"""The files of one log: opens them during rotation, finds the last entries, and continues with the next file.

Blocking, except for `read_cached`. The format decodes entries. The copier (another process) renames `x` to `x.1`
and `x.1` to `x.2`, and may compress them; a single file is replaced. Files are opened from newest to oldest, so a
rotation meanwhile can only make a file appear twice, which its inode shows.
"""

import contextlib
import gzip
import os
import shutil
import tempfile
from collections.abc import Iterator
from typing import IO, Protocol, cast

from engine.drivers.interfaces.logs import LogEntry
from engine.drivers.linux.supervisor import kernel
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.rfc3339 import fixed_time

FIRST_BYTES = 1 << 18
"""Large enough for a first entry: a line of 16 KiB with every byte escaped, and its attributes."""
MTIME_LAG_NS = 2 * SECOND_NS
"""A file's time can be before that of its last entry: it comes from the kernel's last tick, and may be rounded down."""

Identity = tuple[int, int]


class Format(Protocol):
    """How entries are stored in a file. Each reader has one instance, and passes it the bytes of its files in order."""

    def begin(self) -> None:
        """Start a new file.

        The next bytes belong to another file.
        """
        ...

    def entries(self, data: bytes) -> list[LogEntry]:
        """Return the complete entries, without invalid data. The rest waits for the next bytes."""
        ...

    def seek_last(self, file: IO[bytes], lines: int, end: int) -> int: ...

    def first_time(self, head: bytes) -> str: ...


class LogSource:
    """One open file, read forward from its current position."""

    def __init__(self, file: IO[bytes], identity: Identity, entry_format: Format, *, compressed: bool) -> None:
        self.file = file
        self._format = entry_format
        self.identity = identity
        self.compressed = compressed
        self._first_time = ""
        self._end: int | None = None

    def freeze(self) -> None:
        """Ignore what is appended from now on."""
        if not self.compressed:
            self._end = os.fstat(self.file.fileno()).st_size

    def read(self, size: int) -> bytes:
        """Return the next bytes; b"" at the current end.

        If the file was truncated before our position and is not frozen, reading starts at its beginning again.
        """
        if self._end is not None:
            return self.file.read(min(size, self._end - self.file.tell()))
        data = self.file.read(size)
        if not data and not self.compressed and os.fstat(self.file.fileno()).st_size < self.file.tell():
            self.file.seek(0)
            data = self.file.read(size)
        return data

    def read_cached(self, size_max: int) -> bytes:
        """Return the rest of the file without waiting for the disk; b"" if it is longer, or not in the page cache."""
        fd = self.file.fileno()
        size = 0 if self.compressed else os.fstat(fd).st_size - self.file.tell()
        if not 0 < size <= size_max:
            return b""
        with contextlib.suppress(OSError):  # Some file systems do not support the flag.
            data = kernel.pread_cached(fd, size, self.file.tell())
            if len(data) == size:
                self.file.seek(size, os.SEEK_CUR)
                return data
        return b""

    def skip_all_but(self, lines: int) -> int:
        """Go to the start of the last `lines` complete entries. Returns how many there are, at most `lines`."""
        if not self.compressed:
            end = self.file.seek(0, os.SEEK_END) if self._end is None else self._end
            return self._format.seek_last(self.file, lines, end)
        # Seeking backwards in gzip would decompress it repeatedly. The copy is not kept: a reader may stay for ever.
        with tempfile.TemporaryFile() as decompressed:
            shutil.copyfileobj(self.file, decompressed)
            count = self._format.seek_last(decompressed, lines, decompressed.tell())
            self.file.seek(decompressed.tell())
        return count

    def first_time(self) -> str:
        """Return the time of the first entry as stored; "" for an empty file."""
        if not self._first_time:
            self._first_time = self._format.first_time(self._head())
        return self._first_time

    def is_same_as(self, other: LogSource) -> bool:
        """Return whether this is the other's file, or the compressed copy that has replaced it."""
        if self.compressed and not other.compressed:
            return self._head() == other._head()
        return self.identity == other.identity

    def _head(self) -> bytes:
        position = self.file.tell()
        self.file.seek(0)
        head = self.file.read(FIRST_BYTES)
        self.file.seek(position)
        return head

    def close(self) -> None:
        self.file.close()


def open_sources(path: str, entry_format: Format, *, since_ns: int) -> list[LogSource]:
    """Return all files of the log, oldest first, without those last written before `since_ns`."""
    sources: dict[Identity, LogSource] = {}
    for source in _newest_first(path, entry_format):
        if sources and os.fstat(source.file.fileno()).st_mtime_ns + MTIME_LAG_NS < since_ns:
            source.close()
            break
        if sources.setdefault(source.identity, source) is not source:
            source.close()
    return list(reversed(sources.values()))


def next_source(path: str, entry_format: Format, current: LogSource) -> LogSource | None:
    """Return the file written after `current`; None while `current` is the newest.

    Equal times do not identify a file, because one read of output can fill several. If `current` was deleted, the next
    file is the oldest one that does not start earlier.
    """
    newer: LogSource | None = None
    for source in _newest_first(path, entry_format):
        if source.is_same_as(current) or (newer is not None and _starts_before(source, current)):
            source.close()
            return newer
        if newer is not None:
            newer.close()
        newer = source
    return newer


def _starts_before(source: LogSource, other: LogSource) -> bool:
    first, second = source.first_time(), other.first_time()
    return bool(first and second) and fixed_time(first) < fixed_time(second)


def _newest_first(path: str, entry_format: Format) -> Iterator[LogSource]:
    """Open `x`, `x.1`, ... until two in a row do not exist. During a rotation, each name is missing for a moment."""
    number = missing = 0
    while missing < 2:
        names = (path,) if number == 0 else (f"{path}.{number}", f"{path}.{number}.gz")
        source = next(filter(None, (_open(name, entry_format) for name in names)), None)
        missing = missing + 1 if source is None else 0
        if source is not None:
            yield source
        number += 1


def _open(name: str, entry_format: Format) -> LogSource | None:
    compressed = name.endswith(".gz")
    try:
        # The source keeps it open. Unbuffered, because another process appends.
        file = cast(IO[bytes], gzip.open(name, "rb") if compressed else open(name, "rb", buffering=0))  # noqa: SIM115
    except FileNotFoundError:
        return None
    status = os.fstat(file.fileno())
    return LogSource(file, (status.st_dev, status.st_ino), entry_format, compressed=compressed)
