"""Reads an overlay without mounting it: finds the lower entries below a directory of the upper layer.

Owns the merge rules (whiteouts, opaque directories). Source: Linux Documentation/filesystems/overlayfs.rst. Standard
library only.
"""

import errno
import os
import stat
from collections.abc import Iterator

from engine.drivers.linux.storage.tree.spilling import Table, sorted_names
from engine.drivers.linux.storage.tree.xattrs import METACOPY_XATTR, OPAQUE_XATTR, REDIRECT_XATTR


def is_whiteout(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0


def is_opaque(directory: bytes) -> bool:
    try:
        return os.getxattr(directory, OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError:
        return False


def is_redirected(directory: bytes) -> bool:
    """Whether the directory was renamed with redirect_dir on, so that its lower part has another path."""
    try:
        return bool(os.getxattr(directory, REDIRECT_XATTR, follow_symlinks=False))
    except OSError:
        return False


def is_metacopy(file: bytes) -> bool:
    """Whether only a file's attributes were copied up, with metacopy on, so that its content is in a lower layer."""
    return _attribute(file, METACOPY_XATTR) is not None


def path_below(layer: bytes, path: bytes) -> bytes:
    """Return the absolute path that the layers below one have for a path in it, after the renames in that layer."""
    entry = layer
    below = b""
    for name in filter(None, path.split(b"/")):
        entry += b"/" + name
        former = _attribute(entry, REDIRECT_XATTR) or name
        below = former if former.startswith(b"/") else below + b"/" + former
    return below


def _attribute(path: bytes, name: bytes) -> bytes | None:
    try:
        return os.getxattr(path, name, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP, errno.ENOENT, errno.ENOTDIR):
            raise
        return None


def lower_entry(directories: list[bytes], name: bytes) -> tuple[os.stat_result | None, list[bytes]]:
    """Find `name` in merged directories, which are topmost first.

    Returns:
        The entry's status or None, and for a directory the directories that are merged in it.
    """
    top: os.stat_result | None = None
    merged: list[bytes] = []
    for directory in directories:
        path = directory + b"/" + name
        try:
            status = os.lstat(path)
        except FileNotFoundError, NotADirectoryError:
            continue
        if is_whiteout(status) or (top is not None and not stat.S_ISDIR(status.st_mode)):
            break
        top = top or status
        if not stat.S_ISDIR(status.st_mode):
            break
        merged.append(path)
        if is_opaque(path):
            break
    return top, merged


def names_below(directories: list[bytes]) -> Iterator[bytes]:
    """Return the visible names in merged directories, sorted."""
    seen = Table()
    for directory in directories:
        for name in sorted_names(directory):
            if seen.get(name) is None:
                seen[name] = b"" if is_whiteout(os.lstat(directory + b"/" + name)) else b"visible"
    return (name for name, visible in seen.items() if visible)
