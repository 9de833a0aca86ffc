"""Finds the changes in a container's whole tree by comparing it with its image's tree (vfs).

A file is unchanged if type, mode, owner, size and time are equal. Standard library only, because workers import it.
Source: moby daemon/graphdriver/fsdiff.go, pkg/archive changes.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from typing import TYPE_CHECKING

from engine.drivers.linux.storage.tar.unpack import WHITEOUT_PREFIX
from engine.drivers.linux.storage.tar.writer import TreeWriter, header, left_out
from engine.drivers.linux.storage.tree.overlay_view import lower_entry, names_below
from engine.drivers.linux.storage.tree.spilling import Table, sorted_names

if TYPE_CHECKING:
    from engine.drivers.linux.storage.tasks.fields import DiffFields

MODIFIED, ADDED, DELETED = 0, 1, 2


def compared(fields: DiffFields) -> Iterator[tuple[bytes, int]]:
    """Return (path, kind), sorted. fields: upper (the container's tree), lowers (the image's, merged, topmost
    first)."""
    found = Table()
    _walk(os.fsencode(fields["upper"]), [os.fsencode(lower) for lower in fields["lowers"]], b"", found)
    return ((path, int(kind)) for path, kind in found.items())


def changed_size(fields: DiffFields) -> int:
    """Return the bytes of added and modified files. Hard links count once."""
    total = 0
    seen: set[tuple[int, int]] = set()
    for path, kind in compared(fields):
        with left_out():
            if kind != DELETED:
                found = os.lstat(os.fsencode(fields["upper"]) + path)
                if not stat.S_ISDIR(found.st_mode) and (found.st_dev, found.st_ino) not in seen:
                    seen.add((found.st_dev, found.st_ino))
                    total += found.st_size
    return total


def archive_compared(writer: TreeWriter, fields: DiffFields) -> None:
    """Write the changes as a layer. Files that vanish meanwhile are omitted, because the container may be running."""
    upper = os.fsencode(fields["upper"])
    for path, kind in compared(fields):
        if kind == DELETED:
            directory, _, name = path[1:].rpartition(b"/")
            place = directory + b"/" + WHITEOUT_PREFIX + name if directory else WHITEOUT_PREFIX + name
            writer.raw(header(place, mode=0o600))
            continue
        with left_out():
            writer.entry(upper + path, path[1:], os.lstat(upper + path))


def _walk(upper: bytes, lowers: list[bytes], path: bytes, found: Table) -> bool:
    """Add the changes below one directory, with their kinds as digits. Return whether there are any."""
    has_changes = False
    for name in names_below(lowers):
        if not os.path.lexists(upper + b"/" + name):
            found[path + b"/" + name], has_changes = b"%d" % DELETED, True
    for name in sorted_names(upper):
        here, place = upper + b"/" + name, path + b"/" + name
        with left_out():
            attributes = os.lstat(here)
            below, merged = lower_entry(lowers, name)
            differs_inside = stat.S_ISDIR(attributes.st_mode) and _walk(here, merged, place, found)
            if below is None or differs_inside or not _same(attributes, below):
                found[place], has_changes = b"%d" % (ADDED if below is None else MODIFIED), True
    return has_changes


def _same(attributes: os.stat_result, below: os.stat_result) -> bool:
    """A copy has the times of its original. The size of a directory has no meaning."""
    a, b = attributes, below
    size = stat.S_ISDIR(a.st_mode) or a.st_size == b.st_size
    kind = (a.st_mode, a.st_uid, a.st_gid, a.st_rdev) == (b.st_mode, b.st_uid, b.st_gid, b.st_rdev)
    return kind and size and a.st_mtime_ns == b.st_mtime_ns
