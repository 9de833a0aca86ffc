"""Nodes of a cluster in Docker's shape. Source: Engine API `Node`; moby daemon/cluster/convert/node.go."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.values.swarm.cluster import Availability, CsiNode, NodeSpec, Role
from engine.api.serializers.swarm import meta, tls
from engine.errors import Reason, Rejected


class NodeSpecBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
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


def node(state: NodeState, cluster: SwarmState, *, leads: bool, reachable: bool) -> dict[str, Any]:
    """leads, reachable: only used for managers."""
    spec: dict[str, Any] = {"Name": state.spec.name} if state.spec.name else {}
    status: dict[str, Any] = {"State": state.status.value}
    if message := state.message or state.warnings:
        status["Message"] = message
    shape: dict[str, Any] = {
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
        shape["ManagerStatus"] = {**leader, "Reachability": reachability, "Addr": state.manager_address}
    return shape


def _description(state: NodeState, cluster: SwarmState) -> dict[str, Any]:
    said = state.description
    generic = {"GenericResources": generic_resources(said.generic_resources)} if said.generic_resources else {}
    engine: dict[str, Any] = {"EngineVersion": said.engine_version}
    if said.engine_labels:
        engine["Labels"] = dict(said.engine_labels)
    engine["Plugins"] = [{"Type": kind, "Name": name} for kind, name in said.plugins]
    return {
        "Hostname": said.hostname,
        "Platform": {"Architecture": said.architecture, "OS": said.os},
        "Resources": {"NanoCPUs": said.nano_cpus, "MemoryBytes": said.memory_bytes, **generic},
        "Engine": engine,
        "TLSInfo": tls(said.trust, cluster),
        **({"CSIInfo": list(map(_csi, said.csi))} if said.csi else {}),
    }


def _csi(said: CsiNode) -> dict[str, object]:
    fields = {
        "PluginName": said.plugin,
        "NodeID": said.node_id,
        "MaxVolumesPerNode": said.volumes_max,
        "AccessibleTopology": {"Segments": said.topology} if said.topology else None,
    }
    return {name: value for name, value in fields.items() if value}


def generic_resources(amounts: Mapping[str, int]) -> list[object]:
    """amounts: see `NodeDescription.generic_resources`."""
    parts = ((*key.partition("="), amount) for key, amount in amounts.items())
    return [
        {"NamedResourceSpec" if name else "DiscreteResourceSpec": {"Kind": kind, "Value": name or amount}}
        for kind, _, name, amount in parts
    ]
