"""Nodes of a cluster in Docker's format. Source: Engine API `Node`; moby daemon/cluster/convert/node.go."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import Availability, CsiNode, NodeSpec, Role
from engine.api.serializers.swarm import meta, tls
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import printable_lines


class NodeSpecBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /nodes/{id}/update`."""

    name: str = ""
    labels: Mapping[str, str] | None = None
    role: str = ""
    availability: str = ""


def node_spec(body: NodeSpecBody) -> NodeSpec:
    """Convert the request's body. Raises Rejected."""
    try:
        role = Role(body.role.lower())
    except ValueError as error:
        raise Rejected(Reason.INVALID, f'invalid Role: "{body.role}"') from error
    try:
        availability = Availability(body.availability.lower())
    except ValueError as error:
        raise Rejected(Reason.INVALID, f'invalid Availability: "{body.availability}"') from error
    return NodeSpec(name=body.name, labels=dict(body.labels or {}), role=role, availability=availability)


def node(
    state: NodeState, cluster: SwarmState, tasks: Iterable[TaskState], *, leads: bool, reachable: bool
) -> dict[str, Any]:
    """Return a node with these tasks. `leads` and `reachable` matter only for a manager."""
    spec: dict[str, Any] = {"Name": state.spec.name} if state.spec.name else {}
    status: dict[str, Any] = {"State": state.status.value}
    if message := f"{_drain_progress(state, tasks)} {state.message or state.warnings}".strip():
        status["Message"] = printable_lines(message)
    document: dict[str, Any] = {
        "ID": state.id,
        **meta(state.version, state.created_at, state.updated_at),
        "Spec": {
            **spec,
            "Labels": dict(state.spec.labels),
            "Role": state.spec.role.value,
            "Availability": state.spec.availability.value,
        },
        "Description": _description(state, cluster),
        "Status": {**status, "Addr": state.address},
    }
    if state.peer:
        leader = {"Leader": True} if leads else {}
        reachability = "reachable" if reachable else "unreachable"
        document["ManagerStatus"] = {**leader, "Reachability": reachability, "Addr": state.manager_address}
    return document


def _drain_progress(state: NodeState, tasks: Iterable[TaskState]) -> str:
    if state.spec.availability is not Availability.DRAIN:
        return ""
    # A silent node will not report that its tasks have stopped.
    left = sum(task.occupies and (task.is_wanted or not state.is_silent) for task in tasks)
    return f"draining: {left} task{'s' if left != 1 else ''} left." if left else "drained."


def _description(state: NodeState, cluster: SwarmState) -> dict[str, Any]:
    description = state.description
    generic = (
        {"GenericResources": generic_resources(description.generic_resources)} if description.generic_resources else {}
    )
    engine: dict[str, Any] = {"EngineVersion": description.engine_version}
    if description.engine_labels:
        engine["Labels"] = dict(description.engine_labels)
    engine["Plugins"] = [{"Type": kind, "Name": name} for kind, name in description.plugins]
    return {
        "Hostname": description.hostname,
        "Platform": {"Architecture": description.architecture, "OS": description.os},
        "Resources": {"NanoCPUs": description.nano_cpus, "MemoryBytes": description.memory_bytes, **generic},
        "Engine": engine,
        "TLSInfo": tls(description.trust, cluster),
        **({"CSIInfo": list(map(_csi, description.csi))} if description.csi else {}),
    }


def _csi(csi: CsiNode) -> dict[str, object]:
    fields = {
        "PluginName": csi.plugin,
        "NodeID": csi.node_id,
        "MaxVolumesPerNode": csi.volumes_max,
        "AccessibleTopology": {"Segments": csi.topology} if csi.topology else None,
    }
    return {name: value for name, value in fields.items() if value}


def generic_resources(amounts: Mapping[str, int]) -> list[object]:
    """Convert the amounts of `NodeDescription.generic_resources`."""
    parts = ((*key.partition("="), amount) for key, amount in amounts.items())
    return [
        {"NamedResourceSpec" if name else "DiscreteResourceSpec": {"Kind": kind, "Value": name or amount}}
        for kind, _, name, amount in parts
    ]
