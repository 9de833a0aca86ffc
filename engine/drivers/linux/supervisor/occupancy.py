"""The lock by which a data root shows that a supervisor runs containers on it.

The supervisor's socket cannot show that: the next engine may have another exec root, or the folder may have been
deleted. This is a POSIX lock, which children do not inherit, and which ends before a dying process's socket closes.
"""

import fcntl
import os
import struct

_FLOCK = "hhqqi4x"
"""`struct flock`: type, whence, start, length, pid."""


class Occupancy:
    """The supervisor's side. It has the folder open only while it is needed, so that an idle disk can be unmounted."""

    def __init__(self, data_root: str) -> None:
        self._data_root = data_root
        self._fd: int | None = None

    def update(self, *, has_containers: bool) -> None:
        """Take or release the lock. If the disk fails, the next call tries again."""
        try:
            if has_containers and self._fd is None:
                self._fd = _open(self._data_root)
                fcntl.lockf(self._fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            elif not has_containers:
                self._release()
        except OSError:
            self._release()

    def _release(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def occupant(data_root: str) -> int | None:
    """Return the pid of the supervisor that runs containers on a data root, if there is one. Raises OSError."""
    try:
        fd = _open(data_root)
    except FileNotFoundError:
        return None
    try:
        answer = fcntl.fcntl(fd, fcntl.F_GETLK, struct.pack(_FLOCK, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    finally:
        os.close(fd)
    kind, _, _, _, pid = struct.unpack(_FLOCK, answer)
    return None if kind == fcntl.F_UNLCK else int(pid)


def _open(data_root: str) -> int:
    return os.open(data_root + "/supervisor", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
