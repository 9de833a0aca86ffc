"""Opens files on which other processes hold write leases (fcntl(2)). Standard library only, for workers.

The owner of a file needs no right for a lease. An attempt to open the file asks the holder to release it, and the
kernel revokes it after `fs.lease-break-time`, which is 45 s by default. A paused container cannot release anything.
So holders are asked before the pause, and then all at once, so that their times run together.
"""

import errno
import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress

from engine.drivers.linux.storage.tree.walking import (
    CHANGED_MEANWHILE,
    DIRECTORY,
    ENTRY,
    FILE,
    DirectoryMovedError,
    Walk,
)
from engine.lib.files import closing_fd

GRACE_S = 1.0
"""The time that holders get before they are paused."""
WAIT_S_MAX = 90.0
"""No wait begins after this much waiting. Only a process that is not paused can take new leases for so long."""


class Leases:
    """The leases in the trees of one copy. Methods raise OSError."""

    def __init__(self, trees: Sequence[str]) -> None:
        self._trees = trees
        self._has_found_one = False
        self._has_asked_all = False
        self._waited_s = 0.0

    def ask(self, directory: int, name: bytes) -> None:
        """Ask for the release of a regular file's lease, if it has one."""
        try:
            os.close(os.open(name, FILE, dir_fd=directory))
        except BlockingIOError:
            self._has_found_one = True

    def ask_below(self, tree: str) -> None:
        """Ask for the release of all leases in a tree that may be changing."""
        with closing_fd(os.open(tree, DIRECTORY)) as root, suppress(DirectoryMovedError), Walk(root) as walk:
            for name in filter(None, walk):
                try:
                    mode = os.lstat(name, dir_fd=walk.directories[0]).st_mode
                    if stat.S_ISDIR(mode):
                        walk.enter()
                    elif stat.S_ISREG(mode):
                        self.ask(walk.directories[0], name)
                except OSError as error:
                    if error.errno not in CHANGED_MEANWHILE:
                        raise

    def let_holders_release(self) -> None:
        """Give the holders that were asked a moment to answer."""
        if self._has_found_one:
            time.sleep(GRACE_S)

    def open_when_released(self, directory: int, name: bytes) -> int:
        """Wait for the end of a file's lease, and return a descriptor for reading, which the caller closes."""
        if self._waited_s > WAIT_S_MAX:
            raise OSError(errno.EBUSY, "a process that is not paused keeps taking leases on files")
        if not self._has_asked_all:
            self._has_asked_all = True
            for tree in self._trees:
                self.ask_below(tree)
        with closing_fd(os.open(name, ENTRY, dir_fd=directory)) as entry:
            if not stat.S_ISREG(os.fstat(entry).st_mode):  # A FIFO would block for ever.
                raise OSError(errno.ENXIO, "the file was replaced during the copy")
            began_at = time.monotonic()
            fd = os.open(f"/proc/self/fd/{entry}", os.O_RDONLY | os.O_CLOEXEC)
        self._waited_s += time.monotonic() - began_at
        return fd
