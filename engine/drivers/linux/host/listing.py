"""Lists directories of /dev, /proc and /sys, in which any entry can vanish before it is read."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

_GONE = (errno.ENOENT, errno.ESRCH, errno.ENODEV, errno.ENOTDIR)
"""A file of a process that has ended gives ESRCH, and one of a removed device or cgroup ENODEV."""


def read_each[T](directory: str | os.PathLike[str], read: Callable[[str], T]) -> list[T]:
    """Return what `read` returns for the path of each entry, in the order of their names.

    An entry that has vanished is left out. A directory that does not exist has no entries.

    Raises:
        OSError: The listing or `read` has failed for another reason.
    """
    names: list[str] = []
    results = []
    with _unless_gone():
        names = sorted(os.listdir(directory))
    for name in names:
        with _unless_gone():
            results.append(read(f"{directory}/{name}"))
    return results


def paths(directory: str | os.PathLike[str]) -> list[str]:
    """Return the paths of a directory's entries, for a caller that does not read them. See `read_each`."""
    return read_each(directory, str)


def read_processes[T](read: Callable[[int], T]) -> dict[int, T]:
    """Return what `read` returns for the pid of each process, in the order of the pids.

    A process that has ended, or that the caller may not look at, is left out.
    """
    results = {}
    for pid in sorted(map(int, filter(str.isdecimal, os.listdir("/proc")))):
        with suppress(OSError):
            results[pid] = read(pid)
    return results


@contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _GONE:
            raise
