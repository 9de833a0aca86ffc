"""Entries that a log server has not taken yet, in a memory file.

The supervisor holds the file, so that the next copier finds the entries after a crash.

The first eight bytes are the position of the first entry that is not sent. Before each entry, four bytes have its
length. Nothing is written here while the server keeps up. Entries are removed in their order.
"""

import collections
import os
import struct

_START = struct.Struct(">Q")
_LENGTH = struct.Struct(">I")
HEAD = _START.size
DEAD_SIZE_MAX = 1 << 20
"""If more than this is unused at the beginning, the rest is moved there."""


class Spool:
    """A queue of entries in the file `fd`."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._sizes: collections.deque[int] = collections.deque()
        self._start = self._end = HEAD

    def __len__(self) -> int:
        return len(self._sizes)

    def load(self) -> list[bytes]:
        """Return the entries that an earlier copier left."""
        data = os.pread(self._fd, os.fstat(self._fd).st_size, 0)
        if len(data) < HEAD:
            return []
        position = self._start = max(HEAD, _START.unpack_from(data)[0])
        entries = []
        while position + _LENGTH.size <= len(data):
            (size,) = _LENGTH.unpack_from(data, position)
            entry = data[position + _LENGTH.size : position + _LENGTH.size + size]
            if len(entry) < size:
                break  # incomplete, because its writer died
            entries.append(entry)
            self._sizes.append(_LENGTH.size + size)
            position += _LENGTH.size + size
        self._end = position
        return entries

    def append(self, entries: list[bytes]) -> None:
        data = b"".join(_LENGTH.pack(len(entry)) + entry for entry in entries)
        os.pwrite(self._fd, data, self._end)
        self._sizes.extend(_LENGTH.size + len(entry) for entry in entries)
        self._end += len(data)
        self._write_start()

    def drop(self, count: int) -> None:
        """Remove the oldest `count` entries, as far as they are here."""
        for _ in range(min(count, len(self._sizes))):
            self._start += self._sizes.popleft()
        if not self._sizes:
            os.ftruncate(self._fd, 0)
            self._start = self._end = HEAD
            return
        if self._start > DEAD_SIZE_MAX:
            rest = os.pread(self._fd, self._end - self._start, self._start)
            os.pwrite(self._fd, _START.pack(HEAD) + rest, 0)
            self._start, self._end = HEAD, HEAD + len(rest)
            os.ftruncate(self._fd, self._end)
            return
        self._write_start()

    def replace(self, entries: list[bytes]) -> None:
        self.drop(len(self._sizes))
        if entries:
            self.append(entries)

    def _write_start(self) -> None:
        os.pwrite(self._fd, _START.pack(self._start), 0)

    def close(self) -> None:
        os.close(self._fd)
