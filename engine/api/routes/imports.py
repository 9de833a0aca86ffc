"""`/imports`: creates objects with what they had in Docker, such as their dates and exit codes.

This is not in Docker's API; `ishmaeld migrate` uses it (docs/internals/design/migration.md).
"""

import os

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.image.image import RecordParent
from engine.aggregates.system.imports import ReportImport
from engine.api.create_request import CreateBody, convert_create_body
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers.volumes import CreateVolumeBody
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.create import CreateOperations, CreateOptions
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.volume.lifecycle import VolumeOperations
from engine.planning.container.create import checked_name
from engine.planning.container.imported import ContainerOrigin
from engine.planning.imports import import_status
from engine.planning.network.requests import CreateNetworkBody, NetworkOrigin
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.settings import LiveSettings


class _ImageBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    image: str
    repo_digests: tuple[str, ...]
    requested_digests: tuple[str, ...] = ()
    parent: str = ""


class _VolumeBody(CreateVolumeBody, frozen=True, kw_only=True):
    created_at: int


class _NetworkBody(CreateNetworkBody, frozen=True, kw_only=True):
    origin: NetworkOrigin


class _ContainerBody(CreateBody, frozen=True, kw_only=True):
    origin: ContainerOrigin


def blueprint(
    store: StateStore,
    settings: LiveSettings,
    images: ImageReactor,
    volumes: VolumeOperations,
    networks: NetworkOperations,
    creation: CreateOperations,
) -> Blueprint:
    routes = Blueprint("imports", __name__)

    @routes.before_request
    async def only_root() -> None:
        """Refuse others: authorization plugins, and rules that deny `container.create`, do not know these routes."""
        if request.peer.uid != os.geteuid() or request.peer.identify():
            raise Rejected(Reason.FORBIDDEN, "only root on the engine's host can import from Docker")

    @routes.get("/imports/status")
    async def status() -> Response:
        return json_response(import_status(store.docker_import, store.views))

    @routes.post("/imports/progress")
    async def progress() -> Response:
        await store.log.execute(await decode_body(request, ReportImport), cause=cause_of(request))
        return empty(200)

    @routes.post("/imports/image")
    async def image() -> Response:
        body = await decode_body(request, _ImageBody)
        state = store.views.images.find(body.image)
        await images.registrar.add_digests(state.image_id, body.repo_digests, body.requested_digests, cause_of(request))
        parent = store.views.images.lookup(body.parent) if body.parent else None
        if parent is not None and parent.created_at < state.created_at:  # so there are no cycles
            record = RecordParent(image_id=state.image_id, parent=parent.image_id)
            await store.log.execute(record, cause=cause_of(request))
        return json_response({"Id": state.image_id})

    @routes.post("/imports/volume")
    async def volume() -> Response:
        body = await decode_body(request, _VolumeBody, existing=True)
        options = body.driver_opts or {}
        labels = body.labels or {}
        state = await volumes.create(body.name, body.driver, options, labels, cause_of(request), since=body.created_at)
        return json_response({"Name": state.name}, 201)

    @routes.post("/imports/network")
    async def network() -> Response:
        body = await decode_body(request, _NetworkBody, existing=True)
        return json_response({"Id": await networks.create_local(body, cause_of(request), body.origin)}, 201)

    @routes.post("/imports/container")
    async def container() -> Response:
        body = await decode_body(request, _ContainerBody, existing=True)
        name = checked_name(Query.of(request).text("name"), existing=True)
        converted, _ = convert_create_body(body, request.api_version, cgroup_v2=settings.facts.cgroup_v2)
        imported = replace(converted, origin=body.origin)
        return json_response(
            {"Id": (await creation.create(name, imported, CreateOptions(), cause_of(request))).id}, 201
        )

    return routes
