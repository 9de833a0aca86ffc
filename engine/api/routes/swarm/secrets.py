"""`/secrets/...` and `/configs/...`: create, list, inspect, update labels, remove (SWM-18)."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

import msgspec
from quart import Blueprint, Response

from engine.aggregates.swarm import config, secret
from engine.aggregates.swarm.task_file import FileKind, FileState, Value
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import ID_BYTES, check_name, new_id, refused
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.routes.swarm.swarm import current, swarm_of, version_of
from engine.api.serializers import secrets as shapes
from engine.api.serializers.swarm import matches_labels
from engine.errors import Reason, Rejected

if TYPE_CHECKING:  # loaded only by a manager
    from engine.projections.swarm.views import ClusterViews, Named

TEMPLATES_SINCE = (1, 37)
FILTERS = frozenset({"name", "id", "label"})
S = TypeVar("S", bound=FileState)


class _Resource(msgspec.Struct, Generic[S], frozen=True):
    """The differences between secrets and configs in the API."""

    kind: FileKind[S]
    names: NameKind
    view: Callable[[ClusterViews], Named[S]]
    filters: frozenset[str]
    encrypted: bool


SECRETS = _Resource(secret.KIND, NameKind.SECRET, lambda views: views.secrets, FILTERS | {"names"}, encrypted=True)
CONFIGS = _Resource(config.KIND, NameKind.CONFIG, lambda views: views.configs, FILTERS, encrypted=False)


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("secrets", __name__)
    routes.register_blueprint(_routes(context, SECRETS), url_prefix="/secrets")
    routes.register_blueprint(_routes(context, CONFIGS), url_prefix="/configs")
    return routes


def _routes(context: ApiContext, resource: _Resource[S]) -> Blueprint:
    kind = resource.kind
    routes = Blueprint(kind.name, __name__)

    @routes.get("")
    async def list_files() -> Response:
        filters = Query.of(request).filters().validate(resource.filters)
        states = resource.view((await current(context)).views)
        return json_response([shapes.file(state) for state in states if _wanted(state, filters)])

    @routes.post("/create")
    async def create() -> Response:
        return json_response({"ID": await _create(context, resource, await _body(kind.name))}, 201)

    @routes.get("/<path:reference>")
    async def inspect(reference: str) -> Response:
        return json_response(shapes.file(resource.view((await current(context)).views).find(reference)))

    @routes.post("/<path:reference>/update")
    async def update(reference: str) -> Response:
        body, version = await _body(kind.name), version_of(Query.of(request), kind.name)
        manager, value = await current(context), body.value
        state = resource.view(manager.views).find(reference)
        stored = manager.open(state.value) if isinstance(state.value, EncryptedValue) else state.value or b""
        command = kind.update(
            id=state.id,
            at=context.clock.now_ns(),
            version=version,
            name=body.name,
            labels=dict(body.labels or {}),
            other_value=value is not None and not hmac.compare_digest(value, stored),
        )
        await manager.execute(command, cause=cause_of(request))
        return empty(200)

    @routes.delete("/<path:reference>")
    async def remove(reference: str) -> Response:
        manager = await current(context)
        state = resource.view(manager.views).find(reference)
        manager.views.check_unreferenced(resource.names.value, state.id, state.name)
        await manager.execute(
            kind.remove(id=state.id, at=context.clock.now_ns()),
            ReleaseName(kind=resource.names, name=state.name, owner=state.id),
            cause=cause_of(request),
        )
        return empty(204)

    return routes


async def _create(context: ApiContext, resource: _Resource[S], body: shapes.ContentBody) -> str:
    """Return the new id. It reads no view, so it does not wait for a read index."""
    manager, value = swarm_of(context).manager, body.value or b""
    driver = body.driver.stored if resource.encrypted and body.driver is not None else None
    check_name(body.name)
    stored: Value | None = None
    if driver is None:
        resource.kind.check_size(len(value))
        stored = manager.seal(value) if resource.encrypted else value
    elif not driver.name:
        raise refused("InvalidArgument", "secret driver must have a name")
    elif value:
        raise refused("InvalidArgument", "when using secret driver secret data must be empty")
    create = resource.kind.create(
        id=new_id(context.entropy.token(ID_BYTES)),
        at=context.clock.now_ns(),
        name=body.name,
        labels=dict(body.labels or {}),
        value=stored,
        driver=driver,
        templating=body.templating.stored if body.templating is not None else None,
    )
    reserve = ReserveName(kind=resource.names, name=body.name, owner=create.id)
    await manager.execute(reserve, create, cause=cause_of(request))
    return create.id


async def _body(kind: str) -> shapes.ContentBody:
    """Read the request's body. Raises Rejected."""
    body = await decode_body(request, shapes.ContentBody)
    version = request.api_version
    if body.templating is not None and version < TEMPLATES_SINCE:
        words = f"{kind} templating is not supported on the specified API version: {version[0]}.{version[1]}"
        raise Rejected(Reason.INVALID, words)
    return body


def _wanted(state: FileState, filters: Filters) -> bool:
    """Whether the object matches one of the names, name prefixes or id prefixes, and all labels."""
    if not matches_labels(filters.get("label"), state.labels):
        return False
    names, beginnings, ids = filters.get("names"), filters.get("name"), filters.get("id")
    if not (names or beginnings or ids):
        return True
    return state.name in names or state.name.startswith(beginnings) or state.id.startswith(ids)
