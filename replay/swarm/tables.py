"""`replay at ... nodes|secrets|configs`: the lists of a swarm at an earlier moment. Pure: rows of text."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from engine.aggregates.node import NodeState, NodeStatus
from replay.tables import Table
from replay.to_plain import human_duration
from replay.world import World


def _nodes(world: World, _now_ns: int) -> Table:
    leader = next((state.leader for state in world.living("cluster")), "")
    states: list[NodeState] = sorted(world.living("node"), key=lambda state: state.name)
    rows = tuple(
        (
            one.id,
            one.name,
            one.status.value.title(),
            one.spec.availability.value.title(),
            _managing(one, leader),
            one.address,
        )
        for one in states
    )
    return Table(columns=("ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ADDRESS"), rows=rows)


def _managing(state: NodeState, leader: str) -> str:
    if not state.peer:
        return ""
    if state.status is not NodeStatus.READY:
        return "Unreachable"
    return "Leader" if state.id == leader else "Reachable"


def _files(kind: str, world: World, now_ns: int) -> Table:
    rows = tuple(
        (one.id, one.name, *(f"{human_duration(now_ns - at)} ago" for at in (one.created_at, one.updated_at)))
        for one in sorted(world.living(kind), key=lambda state: state.name)
    )
    return Table(columns=("ID", "NAME", "CREATED", "UPDATED"), rows=rows)


VIEWS: Mapping[str, tuple[tuple[str, ...], Callable[[World, int], Table]]] = {
    "nodes": (("node", "cluster"), _nodes),
    "secrets": (("secret",), partial(_files, "secret")),
    "configs": (("config",), partial(_files, "config")),
}
"""For each view: the aggregates that it reads, first the one that it lists, and its table at a time (ns)."""
