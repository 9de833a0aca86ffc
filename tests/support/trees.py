"""Describes directory trees, so that tests can compare them byte for byte."""

import hashlib
import os
import stat
from pathlib import Path


def describe_tree(root: Path, *, times: bool = True) -> dict[str, tuple[object, ...]]:
    """Return for each path its mode, owner, device, time, xattrs, content, and the first name of its inode."""
    first_names: dict[int, str] = {}
    description = {}
    for path in (root, *sorted(root.rglob("*"))):
        status, name = path.lstat(), str(path.relative_to(root))
        content = os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""
        if stat.S_ISREG(status.st_mode):
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").hexdigest()
        keys = os.listxattr(path, follow_symlinks=False)
        xattrs = {key: os.getxattr(path, key, follow_symlinks=False) for key in keys}
        attributes = (status.st_mode, status.st_uid, status.st_gid, status.st_rdev, times and status.st_mtime_ns)
        description[name] = (*attributes, xattrs, content, first_names.setdefault(status.st_ino, name))
    return description
