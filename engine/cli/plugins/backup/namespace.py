"""The namespaces in which restic runs. Their mounts never reach the host, and end with the command.

Functions and methods raise OSError.
"""

import os
import pwd
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from engine.drivers.linux.supervisor import kernel
from engine.lib.files import closing_fd, is_directory

READ_ONLY = kernel.MOUNT_ATTR_RDONLY
NO_LINKS = kernel.MOUNT_ATTR_NOSYMFOLLOW


class MountNamespace:
    """A mount namespace that belongs to one thread, and to the processes which that thread starts.

    The command's other threads still see the host. No path that a method takes may contain a symbolic link.
    """

    def __init__(self, thread: ThreadPoolExecutor, descriptors: ExitStack) -> None:
        self._thread = thread
        self._descriptors = descriptors

    def run[T](self, function: Callable[[], T]) -> T:
        """Call a function inside the namespace."""
        return self._thread.submit(function).result()

    def clone(self, path: str, attributes: int = 0) -> int:
        """Return a descriptor of a detached copy of what is at a path now, with all mounts below it.

        The descriptor stays open until the namespace ends.
        """
        tree = self.run(lambda: _clone(path, attributes))
        self._descriptors.callback(os.close, tree)
        return tree

    def attach(self, tree: int, path: str) -> None:
        """Mount the result of `clone` on an existing path."""
        self.run(lambda: _attach(tree, path))

    def cover(self, folder: str) -> None:
        """Mount an empty file system in memory on a folder."""
        self.run(lambda: _cover(folder))

    def has(self, tree: int, path: str) -> bool:
        """Return whether a path still leads to a tree that was attached. The host may have moved or removed it."""
        try:
            return os.path.samestat(os.fstat(tree), self.run(lambda: os.lstat(path)))
        except OSError:
            return False


@contextmanager
def mount_namespace() -> Iterator[MountNamespace]:
    with ExitStack() as descriptors, ThreadPoolExecutor(max_workers=1) as thread:
        namespace = MountNamespace(thread, descriptors)
        namespace.run(_unshare_mounts)
        yield namespace


def interrupt_with_parent() -> None:
    """Let this process get SIGINT when the thread that has started it ends, also by SIGKILL."""
    kernel.prctl(kernel.PR_SET_PDEATHSIG, signal.SIGINT)


def join_rootless_engine(pid: int, scratch_folder: str) -> None:
    """Enter the user namespace of a rootless engine, in which the files of its containers have their owners.

    The process must have one thread. It is root there, so ssh gets a list of users in which root has the user's name
    and home directory. `scratch_folder` is covered for a moment to make that list.
    """
    user = pwd.getpwuid(os.geteuid())
    users = f"{user.pw_name}:x:0:0::{user.pw_dir}:/bin/sh\n{Path('/etc/passwd').read_text(errors='replace')}"
    with closing_fd(os.open(f"/proc/{pid}/ns/user", os.O_RDONLY)) as user_namespace:
        kernel.setns(user_namespace, kernel.CLONE_NEWUSER)
    os.setresgid(0, 0, 0)
    _unshare_mounts()
    _cover(scratch_folder)
    Path(scratch_folder, "passwd").write_text(users)
    with closing_fd(_clone(f"{scratch_folder}/passwd", READ_ONLY)) as tree:
        _attach(tree, os.path.realpath("/etc/passwd"))
    kernel.umount(os.fsencode(scratch_folder))
    if is_directory(included := "/etc/ssh/ssh_config.d"):  # ssh refuses files of the host's root, who is nobody here.
        _cover(included)


def _unshare_mounts() -> None:
    kernel.unshare(kernel.CLONE_NEWNS)
    kernel.mount(None, b"/", None, kernel.MS_REC | kernel.MS_PRIVATE)


def _clone(path: str, attributes: int) -> int:
    with _naming(path), closing_fd(kernel.open_without_links(os.fsencode(path))) as source:
        tree = kernel.open_tree(b"", recursive=True, dir_fd=source)
        kernel.set_mount_attributes(tree, b"", attributes, recursive=True)
        return tree


def _attach(tree: int, path: str) -> None:
    with _naming(path), closing_fd(kernel.open_without_links(os.fsencode(path))) as target:
        kernel.move_mount(tree, target)


def _cover(folder: str) -> None:
    with _naming(folder):
        kernel.mount(b"tmpfs", os.fsencode(folder), b"tmpfs", 0, b"mode=700")


@contextmanager
def _naming(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, f"cannot mount: {error.strerror}", path) from error
