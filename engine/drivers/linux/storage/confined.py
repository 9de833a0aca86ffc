"""Safe paths into a tree that a running container can change.

The container can replace any name by a symbolic link to the host's files, or by the node of the host's disk, between a
worker's look at the name and its use. A private mount of the tree makes the kernel refuse both (mount_setattr(2)).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator

from engine.drivers.linux.runtime.supervisor import kernel as mounts
from engine.drivers.linux.storage import kernel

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


def confine_root(procs: Iterable[bytes]) -> None:
    """Continue in a copy of the mount namespace in which no device is opened. procs: the mount points of procfs, whose
    links lead out of any root. Other links stay in it."""
    kernel.unshare(kernel.CLONE_NEWNS)
    mounts.set_mount_attributes(-1, b"/", NO_DEVICES, recursive=True)
    for path in procs:
        with contextlib.suppress(OSError):  # another mount hides it
            mounts.set_mount_attributes(-1, path, NO_LINKS, recursive=True)
