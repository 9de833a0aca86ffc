"""Worker tasks that delete trees. In a separate process, because a layer has tens of thousands of files, and
deleting them would slow the engine's event loop down."""

from __future__ import annotations

import os
from typing import Any

from engine.drivers.linux.storage.inode_placement import Deletions
from engine.drivers.linux.storage.tar.unpack import remove_tree

_NICENESS = 10
"""Low priority, because nothing waits for it."""


def empty_trash(fields: dict[str, Any]) -> dict[str, Any]:
    """fields: trash. Returns gone: the number of deleted trees and files; deleted: inodes by region of the disk
    (inode_placement.py). What cannot be deleted (a mount, an immutable file) stays."""
    os.nice(_NICENESS)
    return _empty(fields["trash"])


def empty_directory(fields: dict[str, Any]) -> dict[str, Any]:
    """Like `empty_trash`, for a caller that waits. fields: directory."""
    return _empty(fields["directory"])


def _empty(directory: str) -> dict[str, Any]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    gone = 0
    deletions = Deletions()
    with os.scandir(fd) as found:
        children = [(os.fsencode(child.name), child.is_dir(follow_symlinks=False)) for child in found]
    for name, is_directory in children:
        try:
            if is_directory:
                remove_tree(fd, name, deletions.note)
            else:
                os.unlink(name, dir_fd=fd)
            gone += 1
        except OSError:
            continue  # the next round tries again
    os.close(fd)
    return {"gone": gone, "deleted": deletions.counts}
