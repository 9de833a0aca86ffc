"""Brings projections to the end of the log, with one pass over the log for all of them.

Most events of a long log belong to streams that have ended. Therefore the rows of streams whose states a projection
keeps are collected without decoding them, and dropped when their stream ends; only those of living streams are decoded
and folded. Events that no projection follows are not decoded either. All other events are applied one by one.

Does not know: what a projection means, where rows are stored.
"""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from engine.aggregates.decider import Decider, Recorded
from engine.eventlog.archive.segment import Row
from engine.eventlog.codec import EventCodec
from engine.projections.base import Projection, SpillingProjection, follows

UNREAD_ROWS = 64
"""After this many rows a stream is folded, so that long-lived streams do not fill the memory."""

Batches = Callable[[int], Iterator[Sequence[Row]]]
"""Yields all rows after a position, in order, in batches. Blocking."""


@runtime_checkable
class StateProjection(Protocol):
    """A projection that consists of the newest states of streams, and does not need the single events."""

    @property
    def deciders(self) -> Mapping[str, Decider[Any]]:
        """The aggregates whose streams the projection consists of."""
        ...

    def before(self, stream: str, version: int) -> Any:
        """Return the state of a stream before its first unread event; None if the projection computes the state
        itself."""
        ...

    def settle(self, stream: str, state: Any) -> None:
        """Take the newest state of a stream; None if it has ended."""
        ...


def catch_up(projections: Sequence[tuple[Projection, int]], codec: EventCodec, batches: Batches) -> None:
    """Bring each projection from its position to the end of the log. Raises LogError for unreadable events."""
    reading = _Reading(projections, codec)
    spilling = [projection for projection, _ in projections if isinstance(projection, SpillingProjection)]
    with _uncollected():
        for rows in batches(min((start for _, start in projections), default=0)):
            reading.take(rows)
            for projection in spilling:
                projection.spill()
        reading.settle()


Take = Callable[[Row], None]
Route = tuple[tuple[tuple[Take, int], ...], tuple[tuple[Callable[[Recorded], None], int], ...]]
"""The receivers of events with one name, each with the position after which it needs them: collections of unread rows,
and projections that take single events."""


class _Reading:
    """One pass over the log."""

    def __init__(self, projections: Sequence[tuple[Projection, int]], codec: EventCodec) -> None:
        self._projections = projections
        self._codec = codec
        self._streams = [
            (projection, start, _Streams(projection, codec))
            for projection, start in projections
            if isinstance(projection, StateProjection)
        ]
        self._routes: dict[str, Route] = {}

    def take(self, rows: Sequence[Row]) -> None:
        decode = self._codec.decode
        for row in rows:
            position, stream, version, topic, data = row
            unread, receivers = self._routes.get(topic) or self._route(stream, topic)
            for take, start in unread:
                if position > start:
                    take(row)
            if receivers:
                time_ns, cause, event = decode(topic, data)
                recorded = Recorded(
                    position=position, stream=stream, version=version, time_ns=time_ns, cause=cause, event=event
                )
                for apply, start in receivers:
                    if position > start:
                        apply(recorded)

    def settle(self) -> None:
        for _, _, streams in self._streams:
            streams.settle()

    def _route(self, stream: str, topic: str) -> Route:
        """Find the receivers. All events with this name belong to one aggregate, which the stream's name starts
        with."""
        kind, event_type = stream.partition(":")[0], self._codec.type_of(topic)
        unread = [
            (streams.end if event_type in view.deciders[kind].endings else streams.take, start)
            for view, start, streams in self._streams
            if kind in view.deciders
        ]
        receivers = [
            (each.apply, start)
            for each, start in self._projections
            if not isinstance(each, StateProjection) and follows(each, kind, event_type)
        ]
        route = self._routes[topic] = (tuple(unread), tuple(receivers))
        return route


class _Streams:
    """The unread rows of one projection's streams, in the order in which the streams began."""

    def __init__(self, view: StateProjection, codec: EventCodec) -> None:
        self._view = view
        self._codec = codec
        self._rows: dict[str, list[Row]] = {}
        self._folded: dict[str, Any] = {}

    def take(self, row: Row) -> None:
        rows = self._rows.get(row[1])
        if rows is None:
            self._rows[row[1]] = [row]
        else:
            rows.append(row)
            if len(rows) >= UNREAD_ROWS:
                self._fold(row[1], rows)

    def end(self, row: Row) -> None:
        """Drop a stream: this row ends it."""
        self._rows.pop(row[1], None)
        self._folded.pop(row[1], None)
        self._view.settle(row[1], None)

    def settle(self) -> None:
        """Pass the states of all living streams to the projection."""
        for stream, rows in self._rows.items():
            if rows:
                self._fold(stream, rows)
            if stream in self._folded:
                self._view.settle(stream, self._folded.pop(stream))

    def _fold(self, stream: str, rows: list[Row]) -> None:
        kind, _, key = stream.partition(":")
        decider = self._view.deciders[kind]
        state = self._folded[stream] if stream in self._folded else self._view.before(stream, rows[0][2])
        if state is not None or stream in self._folded:
            for _, _, _, topic, data in rows:
                event = self._codec.decode(topic, data)[2]
                after = decider.evolve(decider.initial(key) if state is None else state, event)
                state = None if decider.terminal(after) else after
            self._folded[stream] = state
        rows.clear()


@contextlib.contextmanager
def _uncollected() -> Iterator[None]:
    """Disable the garbage collector: a fold makes millions of values without cycles, and the search for cycles would
    take half of the time."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
