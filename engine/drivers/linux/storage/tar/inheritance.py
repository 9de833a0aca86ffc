"""Gives a layer's directories that have no entry in its archive the attributes that they have in the layers below.

A copy-up of the overlay would do the same. Standard library only, because workers import it.
"""

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tree.copying import copy_xattrs
from engine.lib.files import closing_fd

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
            status = os.stat(source)
            os.chown(target, status.st_uid, status.st_gid)
            os.chmod(target, stat.S_IMODE(status.st_mode))
            copy_xattrs(source, target, follow=True)
            os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
            return


@contextlib.contextmanager
def _directory_in(root: str, path: bytes) -> Iterator[str]:
    """Yield a /proc path for a directory of a layer. Raises OSError.

    No symlink is followed: a later entry of the archive may have replaced the directory by a link to the host.
    """
    with closing_fd(os.open(root, _PATH_DIR | os.O_CLOEXEC)) as root_fd:
        fd = libc.openat2(root_fd, path, _PATH_DIR, resolve=libc.RESOLVE_BENEATH | libc.RESOLVE_NO_SYMLINKS)
    with closing_fd(fd):
        yield f"/proc/self/fd/{fd}"
