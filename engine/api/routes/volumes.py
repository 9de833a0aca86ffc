"""`/volumes/...`: create, list, inspect, delete, prune; on a manager also for cluster volumes.

A volume of this node hides a cluster volume of the same name.
"""

from typing import TYPE_CHECKING

import msgspec
from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.container.config import Value
from engine.aggregates.values.container.mounts import volume_mountpoint
from engine.aggregates.values.labels import check_volume_labels
from engine.aggregates.values.swarm.cluster_volume import ClusterVolumeSpec, VolumeSettings
from engine.aggregates.volume import VolumeState
from engine.api.http.json_bodies import decode_body, decode_json
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers import volumes as serializers
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import strconv
from engine.operations.prune import PROTECTED, PRUNE_FILTERS
from engine.operations.swarm.access import SwarmAccess
from engine.operations.volume.lifecycle import VolumeOperations
from engine.version import ApiVersion

if TYPE_CHECKING:
    from engine.operations.swarm.volumes import ClusterVolumes

CLUSTER_VOLUMES_SINCE = (1, 42)
PRUNE_ONLY_ANONYMOUS_SINCE = (1, 42)
NO_SWARM = "volume update only valid for cluster volumes, but swarm is unavailable"


class UpdateBody(Value, frozen=True):
    """The body of `PUT /volumes/{name}`."""

    spec: ClusterVolumeSpec = ClusterVolumeSpec()


def blueprint(volumes: VolumeOperations, swarm: SwarmAccess, data_root: str) -> Blueprint:
    routes = Blueprint("volumes", __name__)

    def document(state: VolumeState) -> dict[str, object]:
        return serializers.volume(volumes.decrypted(state), volume_mountpoint(data_root, state.name))

    @routes.get("/volumes")
    async def list_volumes() -> Response:
        of_plugins, warnings = await volumes.list_in_plugins()
        filters = Query.of(request).filters()
        documents = [document(state) async for state in Yielding(volumes.select(filters, of_plugins))]
        if _has_cluster_volumes(swarm):
            documents += map(serializers.cluster_volume, (await swarm.volumes()).select(filters))
        return json_response({"Volumes": documents, "Warnings": warnings or None})

    @routes.get("/volumes/<path:name>")
    async def inspect(name: str) -> Response:
        state = await volumes.find_in_plugins(name)
        cluster = await _cluster_volumes_for(name, volumes, swarm) if state is None else None
        if cluster is not None and cluster.lookup(name):
            return json_response(serializers.cluster_volume(cluster.inspect(name)))
        state = state or volumes.find(name)
        return json_response(document(state) | await volumes.plugin_details(state))

    @routes.post("/volumes/create")
    async def create() -> Response:
        body = await decode_body(request, serializers.CreateVolumeBody, required=False)
        cause = cause_of(request)
        if body.cluster_volume_spec is not None and request.api_version >= CLUSTER_VOLUMES_SINCE:
            cluster = await swarm.volumes()
            created = await cluster.create(decode_json(msgspec.json.encode(body), VolumeSettings), cause)
            return json_response(serializers.cluster_volume(created), status=201)
        if body.cluster_volume_spec is not None:
            request.ignored_fields.append("ClusterVolumeSpec")
        check_volume_labels(body.labels or {})
        state = await volumes.create(body.name, body.driver, body.driver_opts or {}, body.labels or {}, cause)
        return json_response(document(state), status=201)

    @routes.put("/volumes/<path:name>")
    async def update(name: str) -> Response:
        if not _has_cluster_volumes(swarm):
            raise Rejected(Reason.UNAVAILABLE, NO_SWARM)
        cluster = await swarm.volumes()
        version = Query.of(request).object_version("swarm object")
        body = await decode_body(request, UpdateBody)
        await cluster.update(name, version, body.spec, cause_of(request))
        return empty(200)

    @routes.delete("/volumes/<path:name>")
    async def delete(name: str) -> Response:
        cause = cause_of(request)
        force = Query.of(request).flag("force")
        await volumes.adopt(name, cause)
        cluster = await _cluster_volumes_for(name, volumes, swarm)
        if cluster is not None and (volume := cluster.lookup(name)):
            await cluster.remove(volume, cause, force=force)
            await swarm.note_removal(ObjectKind.VOLUME, volume.name, volume.id, cause)
        else:
            await volumes.remove(name, cause, force=force)
        return empty(204)

    @routes.post("/volumes/prune")
    async def prune() -> Response:
        request.cancel_on_disconnect()
        filters = Query.of(request).filters()
        include_named = _prunes_named(filters.get("all"), request.api_version)
        filters.validate(PRUNE_FILTERS - {"until"} | {"all", PROTECTED})
        removed, reclaimed_bytes = await volumes.prune(filters, cause_of(request), include_named=include_named)
        return json_response({"VolumesDeleted": removed, "SpaceReclaimed": reclaimed_bytes})

    return routes


def _has_cluster_volumes(swarm: SwarmAccess) -> bool:
    return swarm.status.manages and request.api_version >= CLUSTER_VOLUMES_SINCE


async def _cluster_volumes_for(name: str, volumes: VolumeOperations, swarm: SwarmAccess) -> ClusterVolumes | None:
    """Return the cluster volumes, if the name may be one of theirs."""
    return await swarm.volumes() if not volumes.exists(name) and _has_cluster_volumes(swarm) else None


def _prunes_named(values: tuple[str, ...], version: ApiVersion) -> bool:
    """Parse the filter `all`, which has other rules than `dangling`. Raises Rejected(INVALID)."""
    if len(values) > 1:
        raise Rejected(Reason.INVALID, f"invalid filter 'all=[{' '.join(values)}]': only one value is expected")
    try:
        return strconv.boolean(values[0]) if values else version < PRUNE_ONLY_ANONYMOUS_SINCE
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"invalid filter 'all': {error}") from error
