"""Implements `KeptFiles`: the folders of removed volumes in `<data-root>/kept`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence

import trio

from engine.aggregates.values.ids import RESTRICTED_NAME, ContainerID, KeptID, VolumeName
from engine.drivers.interfaces.kept import KeptUsage
from engine.drivers.interfaces.storage import DiskSpace
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout
from engine.drivers.linux.storage.workers import Workers
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import sync_path


class LinuxKeptFiles:
    """Implements `KeptFiles` by renaming folders within the data root."""

    def __init__(
        self,
        layout: DataRootLayout,
        workers: Workers,
        limiter: trio.CapacityLimiter,
        empty_trash: Callable[[], Awaitable[object]],
    ) -> None:
        self._layout = layout
        self._workers = workers
        self._limiter = limiter
        self._empty_trash = empty_trash
        self._kept = f"{layout.data_root}/kept"
        self._volumes = f"{layout.data_root}/volumes"

    async def keep_volume(self, name: VolumeName, kept_id: KeptID) -> None:
        with as_driver_error("remove volume"):
            await on_disk(self._keep, name, _child(self._kept, kept_id))
            await self._sync()

    def _keep(self, name: VolumeName, kept_folder: str) -> None:
        folder = _child(self._volumes, name)
        if f"{os.path.realpath(self._volumes)}/{name}/_data" in user_paths.mount_points():
            raise DriverError("remove volume", "volume has active mounts", kind=ErrorKind.CONFLICT)
        os.makedirs(self._kept, DIRECTORY_MODE, exist_ok=True)
        if os.path.lexists(folder) and not os.path.lexists(kept_folder):
            os.rename(folder, kept_folder)

    async def restore_volume(self, kept_id: KeptID, name: VolumeName) -> None:
        with as_driver_error("restore volume"):
            await on_disk(_restore, _child(self._kept, kept_id), _child(self._volumes, name))
            await self._sync()

    async def _sync(self) -> None:
        """Make a rename durable. If the log were ahead of it after a power cut, the folder would count as stray."""
        for parent in (self._kept, self._volumes):
            with contextlib.suppress(FileNotFoundError):
                await trio.to_thread.run_sync(sync_path, parent, limiter=self._limiter)

    async def discard_volume(self, kept_id: KeptID) -> None:
        with as_driver_error("discard volume"):
            await on_disk(self._layout.discard, _child(self._kept, kept_id))

    async def volumes(self) -> tuple[KeptID, ...]:
        with as_driver_error("list kept volumes"), contextlib.suppress(FileNotFoundError):
            return tuple(map(KeptID, sorted(os.listdir(self._kept))))
        return ()

    async def usages(self, containers: Sequence[ContainerID], volumes: Sequence[KeptID]) -> Mapping[str, KeptUsage]:
        trees: dict[tuple[str, str], str] = {(kept_id, "data"): _child(self._kept, kept_id) for kept_id in volumes}
        for container_id in containers:
            trees[container_id, "data"] = f"{self._layout.container(container_id)}/upper"
            trees[container_id, "output"] = f"{self._layout.data_root}/containers/{container_id}"
        existing = {part: path for part, path in trees.items() if os.path.isdir(path)}
        sizes = await tree_sizes(self._workers, existing, allocated=True)

        def usage(owner: str) -> KeptUsage:
            data_bytes = sizes.get((owner, "data"), None if (owner, "data") in existing else 0)
            return KeptUsage((data_bytes or 0) + sizes.get((owner, "output"), 0), is_empty=data_bytes == 0)

        return {owner: usage(owner) for owner, _ in trees}

    async def empty_trash(self) -> None:
        await self._empty_trash()

    async def disk(self) -> DiskSpace:
        with as_driver_error("statfs"):
            usage = os.statvfs(self._layout.data_root)
        return DiskSpace(
            total=(usage.f_blocks - usage.f_bfree + usage.f_bavail) * usage.f_frsize,
            free=usage.f_bavail * usage.f_frsize,
            is_out_of_inodes=usage.f_files > 0 and usage.f_ffree == 0,
        )


def _restore(kept_folder: str, folder: str) -> None:
    if os.path.lexists(kept_folder):
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(f"{folder}/_data")  # The rename replaces only an empty folder.
        os.rename(kept_folder, folder)


def _child(parent: str, name: str) -> str:
    if not RESTRICTED_NAME.fullmatch(name):
        raise DriverError("storage", f"invalid name {name!r}", kind=ErrorKind.INVALID)
    return f"{parent}/{name}"
