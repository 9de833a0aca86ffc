"""Builds the data of one page from one or several logs, and extends it as they grow.

With several logs, the page numbers their events itself, in the order of time. Events that are read later get later
numbers, so a browser never has to insert one. The rows of a node's own log are grouped under that node.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import repeat

from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.catalog import EVERY_DECIDER
from replay.explain.explanation import Failure
from replay.explain.failures.overview import failures_in
from replay.log.log_set import SWARM, Source
from replay.log.state import living_at
from replay.report.model import Lane, Mark, Painter, Picture


class _Part:
    """One log. numbers, lanes: the page's numbers for its positions and rows."""

    def __init__(self, source: Source, after: int, events_max: int) -> None:
        self.name, self.node_id = source.name, source.node_id
        self.painter = Painter(living_at(source.reader, EVERY_DECIDER, after))
        self.position = after
        self.events: deque[Recorded] = deque(maxlen=events_max or None)
        self.failures: tuple[Failure, ...] = ()
        self.numbers: dict[int, int] = {}
        self.lanes: list[int] = []


class Gallery:
    """after: for each log, the position before its first event on the page. events_max: 0 for no limit."""

    def __init__(self, sources: Sequence[Source], after: Sequence[int], events_max: int) -> None:
        self._parts = {one.name: _Part(one, at, events_max) for one, at in zip(sources, after, strict=True)}
        self._lanes: list[Lane] = []
        self._actors: dict[str, int] = {}
        self._marks: list[Mark] = []

    def read(self, sources: Sequence[Source], upto: Mapping[str, int] | None = None) -> None:
        """Take the new events of the same logs. upto: the last position of each, by name. Raises LogError."""
        fresh = []
        for source in sources:
            part = self._parts[source.name]
            events = list(source.reader.events(after=part.position, upto=upto[source.name] if upto else None))
            part.painter.take(events)
            if part.name:
                fresh.append(zip(repeat(part), self._adopt(part, part.painter.picture(after=part.position))))
            if events:
                part.position = events[-1].position
                part.events.extend(events)
                part.failures = failures_in(source.reader, sources, list(part.events))
        for part, mark in heapq.merge(*fresh, key=lambda pair: pair[1].time_ms):
            number = part.numbers[mark.position] = len(self._marks) + 1
            cause, where = part.numbers.get(mark.cause, 0), f"{part.name} @{mark.position}"
            self._marks.append(replace(mark, position=number, cause=cause, source=where))

    def _adopt(self, part: _Part, picture: Picture) -> list[Mark]:
        """Add a log's new rows and actors to the page's. Return its marks, which then refer to those."""
        for lane in picture.lanes[len(part.lanes) :]:
            part.lanes.append(len(self._lanes))
            self._lanes.append(lane)
        actors = [self._actors.setdefault(actor, len(self._actors)) for actor in picture.actors]
        return [replace(mark, lane=part.lanes[mark.lane], actor=actors[mark.actor]) for mark in picture.marks]

    def picture(self, *, after: int = 0, events_max: int = 0) -> Picture:
        """Return the events after a number, or the last `events_max` of them."""
        if alone := self._parts.get(""):
            return replace(alone.painter.picture(after=after, events_max=events_max), failures=alone.failures)
        groups = {lane.node: lane.group for lane in self._lanes if lane.node}
        lanes, failures = list(self._lanes), []
        for part in self._parts.values():
            for at in part.lanes if part.name != SWARM else ():
                lanes[at] = replace(lanes[at], group=groups.get(part.node_id, part.name))
            for one in part.failures:
                number = part.numbers.get(one.position, 0)
                failures.append(replace(one, position=number, text=f"{part.name}: {one.text}"))
        cut = max(0, len(self._marks) - after - events_max) if events_max else 0
        return Picture(
            lanes=tuple(lanes),
            actors=tuple(self._actors),
            marks=tuple(self._marks[after + cut :]),
            head=len(self._marks),
            cut=cut,
            host=SWARM if SWARM in self._parts else "hosts",
            failures=tuple(sorted(failures, key=lambda one: -one.time_ms)),
        )
