"""Worker task: measures directory trees. In a separate process, because walking tens of thousands of files would block
the engine's interpreter."""

from __future__ import annotations

import contextlib
import json
import os
import stat
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from engine.drivers.linux.storage.spilling import Table, inode_of
from engine.drivers.linux.storage.tree_comparison import changed_size

if TYPE_CHECKING:
    from engine.drivers.linux.storage.tasks.fields import DiffFields


def measure(_fields: dict[str, Any]) -> list[int]:
    """Return the size of each tree; -1 if it cannot be read. stdin: a JSON list of trees, each a path, or the fields of
    tree_comparison.py to count only changed files."""
    with open(0, "rb", closefd=False) as file:
        trees: list[str | DiffFields] = json.loads(file.read())
    return [_measured(tree) for tree in trees]


def _measured(tree: str | DiffFields) -> int:
    try:
        return tree_size(tree) if isinstance(tree, str) else changed_size(tree)
    except OSError:
        return -1


def tree_size(path: str) -> int:
    """Return the bytes of files in a tree; hard links count once. Files that vanish meanwhile do not count, and a
    missing tree has size 0."""
    total, seen, level = 0, Table(), Table()
    level[os.fsencode(path)] = b""
    is_deeper = True
    while is_deeper:
        directories, level, is_deeper = level, Table(), False
        for directory, _ in directories.items():
            for child, found in _children(directory):
                if stat.S_ISDIR(found.st_mode):
                    level[child], is_deeper = b"", True
                elif found.st_nlink == 1 or seen.get(inode_of(found)) is None:
                    if found.st_nlink > 1:
                        seen[inode_of(found)] = b""
                    total += found.st_size
    return total


def _children(directory: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError), os.scandir(directory) as children:
        for child in children:
            with contextlib.suppress(FileNotFoundError):
                yield child.path, child.stat(follow_symlinks=False)
