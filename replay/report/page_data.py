"""The data of the report: rows, events, the state after each event, and its cause.

The events of an exec are shown in its container's row. Refused requests share one row. Other kinds of stream that are
not in `LANES`, such as builds and name reservations, have no row.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.container.exec import ExecState
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image.image import ImageRemoved, ImageRemoveRequested, ImageState, ImageUntagged
from engine.aggregates.image.transfer import TransferFailed
from engine.aggregates.network.network import NetworkCreateFailed, NetworkRemoved, NetworkRemoveRequested, NetworkState
from engine.aggregates.swarm.cluster import ClusterForked, SwarmState
from engine.aggregates.swarm.node import SILENT, NodeRemoved, NodeState, NodeWentDown
from engine.aggregates.swarm.service import ServiceRemoved, ServiceRemoveRequested, ServiceRolledBack, ServiceState
from engine.aggregates.swarm.task import TaskEnded, TaskRemoved, TaskReported, TaskState
from engine.aggregates.swarm.task_file import FileRemoved
from engine.aggregates.system.conditions import ConditionRaised
from engine.aggregates.system.daemon import DaemonStarted, SupervisorLost
from engine.aggregates.system.drift import DriftLeft
from engine.aggregates.system.refusal import RequestRefused
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import familiar
from engine.aggregates.volume import VolumeRemoved, VolumeRemoveRequested, VolumeState
from engine.lib.gocompat import regexp
from replay.explain.explanation import Failure
from replay.log.groups import group_of
from replay.log.reader import name_of
from replay.log.state import SINGLETON_LABELS, StateAt
from replay.output import event_sentences
from replay.output.swarm_event_sentences import BOOKKEEPING, image_of, with_node_names
from replay.output.to_plain import with_short_ids
from replay.report.actors import PageActor, page_actor
from replay.report.cards import Card
from replay.report.rollbacks import RollbackEntry

LANES = (
    "container",
    "network",
    "image",
    "volume",
    "daemon",
    "membership",
    "cluster",
    "node",
    "secret",
    "config",
    "service",
    "task",
)
REFUSALS = "refusal:all"
"""The one row of all refused requests."""
_FAILURES = (
    c.ContainerStartFailed, c.ContainerOutOfMemory, c.ContainerConnectFailed, c.ContainerFillFailed, SupervisorLost,
    NetworkCreateFailed, TransferFailed, DriftLeft, ConditionRaised, ClusterForked,
)  # fmt: skip
_REMOVALS = (
    c.ContainerRemoveRequested, c.ContainerRemoved, NetworkRemoveRequested, NetworkRemoved, ImageUntagged,
    ImageRemoveRequested, ImageRemoved, VolumeRemoveRequested, VolumeRemoved, ServiceRemoveRequested, ServiceRemoved,
    TaskRemoved, NodeRemoved, FileRemoved,
)  # fmt: skip
"""The requests count too: they name who has asked, whereas the engine reports the end."""
_STARTS = ("start-up", "recovery")
"""The correlations of start-ups. They are the same at each start, and not requests."""
_POSITION = regexp.compile(r"@(\d+)")


class Lane(msgspec.Struct, kw_only=True):
    """One row of the page's timeline, which shows the events of one object.

    Attributes:
        label: The object's latest name.
        names: All the object's names.
        status: The object's status before the first event on the page.
        says: Other facts about the object before the first event on the page, as pairs of name and value.
        node: The id of the swarm node that the object belongs to, or "".
        group: The heading under which the row is shown: the name of that node. Without a node, it is the log's name on
            a page of several logs, and else "".
        container_group: The name of a container's project, stack, pod or allocation.
    """

    stream: str
    kind: str
    label: str = ""
    names: list[str] = []
    status: str = ""
    says: tuple[tuple[str, str], ...] = ()
    node: str = ""
    group: str = ""
    container_group: str = ""


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """One event, as it is shown in a row (`Lane`) of the page's timeline.

    Attributes:
        lane: An index into the page's lanes.
        actor: An index into the page's actors.
        cause: The position of the event that caused it, or 0.
        asked: What triggered the event if that was not another event, such as an API request's method and path.
        status: The object's status after the event; "" if it no longer exists.
        says: Other facts after the event, as pairs of name and value.
        ended: The object no longer exists.
        bad: The event is a failure.
        is_removal: The event asks for the removal of the object or of an image's name, or completes it.
        source: The event's log and its position there, on a page of several logs.
    """

    position: int
    time_ms: float
    lane: int
    name: str
    sentence: str
    actor: int
    correlation: str
    cause: int
    asked: str
    status: str
    says: tuple[tuple[str, str], ...]
    ended: bool
    bad: bool = False
    is_removal: bool = False
    source: str = ""


class FailureEntry(Failure, frozen=True, kw_only=True):
    """A failure on the page.

    Attributes:
        container_id: The container that failed, or "" for a failure of anything else.
        output: The container's last lines of output before the failure.
    """

    container_id: str = ""
    output: tuple[str, ...] = ()


class PageData(msgspec.Struct, frozen=True, kw_only=True):
    """All data of a page, in the form that the page's JavaScript reads.

    Attributes:
        head: The last position that was read. A page of several logs numbers its events itself, and has the last number
            here.
        cut: How many older events were read, but left out of `marks` because of the limit on their number.
        host: The host's name, or "" if it is unknown. On a page of several logs, it is `swarm` or `hosts`.
        failures: The failures, newest first.
        cards: The containers that exist at `head`.
        errors: A description of each problem (condition) with the severity `error` that the engine had at `head`.
        rollbacks: The rollbacks in the first log, whose engine `replay serve` asks for the upgrades.
        generation: Under `replay serve`, it changes when the server has dropped old events and numbered the rows anew.
    """

    lanes: tuple[Lane, ...]
    actors: tuple[PageActor, ...]
    marks: tuple[Mark, ...]
    head: int
    cut: int
    host: str = ""
    failures: tuple[FailureEntry, ...] = ()
    cards: tuple[Card, ...] = ()
    errors: tuple[str, ...] = ()
    rollbacks: tuple[RollbackEntry, ...] = ()
    generation: int = 0


class LaneBuilder:
    """Turns the events of one log into the page's timeline: rows (`Lane`) for objects, and a `Mark` per shown event.

    Args:
        engine_state: The state of all objects before the first event. The builder updates it in place as it adds
            events.
    """

    def __init__(self, engine_state: StateAt) -> None:
        self._engine_state = engine_state
        self._lanes: list[Lane] = []
        self._by_stream: dict[str, int] = {}
        self._actors: dict[PageActor, int] = {}
        self._marks: list[Mark] = []
        self._host = ""
        self._failed: set[str] = set()
        """The ids of the containers whose last run has failed."""
        for stream, state in engine_state.states.items():
            if not engine_state.ended(stream):
                lane = self._lane(stream)
                if lane is not None and self._lanes[lane].stream == stream:
                    self._lanes[lane].status = self._status(state)
                    self._lanes[lane].says = _facts(state, engine_state)

    def add_events(self, events: Iterable[Recorded]) -> None:
        for recorded in events:
            before = self._engine_state.states.get(recorded.stream)
            self._engine_state.advance([recorded])
            if isinstance(recorded.event, DaemonStarted):
                self._host = recorded.event.host_name or self._host
            lane = self._lane(recorded.stream)
            if lane is not None and not isinstance(recorded.event, BOOKKEEPING):
                bad = is_failure(recorded.event, before)
                if isinstance(recorded.event, c.ContainerExited | c.ContainerStartFailed):
                    (self._failed.add if bad else self._failed.discard)(recorded.key)
                self._marks.append(self._mark(recorded, lane, bad=bad))

    def page_data(self, *, after: int = 0, events_max: int = 0) -> PageData:
        """Return the timeline with the events after the position `after`.

        If `events_max` is not 0, at most that many of the latest events are included.
        """
        marks = [mark for mark in self._marks if mark.position > after]
        cut = max(0, len(marks) - events_max) if events_max else 0
        for lane in self._lanes:
            lane.names = [familiar(name) for name in self._engine_state.names.get(lane.stream, {})]
            key = lane.stream.partition(":")[2]
            nameless = (
                "refusals"
                if lane.stream == REFUSALS
                else lane.kind
                if lane.kind in SINGLETON_LABELS.values()
                else short(key)
            )
            nameless = "membership" if lane.stream.startswith("membership:") else nameless
            lane.label = lane.names[-1] if lane.names else nameless
            lane.node = (
                key if lane.kind == "node" else getattr(self._engine_state.states.get(lane.stream), "node_id", "")
            )
            lane.group = self._engine_state.label(f"node:{lane.node}") if lane.node else ""
        return PageData(
            lanes=tuple(self._lanes),
            actors=tuple(self._actors),
            marks=tuple(marks[cut:]),
            head=self._engine_state.position,
            cut=cut,
            host=self._host,
        )

    def _lane(self, stream: str) -> int | None:
        """Return the row of a stream's events. It is created if necessary."""
        state = self._engine_state.states.get(stream)
        if isinstance(state, ExecState):
            stream = f"container:{state.container_id}"
        kind = stream.partition(":")[0]
        if kind == "refusal":
            stream = REFUSALS
            kind = "daemon"
        if kind not in LANES:
            return None
        if stream not in self._by_stream:
            self._by_stream[stream] = len(self._lanes)
            group = group_of(state.config.labels or {}) if isinstance(state, ContainerState) else None
            kind = SINGLETON_LABELS.get(kind, kind)
            self._lanes.append(Lane(stream=stream, kind=kind, container_group=group.name if group else ""))
        return self._by_stream[stream]

    def _status(self, state: object) -> str:
        if isinstance(state, SwarmState) and state.leader:
            return f"led by {self._engine_state.label(f'node:{state.leader}').removeprefix('node ')}"
        if isinstance(state, ContainerState) and state.status in (Status.CREATED, Status.EXITED):
            return "failed" if state.container_id in self._failed else status_of(state)
        return state.seen.phase.value if isinstance(state, TaskState) else status_of(state)

    def _mark(self, recorded: Recorded, lane: int, *, bad: bool) -> Mark:
        stream = self._lanes[lane].stream
        state = self._engine_state.states.get(stream)
        ended = state is not None and self._engine_state.ended(stream)
        cause = _POSITION.match(recorded.cause.causation)
        sentence = with_node_names(with_short_ids(event_sentences.sentence(recorded)), self._engine_state.label)
        return Mark(
            position=recorded.position,
            time_ms=recorded.time_ns / 1e6,
            lane=lane,
            name=name_of(recorded.event),
            sentence=("exec: " if recorded.kind == "exec" else "") + sentence,
            actor=self._actors.setdefault(page_actor(recorded.cause.actor), len(self._actors)),
            correlation="" if recorded.cause.correlation in _STARTS else recorded.cause.correlation,
            cause=int(cause[1]) if cause else 0,
            asked="" if cause else recorded.cause.causation,
            status="" if ended or state is None else self._status(state),
            says=() if ended or state is None else _facts(state, self._engine_state),
            ended=ended,
            bad=bad,
            is_removal=isinstance(recorded.event, _REMOVALS),
        )


