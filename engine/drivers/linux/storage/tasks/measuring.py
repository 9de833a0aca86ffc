"""Worker task: measures directory trees. In a separate process, because walking tens of thousands of files would block
the engine's interpreter."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from engine.drivers.linux.libc import NO_DIRECTORY
from engine.drivers.linux.storage.tree.comparison import changed_size
from engine.drivers.linux.storage.tree.rooted import Root, joined
from engine.drivers.linux.storage.tree.spilling import Table, inode_of

if TYPE_CHECKING:
    from engine.drivers.linux.storage.tasks.fields import DiffFields


def measure(fields: dict[str, Any]) -> list[int]:
    """Return the size of each tree; -1 if it cannot be read. fields: trees, each a path, or the fields of
    comparison.py to count only changed files."""
    return [_measured(tree) for tree in fields["trees"]]


def _measured(tree: str | DiffFields) -> int:
    try:
        return tree_size(tree) if isinstance(tree, str) else changed_size(tree)
    except OSError:
        return -1


def tree_size(path: str) -> int:
    """Return the bytes of files in a tree; hard links count once. Files that vanish meanwhile do not count, and a
    missing tree has size 0."""
    try:
        root = Root(path)
    except (FileNotFoundError, NotADirectoryError):
        return 0
    with contextlib.closing(root):
        return _size_of(root)


def _size_of(root: Root) -> int:
    total, seen, level = 0, Table(), Table()
    level[b"."] = b""
    is_deeper = True
    while is_deeper:
        directories, level, is_deeper = level, Table(), False
        for directory, _ in directories.items():
            for child, found in _children(root, directory):
                if stat.S_ISDIR(found.st_mode):
                    level[joined(directory, os.fsencode(child))], is_deeper = b"", True
                elif found.st_nlink == 1 or seen.get(inode_of(found)) is None:
                    if found.st_nlink > 1:
                        seen[inode_of(found)] = b""
                    total += found.st_size
    return total


def _children(root: Root, directory: bytes) -> Iterator[tuple[str, os.stat_result]]:
    """A running container or step may have replaced the directory by a link to the host, which is not followed."""
    try:
        fd = root.directory(directory)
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
