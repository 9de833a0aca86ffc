"""The port `MemoryFiles`: a folder in the exec root, or in /dev/shm if the exec root is on a disk."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import stat
from collections.abc import Sequence
from pathlib import Path

from engine.aggregates.values.id_map import IdMap, outside
from engine.drivers.linux.storage.errors import as_port_error
from engine.errors import PortError

_FOLDER_MODE = 0o710


class LinuxMemoryFiles:
    """id_map: of the containers' user namespaces, whose root may pass through the folders."""

    def __init__(self, exec_root: str, engine_id: str, id_map: IdMap | None = None) -> None:
        self._exec_root = exec_root
        self._engine_id = engine_id
        self._id_map = id_map

    @functools.cached_property
    def _root(self) -> Path:
        device = os.stat(self._exec_root).st_dev
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        if any(line.split()[2] == f"{os.major(device)}:{os.minor(device)}" and " - tmpfs " in line for line in mounts):
            return Path(self._exec_root, "tasks")
        return Path(f"/dev/shm/ishmael-tasks-{self._engine_id}")  # noqa: S108 - see `_is_own`

    def _is_own(self) -> bool:
        """Every user may create names in /dev/shm."""
        try:
            found = self._root.lstat()
        except FileNotFoundError:
            return False
        return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()

    def write(self, owner: str, name: str, data: bytes, *, uid: int = 0, gid: int = 0, mode: int = 0o600) -> str:
        ids = self._id_map
        user, group = (outside(ids.uids, uid), outside(ids.gids, gid)) if ids else (uid, gid)
        if user is None or group is None:
            raise PortError("write a task's file", f"{uid}:{gid} is not mapped in the user namespace")
        with as_port_error("write a task's file"):
            for folder in (self._root, self._root / owner):
                folder.mkdir(_FOLDER_MODE, exist_ok=True)
                if not self._is_own():
                    raise PortError("write a task's file", f"{self._root} belongs to another user")
                os.chown(folder, -1, ids.root[1] if ids else -1)
            draft = self._root / owner / ".new"
            draft.write_bytes(data)
            os.chown(draft, user, group)
            draft.chmod(mode & 0o777)
            return str(draft.rename(draft.with_name(name)))

    def read(self, owner: str, name: str) -> bytes | None:
        with as_port_error("read a task's file"):
            path = self._root / owner / name
            return path.read_bytes() if self._is_own() and path.exists() else None

    def owners(self) -> Sequence[str]:
        return os.listdir(self._root) if self._is_own() else ()

    def discard(self, owner: str) -> None:
        if self._is_own():
            shutil.rmtree(self._root / owner, ignore_errors=True)
            with contextlib.suppress(OSError):  # It has other owners.
                self._root.rmdir()
