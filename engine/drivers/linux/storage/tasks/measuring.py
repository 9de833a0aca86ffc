"""Worker task: measures directory trees. Walking tens of thousands of files would block the engine's interpreter."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

from engine.drivers.linux.libc import NO_DIRECTORY
from engine.drivers.linux.storage.tasks.fields import DiffFields, MeasureFields
from engine.drivers.linux.storage.tree.comparison import changed_size
from engine.drivers.linux.storage.tree.rooted import Root, joined
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.drivers.linux.storage.tree.walking import open_below

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


def measure(fields: MeasureFields[str]) -> list[int]:
    """Return the size of each tree in bytes, or -1 if it cannot be read."""
    return [_measured(tree, allocated=fields["allocated"]) for tree in fields["trees"]]


def _measured(tree: str | DiffFields[str], *, allocated: bool) -> int:
    try:
        if isinstance(tree, str):
            return tree_size(tree, allocated=allocated)
        return changed_size(tree["upper"], tree["lowers"])
    except OSError:
        return -1


def tree_size(path: str, *, allocated: bool = False) -> int:
    """Return the total size of a tree's files in bytes, counting hard links once; 0 if the tree is missing."""
    try:
        root = Root(path)
    except (FileNotFoundError, NotADirectoryError):
        return 0
    with contextlib.closing(root):
        return _size_of(root, allocated=allocated)


def _size_of(root: Root, *, allocated: bool) -> int:
    total = 0
    seen = Table()
    level = Table()
    level[b"."] = b""
    is_deeper = True
    while is_deeper:
        directories, level = level, Table()
        is_deeper = False
        for directory, _ in directories.items():
            for child, status in _children(root, directory):
                if stat.S_ISDIR(status.st_mode):
                    level[joined(directory, os.fsencode(child))] = b""
                    is_deeper = True
                elif status.st_nlink == 1 or seen.get(inode_of(status)) is None:
                    if status.st_nlink > 1:
                        seen[inode_of(status)] = b""
                    total += status.st_blocks * _BLOCK_BYTES if allocated else status.st_size
    return total


def _children(root: Root, directory: bytes) -> Iterator[tuple[str, os.stat_result]]:
    # A running container or step may have replaced the directory by a link to the host, which is not followed.
    try:
        fd = open_below(root.fd, directory, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        if error.errno not in NO_DIRECTORY:
            raise
        return
    try:
        with os.scandir(fd) as children:
            for child in children:
                with contextlib.suppress(FileNotFoundError):
                    yield child.name, child.stat(follow_symlinks=False)
    finally:
        os.close(fd)
