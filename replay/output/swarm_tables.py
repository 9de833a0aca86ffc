"""`replay at ... nodes|services|tasks|secrets|configs`: the lists of a swarm at an earlier moment. Pure."""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.ids import short
from engine.lib.gocompat.duration import human_duration
from replay.log.state import StateAt
from replay.output.swarm_event_sentences import image_of
from replay.output.tables import Table


def _nodes(engine_state: StateAt, _now_ns: int) -> Table:
    leader = next((state.leader for state in engine_state.living("cluster")), "")
    states: list[NodeState] = sorted(engine_state.living("node"), key=lambda state: state.name)
    rows = tuple(
        (
            node.id,
            node.name,
            node.status.value.title(),
            node.spec.availability.value.title(),
            _manager_status(node, leader),
            node.address,
        )
        for node in states
    )
    return Table(columns=("ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ADDRESS"), rows=rows)


def _manager_status(state: NodeState, leader: str) -> str:
    if not state.peer:
        return ""
    if state.is_silent or state.unreachable:
        return "Unreachable"
    return "Leader" if state.id == leader else "Reachable"


def _files(kind: str, engine_state: StateAt, now_ns: int) -> Table:
    rows = tuple(
        (file.id, file.name, *(f"{human_duration(now_ns - at)} ago" for at in (file.created_at, file.updated_at)))
        for file in sorted(engine_state.living(kind), key=lambda state: state.name)
    )
    return Table(columns=("ID", "NAME", "CREATED", "UPDATED"), rows=rows)


def _services(engine_state: StateAt, _now_ns: int) -> Table:
    tasks: list[TaskState] = [task for task in engine_state.living("task") if task.is_wanted]
    slots = Counter(task.service_id for task in tasks)
    running = Counter(task.service_id for task in tasks if task.is_running)
    states: list[ServiceState] = sorted(engine_state.living("service"), key=lambda state: state.name)
    rows = tuple(
        (
            short(service.id),
            service.name,
            service.spec.mode.name,
            f"{running[service.id]}/{slots[service.id] if service.spec.mode.is_global else service.spec.mode.slots}",
            image_of(service.spec),
            ", ".join(f"*:{port.published_port}->{port.target_port}/{port.protocol}" for port in service.ports),
        )
        for service in states
        if service.is_present
    )
    return Table(columns=("ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"), rows=rows)


def _tasks(engine_state: StateAt, now_ns: int) -> Table:
    rows = []
    states: list[TaskState] = engine_state.living("task")
    for task in sorted(states, key=lambda task: (task.service_id, task.slot_number, task.slot, -task.serial)):
        service = engine_state.states[f"service:{task.service_id}"]
        node = engine_state.states.get(f"node:{task.node_id}")
        name = f"{service.name}.{task.slot}"
        image = image_of(service.revisions[task.revision].spec)
        current = f"{task.seen.phase.value.title()} {human_duration(now_ns - task.seen_at).lower()} ago"
        node_name = node.name if node else task.node_id
        rows.append((short(task.id), name, image, node_name, task.desired.value.title(), current, task.seen.error))
    return Table(columns=("ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR"), rows=tuple(rows))


VIEWS: Mapping[str, tuple[tuple[str, ...], Callable[[StateAt, int], Table]]] = {
    "nodes": (("node", "cluster"), _nodes),
    "services": (("service", "task"), _services),
    "tasks": (("task", "service", "node"), _tasks),
    "secrets": (("secret",), partial(_files, "secret")),
    "configs": (("config",), partial(_files, "config")),
}
"""For each view: the aggregates that it reads, first the one that it lists, and its table at a time (ns)."""
