"""Finds out whether a file system would refuse a restore in place. Standard library only, for workers.

No call tells what a share allows, so the owners and modes that the restore would set are tried on an empty file.
Contents are not compared: a file with the snapshot's attributes, size and time is assumed to stay.
"""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from typing import NamedTuple

from engine.drivers.linux.libc import RESOLVE_NO_XDEV, openat2
from engine.drivers.linux.storage.tree.mirroring import opened, status_of
from engine.drivers.linux.storage.tree.reverting import owner_of, set_owner_and_mode
from engine.drivers.linux.storage.tree.spilling import Table
from engine.drivers.linux.storage.tree.walking import (
    CHANGED_MEANWHILE,
    DIRECTORY,
    ENTRY,
    DirectoryMovedError,
    Walk,
    entries_below,
)
from engine.drivers.linux.storage.tree.xattrs import UNPRIVILEGED, list_xattrs

_NO_REFUSAL = (*CHANGED_MEANWHILE, errno.ENOSPC, errno.EDQUOT)
"""Containers still run during a rehearsal, and the restore may free the space that it needs."""
_OVERFLOW_ID = 65534
"""How a user namespace shows an id that it does not have. It is also the id of its own `nobody`."""
_CAPABILITY = "security.capability"


class _Write(NamedTuple):
    """A change in a directory, with the owner and the mode that it sets, if any."""

    owner: tuple[int, int] | None = None
    mode: int | None = None
    has_unmapped_owner: bool = False
    """Whether the user or the group is one that the engine's user namespace does not have."""


def rehearse(snapshot: str, present: str, left_out: Iterable[str] = ()) -> None:
    """Raise OSError, with the path in the tree, for the first change that the present tree's file system refuses."""
    allowed = Table()
    skipped = frozenset(map(os.fsencode, left_out))
    with (
        opened(snapshot) as old,
        opened(present) as new,
        suppress(DirectoryMovedError),
        Walk(old, new, left_out=skipped) as walk,
    ):
        for name in walk:
            try:
                for write in _writes_for_entry(walk, name) if name else _writes_for_directory(walk):
                    parent = os.fstat(walk.directories[1])
                    key = repr((write, owner_of(parent), parent.st_mode)).encode()
                    if allowed.get(key) is None:
                        _try(write, walk.directories[1])
                        allowed[key] = b""
            except OSError as error:
                if error.errno not in _NO_REFUSAL:
                    raise


def find_file_of_nobody(snapshot: str) -> bytes | None:
    """Return the path of the first entry whose user or group may stand for one outside the user namespace."""
    with opened(snapshot) as root:
        entries = chain([(b"/", os.fstat(root))], entries_below(root))
        return next((path or b"/..." for path, status in entries if _OVERFLOW_ID in owner_of(status)), None)


def _writes_for_entry(walk: Walk, name: bytes) -> Iterator[_Write]:
    """Yield what a restore does to an entry. A directory that both trees have is entered instead."""
    before, now = (status_of(directory, name) for directory in walk.directories)
    was_directory = before is not None and stat.S_ISDIR(before.st_mode)
    if now is not None and stat.S_ISDIR(now.st_mode):
        _check_no_mount(walk.directories[1], name)
        if not was_directory:
            _check_removable(walk.directories[1], name)
    if before is None:
        yield _Write()
    elif not was_directory:
        if now is None:
            yield _creation(before)
        elif _summary(now) != _summary(before):
            with opened(name, walk.directories[1], ENTRY) as present:
                is_unmapped = _OVERFLOW_ID in owner_of(before) and _has_unmapped_owner(present)
            yield _creation(before)._replace(has_unmapped_owner=is_unmapped)
    elif now is not None and stat.S_ISDIR(now.st_mode):
        walk.enter()
    else:
        yield _creation(before)
        with opened(name, walk.directories[0]) as missing:
            yield from (_creation(status) for _, status in entries_below(missing))


def _check_removable(parent: int, tree: bytes) -> None:
    """Raise OSError if a tree has an entry in a directory to which the engine may not write."""
    with opened(tree, parent) as root, suppress(DirectoryMovedError), Walk(root) as walk:
        for name in filter(None, walk):
            (directory,) = walk.directories
            is_writable = os.access(".", os.W_OK, dir_fd=directory)
            if (status := status_of(directory, name)) is None:
                continue
            if not is_writable:
                raise OSError(errno.EACCES, "cannot delete the files in it: permission denied")
            if stat.S_ISDIR(status.st_mode):
                _check_no_mount(directory, name)
                walk.enter()


def _check_no_mount(parent: int, name: bytes) -> None:
    """Raise OSError for a mount point. The host's table lacks a nested NFS export until somebody enters it."""
    try:
        os.close(openat2(parent, name, DIRECTORY, resolve=RESOLVE_NO_XDEV))
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        raise OSError(errno.EXDEV, "another file system is mounted there") from error


def _writes_for_directory(walk: Walk) -> Iterator[_Write]:
    before, now = map(os.fstat, walk.directories)
    if owner_of(before) != owner_of(now):
        yield _Write(owner=owner_of(before))
    if before.st_mode != now.st_mode:
        yield _Write(mode=before.st_mode & 0o777)


def _creation(status: os.stat_result) -> _Write:
    # A share may have one fixed mode for files and another for directories, so a file can only stand for a file.
    return _Write(owner_of(status), status.st_mode & 0o777 if stat.S_ISREG(status.st_mode) else None)


def _summary(status: os.stat_result) -> tuple[object, ...]:
    return owner_of(status), status.st_mode, status.st_size, status.st_mtime_ns


def _try(write: _Write, directory: int) -> None:
    with _temporary_file(directory) as fd:
        try:
            set_owner_and_mode(fd, write.owner, write.mode)
        except OSError as error:
            raise OSError(error.errno, f"cannot set its owner or mode: {error.strerror}") from error
        status = os.fstat(fd)
        if write.owner not in (None, owner_of(status)) or write.mode not in (None, stat.S_IMODE(status.st_mode)):
            raise OSError(errno.EPERM, "cannot set its owner or mode: the file system ignores the change")
        # A new file can only inherit such an owner, as from a directory with the setgid bit.
        if write.has_unmapped_owner and not _has_unmapped_owner(fd):
            raise OSError(errno.EPERM, "cannot keep its owner or group, which is outside the engine's user namespace")


def _has_unmapped_owner(fd: int) -> bool:
    """Tell a user or group that the user namespace does not have from its `nobody`, which `stat` cannot.

    The kernel refuses to remove the capabilities of such a file, before it finds that there are none.
    """
    path = f"/proc/self/fd/{fd}"
    if not UNPRIVILEGED or _OVERFLOW_ID not in owner_of(os.fstat(fd)) or _CAPABILITY in list_xattrs(path):
        return False
    try:
        os.removexattr(path, _CAPABILITY)
    except OSError as error:
        return error.errno == errno.EPERM
    return False


@contextmanager
def _temporary_file(directory: int) -> Iterator[int]:
    """Yield a new file. It has a name only on a file system that needs one."""
    with ExitStack() as stack:
        try:
            fd = os.open(".", os.O_WRONLY | os.O_TMPFILE | os.O_CLOEXEC, 0o600, dir_fd=directory)
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
            name = f".ishmael-{os.urandom(8).hex()}"
            fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
            stack.callback(os.unlink, name, dir_fd=directory)
        stack.callback(os.close, fd)
        yield fd
