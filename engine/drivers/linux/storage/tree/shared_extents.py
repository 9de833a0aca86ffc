"""Finds the blocks that files share as reflink clones, so that a tree's size counts them once."""

import contextlib
import fcntl
import os
import stat
import struct
from collections.abc import Iterator

from engine.drivers.linux.sandbox.policy import FIEMAP
from engine.drivers.linux.storage.tree.walking import open_below
from engine.lib.files import closing_fd

_HEADER = struct.Struct("=QQIIII")
_EXTENT = struct.Struct("=QQQ16xI12x")
_BATCH = 256
_LAST = 0x1
_SHARED = 0x2000
_NOT_PLAIN = 0x2 | 0x8 | 0x100
"""The place of such an extent is unknown, or its length on the disk is another one than in the file."""
_FILE_BYTES_MIN = 1 << 20
"""Smaller files count in full, because asking for the extents of each would take longer than the whole walk."""
_EXTENTS_MAX = 1_000_000


class SharedExtents:
    """The shared extents of the files of one tree. Whatever cannot be examined counts in full."""

    def __init__(self, root: int) -> None:
        self._root = root
        self._extents: list[tuple[int, int]] = []

    def add(self, path: bytes, status: os.stat_result) -> None:
        """Examine a file. Call it once for each inode."""
        if not stat.S_ISREG(status.st_mode) or status.st_size < _FILE_BYTES_MIN:
            return
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY
        with contextlib.suppress(OSError), closing_fd(open_below(self._root, path, flags)) as file:
            if not os.path.samestat(os.fstat(file), status) or status.st_dev != os.fstat(self._root).st_dev:
                return
            for extent in _shared_extents(file, status.st_size):
                if len(self._extents) >= _EXTENTS_MAX:
                    return
                self._extents.append(extent)

    def repeated_bytes(self) -> int:
        """Return by how much the sum of the files' blocks exceeds the space that they take together."""
        repeated = covered_to = 0
        for start, end in sorted(self._extents):
            repeated += max(0, min(end, covered_to) - start)
            covered_to = max(covered_to, end)
        return repeated


def _shared_extents(file: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield where each shared extent of a file starts and ends on the disk. Raises OSError."""
    offset = 0
    while offset < size:
        buffer = bytearray(_HEADER.pack(offset, size - offset, 0, 0, _BATCH, 0) + bytes(_BATCH * _EXTENT.size))
        fcntl.ioctl(file, FIEMAP, buffer)
        count = _HEADER.unpack_from(buffer)[3]
        if not count:
            return
        for logical, physical, length, flags in _EXTENT.iter_unpack(buffer[_HEADER.size :][: count * _EXTENT.size]):
            if flags & _SHARED and not flags & _NOT_PLAIN:
                yield physical, physical + length
            offset = size if flags & _LAST else logical + length
