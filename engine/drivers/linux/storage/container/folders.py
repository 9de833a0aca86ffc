"""The folders of containers: small generated files that are bind-mounted into them, and their logs.

The generated files are in `docker/containers/<id>`, because programs find the id of their own container by that text in
/proc/self/mountinfo. They are overwritten in place, because a bind mount refers to the original inode.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Mapping, Sequence

import trio

from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.storage import OutputFiles
from engine.drivers.linux.storage.container.output_files import discard_rotated, list_output
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.files import closing_fd

FILE_MODE = 0o644
EDIT_BYTES_MAX = 1 << 20
USUAL_BYTES = 64 << 10
"""So much of each file is no growth. Otherwise a container would be killed as soon as its layer's quota is full."""
_FLAGS = os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC
"""Without O_NONBLOCK, open(2) waits 45 s for a container that has taken a lease on the file."""


class LinuxContainerFolders:
    """Implements `ContainerFolders`. The files belong to `owner`, the uid and gid of the containers' root."""

    def __init__(self, layout: DataRootLayout, owner: tuple[int, int] = (0, 0)) -> None:
        self._layout = layout
        self._owner = owner
        self._root = f"{layout.data_root}/containers"
        self._etc_root = f"{layout.data_root}/docker/containers"

    def path(self, container_id: ContainerID) -> str:
        return f"{self._root}/{container_id}"

    def etc_path(self, container_id: ContainerID) -> str:
        return f"{self._etc_root}/{container_id}"

    async def write(self, container_id: ContainerID, files: Mapping[str, str]) -> str:
        return await on_disk(self._write, container_id, files)

    def _write(self, container_id: ContainerID, files: Mapping[str, str]) -> str:
        self._layout.check_root()
        folder = self.etc_path(container_id)
        os.makedirs(self.path(container_id), DIRECTORY_MODE, exist_ok=True)
        os.makedirs(folder, DIRECTORY_MODE, exist_ok=True)
        for name, content in files.items():
            with closing_fd(_open_truncated(f"{folder}/{name}")) as fd:
                os.write(fd, content.encode())
                if self._owner != (0, 0):
                    os.fchown(fd, *self._owner)
        return folder

    async def read(self, container_id: ContainerID, name: str) -> str:
        with as_driver_error(f"read {name}"), contextlib.suppress(FileNotFoundError):
            # In order with the writes, which truncate the file first.
            return await on_disk(_read, f"{self.etc_path(container_id)}/{name}")
        return ""

    async def edit(self, container_id: ContainerID, name: str, change: Callable[[str], str]) -> None:
        with as_driver_error(f"edit {name}"), contextlib.suppress(FileNotFoundError):
            await on_disk(_edit, f"{self.etc_path(container_id)}/{name}", change)

    async def growth(self, container_id: ContainerID) -> int:
        total = 0
        for name in ("hosts", "hostname", "resolv.conf"):
            with contextlib.suppress(OSError):
                total += max(0, os.stat(f"{self.etc_path(container_id)}/{name}").st_blocks * 512 - USUAL_BYTES)
        return total

    async def discard(self, container_id: ContainerID) -> None:
        with as_driver_error("discard container folder"):
            await on_disk(self._discard, container_id)

    def _discard(self, container_id: ContainerID) -> None:
        self._layout.discard(f"{self._etc_root}/{container_id}")
        self._layout.discard(self.path(container_id))

    async def list_folders(self) -> tuple[ContainerID, ...]:
        names: set[str] = set()
        for root in (self._root, self._etc_root):
            with contextlib.suppress(FileNotFoundError):
                names.update(await trio.to_thread.run_sync(os.listdir, root))
        return tuple(ContainerID(name) for name in sorted(names) if len(name) == 64)

    async def output_files(self, log_paths: Mapping[ContainerID, str]) -> Mapping[ContainerID, OutputFiles]:
        def list_all() -> Mapping[ContainerID, OutputFiles]:
            return {container_id: list_output(path) for container_id, path in log_paths.items()}

        with as_driver_error("list log files"):
            return await trio.to_thread.run_sync(list_all)

    async def discard_rotated(self, log_path: str, count: int) -> Sequence[int]:
        with as_driver_error("delete log file"):
            return await trio.to_thread.run_sync(discard_rotated, log_path, count)


def _open_truncated(path: str) -> int:
    try:
        return os.open(path, _FLAGS | os.O_CREAT | os.O_TRUNC, FILE_MODE)
    except BlockingIOError:  # A container that shares the file keeps the old one.
        os.unlink(path)
        return os.open(path, _FLAGS | os.O_CREAT, FILE_MODE)


def _read(path: str) -> str:
    with open(os.open(path, _FLAGS), "rb", buffering=0) as file:
        return file.read(EDIT_BYTES_MAX).decode(errors="surrogateescape")


def _edit(path: str, change: Callable[[str], str]) -> None:
    """Change the file. The container may write to it too, so bytes that are not valid text are preserved."""
    with open(os.open(path, _FLAGS), "r+b", buffering=0) as file:
        before = file.read(EDIT_BYTES_MAX + 1)
        if len(before) > EDIT_BYTES_MAX:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        after = change(before.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        if after != before:
            os.pwrite(file.fileno(), after, 0)
            file.truncate(len(after))
