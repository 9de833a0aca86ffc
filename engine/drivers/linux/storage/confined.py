"""Safe paths into a tree that a running container can change.

The container can replace any name by a symbolic link to the host's files, or by the node of the host's disk, between a
worker's look at the name and its use. A private mount of the tree makes the kernel refuse both (mount_setattr(2)).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from engine.drivers.linux.runtime.supervisor import kernel as mounts

NO_DEVICES, NO_LINKS = 0x4, 0x200000
"""MOUNT_ATTR_NODEV and MOUNT_ATTR_NOSYMFOLLOW."""


@contextlib.contextmanager
def confined(directory: str) -> Iterator[str]:
    """Yield another path of a directory, below which no link is followed (ELOOP) and no device is opened (EACCES)."""
    tree = mounts.open_tree(os.fsencode(directory), recursive=True)
    try:
        mounts.set_mount_attributes(tree, b"", NO_DEVICES | NO_LINKS, recursive=True)
        yield f"/proc/self/fd/{tree}"
    finally:
        os.close(tree)


def refuse_devices() -> None:
    """Change this process's root to a copy of it in which no device is opened. The descriptor keeps the copy."""
    tree = mounts.open_tree(b"/", recursive=True)
    mounts.set_mount_attributes(tree, b"", NO_DEVICES, recursive=True)
    os.fchdir(tree)
    os.chroot(".")
