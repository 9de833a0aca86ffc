"""Implements `MemoryFiles`: the folder `<exec-root>/tasks`.

If the exec root is on a disk, a tmpfs is mounted on the folder while it has files, as dockerd does for secrets. A file
system that others share, such as /dev/shm, will not do: containers can be given access to it.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from engine.aggregates.values.container.id_map import IdMap, outside
from engine.drivers.linux.runtime.mount_options import MS_NODEV, MS_NOSUID
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd, exists
from engine.lib.removal import remove_path

_FOLDER_MODE = 0o710
_TMPFS_MAGIC = 0x01021994


class LinuxMemoryFiles:
    """Implements `MemoryFiles`. The root of the user namespaces with `id_map` may pass through the folders."""

    def __init__(self, exec_root: str, id_map: IdMap | None = None) -> None:
        self._root = Path(exec_root, "tasks")
        self._id_map = id_map

    def write(self, owner: str, name: str, data: bytes, *, uid: int = 0, gid: int = 0, mode: int = 0o600) -> str:
        ids = self._id_map
        user, group = (outside(ids.uids, uid), outside(ids.gids, gid)) if ids else (uid, gid)
        if user is None or group is None:
            raise DriverError("write a task's file", f"{uid}:{gid} is not mapped in the user namespace")
        with as_driver_error("write a task's file"):
            self._make_root()
            (self._root / owner).mkdir(_FOLDER_MODE, exist_ok=True)
            for folder in (self._root, self._root / owner):
                os.chown(folder, -1, ids.root[1] if ids else -1)
            draft = self._root / owner / ".new"
            draft.write_bytes(data)
            os.chown(draft, user, group)
            draft.chmod(mode & 0o777)
            return str(draft.rename(draft.with_name(name)))

    def read(self, owner: str, name: str) -> bytes | None:
        with as_driver_error("read a task's file"):
            path = self._root / owner / name
            return path.read_bytes() if exists(path) else None

    def owners(self) -> Sequence[str]:
        return os.listdir(self._root) if exists(self._root) else ()

    def discard(self, owner: str) -> None:
        with contextlib.suppress(OSError):
            remove_path(self._root / owner)
        if not self.owners():
            with contextlib.suppress(OSError):  # the next `write` uses what is left
                if self._root.is_mount():
                    kernel.umount(os.fsencode(self._root))
                self._root.rmdir()

    def _make_root(self) -> None:
        self._root.mkdir(_FOLDER_MODE, exist_ok=True)
        with closing_fd(os.open(self._root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
            is_in_memory = kernel.filesystem_type(fd) == _TMPFS_MAGIC
        if not is_in_memory:
            kernel.mount(b"tmpfs", os.fsencode(self._root), b"tmpfs", MS_NOSUID | MS_NODEV, b"mode=%o" % _FOLDER_MODE)
