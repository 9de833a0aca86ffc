"""`/secrets/...` and `/configs/...`: create, list, inspect, update, remove."""

from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.swarm.task_file import FileState
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers import secrets as serializers
from engine.lib.clock import Clock
from engine.lib.entropy import Entropy
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.secrets import CONFIGS, SECRETS, FileOperations
from engine.version import format_api_version

TEMPLATES_SINCE = (1, 37)


def blueprint(swarm: SwarmAccess, clock: Clock, entropy: Entropy) -> Blueprint:
    routes = Blueprint("secrets", __name__)
    routes.register_blueprint(
        _routes("secret", FileOperations(SECRETS, swarm, clock, entropy), swarm), url_prefix="/secrets"
    )
    routes.register_blueprint(
        _routes("config", FileOperations(CONFIGS, swarm, clock, entropy), swarm), url_prefix="/configs"
    )
    return routes


def _routes[S: FileState](kind: str, files: FileOperations[S], swarm: SwarmAccess) -> Blueprint:
    routes = Blueprint(kind, __name__)

    @routes.get("")
    async def list_files() -> Response:
        return json_response([serializers.file(state) for state in await files.select(Query.of(request).filters())])

    @routes.post("/create")
    async def create() -> Response:
        body = await _read_body(kind)
        file_id = await files.create(
            body.name,
            body.labels or {},
            body.value or b"",
            cause_of(request),
            driver=body.driver.stored if body.driver is not None else None,
            templating=body.templating.stored if body.templating is not None else None,
        )
        return json_response({"ID": file_id}, 201)

    @routes.get("/<path:reference>")
    async def inspect(reference: str) -> Response:
        return json_response(serializers.file(await files.find(reference)))

    @routes.post("/<path:reference>/update")
    async def update(reference: str) -> Response:
        body = await _read_body(kind)
        version = Query.of(request).object_version(kind)
        await files.update(reference, version, body.name, body.labels or {}, body.value, cause_of(request))
        return empty(200)

    @routes.delete("/<path:reference>")
    async def remove(reference: str) -> Response:
        state = await files.find(reference)
        await files.remove(reference, cause_of(request))
        await swarm.note_removal(ObjectKind(kind), state.name, state.id, cause_of(request))
        return empty(204)

    return routes


async def _read_body(kind: str) -> serializers.ContentBody:
    body = await decode_body(request, serializers.ContentBody)
    if body.templating is not None and request.api_version < TEMPLATES_SINCE:
        version = format_api_version(request.api_version)
        raise Rejected(Reason.INVALID, f"{kind} templating is not supported on the specified API version: {version}")
    if body.driver is not None and (kind == "config" or body.value):
        request.ignored_fields.append("Driver" if kind == "config" else "Data")
    return body
