"""`/volumes/...`: create, list, inspect, delete, prune (VOL-01 to VOL-05), and cluster volumes (VOL-12)."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

import trio
from quart import Blueprint, Response

from engine.aggregates.catalog import VOLUME
from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import LOCAL, PLUGIN
from engine.aggregates.volume import CreateVolume, RemoveVolume, ReportVolumeRemoved, VolumeState, VolumeStatus
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.operations import plugin_drivers, volume_secrets
from engine.api.operations.prune import PRUNE_FILTERS, alone, prune_label_match, record_prune
from engine.api.params import Query, cause_of
from engine.api.routes.swarm.swarm import current, version_of
from engine.api.serializers import volumes as shapes
from engine.errors import DriverError, ErrorKind, Reason, Rejected
from engine.planning.volume import check_driver, check_name, mount_options

if TYPE_CHECKING:
    from engine.api.operations.cluster_volumes import ClusterVolumes

CLUSTER_SINCE = (1, 42)
NO_SWARM = "volume update only valid for cluster volumes, but swarm is unavailable"
ANONYMOUS_LABEL = "com.docker.volume.anonymous"
LIST_FILTERS = frozenset({"dangling", "name", "driver", "label"})
REMOVE_DEADLINE_S = 120.0
"""Removing a volume renames and unmounts. An unreachable NFS server can delay that; then the request fails after this
time."""


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("volumes", __name__)
    verbs = VolumeRoutes(context)
    pruning = trio.Lock()

    @routes.get("/volumes")
    async def list_volumes() -> Response:
        foreign, warnings = ([], []) if "at" in request.args else await plugin_drivers.listed(context)
        found = [verbs.shown(state) for state in verbs.filtered(Query.of(request).filters(), foreign)]
        if "at" not in request.args and _manages(context):
            found += (await _cluster(context)).listed(Query.of(request).filters())
        return json_response({"Volumes": found, "Warnings": warnings or None})

    @routes.post("/volumes/create")
    async def create() -> Response:
        body = await decode_body(request, shapes.CreateVolumeBody, required=False)
        if body.cluster_volume_spec is not None and request.api_version >= CLUSTER_SINCE:
            return json_response(await (await _cluster(context)).create(body), status=201)
        state = await verbs.create(body, cause_of(request))
        return json_response(verbs.shown(state), status=201)

    @routes.post("/volumes/prune")
    async def prune() -> Response:
        filters = Query.of(request).filters().validate(PRUNE_FILTERS - {"until"} | {"all"})
        every = filters.boolean("all", default=request.api_version < (1, 42))
        with alone(pruning):
            deleted, reclaimed = await verbs.prune(filters, every=every, cause=cause_of(request))
        return json_response({"VolumesDeleted": deleted or None, "SpaceReclaimed": reclaimed})

    @routes.get("/volumes/<path:name>")
    async def inspect(name: str) -> Response:
        if "at" in request.args:
            return json_response(verbs.shown(verbs.find(name)))
        return json_response(await verbs.inspect(name))

    @routes.put("/volumes/<path:name>")
    async def update(name: str) -> Response:
        if not _manages(context):
            raise Rejected(Reason.UNAVAILABLE, NO_SWARM)
        await (await _cluster(context)).update(name, version_of(Query.of(request), "swarm object"))
        return empty(200)

    @routes.delete("/volumes/<path:name>")
    async def delete(name: str) -> Response:
        await verbs.delete(name, cause_of(request), force=Query.of(request).flag("force"))
        return empty(204)

    return routes


def _manages(context: ApiContext) -> bool:
    return context.swarm is not None and context.swarm.status.manages and request.api_version >= CLUSTER_SINCE


async def _cluster(context: ApiContext) -> ClusterVolumes:
    """Raises Rejected if this node is not a manager."""
    manager = await current(context)
    from engine.api.operations.cluster_volumes import ClusterVolumes

    return ClusterVolumes(context, manager)


class VolumeRoutes:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def shown(self, state: VolumeState) -> dict[str, object]:
        state = state.opened(self._context.vault.decrypt_if_possible)
        return shapes.volume(state, shapes.mountpoint(self._context.config.data_root, state.name))

    def find(self, name: str) -> VolumeState:
        return self._context.views.volumes.find(name)

    async def inspect(self, name: str) -> dict[str, object]:
        """A volume of this node hides a cluster volume of the same name."""
        context = self._context
        state = await plugin_drivers.find(context, name)
        if state is None and (cluster := await self._cluster_for(name)) and cluster.find(name):
            return cluster.inspect(name)
        state = state or self.find(name)
        return self.shown(state) | await plugin_drivers.details(context, state)

    async def _cluster_for(self, name: str) -> ClusterVolumes | None:
        context = self._context
        return await _cluster(context) if context.views.volumes.get(name) is None and _manages(context) else None

    def filtered(self, filters: Filters, foreign: Iterable[VolumeState]) -> list[VolumeState]:
        filters.validate(LIST_FILTERS)
        dangling = filters.boolean("dangling", default=False) if "dangling" in filters else None
        return [
            state
            for state in (*self._context.views.volumes, *foreign)
            if state.status is VolumeStatus.READY
            and filters.match_name(state.name)
            and filters.exact("driver", state.driver)
            and filters.labels("label", state.labels)
            and (dangling is None or dangling == (not state.references))
        ]

    async def create(self, body: shapes.CreateVolumeBody, cause: Cause) -> VolumeState:
        """VOL-01: return the new volume, or the existing one with this name."""
        name, labels = body.name, dict(body.labels or {})
        if not name:
            name = self._context.entropy.hex_id()
            labels[ANONYMOUS_LABEL] = ""
        check_name(name)
        driver = body.driver or LOCAL.name
        options = dict(body.driver_opts or {})
        facts = await plugin_drivers.facts_for_volumes(self._context, [driver])
        check_driver(name, driver, options, facts.volume_drivers, quotas=facts.volume_quotas)
        command = CreateVolume(
            name=VolumeName(name),
            at=self._context.clock.now_ns(),
            driver=driver,
            options=options,
            labels=labels,
            anonymous=ANONYMOUS_LABEL in labels,
            mount_options=mount_options(driver, options, facts.volume_drivers),
        )
        await plugin_drivers.create(self._context, command)
        async with volume_secrets.encrypted(self._context, [command]) as commands:
            await self._context.application.execute(*commands, cause=cause)
        state = self.find(name)
        gone = partial(self._context.views.volumes.is_gone, name)
        await self._context.drivers.volumes.create(VolumeName(name), state.local_options, unless=gone)
        return state

    async def delete(self, name: str, cause: Cause, *, force: bool) -> None:
        """force ignores a missing volume, and forgets one whose plugin fails, but not one in use (VOL-04)."""
        context, volume = self._context, VolumeName(name)
        await plugin_drivers.adopt(context, name, cause)
        if (cluster := await self._cluster_for(name)) and (found := cluster.find(name)):
            await cluster.remove(found, force=force)
            return
        try:
            await self.remove(self.find(name), cause)
        except Rejected as error:
            if error.reason is not Reason.NOT_FOUND or not force:
                raise
        except DriverError:
            if not force or PLUGIN not in self.find(name).local_options:
                raise
            requested = RemoveVolume(name=volume, at=context.clock.now_ns())
            await context.application.execute(requested, ReportVolumeRemoved(name=volume), cause=cause)
            await context.drivers.volumes.remove(volume)

    async def remove(self, state: VolumeState, cause: Cause) -> None:
        """VOL-04. Returns when the directory is deleted."""
        await self._context.application.execute(
            RemoveVolume(name=state.name, at=self._context.clock.now_ns()), cause=cause
        )
        with trio.move_on_after(REMOVE_DEADLINE_S):
            after = await self._context.pump.until(
                VOLUME, state.name, lambda state: state.status is not VolumeStatus.REMOVING
            )
            if after.status is VolumeStatus.READY and after.remove_error:
                raise DriverError("remove volume", f"remove {state.name}: {after.remove_error}")
            return
        raise DriverError("remove volume", f"remove {state.name}: still under way", kind=ErrorKind.SYSTEM)

    async def prune(self, filters: Filters, *, every: bool, cause: Cause) -> tuple[list[str], int]:
        """VOL-05: return the names of removed volumes and their bytes. every: also remove named ones."""
        deleted: list[str] = []
        reclaimed = 0
        for state in self._context.views.volumes:
            driver = self._context.facts.volume_drivers.get(state.driver)
            if state.status is not VolumeStatus.READY or state.references or driver is None or not driver.pruned:
                continue
            if not (every or state.anonymous) or not prune_label_match(filters, state.labels):
                continue
            size = await self._context.sizes.volume(VolumeName(state.name))
            try:
                await self.remove(state, cause)
            except Rejected:
                continue  # another request used or removed it meanwhile
            deleted.append(state.name)
            reclaimed += size
        await record_prune(self._context, "volume", reclaimed, cause)
        return deleted, reclaimed