def is_failure(event: Event, before: Any) -> bool:
    """Return whether an event is a failure, given its object's state before it."""
    match event:
        case c.ContainerExited():
            was_requested = isinstance(before, ContainerState) and (
                before.stop is not None
                or before.manually_stopped
                or before.kill_signal != 0
                or before.status is Status.REMOVING
            )
            return event.lost or (event.exit_code != 0 and not was_requested)
        case c.ContainerHealthReported():
            return event.status is HealthStatus.UNHEALTHY
        case RequestRefused():
            return event.refusal.denied
        case TaskEnded() | TaskReported():
            return bool(event.seen.error)
        case ServiceRolledBack():
            return bool(event.failure)
        case NodeWentDown():
            return event.message == SILENT
        case DaemonStarted():
            return event.crashed
        case _:
            return isinstance(event, _FAILURES)


def status_of(state: Any) -> str:
    """Return an object's status in one word. A running container's health is added, as in `running (healthy)`."""
    status = getattr(state, "status", None)
    status_text = str(getattr(status, "value", status or "here"))
    health = getattr(getattr(state, "health", None), "status", None)
    health_text = str(getattr(health, "value", health or ""))
    return (
        f"{status_text} ({health_text})"
        if status_text == "running" and health_text not in ("", "none")
        else status_text
    )


