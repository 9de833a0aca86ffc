"""The one module that deletes trees (tests/architecture/test_deletion.py).

Inside a tree it follows no symbolic link and enters no mount, because what lies behind either is somebody else's. It
loads nothing but the standard library, because workers import it. The functions block.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

from engine.lib.files import closing_fd

_LISTED_DIR = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_PARENT_DIR = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_CLOEXEC
"""The plugins of the docker CLI also run on macOS, which has no O_PATH."""
_DEPTH_MAX = 250
_REMOVED_AT_ONCE = 20_000


@contextmanager
def temporary_folder(parent: str | os.PathLike[str], prefix: str) -> Iterator[str]:
    """Yield a new private folder in `parent`, and delete it at the end of the block. Raises OSError."""
    path = os.path.join(parent, prefix + os.urandom(8).hex())
    os.mkdir(path, 0o700)
    try:
        yield path
    finally:
        remove_path(path)


def remove_path(path: str | os.PathLike[str]) -> None:
    """Delete a tree, a file or a link, if it exists.

    Raises:
        OSError: See `remove_tree`.
    """
    parent, name = os.path.split(os.path.abspath(path))
    try:
        os.unlink(path)
    except FileNotFoundError:
        return
    except IsADirectoryError, PermissionError:  # macOS answers EPERM for a directory.
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            raise
        with closing_fd(os.open(parent, _PARENT_DIR)) as directory:
            remove_tree(directory, os.fsencode(name))


def remove_entries(directory: str) -> tuple[int, int]:
    """Delete those entries of a directory that can be deleted now. Raises OSError if it cannot be listed.

    Returns:
        The number of deleted entries, and of those that the kernel did not permit to delete.
    """
    removed = refused = 0
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        with os.scandir(fd) as entries:
            children = [(os.fsencode(child.name), child.is_dir(follow_symlinks=False)) for child in entries]
        for name, is_directory in children:
            try:
                if is_directory:
                    _remove_unless_locked(fd, name)
                else:
                    os.unlink(name, dir_fd=fd)
                removed += 1
            except PermissionError:
                refused += 1
            except OSError:
                continue  # the next round tries again
    return removed, refused


def _remove_unless_locked(directory: int, name: bytes) -> None:
    """Delete a tree. Raises BlockingIOError while a reader, such as `docker cp`, has a lock on it."""
    with closing_fd(os.open(name, _LISTED_DIR, dir_fd=directory)) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        remove_tree(directory, name)


def remove_tree(directory: int, base: bytes) -> None:
    """Delete the tree `base` in an open directory. It may have any depth.

    Raises:
        OSError: An entry cannot be deleted; the entries beside it still are. The error is EBUSY for a mount point.
    """
    _remove_directory(directory, base, None, 0)


def _remove_directory(parent: int, name: str | bytes, top: int | None, depth: int) -> None:
    # rmdir(2) answers EBUSY for a mount point before it looks for entries, also for a bind of the same file system.
    # The directory is opened first, so that a mount which arrives after this test is not entered either.
    with closing_fd(os.open(name, _LISTED_DIR, dir_fd=parent)) as fd:
        try:
            os.rmdir(name, dir_fd=parent)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
        else:
            return
        _empty(fd, fd if top is None else top, depth)
    os.rmdir(name, dir_fd=parent)


def _empty(fd: int, top: int, depth: int) -> None:
    # A container can nest directories without limit, so very deep ones are moved to the top and deleted from there.
    while True:
        # Opened anew, because on CIFS an open directory repeats its first listing.
        with closing_fd(os.open(".", _LISTED_DIR, dir_fd=fd)) as listed, os.scandir(listed) as entries:
            children = [
                (entry.name, entry.is_dir(follow_symlinks=False)) for entry in islice(entries, _REMOVED_AT_ONCE)
            ]
        failure = None
        for name, is_directory in children:
            try:
                if not is_directory:
                    os.unlink(name, dir_fd=fd)
                elif depth == _DEPTH_MAX:
                    os.rename(name, os.urandom(16).hex(), src_dir_fd=fd, dst_dir_fd=top)
                else:
                    _remove_directory(fd, name, top, depth + 1)
            except OSError as error:
                failure = failure or error
        if failure is not None:
            raise failure
        if len(children) < (_REMOVED_AT_ONCE if depth else 1):
            return
