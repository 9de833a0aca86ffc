"""Implements `KeptFiles`: the folders of removed volumes in `kept`, on the file system of `volumes` (paths.py)."""

import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio

from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import RESTRICTED_NAME, ContainerID, KeptID, VolumeName
from engine.drivers.interfaces.kept import KeptUsage
from engine.drivers.interfaces.storage import DiskSpace
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.disks import check_no_mounts, file_system_of
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, can_rename, stored_ids
from engine.drivers.linux.storage.workers import Workers
from engine.lib import shell
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import has_entry, is_directory, is_link, sync_path

_SPARE_INODES_MAX = 1000
"""With fewer free inodes, or 2 % if that is less, a disk counts as out of them. The stop of a container frees a few."""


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
        self._places = layout.volume_copies(DataFolder.KEPT)
        self._volumes = layout.volumes

    async def keep_volume(self, name: VolumeName, kept_id: KeptID) -> None:
        with as_driver_error("remove volume"):
            await on_disk(self._keep, name, kept_id)
            await self._sync()

    def _keep(self, name: VolumeName, kept_id: KeptID) -> None:
        folder = _child(self._volumes, name)
        check_no_mounts(folder)
        place = self._layout.reachable(DataFolder.KEPT, self._volumes)
        os.makedirs(place, DIRECTORY_MODE, exist_ok=True)
        if has_entry(folder) and not has_entry(self._folder(kept_id)):
            os.rename(folder, _child(place, kept_id))

    def _folder(self, kept_id: KeptID) -> str:
        assert kept_id.isalnum(), "the engine generates these ids"
        return self._layout.volume_copy(DataFolder.KEPT, kept_id)

    async def check_restorable(self, kept_id: KeptID) -> None:
        folder = self._folder(kept_id)
        with as_driver_error("restore volume"):
            if not is_link(folder) and "_data" not in os.listdir(folder):
                message = f"the files of the volume are gone: {folder} has no _data"
                raise DriverError("restore volume", message, kind=ErrorKind.CONFLICT)
            if not can_rename(os.path.dirname(folder), self._volumes):
                place = self._layout.reachable(DataFolder.KEPT, self._volumes)
                problem = f"{folder} is no longer on the file system of the volumes"
                message = shell.message(t"{problem}: run `mkdir -p {place} && mv {folder} {place}/`, and try again")
                raise DriverError("restore volume", message, kind=ErrorKind.CONFLICT)

    async def restore_volume(self, kept_id: KeptID, name: VolumeName) -> None:
        with as_driver_error("restore volume"):
            await on_disk(_restore, self._folder(kept_id), _child(self._volumes, name))
            await self._sync()

    async def _sync(self) -> None:
        """Make a rename durable. If the log were ahead of it after a power cut, the folder would count as stray."""
        await trio.to_thread.run_sync(self._sync_parents, limiter=self._limiter)

    def _sync_parents(self) -> None:
        for parent in (*self._places, self._volumes):
            with contextlib.suppress(FileNotFoundError):
                sync_path(parent)

    async def discard_volume(self, kept_id: KeptID) -> None:
        with as_driver_error("discard volume"):
            await on_disk(self._layout.discard, self._folder(kept_id))

    async def volumes(self) -> tuple[KeptID, ...]:
        with as_driver_error("list kept volumes"):
            return tuple(map(KeptID, stored_ids(self._places)))

    async def usages(self, containers: Sequence[ContainerID], volumes: Sequence[KeptID]) -> Mapping[str, KeptUsage]:
        trees: dict[tuple[str, str], str] = {(kept_id, "data"): self._folder(kept_id) for kept_id in volumes}
        for container_id in containers:
            trees[container_id, "data"] = f"{self._layout.container(container_id)}/upper"
            trees[container_id, "output"] = f"{self._layout.data_root}/containers/{container_id}"
        with as_driver_error("measure kept files"):
            existing = {part: path for part, path in trees.items() if not is_link(path) and is_directory(path)}
        sizes = await tree_sizes(self._workers, existing, allocated=True)

        def usage(owner: str) -> KeptUsage:
            data_bytes = sizes.get((owner, "data"), None if (owner, "data") in existing else 0)
            return KeptUsage((data_bytes or 0) + sizes.get((owner, "output"), 0), is_empty=data_bytes == 0)

        return {owner: usage(owner) for owner, _ in trees}

    async def empty_trash(self) -> None:
        await self._empty_trash()

    async def disk(self, folder: DataFolder | None = None) -> DiskSpace:
        return self._space(folder)

    async def poll_disk(self, folder: DataFolder) -> DiskSpace:
        subject = f"the space of {self._layout.data_root}/{folder}"
        return await user_paths.run_apart(subject, partial(self._space, folder), user_paths.TIMEOUT_S)

    def _space(self, folder: DataFolder | None) -> DiskSpace:
        root = self._layout.data_root
        with as_driver_error("statfs"):
            file_system = file_system_of(f"{root}/{folder}", root) if folder else ""
            usage = os.statvfs(f"{root}/{folder}" if file_system else root)
        return DiskSpace(
            file_system=file_system,
            total=(usage.f_blocks - usage.f_bfree + usage.f_bavail) * usage.f_frsize,
            free=usage.f_bavail * usage.f_frsize,
            is_out_of_inodes=usage.f_ffree < min(usage.f_files // 50, _SPARE_INODES_MAX),
        )


def _restore(kept_folder: str, folder: str) -> None:
    if has_entry(kept_folder):
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(f"{folder}/_data")  # The rename replaces only an empty folder.
        os.rename(kept_folder, folder)


def _child(parent: str, name: str) -> str:
    if not RESTRICTED_NAME.fullmatch(name):
        raise DriverError("storage", f"invalid name {name!r}", kind=ErrorKind.INVALID)
    return f"{parent}/{name}"
