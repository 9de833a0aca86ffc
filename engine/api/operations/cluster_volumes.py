"""The cluster's part of `/volumes`, on a manager (VOL-12)."""

from __future__ import annotations

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.catalog import CLUSTER_VOLUME
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    CreateClusterVolume,
    RemoveClusterVolume,
    UpdateClusterVolume,
)
from engine.aggregates.values.container.config import Value
from engine.aggregates.values.swarm.cluster import ID_BYTES, new_id
from engine.aggregates.values.swarm.cluster_volume import ClusterVolumeSpec, VolumeSettings
from engine.api.context import ApiContext, SwarmManager
from engine.api.filters import Filters
from engine.api.http.json_bodies import decode_body, decode_json
from engine.api.http.request import request
from engine.api.params import cause_of
from engine.api.serializers.swarm import meta
from engine.api.serializers.volumes import CreateVolumeBody
from engine.errors import DriverError, Reason, Rejected
from engine.planning.swarm.specs import require
from engine.planning.swarm.volume_requests import checked_availability, create_cluster_volume, forget_cluster_volume

PLUGIN_S = 10.0
"""A removal waits this long for the plugin, so that the name is free afterwards. Then it goes on in the background."""


class _UpdateBody(Value, frozen=True):
    spec: ClusterVolumeSpec = ClusterVolumeSpec()


class ClusterVolumes:
    """For the current request. Methods raise Rejected and DriverError."""

    def __init__(self, context: ApiContext, manager: SwarmManager) -> None:
        self._context = context
        self._manager = manager
        self._volumes = manager.views.volumes

    def listed(self, filters: Filters) -> list[dict[str, object]]:
        """None counts as dangling, because scripts remove those."""
        return [
            _shape(each.opened(self._manager.open))
            for each in self._volumes
            if filters.match_name(each.name)
            and filters.exact("driver", each.settings.driver)
            and filters.labels("label", each.settings.labels)
            and not filters.boolean("dangling", default=False)
        ]

    def find(self, reference: str) -> ClusterVolumeState | None:
        """By name or whole id. The name of a missing local volume must not be taken for the beginning of an id."""
        return self._volumes.get(reference) or next((each for each in self._volumes if each.name == reference), None)

    def inspect(self, reference: str) -> dict[str, object]:
        return _shape(self._volumes.find(reference).opened(self._manager.open))

    async def create(self, body: CreateVolumeBody) -> dict[str, object]:
        context, settings = self._context, decode_json(msgspec.json.encode(body), VolumeSettings)
        volume_id = new_id(context.entropy.token(ID_BYTES))
        commands = create_cluster_volume(self._manager.views, settings, volume_id, context.clock.now_ns())
        if not any(map(settings.is_of, context.drivers.swarm().storage.plugins())):
            words = f'CSI plugin "{settings.driver}" not found: a cluster volume needs its plugin on every manager'
            raise Rejected(Reason.NOT_FOUND, words)
        await self._manager.execute(*map(self._encrypted, commands), cause=cause_of(request))
        return self.inspect(volume_id)

    def _encrypted(self, command: Command) -> Command:
        if not isinstance(command, CreateClusterVolume) or (public := command.settings.masked()) == command.settings:
            return command
        return replace(command, settings=public, secrets=self._manager.seal(msgspec.json.encode(command.settings)))

    async def update(self, reference: str, version: int) -> None:
        """Clients send the whole spec, of which only the availability can change."""
        asked, volume = (await decode_body(request, _UpdateBody)).spec, self._volumes.find(reference)
        spec = volume.opened(self._manager.open).settings.spec
        for field in msgspec.structs.fields(asked):
            is_kept = getattr(asked, field.name) in (field.default, getattr(spec, field.name))
            require(is_kept or field.name == "availability", f"{field.encode_name} cannot be updated")
        availability = checked_availability(asked.availability or spec.availability)
        update = UpdateClusterVolume(
            volume_id=volume.id, at=self._context.clock.now_ns(), version=version, availability=availability
        )
        await self._manager.execute(update, cause=cause_of(request))

    async def remove(self, volume: ClusterVolumeState, *, force: bool) -> None:
        """force: forget the volume, and leave it in the plugin's storage."""
        manager, at, cause = self._manager, self._context.clock.now_ns(), cause_of(request)
        if force:
            await manager.execute(*forget_cluster_volume(volume, at), cause=cause)
            return
        await manager.execute(RemoveClusterVolume(volume_id=volume.id, at=at), cause=cause)
        with trio.move_on_after(PLUGIN_S):
            if error := (await manager.until(CLUSTER_VOLUME, volume.id, lambda now: now.error)).error:
                raise DriverError(
                    "remove volume", f"volume {volume.name} is not removed yet; the swarm keeps trying: {error}"
                )


def _shape(volume: ClusterVolumeState) -> dict[str, object]:
    settings = volume.settings
    own: dict[str, object] = {
        "ID": volume.id,
        **meta(volume.version, volume.created_at, volume.updated_at),
        "Spec": settings.spec,
    }
    if volume.info is not None:
        own["Info"] = volume.info
    if volume.publications:
        own["PublishStatus"] = [
            {"NodeID": key, "State": each.state.value, **({"PublishContext": each.context} if each.context else {})}
            for key, each in volume.publications.items()
        ]
    return {
        "ClusterVolume": own,
        "CreatedAt": own["CreatedAt"],
        "Driver": settings.driver,
        "Labels": settings.labels or None,
        "Mountpoint": "",
        "Name": volume.name,
        "Options": settings.driver_opts or None,
        "Scope": "global",
        **({"Status": {"State": volume.status.value, "Error": volume.trouble}} if volume.trouble else {}),
    }
