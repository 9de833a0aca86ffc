"""Finds the changes in a container's whole tree by comparing it with its image's tree (vfs).

A file is unchanged if type, mode, owner, size and time are equal. A time that is a whole second proves nothing, because
archives give it to different files, so for a layer the contents of such files are compared too. Standard library only,
because workers import it.
Source: moby daemon/graphdriver/fsdiff.go, pkg/archive changes.
"""

import os
import stat
from collections.abc import Iterator

from engine.drivers.linux.storage.tree.overlay_view import lower_entry, names_below
from engine.drivers.linux.storage.tree.spilling import Table, sorted_names
from engine.drivers.linux.storage.tree.vanishing import skip_if_vanished
from engine.lib.files import has_entry

MODIFIED, ADDED, DELETED = 0, 1, 2
_SECOND_NS = 1_000_000_000
_READ_BYTES = 1 << 20


def compared(upper: str, lowers: list[str], *, with_contents: bool = False) -> Iterator[tuple[bytes, int]]:
    """Return the sorted (path, kind) of the differences between a tree and merged layers, which are topmost first."""
    changes = Table()
    _walk(os.fsencode(upper), [os.fsencode(lower) for lower in lowers], b"", changes, with_contents)
    return ((path, int(kind)) for path, kind in changes.items())


def changed_size(upper: str, lowers: list[str]) -> int:
    """Return the bytes of added and modified files. Hard links count once."""
    total = 0
    seen: set[tuple[int, int]] = set()
    for path, kind in compared(upper, lowers):
        with skip_if_vanished():
            if kind != DELETED:
                status = os.lstat(os.fsencode(upper) + path)
                if not stat.S_ISDIR(status.st_mode) and (status.st_dev, status.st_ino) not in seen:
                    seen.add((status.st_dev, status.st_ino))
                    total += status.st_size
    return total


def _walk(upper: bytes, lowers: list[bytes], path: bytes, changes: Table, with_contents: bool) -> bool:
    """Add the changes below one directory, with their kinds as digits. Return whether there are any."""
    has_changes = False
    for name in names_below(lowers):
        if not has_entry(upper + b"/" + name):
            changes[path + b"/" + name] = b"%d" % DELETED
            has_changes = True
    for name in sorted_names(upper):
        upper_path = upper + b"/" + name
        child_path = path + b"/" + name
        with skip_if_vanished():
            status = os.lstat(upper_path)
            lower, merged = lower_entry(lowers, name)
            differs_inside = stat.S_ISDIR(status.st_mode) and _walk(
                upper_path, merged, child_path, changes, with_contents
            )
            if with_contents and lower is not None and _may_hide_a_change(status, lower):
                differs_inside = not _same_contents(upper_path, lowers, name)
            if lower is None or differs_inside or not _same(status, lower):
                changes[child_path] = b"%d" % (ADDED if lower is None else MODIFIED)
                has_changes = True
    return has_changes


def _may_hide_a_change(status: os.stat_result, below: os.stat_result) -> bool:
    return stat.S_ISREG(status.st_mode) and status.st_mtime_ns % _SECOND_NS == 0 and _same(status, below)


def _same_contents(path: bytes, lowers: list[bytes], name: bytes) -> bool:
    """Compare a file with that of the topmost layer which has its name."""
    below = next(lower + b"/" + name for lower in lowers if has_entry(lower + b"/" + name))
    with open(path, "rb", opener=_open_regular) as file, open(below, "rb", opener=_open_regular) as other:
        while (data := file.read(_READ_BYTES)) == other.read(_READ_BYTES):
            if not data:
                return True
    return False


def _open_regular(path: bytes | str, flags: int) -> int:
    """Open without following or waiting: a running container may have replaced the file by a link or a pipe."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


def _same(attributes: os.stat_result, below: os.stat_result) -> bool:
    # A copy has the times of its original. The size of a directory has no meaning.
    a = attributes
    b = below
    size = stat.S_ISDIR(a.st_mode) or a.st_size == b.st_size
    kind = (a.st_mode, a.st_uid, a.st_gid, a.st_rdev) == (b.st_mode, b.st_uid, b.st_gid, b.st_rdev)
    return kind and size and a.st_mtime_ns == b.st_mtime_ns
