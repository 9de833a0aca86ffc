"""Helpers for id-mapped mounts, which the supervisor and the sandbox's workers share. They raise OSError."""

import errno
import os

from . import clone, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


def new_user_namespace(uids: Iterable[tuple[int, int, int]], gids: Iterable[tuple[int, int, int]]) -> int:
    """Return a user namespace for `kernel.shift_owners`. A short-lived child creates it.

    Each range is (first id on disk, first id that the mount shows, count). The caller must have only one thread.
    """
    release_reader, release_writer = os.pipe()
    try:
        child = clone.clone3(kernel.CLONE_NEWUSER)
    except OSError:
        os.close(release_reader)
        os.close(release_writer)
        raise
    if child == 0:
        try:
            os.close(release_writer)
            os.read(release_reader, 1)
        finally:
            os._exit(0)
    os.close(release_reader)
    try:
        directory = _proc_directory(child)
        for name, ranges in (("uid_map", uids), ("gid_map", gids)):
            with open(f"{directory}/{name}", "wb") as file:
                file.write(b"".join(b"%d %d %d\n" % (on_disk, shown, count) for on_disk, shown, count in ranges))
        return os.open(f"{directory}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(release_writer)
        os.waitpid(child, 0)


def _proc_directory(child: int) -> str:
    """/proc belongs to the engine's PID namespace, in which a child of a worker has another number."""
    pidfd = kernel.pidfd_open(child)
    try:
        with open(f"/proc/self/fdinfo/{pidfd}", "rb") as lines:
            for line in lines:
                if line.startswith(b"Pid:"):
                    return f"/proc/{int(line.split()[1])}"
    finally:
        os.close(pidfd)
    raise OSError(errno.ESRCH, os.strerror(errno.ESRCH))


def create_in(directory: int, create: Callable[[], object]) -> None:
    """Call a function that creates a file in a directory.

    An `idmap` bind has no mapping for root, so there it is called as the directory's owner. Like any change of
    credentials, that resets the process's PR_SET_DUMPABLE and PR_SET_PDEATHSIG.
    """
    try:
        create()
    except OSError as error:
        if error.errno != errno.EOVERFLOW:
            raise
        status = os.fstat(directory)
        previous = kernel.act_as(status.st_uid, status.st_gid)
        try:
            create()
        finally:
            kernel.act_as(*previous)
