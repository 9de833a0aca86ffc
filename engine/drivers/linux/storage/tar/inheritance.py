"""Gives a directory of a layer that has no entry in its archive the attributes that it has in the layers below, as a
copy-up of the overlay would. Standard library only, because workers import it."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tree.copying import copy_xattrs

_PATH_DIR = os.O_PATH | os.O_DIRECTORY


def inherit(diff: str, path: bytes, lowers: Sequence[str]) -> None:
    """Take owner, mode, times and xattrs from the same directory in the topmost lower layer that has it."""
    for lower in lowers:
        with contextlib.ExitStack() as stack:
            try:
                source, target = (stack.enter_context(_directory_in(root, path)) for root in (lower, diff))
            except OSError as error:
                if error.errno not in libc.NO_DIRECTORY:
                    raise
                continue
            found = os.stat(source)
            os.chown(target, found.st_uid, found.st_gid)
            os.chmod(target, stat.S_IMODE(found.st_mode))
            copy_xattrs(source, target, follow=True)
            os.utime(target, ns=(found.st_atime_ns, found.st_mtime_ns))
            return


@contextlib.contextmanager
def _directory_in(root: str, path: bytes) -> Iterator[str]:
    """Yield a name for a directory of a layer. No link is followed: a later entry of the archive may have replaced the
    directory by a link to the host. Raises OSError."""
    with _opened(root) as root_fd:
        fd = libc.openat2(root_fd, path, _PATH_DIR, resolve=libc.RESOLVE_BENEATH | libc.RESOLVE_NO_SYMLINKS)
    try:
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)


@contextlib.contextmanager
def _opened(path: str) -> Iterator[int]:
    fd = os.open(path, _PATH_DIR | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)
