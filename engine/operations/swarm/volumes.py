"""Creates, lists, updates and removes cluster volumes, on a manager."""

from collections.abc import Callable, Sequence

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    CreateClusterVolume,
    RemoveClusterVolume,
    UpdateClusterVolume,
)
from engine.aggregates.swarm_catalog import CLUSTER_VOLUME
from engine.aggregates.values.swarm.cluster import ID_BYTES, new_id
from engine.aggregates.values.swarm.cluster_volume import ClusterVolumeSpec, VolumeSettings
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.filters import Filters
from engine.operations.swarm.interfaces import SwarmManager
from engine.planning.swarm.specs import require
from engine.planning.swarm.volume_requests import checked_availability, create_cluster_volume, forget_cluster_volume

PLUGIN_WAIT_S = 10.0
"""A removal waits this long for the plugin, so that the name is free afterwards. Then it goes on in the background."""


class ClusterVolumes:
    """The cluster volumes, for one request. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, csi_plugins: Callable[[], Sequence[str]], manager: SwarmManager) -> None:
        self._store = store
        self._csi_plugins = csi_plugins
        self._manager = manager
        self._volumes = manager.views.volumes

    def select(self, filters: Filters) -> list[ClusterVolumeState]:
        """Return the volumes that match the filters, with their secrets decrypted.

        No cluster volume matches `dangling=true`, because cleanup scripts remove whatever that filter lists.
        """
        return [
            volume.opened(self._manager.open)
            for volume in self._volumes
            if filters.match_name(volume.name)
            and filters.exact("driver", volume.settings.driver)
            and filters.labels("label", volume.settings.labels)
            and not filters.boolean("dangling", default=False)
        ]

    def lookup(self, reference: str) -> ClusterVolumeState | None:
        """Return the cluster volume with this name or full id, or None.

        Prefixes of ids do not match. Otherwise the name of a missing local volume could select a cluster volume.
        """
        named = (volume for volume in self._volumes if volume.name == reference)
        return self._volumes.get(reference) or next(named, None)

    def inspect(self, reference: str) -> ClusterVolumeState:
        """Find a cluster volume, and return it with its secrets decrypted."""
        return self._volumes.find(reference).opened(self._manager.open)

    async def create(self, settings: VolumeSettings, cause: Cause) -> ClusterVolumeState:
        store = self._store
        volume_id = new_id(store.entropy.token(ID_BYTES))
        commands = create_cluster_volume(self._manager.views, settings, volume_id, store.clock.now_ns())
        if not any(map(settings.is_of, self._csi_plugins())):
            message = f'CSI plugin "{settings.driver}" not found: a cluster volume needs its plugin on every manager'
            raise Rejected(Reason.NOT_FOUND, message)
        await self._manager.execute(*map(self._encrypted, commands), cause=cause)
        return self.inspect(volume_id)

    def _encrypted(self, command: Command) -> Command:
        if not isinstance(command, CreateClusterVolume):
            return command
        public = command.settings.masked()
        if public == command.settings:
            return command
        return replace(command, settings=public, secrets=self._manager.seal(msgspec.json.encode(command.settings)))

    async def update(self, reference: str, version: int, spec: ClusterVolumeSpec, cause: Cause) -> None:
        """Change a cluster volume's availability, such as `active` or `drain`.

        Clients send the whole spec. A change to any other field is refused.
        """
        volume = self.inspect(reference)
        current = volume.settings.spec
        for field in msgspec.structs.fields(spec):
            is_unchanged = getattr(spec, field.name) in (field.default, getattr(current, field.name))
            require(is_unchanged or field.name == "availability", f"{field.encode_name} cannot be updated")
        availability = checked_availability(spec.availability or current.availability)
        command = UpdateClusterVolume(
            volume_id=volume.id, at=self._store.clock.now_ns(), version=version, availability=availability
        )
        await self._manager.execute(command, cause=cause)

    async def remove(self, volume: ClusterVolumeState, cause: Cause, *, force: bool) -> None:
        """Remove a volume. With `force` the swarm only forgets it, and it stays in the plugin's storage."""
        manager = self._manager
        now_ns = self._store.clock.now_ns()
        if force:
            await manager.execute(*forget_cluster_volume(volume, now_ns), cause=cause)
            return
        await manager.execute(RemoveClusterVolume(volume_id=volume.id, at=now_ns), cause=cause)
        with trio.move_on_after(PLUGIN_WAIT_S):
            after = await manager.until(CLUSTER_VOLUME, volume.id, lambda now: now.error)
            if after.error:
                message = f"volume {volume.name} is not removed yet; the swarm keeps trying: {after.error}"
                raise DriverError("remove volume", message)
