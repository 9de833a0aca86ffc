"""`replay at ... nodes|services|tasks|secrets|configs`: the lists of a swarm at an earlier moment. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.ids import short
from engine.gocompat.duration import human_duration
from replay.log.state import StateAt
from replay.output.swarm_event_sentences import image_of
from replay.output.tables import Table


def _nodes(engine_state: StateAt, _now_ns: int) -> Table:
    leader = next((state.leader for state in engine_state.living("cluster")), "")
    states: list[NodeState] = sorted(engine_state.living("node"), key=lambda state: state.name)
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
    if state.is_silent or state.unreachable:
        return "Unreachable"
    return "Leader" if state.id == leader else "Reachable"


def _files(kind: str, engine_state: StateAt, now_ns: int) -> Table:
    rows = tuple(
        (one.id, one.name, *(f"{human_duration(now_ns - at)} ago" for at in (one.created_at, one.updated_at)))
        for one in sorted(engine_state.living(kind), key=lambda state: state.name)
    )
    return Table(columns=("ID", "NAME", "CREATED", "UPDATED"), rows=rows)


def _services(engine_state: StateAt, _now_ns: int) -> Table:
    wanted: list[TaskState] = [one for one in engine_state.living("task") if one.is_wanted]
    slots, running = (
        Counter(one.service_id for one in wanted),
        Counter(one.service_id for one in wanted if one.is_running),
    )
    states: list[ServiceState] = sorted(engine_state.living("service"), key=lambda state: state.name)
    rows = tuple(
        (
            short(one.id),
            one.name,
            one.spec.mode.name,
            f"{running[one.id]}/{slots[one.id] if one.spec.mode.is_global else one.spec.mode.slots}",
            image_of(one.spec),
            ", ".join(f"*:{port.published_port}->{port.target_port}/{port.protocol}" for port in one.ports),
        )
        for one in states
        if one.is_present
    )
    return Table(columns=("ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"), rows=rows)


def _tasks(engine_state: StateAt, now_ns: int) -> Table:
    rows = []
    states: list[TaskState] = engine_state.living("task")
    for one in sorted(states, key=lambda one: (one.service_id, one.slot_number, one.slot, -one.serial)):
        service, node = engine_state.states[f"service:{one.service_id}"], engine_state.states.get(f"node:{one.node_id}")
        name, image = f"{service.name}.{one.slot}", image_of(service.revisions[one.revision].spec)
        current = f"{one.seen.phase.value.title()} {human_duration(now_ns - one.seen_at).lower()} ago"
        where = node.name if node else one.node_id
        rows.append((short(one.id), name, image, where, one.desired.value.title(), current, one.seen.error))
    return Table(columns=("ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR"), rows=tuple(rows))


VIEWS: Mapping[str, tuple[tuple[str, ...], Callable[[StateAt, int], Table]]] = {
    "nodes": (("node", "cluster"), _nodes),
    "services": (("service", "task"), _services),
    "tasks": (("task", "service", "node"), _tasks),
    "secrets": (("secret",), partial(_files, "secret")),
    "configs": (("config",), partial(_files, "config")),
}
"""For each view: the aggregates that it reads, first the one that it lists, and its table at a time (ns)."""
