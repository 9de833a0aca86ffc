"""`/nodes/...`: list, inspect, update, remove."""

from typing import Any

from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.swarm.node import NodeState, RemoveNode
from engine.aggregates.values.swarm.cluster import Role
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers import nodes as serializers
from engine.lib.clock import Clock
from engine.lib.errors import Reason, Rejected
from engine.operations.filters import Filters
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.interfaces import SwarmManager

FILTERS = frozenset({"name", "id", "label", "role", "membership", "node.label"})
ACCEPTED = "accepted"
"""All nodes are accepted: this engine has no list of nodes that wait for approval."""


def blueprint(swarm: SwarmAccess, clock: Clock) -> Blueprint:
    routes = Blueprint("nodes", __name__)

    @routes.get("/nodes")
    async def list_nodes() -> Response:
        filters = Query.of(request).filters()
        _check_filters(filters)
        manager = await swarm.manager()
        return json_response([_document(manager, state) for state in manager.views.nodes if _matches(state, filters)])

    @routes.get("/nodes/<path:reference>")
    async def inspect(reference: str) -> Response:
        manager = await swarm.manager()
        return json_response(_document(manager, manager.views.nodes.find(reference)))

    @routes.post("/nodes/<path:reference>/update")
    async def update(reference: str) -> Response:
        body = await decode_body(request, serializers.NodeSpecBody)
        version = Query.of(request).object_version("node")
        spec = serializers.node_spec(body)
        manager = await swarm.manager()
        await manager.settings.update_node(manager.views.nodes.find(reference), version, spec, cause_of(request))
        return empty(200)

    @routes.delete("/nodes/<path:reference>")
    async def remove(reference: str) -> Response:
        manager = await swarm.manager()
        state = manager.views.nodes.find(reference)
        command = RemoveNode(node_id=state.id, at=clock.now_ns(), force=Query.of(request).flag("force"))
        await manager.execute(command, cause=cause_of(request))
        await swarm.note_removal(ObjectKind.NODE, state.name or state.id, state.id, cause_of(request))
        return empty(200)

    return routes


def _document(manager: SwarmManager, state: NodeState) -> dict[str, Any]:
    tasks = manager.views.tasks.of(state.id)
    return serializers.node(
        state, manager.swarm, tasks, leads=manager.is_leader(state), reachable=manager.is_reachable(state)
    )


def _check_filters(filters: Filters) -> None:
    filters.validate(FILTERS)
    for role in filters.get("role"):
        if role.lower() not in {known_role.value for known_role in Role} | {""}:
            raise Rejected(Reason.SYSTEM, f"Invalid role filter: '{role}'")
    for membership in filters.get("membership"):
        if membership.lower() not in ("", ACCEPTED, "pending"):
            raise Rejected(Reason.SYSTEM, f"Invalid membership filter: '{membership}'")


def _matches(state: NodeState, filters: Filters) -> bool:
    roles = [role.lower() for role in filters.get("role") if role]
    memberships = [membership.lower() for membership in filters.get("membership") if membership]
    return (
        filters.prefix("name", state.description.hostname)
        and filters.prefix("id", state.id)
        and filters.swarm_labels("label", state.description.engine_labels)
        and filters.swarm_labels("node.label", state.spec.labels)
        and (not roles or state.spec.role.value in roles)
        and (not memberships or ACCEPTED in memberships)
    )
