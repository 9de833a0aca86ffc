"""Compares a tree with a snapshot of it, and puts it back in place. Standard library only, for workers."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from typing import BinaryIO

from engine.drivers.linux.storage.tree.copying import next_data
from engine.drivers.linux.storage.tree.mirroring import (
    CHANGED_MEANWHILE,
    ENTRY,
    FILE,
    Mirror,
    Versions,
    names_in,
    opened,
    status_of,
    version_of,
)
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.drivers.linux.storage.tree.xattrs import is_data

_CHUNK_BYTES = 1 << 20


class Reversion(Mirror):
    """A mirror from a snapshot, with its `versions`, to the present tree. It leaves alone what is equal in both."""

    def __init__(self, snapshot: str, present: str, versions: BinaryIO | None) -> None:
        super().__init__(snapshot, present, lambda _: None)
        self._unchanged = Versions(versions)
        self._kept = Table()
        """The present files with several names that have stayed, by inode. Each can stand for only one file."""

    def changes(self) -> Iterator[tuple[str, bytes]]:
        """Yield `A`, `C` or `D` and the path of each entry that was added, changed or deleted since the snapshot."""
        with opened(self._source) as snapshot, opened(self._target) as present:
            yield from self._changes(snapshot, present, b"")

    def _changes(self, snapshot: int, present: int, parent: bytes) -> Iterator[tuple[str, bytes]]:
        if _attributes(snapshot)[1:] != _attributes(present)[1:]:  # The time only tells that entries have changed.
            yield "C", parent or b"/"
        for name in names_in(snapshot, present):
            before, now, path = status_of(snapshot, name), status_of(present, name), parent + b"/" + name
            try:
                if before is None or now is None:
                    yield "D" if before else "A", path
                elif stat.S_ISDIR(before.st_mode) and stat.S_ISDIR(now.st_mode):
                    with opened(name, snapshot) as snapshot_child, opened(name, present) as present_child:
                        yield from self._changes(snapshot_child, present_child, path)
                elif self._differs(snapshot, present, path, now):
                    yield "C", path
            except OSError as error:
                if error.errno not in CHANGED_MEANWHILE:
                    raise
                yield "C", path

    def _update(self, source: int, target: int, name: bytes, path: bytes, status: os.stat_result) -> None:
        now = status_of(target, name)
        if now is None or self._kept.get(inode_of(now)) is not None or self._differs(source, target, path, now):
            self._copy(source, target, name, status)
        elif now.st_nlink > 1:
            self._kept[inode_of(now)] = b""

    def _differs(self, snapshot: int, present: int, path: bytes, now: os.stat_result) -> bool:
        is_known = version_of(path, now) in self._unchanged
        return not is_known and not _are_equal(snapshot, present, os.path.basename(path))

    def _set_attributes(self, source: int, target: int, status: os.stat_result) -> None:
        if _attributes(source) != _attributes(target):
            for name in _xattrs(target).keys() - _xattrs(source).keys():
                os.removexattr(f"/proc/self/fd/{target}", name)
            super()._set_attributes(source, target, status)


def _are_equal(snapshot: int, present: int, name: bytes) -> bool:
    """Return whether an entry has the same attributes and content in two directories."""
    with opened(name, snapshot, ENTRY) as before, opened(name, present, ENTRY) as now:
        status = os.fstat(before)
        if _attributes(before) != _attributes(now) or status.st_size != os.fstat(now).st_size:
            return False
        if stat.S_ISLNK(status.st_mode):
            return os.readlink(b"", dir_fd=before) == os.readlink(b"", dir_fd=now)
    if not stat.S_ISREG(status.st_mode):
        return True
    with opened(name, snapshot, FILE) as before, opened(name, present, FILE) as now:
        offset = 0  # Holes are skipped, because reading those of a huge sparse file would take hours.
        while (offset := min(next_data(fd, offset, status.st_size) for fd in (before, now))) < status.st_size:
            if os.pread(before, _CHUNK_BYTES, offset) != os.pread(now, _CHUNK_BYTES, offset):
                return False
            offset += _CHUNK_BYTES
    return True


def _attributes(fd: int) -> tuple[object, ...]:
    status = os.fstat(fd)
    return status.st_mtime_ns, status.st_mode, status.st_uid, status.st_gid, status.st_rdev, _xattrs(fd)


def _xattrs(fd: int) -> dict[str, bytes]:
    path = f"/proc/self/fd/{fd}"
    return {name: os.getxattr(path, name) for name in os.listxattr(path) if is_data(name)}
