"""Finds single objects in a swarm's log and rebuilds their state, without reading the whole log."""

from collections.abc import Iterator

from engine.aggregates.decider import Decider
from engine.aggregates.swarm import node, task
from engine.aggregates.swarm.service import ServiceCreated
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.system.names import NameKind
from engine.aggregates.values.ids import short
from replay.log.names import owner_of
from replay.log.reader import Log, LogReader, UnknownEvent
from replay.log.state import AmbiguousNameError, NotFoundError, UnknownNameError, names_of

KINDS = ("service", "node", "secret", "config", "swarm_network", "cluster_volume", "task")
_LEDGERS = {
    "service": NameKind.SERVICE,
    "swarm_network": NameKind.NETWORK,
    "cluster_volume": NameKind.VOLUME,
    "secret": NameKind.SECRET,
    "config": NameKind.CONFIG,
}
_DECIDERS = {decider.name: decider for decider in SWARM_DECIDERS}
SHOWN_MAX = 5


def state_of[S](log: Log, decider: Decider[S], key: str, upto: int | None = None) -> S:
    """Return an object's state at a position; by default at the end."""
    state = decider.initial(key)
    for recorded in log.history(decider.stream(key), upto=upto):
        if not isinstance(recorded.event, UnknownEvent):
            state = decider.evolve(state, recorded.event)
    return state


def name_of(log: Log, stream: str) -> str:
    """Return an object's latest name, or ""."""
    kind, _, key = stream.partition(":")
    state = state_of(log, _DECIDERS[kind], key)
    if isinstance(state, task.TaskState) and state.service_id:
        # A service never changes its name, and its stream may be long.
        created = next(log.history(f"service:{state.service_id}")).event
        return f"{created.revision.spec.name}.{state.slot}" if isinstance(created, ServiceCreated) else ""
    return next(iter(names_of(state)), "")


def tasks_made(log: LogReader, key: str, *, after: int = 0) -> Iterator[tuple[str, task.TaskCreated]]:
    """Yield (task id, creation event) for each task whose creation mentions the id `key`, oldest first.

    With a service's id, these are the service's tasks. With a task's id, they include the tasks that refer to it.
    """
    for recorded in log.events(after=after, kinds=("task",), mentioning=f":{key}"):
        if isinstance(recorded.event, task.TaskCreated):
            yield recorded.key, recorded.event


def swarm_stream(log: Log) -> str:
    """Return the name of the event stream of the swarm as a whole. The first event of a swarm's log belongs to it.

    Raises:
        NotFoundError: The log is empty.
    """
    first = next(log.events(), None)
    if first is None:
        raise NotFoundError("this manager has not received the swarm's log yet")
    return first.stream


def find(log: LogReader, reference: str) -> str:
    """Return the event stream of the swarm object that a user has named.

    `reference` is a name, an id or an id prefix, optionally after a kind, as in `service:web`. The word `swarm` means
    the swarm itself, unless an object has that name.

    Raises:
        UnknownNameError: No object matches.
        AmbiguousNameError: Several objects match, or the name is that of a stack.
    """
    kind, _, rest = reference.partition(":")
    kinds, name = ((kind,), rest) if kind in KINDS and rest else (KINDS, reference)
    matches = next((streams for kind in kinds if (streams := _streams_named(log, kind, name))), [])
    if not matches and reference in ("swarm", "leader"):
        return swarm_stream(log)
    matches = matches or sorted(log.streams(*(f"{kind}:{name}" for kind in kinds)))
    if not matches and (stack := log.streams(f"name:service/{reference.lower()}_")):
        services = ", ".join(sorted(stream.partition("/")[2] for stream in stack))
        raise AmbiguousNameError(f"{reference!r} is a stack; specify one of its services: {services}")
    if not matches:
        raise UnknownNameError(reference)
    if matches[1:]:
        examples = ", ".join(
            f"{kind} {short(key)}" for kind, _, key in (match.partition(":") for match in matches[:SHOWN_MAX])
        )
        raise AmbiguousNameError(f"{reference!r} matches {len(matches)} objects; specify one by its id: {examples}")
    return matches[0]


def _streams_named(log: LogReader, kind: str, name: str) -> list[str]:
    if kind in _LEDGERS:
        owner = owner_of(log, _LEDGERS[kind], name) or owner_of(log, _LEDGERS[kind], name.lower())
        return [f"{kind}:{owner}"] if owner else []
    if kind == "task":  # `web.1` is the wanted task of a slot, or else its newest; `web.1.<id>` is one task
        service, slot, key, *_ = *name.split("."), "", ""
        owner = owner_of(log, NameKind.SERVICE, service.lower()) if slot else ""
        created = tasks_made(log, owner) if owner else ()
        newest = [task_id for task_id, event in created if event.slot == slot and task_id.startswith(key)][-SHOWN_MAX:]
        desired = [task_id for task_id in newest if state_of(log, task.DECIDER, task_id).is_wanted]
        return [f"task:{task_id}" for task_id in (desired or newest)[-1:]]
    nodes = (state_of(log, node.DECIDER, stream.partition(":")[2]) for stream in log.streams("node:"))
    named = sorted((state for state in nodes if state.name == name), key=lambda state: state.created_at)
    living = [state for state in named if state.status in node.LIVING]
    return [f"node:{state.id}" for state in living or named[-1:]]
