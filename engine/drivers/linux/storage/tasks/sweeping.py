"""Worker tasks that delete trees. Deleting tens of thousands of files would slow the engine's event loop down."""

from __future__ import annotations

import fcntl
import os

from engine.drivers.linux.storage.tasks.fields import DirectoryFields, Removal, TrashFields
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

_NICENESS = 10
"""Low priority, because nothing waits for it."""


def empty_trash(fields: TrashFields[str]) -> Removal:
    """Delete the trash at low priority. What cannot be deleted (a mount, an immutable file) stays."""
    os.nice(_NICENESS)
    return _empty(fields["trash"])


def empty_directory(fields: DirectoryFields[str]) -> Removal:
    """Like `empty_trash`, at normal priority, for a caller that waits."""
    return _empty(fields["directory"])


def _empty(directory: str) -> Removal:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    removed = refused = 0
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
    os.close(fd)
    return {"removed": removed, "refused": refused}


def _remove_unless_locked(directory: int, name: bytes) -> None:
    """Delete a tree. Raises BlockingIOError while an archive of it is being read (container/files.py)."""
    with closing_fd(os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        remove_tree(directory, name)
