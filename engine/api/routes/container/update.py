"""`/containers/{id}/update` and `/egress`: change limits, restart policy and egress list, also while it runs."""

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.container.resource_rules import PER_DEVICE, UPDATABLE, admitted
from engine.aggregates.container.rules import check_restart_policy
from engine.aggregates.values.container.config import Resources, RestartPolicy
from engine.aggregates.values.network.egress import egress_entries
from engine.api.http.ignored_fields import cleared_fields
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.lib.errors import Reason, Rejected
from engine.operations.container.lifecycle import ContainerOperations
from engine.reactors.settings import LiveSettings
from engine.version import ApiVersion

PIDS_LIMIT_SINCE = (1, 40)
PER_DEVICE_SINCE = (1, 55)


class UpdateBody(Resources, frozen=True, kw_only=True):
    """The body of `POST /containers/{id}/update`."""

    restart_policy: RestartPolicy | None = None


def blueprint(containers: ContainerOperations, settings: LiveSettings) -> Blueprint:
    routes = Blueprint("container_update", __name__)

    @routes.post("/containers/<name>/update")
    async def update(name: str) -> Response:
        body = await decode_body(request, UpdateBody)
        policy = body.restart_policy if body.restart_policy is not None and body.restart_policy.name else None
        if policy is not None:
            check_restart_policy(policy)
        supported, warnings = admitted(_requested_limits(body), settings.facts, update=True)
        resources = _updatable(supported, request.api_version)
        request.ignored_fields.extend(cleared_fields(supported, resources))
        state = containers.find(name)
        await containers.update(state, resources if resources != Resources() else None, policy, cause_of(request))
        return json_response({"Warnings": [*warnings, *request.warnings] or None})

    @routes.get("/containers/<name>/egress")
    async def show_egress(name: str) -> Response:
        return json_response({"Entries": egress_entries(containers.find(name).host)})

    @routes.put("/containers/<name>/egress")
    async def set_egress(name: str) -> Response:
        if not (entries := Query.of(request).text("list")):
            raise Rejected(Reason.INVALID, "the list is missing; `none` allows nothing")
        state = containers.find(name)
        if containers.network_owner(request.peer.identify()) == state.container_id:
            raise Rejected(Reason.FORBIDDEN, "a container cannot change its own egress list")
        await containers.update(state, None, None, cause_of(request), egress=entries)
        return empty(204)

    return routes


def _requested_limits(body: UpdateBody) -> Resources:
    requested = Resources(**{name: getattr(body, name) for name in Resources.__struct_fields__})
    return requested if requested.pids_limit is None else replace(requested, pids_limit=max(requested.pids_limit, 0))


def _updatable(requested: Resources, version: ApiVersion) -> Resources:
    """Return those of the limits that an update changes in this version of the API."""
    resources = Resources(**{name: getattr(requested, name) for name in UPDATABLE})
    if version < PIDS_LIMIT_SINCE:
        resources = replace(resources, pids_limit=None)
    if version < PER_DEVICE_SINCE:  # older clients send empty lists without meaning to clear anything
        resources = replace(resources, **dict.fromkeys(PER_DEVICE))
    return resources
