"""Deletes trees of any depth without following symlinks."""

from __future__ import annotations

import os
from itertools import islice

from engine.lib.files import closing_fd

_LISTED_DIR = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_DEPTH_MAX = 500
_REMOVED_AT_ONCE = 20_000


def remove_tree(directory: int, base: bytes) -> None:
    """Delete the tree `base` in a directory."""
    with closing_fd(os.open(base, _LISTED_DIR, dir_fd=directory)) as top:
        _empty(top, top, 0)
    os.rmdir(base, dir_fd=directory)


def _empty(fd: int, top: int, depth: int) -> None:
    # A container can nest directories without limit, so very deep ones are moved to the top and deleted from there.
    while True:
        with os.scandir(fd) as entries:
            children = [
                (entry.name, entry.is_dir(follow_symlinks=False)) for entry in islice(entries, _REMOVED_AT_ONCE)
            ]
        for name, is_directory in children:
            if not is_directory:
                os.unlink(name, dir_fd=fd)
            elif depth == _DEPTH_MAX:
                os.rename(name, os.urandom(16).hex(), src_dir_fd=fd, dst_dir_fd=top)
            else:
                with closing_fd(os.open(name, _LISTED_DIR, dir_fd=fd)) as child:
                    _empty(child, top, depth + 1)
                os.rmdir(name, dir_fd=fd)
        if len(children) < (_REMOVED_AT_ONCE if depth else 1):
            return
