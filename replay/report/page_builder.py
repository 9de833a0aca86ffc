"""Builds the data of one page from one or several logs, and extends it as they grow.

With several logs, the page numbers their events itself, in the order of time. Events that are read later get later
numbers, so a browser never has to insert one. The rows of a node's own log are grouped under that node.
"""

import heapq
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import repeat

from msgspec.structs import asdict, replace

from engine.aggregates.container.events import ContainerStartFailed, ContainerStartRequested
from engine.aggregates.decider import Recorded
from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.aggregates.system import conditions
from engine.aggregates.values.condition import Severity
from replay.explain.explanation import Failure
from replay.explain.failures.overview import failures_in
from replay.log.last_output import last_output
from replay.log.log_set import SWARM, Source
from replay.log.reader import LogReader
from replay.log.state import living_at
from replay.report.actors import PageActor
from replay.report.cards import CardBuilder
from replay.report.output_lines import displayed
from replay.report.page_data import FailureEntry, Lane, LaneBuilder, Mark, PageData
from replay.report.rollbacks import RollbackTracker

OUTPUT_LINES = 5


class _LogProgress:
    """What has been read of one log.

    Attributes:
        numbers: The page's number for each of its positions.
        lanes: The page's index for each of its rows.
    """

    def __init__(self, source: Source, after: int, events_max: int) -> None:
        self.name = source.name
        self.node_id = source.node_id
        self.engine_state = living_at(source.reader, EVERY_DECIDER, after)
        self.lane_builder = LaneBuilder(self.engine_state)
        self.card_builder = CardBuilder(source.name)
        self.rollback_tracker = RollbackTracker(self.engine_state.living("upgrade"))
        self.position = after
        self.events: deque[Recorded] = deque(maxlen=events_max or None)
        self.failures: tuple[FailureEntry, ...] = ()
        self.numbers: dict[int, int] = {}
        self.lanes: list[int] = []

    @property
    def errors(self) -> list[str]:
        """The causes of the open conditions that are errors, after the log's name if it has one."""
        state = self.engine_state.states.get(conditions.DECIDER.stream(conditions.HOST))
        causes = (
            condition.cause
            for condition in (state.open.values() if state else ())
            if condition.severity is Severity.ERROR
        )
        return [displayed(f"{self.name}: {cause}" if self.name else cause) for cause in causes]

    def entry(self, reader: LogReader, failure: Failure, *, with_output: bool) -> FailureEntry:
        """Add its container and the last output to a failure."""
        entry = FailureEntry(**asdict(failure))
        recorded = reader.event(failure.position)
        if recorded is None or recorded.kind != "container":
            return entry
        state = self.engine_state.states.get(recorded.stream)
        if not with_output or state is None or isinstance(recorded.event, ContainerStartFailed):
            return replace(entry, container_id=recorded.key)
        since_ns = 0
        next_start_ns = None
        for container_event in reader.history(recorded.stream):
            if isinstance(container_event.event, ContainerStartRequested):
                if container_event.position > failure.position:
                    next_start_ns = container_event.time_ns
                    break
                since_ns = container_event.time_ns
        until_ns = int(failure.time_ms * 1e6)
        lines = last_output(
            reader.path.parent,
            state,
            since_ns=since_ns,
            until_ns=until_ns,
            count=OUTPUT_LINES,
            next_start_ns=next_start_ns,
        )
        # What was read earlier is kept when the container is removed, or its later output has displaced the lines.
        earlier = next((known.output for known in self.failures if known.position == failure.position), ())
        return replace(entry, container_id=recorded.key, output=tuple(map(displayed, lines)) or earlier)


