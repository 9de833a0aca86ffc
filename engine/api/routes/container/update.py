"""`POST /containers/{id}/update`: changes the limits and the restart policy of a container, also while it runs."""

from __future__ import annotations

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.container.resource_rules import PER_DEVICE, UPDATABLE, admitted, not_updatable
from engine.aggregates.container.rules import RuleFacts, check_restart_policy
from engine.aggregates.values.container.config import Resources, RestartPolicy
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import cause_of
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.settings import LiveSettings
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
        state = containers.find(name)
        policy = body.restart_policy if body.restart_policy is not None and body.restart_policy.name else None
        if policy is not None:
            check_restart_policy(policy)
        resources, warnings = _new_limits(body, request.api_version, settings.facts)
        await containers.update(state, resources if resources != Resources() else None, policy, cause_of(request))
        return json_response({"Warnings": list(warnings) or None})

    return routes


def _new_limits(body: UpdateBody, version: ApiVersion, facts: RuleFacts) -> tuple[Resources, tuple[str, ...]]:
    """Return the limits that the update changes, and warnings about those that it discards."""
    requested = Resources(**{name: getattr(body, name) for name in Resources.__struct_fields__})
    if version < PIDS_LIMIT_SINCE:
        requested = replace(requested, pids_limit=None)
    elif requested.pids_limit is not None:
        requested = replace(requested, pids_limit=max(requested.pids_limit, 0))
    resources, warnings = admitted(requested, facts, update=True)
    ignored = not_updatable(resources)
    if version < PER_DEVICE_SINCE:  # older clients send empty lists without meaning to clear anything
        if any(getattr(resources, name) for name in PER_DEVICE):
            warnings += ("Limits of block devices can be updated since API 1.55. Discarded.",)
        resources = replace(resources, **dict.fromkeys(PER_DEVICE))
    if ignored:
        warnings += (f"{', '.join(ignored)}: cannot be changed by an update. Discarded.",)
        resources = Resources(**{name: getattr(resources, name) for name in UPDATABLE})
    return resources, warnings
