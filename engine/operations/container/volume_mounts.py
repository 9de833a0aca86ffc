"""Mounts volumes with a device while they are in use: from the first start to the last exit (VOL-07).

Owns: the users of a volume, and unmounting volumes without a user. Users are containers that start or run according to
the log, and requests that read a stopped one (`docker cp`). Source: moby daemon/volume/local/local.go (Mount, Unmount).
Does not know: what is mounted. Unmounting a volume that is not mounted does nothing.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial

import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.volume import VolumeState, VolumeStatus
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.planning import transactions

logger = logging.getLogger("ishmael.volumes")
RELEASE_S = 10.0
"""A slower unmount (of an unreachable file server) continues without its caller."""


class VolumeMounts:
    """See the module."""

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._volumes = context.drivers.volumes
        self._lookers: Counter[VolumeName] = Counter()

    def with_device(self, state: ContainerState) -> tuple[VolumeName, ...]:
        """Return a container's volumes that are mounted at their first use."""
        found = (self._context.views.volumes.get(name) for name in transactions.volume_names(state.mounts))
        return tuple(volume.name for volume in found if volume is not None and volume.local_options)

    def in_use(self) -> frozenset[VolumeName]:
        return frozenset(state.name for state in self._context.views.volumes if self._is_used(state.name))

    def _is_used(self, name: VolumeName) -> bool:
        volume = self._context.views.volumes.get(name)
        if volume is None or self._lookers[name]:
            return volume is not None
        users = (self._context.views.containers.get(owner) for owner in volume.references)
        return any(user is not None and (user.alive or user.starting) for user in users)

    async def release(self, name: VolumeName) -> None:
        """Unmount a volume that is no longer in use. Idempotent; raises DriverError."""
        volume = self._context.views.volumes.get(name)
        if volume is not None and volume.status is VolumeStatus.READY:
            await self._volumes.unmount(name, volume.local_options, unless=partial(self._is_used, name))

    async def release_all(self) -> None:
        """Unmount all unused volumes. Volumes that cannot be unmounted, or not within the time limit, stay mounted and
        are logged."""
        async with trio.open_nursery() as nursery:
            for volume in self._context.views.volumes:
                if volume.local_options:
                    nursery.start_soon(self._release_soon, volume, name=f"unmount {volume.name}")

    async def _release_soon(self, volume: VolumeState) -> None:
        with trio.move_on_after(RELEASE_S, shield=True) as soon:
            try:
                await self.release(volume.name)
            except DriverError as error:
                logger.warning("volume %s stays mounted: %s", volume.name, error.message)
        if soon.cancelled_caught:
            logger.warning("volume %s stays mounted: its unmounting takes too long", volume.name)

    @asynccontextmanager
    async def mounted(self, state: ContainerState) -> AsyncIterator[None]:
        """Mount the volumes of a stopped container during the block. Raises DriverError."""
        names = self.with_device(state)
        self._lookers.update(names)
        try:
            for name in names:
                volume = self._context.views.volumes.get(name)
                if volume is not None:
                    await self._volumes.mount(name, volume.opened(self._context.vault.decrypt).local_options)
            yield
        finally:
            self._lookers -= Counter(names)
            await self._release_after(names)

    async def _release_after(self, names: Iterable[VolumeName]) -> None:
        for name in names:
            volume = self._context.views.volumes.get(name)
            if volume is not None:
                await self._release_soon(volume)
