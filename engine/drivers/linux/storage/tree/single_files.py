"""Compares a single file with its snapshot, and puts it back. Standard library only, for workers.

The snapshot is a directory with one file. The present file is overwritten and not replaced, because bind mounts and
hard links refer to its inode. Functions raise OSError.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager

from engine.drivers.linux.storage.tree.copying import copy_extents, has_same_data
from engine.drivers.linux.storage.tree.mirroring import opened
from engine.drivers.linux.storage.tree.reverting import attributes_of, revert_attributes
from engine.drivers.linux.storage.tree.walking import ENTRY


def revert_file(snapshot: str, present: str) -> None:
    """Make a file equal to its snapshot, and sync it. Can be repeated after a failure."""
    with _saved_file(snapshot) as saved, _regular_file(present, os.O_RDONLY) as file:
        if not _have_same_content(saved, file):
            with _regular_file(present, os.O_WRONLY | os.O_TRUNC) as writer:
                copy_extents(saved, writer)
        revert_attributes(saved, file, os.fstat(saved))
        os.fsync(file)


def rehearse_file(snapshot: str, present: str) -> None:
    """Raise OSError if a file that has changed since its snapshot cannot be written."""
    if any(file_changes(snapshot, present)) and not os.access(present, os.W_OK):
        raise OSError(errno.EACCES, "cannot write the file: permission denied")


def file_changes(snapshot: str, present: str) -> Iterator[tuple[str, bytes]]:
    """Like `Reversion.changes`. The only possible change is that of `/`, which stands for the file itself."""
    with _saved_file(snapshot) as saved, _regular_file(present, os.O_RDONLY) as file:
        if attributes_of(saved) != attributes_of(file) or not _have_same_content(saved, file):
            yield "C", b"/"


def _have_same_content(saved: int, file: int) -> bool:
    size = os.fstat(saved).st_size
    return size == os.fstat(file).st_size and has_same_data(saved, file, size)


@contextmanager
def _saved_file(snapshot: str) -> Iterator[int]:
    """Open the file of a snapshot. One that was imported may have anything."""
    with os.scandir(snapshot) as entries:
        first, second = next(entries, None), next(entries, None)
    if first is None or second is not None:
        raise OSError(errno.EINVAL, "the snapshot of a single file must have exactly one file")
    with _regular_file(first.path, os.O_RDONLY) as saved:
        yield saved


@contextmanager
def _regular_file(path: str, flags: int) -> Iterator[int]:
    """Open a file, unless it is a link, a FIFO or the like. This waits for the end of a lease."""
    with opened(path, None, ENTRY) as entry:
        if not stat.S_ISREG(os.fstat(entry).st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        with opened(f"/proc/self/fd/{entry}", None, flags | os.O_CLOEXEC) as fd:
            yield fd
