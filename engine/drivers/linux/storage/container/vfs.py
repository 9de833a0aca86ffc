"""Implements `RootFilesystems` for data roots on which no overlay can be mounted (`--storage-driver vfs`): copies.

Each container has a complete tree, copied from its topmost layer, which is a complete tree itself (layers.py). Changes
are found by comparing the two. This costs disk space and time, but works on every file system, also on an overlay.
Source of the idea: moby daemon/graphdriver/vfs.
"""

import os
from collections.abc import Mapping, Sequence

from engine.aggregates.values.ids import ChainID, ContainerID
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Change, Claim, VerifiedLayer
from engine.drivers.linux.sandbox.trees import Bind, Mounted
from engine.drivers.linux.storage.container.docker_layout import add_mount_id
from engine.drivers.linux.storage.container.rootfs import Roots, archived_diff, changes_of, diff_fields
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.measuring import changed_sizes
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout
from engine.drivers.linux.storage.tasks.fields import DiffFields
from engine.drivers.linux.storage.workers import COPY_ROOT
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.files import is_directory


class VfsRootFilesystems(Roots):
    """Implements `RootFilesystems` with full copies."""

    async def prepare(
        self,
        container_id: ContainerID,
        chain: Sequence[ChainID],
        *,
        volatile: bool,
        limit_bytes: int = 0,
        must_exist: bool = False,
    ) -> RootFilesystem:
        if must_exist:
            await on_disk(self._require_layer, container_id)
        await self.unpack_lowers(chain)
        # A quota for `limit_bytes` would also count the image's files.
        directory = self._layout.container(container_id)
        if not self._has_root(container_id):
            await self._copy(chain, directory)
        await on_disk(add_mount_id, self._layout, "vfs", container_id)
        return RootFilesystem(lowers=(), upper=f"{directory}/upper", work="", volatile=volatile)

    def _has_root(self, container_id: ContainerID) -> bool:
        with as_driver_error("examine rootfs"):
            return is_directory(self._layout.container(container_id))

    def locate(self, container_id: ContainerID, chain: Sequence[ChainID]) -> RootFilesystem:
        return RootFilesystem(lowers=(), upper=f"{self._layout.container(container_id)}/upper", work="")

    def describe(self, container_id: ContainerID, chain: Sequence[ChainID]) -> Mapping[str, str]:
        return {}

    async def usages(
        self, container_ids: Sequence[ContainerID], *, allocated: bool = False
    ) -> Mapping[ContainerID, int]:
        existing = [container_id for container_id in container_ids if self._has_root(container_id)]
        measured = await changed_sizes(
            self._workers, {container_id: self._fields(container_id) for container_id in existing}
        )
        return {**dict.fromkeys(set(container_ids) - set(existing), 0), **measured}

    async def changes(self, container_id: ContainerID) -> tuple[Change, ...]:
        return await changes_of(self._workers, self._fields(container_id))

    async def diff_layer(self, container_id: ContainerID, claim: Claim) -> VerifiedLayer:
        return await archived_diff(self._layout, self._workers, self._limiter, self._fields(container_id), claim)

    async def _copy(self, chain: Sequence[ChainID], directory: str) -> None:
        with as_driver_error("prepare rootfs"):
            lowers = await on_disk(self._prepare_lowers, chain)
            temporary = await on_disk(_new_root_directory, self._layout, lowers)
        try:
            async with self._workers.limiter:
                target = Bind(f"{temporary}/upper", writable=True)
                await self._workers.run(COPY_ROOT(lowers=[Bind(lower) for lower in lowers], target=target))
            with as_driver_error("prepare rootfs"):
                await on_disk(self._install, temporary, directory)
        finally:
            await on_disk(self._layout.discard, temporary)

    def _install(self, temporary: str, directory: str) -> None:
        os.makedirs(self._layout.rootfs, DIRECTORY_MODE, exist_ok=True)
        if not is_directory(directory):  # another task may have been faster
            os.rename(temporary, directory)

    def _fields(self, container_id: ContainerID) -> DiffFields[Mounted]:
        return {**diff_fields(self._layout, container_id), "is_full_tree": True}


def _new_root_directory(layout: DataRootLayout, lowers: Sequence[str]) -> str:
    """Create a temporary directory for a root. `lowers` is stored in it for calls that get only the container's id."""
    temporary = layout.new_temporary("rootfs", into=layout.rootfs)
    os.makedirs(f"{temporary}/upper", DIRECTORY_MODE)
    with open(f"{temporary}/lowers", "w") as file:
        file.write("\n".join(lowers))
    return temporary
