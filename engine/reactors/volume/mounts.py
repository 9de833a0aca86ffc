"""Mounts volumes that have a plugin or a device, such as an NFS share, for their use, and unmounts them afterwards.

A volume is in use while a container with it is starting or running. It is also in use while `docker cp` accesses it
through a stopped container, and while a new container's volumes are filled from its image. This module does not track
what is mounted, because unmounting an unmounted volume does nothing.

Source: moby daemon/volume/local/local.go (Mount, Unmount).
"""

import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from engine.aggregates.catalog import VOLUME
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Folder
from engine.aggregates.volume import VolumeState, VolumeStatus
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.drivers.interfaces.volume import Volumes
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError
from engine.planning import transactions
from engine.planning.snapshot import has_own_files, sources_of
from engine.reactors.placements import Placements, paths_of_volume
from engine.reactors.volume.directories import VolumeDirectories
from engine.reactors.volume.freezing import wait_for_snapshots

logger = logging.getLogger("ishmael.volumes")
RELEASE_S = 10.0
"""A slower unmount (of an unreachable file server) continues without its caller."""


async def wait_for_restored_volumes(store: StateStore, state: ContainerState) -> None:
    """Wait until `docker undo` has moved the files of a container's volumes back, if it is restoring any of them."""
    for name in transactions.volume_names(state.mounts):
        volume = store.views.volumes.get(name)
        if volume is not None and volume.status is VolumeStatus.RESTORING:
            await store.pump.outcome(VOLUME, name, lambda now: now.status is not VolumeStatus.RESTORING)


class VolumeMounts:
    """Tracks the users of volumes, and unmounts volumes that have none."""

    def __init__(self, store: StateStore, volumes: Volumes, files: SnapshotReader, placements: Placements) -> None:
        self.placements = placements
        self.directories = VolumeDirectories(store, volumes, placements)
        self._store = store
        self._files = files
        self._volumes = volumes
        self._temporary_users: Counter[VolumeName] = Counter()
        self._next_release: dict[VolumeName, trio.Event] = {}
        """For each volume that may be mounted: set when the next attempt to release it has ended."""

    async def check_removable(self, volume: VolumeState) -> None:
        """Raise DriverError if the volume's disk is missing, or if somebody has mounted a file system in it."""
        await self.placements.observe([volume])
        await self._check_observed(volume)

    async def removable(self, volumes: Sequence[VolumeState]) -> list[VolumeState]:
        """Return the volumes that pass `check_removable`, and log why the others do not."""
        check: Callable[[VolumeState], Awaitable[None]] = self.check_removable
        with suppress(DriverError):  # A volume that cannot be examined then fails its own check.
            await self.placements.observe(volumes)
            check = self._check_observed
        return [volume for volume in volumes if await log_failure(partial(check, volume), f"{volume.name} stays")]

    async def _check_observed(self, volume: VolumeState) -> None:
        paths = paths_of_volume(volume.name)
        _, folder, data = paths
        await self.placements.require(paths)
        await self.placements.check_no_mounts(folder, own_mount="" if has_own_files(volume) else data)

    async def mount(self, name: VolumeName) -> None:
        """Mount a volume if it needs mounting. Raises DriverError.

        The volume must already count as in use, for example because its container is starting. Otherwise another task
        could unmount it again at once.
        """
        volume = self._store.views.volumes.get(name)
        if volume is not None and volume.local_options:
            self._next_release.setdefault(name, trio.Event())
        await self._volumes.mount(name, volume.opened(self._store.vault.decrypt).local_options if volume else {})

    def needing_mount(self, state: ContainerState) -> tuple[VolumeName, ...]:
        """Return those of a container's volumes that must be mounted before use: those with a device or a plugin."""
        volumes = (self._store.views.volumes.get(name) for name in transactions.volume_names(state.mounts))
        return tuple(volume.name for volume in volumes if volume is not None and volume.local_options)

    def in_use(self) -> frozenset[VolumeName]:
        return frozenset(state.name for state in self._store.views.volumes if self._is_used(state.name))

    def _is_used(self, name: VolumeName) -> bool:
        volume = self._store.views.volumes.get(name)
        if volume is None or self._temporary_users[name]:
            return volume is not None
        users = (self._store.views.containers.get(owner) for owner in volume.references)
        return any(user is not None and (user.alive or user.starting) for user in users)

    async def release(self, name: VolumeName) -> None:
        """Unmount a volume that is no longer in use. Idempotent; raises DriverError."""
        volume = self._store.views.volumes.get(name)
        try:
            if volume is not None and volume.status is VolumeStatus.READY:
                await self._volumes.unmount(name, volume.local_options, unless=partial(self._is_used, name))
        finally:
            if name in self._next_release:
                self._next_release.pop(name).set()
            if self._is_used(name):
                self._next_release[name] = trio.Event()

    async def wait_for_release(self, state: ContainerState) -> None:
        """Wait until the volumes whose last user was this container are unmounted, but at most RELEASE_S."""
        deadline = trio.current_time() + RELEASE_S
        for name in self.needing_mount(state):
            if name in self._next_release and not self._is_used(name):
                with trio.move_on_at(deadline):
                    await self._next_release[name].wait()

    async def release_all(self) -> None:
        """Unmount all unused volumes. Those that fail or take too long stay mounted, and are logged."""
        async with trio.open_nursery() as nursery:
            for volume in self._store.views.volumes:
                if volume.local_options:
                    nursery.start_soon(self._try_release, volume, name=f"unmount {volume.name}")

    async def _try_release(self, volume: VolumeState) -> None:
        with trio.move_on_after(RELEASE_S, shield=True) as timeout:
            try:
                await self.release(volume.name)
            except DriverError as error:
                logger.warning("volume %s stays mounted: %s", volume.name, error.message)
        if timeout.cancelled_caught:
            logger.warning("volume %s stays mounted: unmounting it timed out", volume.name)

    async def wait_for_data(self, state: ContainerState) -> None:
        """Wait until a container's volumes and bind-mounted folders can be used.

        They cannot be used while a snapshot of them is being completed or restored, or while `docker undo` restores
        them.

        Raises:
            DriverError: A restore has failed, or the disk or the directory of a volume is missing.
        """
        sources = sources_of(state, self._store.views)
        sources += [
            Folder(await self._files.real_path(source.name)) for source in sources if isinstance(source, Folder)
        ]
        await wait_for_snapshots(self._store, sources)
        await wait_for_restored_volumes(self._store, state)
        if names := transactions.volume_names(state.mounts):
            await self.placements.observe(filter(None, map(self._store.views.volumes.get, names)))
        await self.placements.require_data(state, sources)
        await self.directories.require((*names, *self.placements.bound_volumes(sources)))

    @asynccontextmanager
    async def mounted(self, state: ContainerState) -> AsyncIterator[None]:
        """Mount the volumes of a stopped container during the block. Raises DriverError."""
        await self.wait_for_data(state)
        names = self.needing_mount(state)
        self._temporary_users.update(names)
        try:
            for name in names:
                if self._store.views.volumes.get(name) is not None:
                    await self.mount(name)
            yield
        finally:
            self._temporary_users -= Counter(names)
            await self._release_after(names)

    async def _release_after(self, names: Iterable[VolumeName]) -> None:
        for name in names:
            volume = self._store.views.volumes.get(name)
            if volume is not None:
                await self._try_release(volume)
