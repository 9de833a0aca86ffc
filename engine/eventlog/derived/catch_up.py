"""Brings projections to the end of the log, with one pass over the log for all of them.

Most events of a long log belong to streams that have ended. For projections of states, notifications are therefore
buffered without decoding them, and dropped when their stream ends; only those of live streams are decoded and folded.
Events that no projection follows are not decoded either. All other events are applied one by one.

Does not know: what a projection means, where events are stored.
"""

import contextlib
import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from eventsourcing.persistence import Notification

from engine.aggregates.decider import Decider, Recorded
from engine.eventlog.mapper import EventMapper
from engine.projections.base import Projection, SpillingProjection, follows

BUFFERED_MAX = 64
"""A stream is folded when this many of its events are buffered, so that long-lived streams do not fill the memory."""

Batches = Callable[[int], Iterator[Sequence[Notification]]]
"""Yields all notifications after a position, in order, in batches. Blocking."""


@runtime_checkable
class StateProjection(Protocol):
    """A projection that consists of the newest states of streams, and does not need the single events."""

    @property
    def deciders(self) -> Mapping[str, Decider[Any]]:
        """The aggregates whose streams the projection consists of."""
        ...

    def before(self, stream: str) -> Any:
        """Return the state of a stream at the projection's position."""
        ...

    def settle(self, stream: str, state: Any) -> None:
        """Take the newest state of a stream; None if it has ended."""
        ...


def catch_up(projections: Sequence[tuple[Projection, int]], mapper: EventMapper, batches: Batches) -> None:
    """Bring each projection from its position to the end of the log.

    Raises:
        LogError: An event cannot be decoded.
    """
    log_pass = _LogPass(projections, mapper)
    spilling = [projection for projection, _ in projections if isinstance(projection, SpillingProjection)]
    with _gc_disabled():
        for notifications in batches(min((start for _, start in projections), default=0)):
            log_pass.process(notifications)
            for projection in spilling:
                projection.spill()
        log_pass.finish()


class _Route(NamedTuple):
    """The receivers of one topic, each with the position after which it needs the events."""

    buffers: Sequence[tuple[Callable[[str, Notification], None], int]]
    projections: Sequence[tuple[Callable[[Recorded], None], int]]


class _LogPass:
    """One pass over the log."""

    def __init__(self, projections: Sequence[tuple[Projection, int]], mapper: EventMapper) -> None:
        self._projections = projections
        self._mapper = mapper
        self._buffers = [
            (projection, start, _StreamBuffer(projection, mapper))
            for projection, start in projections
            if isinstance(projection, StateProjection)
        ]
        self._routes: dict[str, _Route] = {}

    def process(self, notifications: Sequence[Notification]) -> None:
        for notification in notifications:
            stream = str(notification.originator_id)
            buffers, projections = self._routes.get(notification.topic) or self._route(stream, notification.topic)
            for receive, start in buffers:
                if notification.id > start:
                    receive(stream, notification)
            if projections:
                recorded = self._mapper.to_domain_event(notification)
                for apply, start in projections:
                    if notification.id > start:
                        apply(recorded)

    def finish(self) -> None:
        for _, _, buffer in self._buffers:
            buffer.flush()

    def _route(self, stream: str, topic: str) -> _Route:
        """Find the receivers of a topic. All its events belong to the aggregate that the stream's name starts with."""
        kind = stream.partition(":")[0]
        event_type = self._mapper.codec.type_of(topic)
        buffers = [
            (buffer.drop if event_type in projection.deciders[kind].endings else buffer.add, start)
            for projection, start, buffer in self._buffers
            if kind in projection.deciders
        ]
        projections = [
            (projection.apply, start)
            for projection, start in self._projections
            if not isinstance(projection, StateProjection) and follows(projection, kind, event_type)
        ]
        route = self._routes[topic] = _Route(buffers, projections)
        return route


class _StreamBuffer:
    """The undecoded events of one projection's streams, in the order in which the streams began."""

    def __init__(self, projection: StateProjection, mapper: EventMapper) -> None:
        self._projection = projection
        self._mapper = mapper
        self._buffered: dict[str, list[Notification]] = {}
        self._folded: dict[str, Any] = {}

    def add(self, stream: str, notification: Notification) -> None:
        buffered = self._buffered.get(stream)
        if buffered is None:
            self._buffered[stream] = [notification]
        else:
            buffered.append(notification)
            if len(buffered) >= BUFFERED_MAX:
                self._fold(stream, buffered)

    def drop(self, stream: str, _ending: Notification) -> None:
        self._buffered.pop(stream, None)
        self._folded.pop(stream, None)
        self._projection.settle(stream, None)

    def flush(self) -> None:
        """Pass the states of all live streams to the projection."""
        for stream, buffered in self._buffered.items():
            if buffered:
                self._fold(stream, buffered)
            if stream in self._folded:
                self._projection.settle(stream, self._folded.pop(stream))

    def _fold(self, stream: str, buffered: list[Notification]) -> None:
        kind, _, key = stream.partition(":")
        decider = self._projection.deciders[kind]
        state = self._folded[stream] if stream in self._folded else self._projection.before(stream)
        for notification in buffered:
            event = self._mapper.to_domain_event(notification).event
            after = decider.evolve(decider.initial(key) if state is None else state, event)
            state = None if decider.terminal(after) else after
        self._folded[stream] = state
        buffered.clear()


@contextlib.contextmanager
def _gc_disabled() -> Iterator[None]:
    # A fold creates millions of values without cycles, and the search for cycles would take half of the time.
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
