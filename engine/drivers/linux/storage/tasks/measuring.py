"""Worker task: measures directory trees. Walking tens of thousands of files would block the engine's interpreter."""

import contextlib
import os
import stat
from collections.abc import Collection, Iterable

from engine.drivers.linux.storage.tasks.fields import DiffFields, MeasureFields
from engine.drivers.linux.storage.tree.comparison import changed_size
from engine.drivers.linux.storage.tree.shared_extents import SharedExtents
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.drivers.linux.storage.tree.walking import DirectoryMovedError, entries_below
from engine.lib.files import closing_fd, is_file

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


def measure(fields: MeasureFields[str]) -> list[int]:
    """Return the size of each tree in bytes, or -1 if it cannot be read."""
    trees = zip(fields["trees"], fields["left_out"], strict=True)
    return [_measured(tree, left_out, allocated=fields["allocated"]) for tree, left_out in trees]


def _measured(tree: str | DiffFields[str], left_out: list[str], *, allocated: bool) -> int:
    try:
        if isinstance(tree, str):
            return tree_size(tree, left_out, allocated=allocated)
        return changed_size(tree["upper"], tree["lowers"])
    except OSError:
        return -1


def tree_size(path: str, left_out: Iterable[str] = (), *, allocated: bool = False) -> int:
    """Return the total size of a tree's files in bytes, counting hard links once; 0 if the tree is missing.

    The tree may be a single file.
    """
    try:
        root = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        return 0
    except NotADirectoryError:
        return _bytes_of(os.stat(path), allocated=allocated) if is_file(path) else 0
    with closing_fd(root):
        return _size_of(root, frozenset(map(os.fsencode, left_out)), allocated=allocated)


def _size_of(root: int, left_out: Collection[bytes] = (), *, allocated: bool) -> int:
    total = 0
    seen = Table()
    clones = SharedExtents(root)
    with contextlib.suppress(DirectoryMovedError):
        for path, status in entries_below(root, left_out):
            if not stat.S_ISDIR(status.st_mode) and (status.st_nlink == 1 or seen.get(inode_of(status)) is None):
                if status.st_nlink > 1:
                    seen[inode_of(status)] = b""
                total += _bytes_of(status, allocated=allocated)
                if allocated and path is not None:
                    clones.add(path, status)
    return max(0, total - clones.repeated_bytes())


def _bytes_of(status: os.stat_result, *, allocated: bool) -> int:
    return status.st_blocks * _BLOCK_BYTES if allocated else status.st_size