def _facts(state: Any, engine_state: StateAt) -> tuple[tuple[str, str], ...]:
    return tuple((key, value) for key, value in _all_facts(state, engine_state) if value not in ("", "0"))


def _all_facts(state: Any, engine_state: StateAt) -> Iterable[tuple[str, str]]:
    """Yield other facts about an object."""
    match state:
        case ContainerState():
            yield "image", state.config.image or short(state.image_id)
            addresses = [endpoint.ipv4_address or endpoint.ipv6_address for endpoint in state.endpoints]
            yield "address", ", ".join(filter(None, addresses))
            ports = (f"{port.host_port}→{port.container_port}/{port.protocol}" for port in state.ports)
            yield "ports", ", ".join(dict.fromkeys(ports))  # once for IPv4 and IPv6
            yield "restarts", str(state.restart_count or "")
        case NetworkState():
            yield "driver", state.settings.driver
            yield "subnet", ", ".join(pool.subnet for pool in state.settings.pools)
            yield "members", str(len(state.endpoints))
        case SwarmState():
            yield "term", str(state.term)
            yield "managers", str(len(state.managers))
        case ServiceState():
            yield "mode", state.spec.mode.name
            yield "image", image_of(state.spec)
        case TaskState():
            yield "desired", state.desired.value
            yield "error", state.seen.error
        case NodeState():
            yield "role", state.spec.role.value
            yield "availability", state.spec.availability.value
            yield "address", state.address
        case ImageState():
            yield "names", ", ".join(engine_state.names_now(state))
        case VolumeState():
            yield "driver", state.driver
            yield "users", str(len(state.references))