class PageBuilder:
    """Builds the data of a page from all logs.

    Args:
        sources: The logs.
        after: For each log, the position before its first event on the page.
        events_max: How many of a log's latest events are searched for failures; 0 for all.
        with_output: Show the last output of a container beside its failure.
    """

    def __init__(
        self, sources: Sequence[Source], after: Sequence[int], events_max: int, *, with_output: bool = True
    ) -> None:
        self._with_output = with_output
        self._logs = {
            source.name: _LogProgress(source, position, events_max)
            for source, position in zip(sources, after, strict=True)
        }
        self._lanes: list[Lane] = []
        self._actors: dict[PageActor, int] = {}
        self._marks: list[Mark] = []

    def read(self, sources: Sequence[Source], upto: Mapping[str, int] | None = None) -> None:
        """Read the events that were appended to the logs since the last call, and add them to the page.

        Args:
            sources: The logs that this builder was created with. They may have been reopened since.
            upto: The last position to read in each log, by the log's name; None to read each to its end.

        Raises:
            LogError: A log cannot be read.
        """
        new_marks = []
        for source in sources:
            log = self._logs[source.name]
            events = list(source.reader.events(after=log.position, upto=upto[source.name] if upto else None))
            log.lane_builder.add_events(events)
            log.rollback_tracker.add_events(events)
            if log.name:
                new_marks.append(zip(repeat(log), self._adopt(log, log.lane_builder.page_data(after=log.position))))
            if events:
                log.position = events[-1].position
                log.events.extend(events)
                log.failures = tuple(
                    log.entry(source.reader, failure, with_output=self._with_output)
                    for failure in failures_in(source.reader, sources, list(log.events))
                )
            log.card_builder.update(source.reader, log.engine_state.living("container"), log.position)
        for log, mark in heapq.merge(*new_marks, key=lambda pair: pair[1].time_ms):
            number = log.numbers[mark.position] = len(self._marks) + 1
            cause = log.numbers.get(mark.cause, 0)
            origin = f"{log.name} @{mark.position}"
            self._marks.append(replace(mark, position=number, cause=cause, source=origin))

    def _adopt(self, log: _LogProgress, page_data: PageData) -> list[Mark]:
        """Add a log's new rows and actors to the page's. Return its marks, which then refer to those."""
        for lane in page_data.lanes[len(log.lanes) :]:
            log.lanes.append(len(self._lanes))
            self._lanes.append(lane)
        actors = [self._actors.setdefault(actor, len(self._actors)) for actor in page_data.actors]
        return [replace(mark, lane=log.lanes[mark.lane], actor=actors[mark.actor]) for mark in page_data.marks]

    def page_data(self, *, after: int = 0, events_max: int = 0) -> PageData:
        """Return the page's data with the events whose number on the page is greater than `after`.

        If `events_max` is not 0, at most that many of the latest events are included.
        """
        cards = tuple(card for log in self._logs.values() for card in log.card_builder.cards)
        errors = tuple(error for log in self._logs.values() for error in log.errors)
        rollbacks = next(iter(self._logs.values())).rollback_tracker.entries
        if only_log := self._logs.get(""):
            page_data = only_log.lane_builder.page_data(after=after, events_max=events_max)
            return replace(page_data, failures=only_log.failures, cards=cards, errors=errors, rollbacks=rollbacks)
        groups = {lane.node: lane.group for lane in self._lanes if lane.node}
        lanes = list(self._lanes)
        failures = []
        for log in self._logs.values():
            for index in log.lanes if log.name != SWARM else ():
                lanes[index] = replace(lanes[index], group=groups.get(log.node_id, log.name))
            for failure in log.failures:
                number = log.numbers.get(failure.position, 0)
                failures.append(replace(failure, position=number, text=f"{log.name}: {failure.text}"))
        cut = max(0, len(self._marks) - after - events_max) if events_max else 0
        return PageData(
            lanes=tuple(lanes),
            actors=tuple(self._actors),
            marks=tuple(self._marks[after + cut :]),
            head=len(self._marks),
            cut=cut,
            host=SWARM if SWARM in self._logs else "hosts",
            failures=tuple(sorted(failures, key=lambda failure: -failure.time_ms)),
            cards=cards,
            errors=errors,
            rollbacks=rollbacks,
        )
