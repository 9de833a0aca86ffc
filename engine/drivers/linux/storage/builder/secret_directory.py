"""A directory for the secrets and ssh sockets of one build step: a tmpfs that is mounted nowhere.

It has no path on the host, so no container can be given access to it, and nobody can replace a file in it by a link.
The runtime gets its descriptor (`Launch.sources_fd`). The kernel frees it when the last descriptor and the last mount
of one of its files are gone, so a crash leaves nothing behind.
"""

import contextlib
import os
from collections.abc import Iterator

import trio

from engine.drivers.interfaces.build_trees import Permissions
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.supervisor import kernel
from engine.lib.files import closing_fd
from engine.lib.sockets.descriptors import refuse_descriptors


class LinuxSecretDirectory:
    """See `SecretDirectory` in engine/drivers/interfaces/build_trees.py."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def path(self, name: str) -> str:
        return f"/proc/{os.getpid()}/fd/{self.fd}/{name}"

    def write(self, name: str, data: bytes, permissions: Permissions) -> None:
        with as_driver_error("add a secret file"):
            fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=self.fd)
            with open(fd, "wb") as file:
                file.write(data)
            self._set_permissions(name, permissions)

    async def listen(self, name: str, permissions: Permissions) -> trio.socket.SocketType:
        with as_driver_error("add an ssh socket"), contextlib.ExitStack() as on_error:
            listener = on_error.enter_context(trio.socket.socket(trio.socket.AF_UNIX))
            await listener.bind(self.path(name))
            self._set_permissions(name, permissions)
            refuse_descriptors(listener)
            listener.listen()
            on_error.pop_all()
        return listener

    def _set_permissions(self, name: str, permissions: Permissions) -> None:
        os.chown(name, permissions.uid, permissions.gid, dir_fd=self.fd)
        os.chmod(name, permissions.mode, dir_fd=self.fd)


@contextlib.contextmanager
def open_secret_directory() -> Iterator[LinuxSecretDirectory]:
    """Create an empty directory that exists during the block.

    Raises:
        DriverError: The kernel refused the tmpfs.
    """
    with as_driver_error("make a directory for secrets"):
        fd = kernel.make_filesystem(b"tmpfs", [(b"source", b"tmpfs"), (b"mode", b"700")])
    with closing_fd(fd):
        yield LinuxSecretDirectory(fd)
