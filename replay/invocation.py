"""The arguments, the logs and the output of one run of `replay`."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, TypeVar

from msgspec.structs import replace

from engine.aggregates.swarm.catalog import EVERY_DECIDER
from engine.clock import Clock
from engine.printable import printable_json
from replay.log.log_end import end_of
from replay.log.log_set import Source
from replay.log.lookup import find_stream
from replay.log.moments import SECOND_NS, Moment, MomentError, moment
from replay.log.world import NotFoundError, World, world_at
from replay.output import render
from replay.output.local_time import LocalTime

T = TypeVar("T")


class Question:
    """One run of `replay`, asked of one of its logs: by default of the first, to which positions refer."""

    def __init__(self, arguments: argparse.Namespace, sources: Sequence[Source], clock: Clock, number: int = 0) -> None:
        self.arguments = arguments
        self.sources = sources
        self.reader, self.name, self.node_id = sources[number]
        self.clock = clock
        self.out = render.console()

    @cached_property
    def each(self) -> list[Question]:
        """The same question for every log."""
        return [Question(self.arguments, self.sources, self.clock, number) for number in range(len(self.sources))]

    @property
    def of_swarm(self) -> Question:
        """The same question for the swarm's log. Raises NotFoundError."""
        for one in self.each:
            if one.reader.is_of_cluster:
                return one
        raise NotFoundError("only managers have the log of a swarm: name the data root of one with --log")

    def in_any_log(self, answer: Callable[[Question], T]) -> T:
        """Return the answer of the first log that knows the object. Raises NotFoundError."""
        errors = []
        for one in self.each:
            try:
                return answer(one)
            except NotFoundError as error:
                errors.append(error)
        raise max(errors, key=lambda error: len(str(error)))  # "several objects match" says more than "none does"

    @cached_property
    def log_end(self) -> int:
        """The time (ns) of the last event if no log grows any longer, else 0."""
        ends = [end_of(source.reader) for source in self.sources]
        return max(ends) if all(ends) else 0

    def moment(self, text: str, *, edge: int | None = None, early: bool = False) -> Moment:
        """Return a moment. Raises MomentError, also for a single moment that the log does not cover. early: accept a
        time before the log begins as its beginning, with a note on stderr."""
        found = moment(text, self.sources[0].reader, self.clock, edge=edge)
        if found.is_now:
            found = replace(found, time_ns=self.log_end or found.time_ns)
        elif edge is None and not found.by_position:
            self._require_covered(text, found.time_ns, early=early)
        return self.here(found)

    def here(self, then: Moment) -> Moment:
        """Convert a moment of the first log to one of this log, by its time."""
        if self.reader is self.sources[0].reader:
            return then
        position = self.reader.head if then.is_now else self.reader.position_at(then.time_ns)
        return replace(then, position=position, by_position=False)

    def _require_covered(self, text: str, time_ns: int, *, early: bool) -> None:
        """Times are printed without fractions, so the whole first and last seconds are accepted."""
        times = LocalTime(self.clock.now_ns())
        firsts = (next(source.reader.events(), None) for source in self.sources)
        first = min(filter(None, firsts), key=lambda recorded: recorded.time_ns, default=None)
        if first is not None and time_ns < first.time_ns // SECOND_NS * SECOND_NS:
            begins = f"the log begins {times.at(first.time_ns)}"
            if not early:
                raise MomentError(f"{text!r} is too early: {begins}")
            print(f"{begins}, later than {text!r}", file=sys.stderr)
        if self.log_end and time_ns >= (self.log_end // SECOND_NS + 1) * SECOND_NS:
            raise MomentError(f"{text!r} is too late: the log ends {times.at(self.log_end)}")

    def world(self, position: int | None = None, *, tolerant: bool = False) -> World:
        upto = self.reader.head if position is None else position
        return world_at(self.reader, EVERY_DECIDER, upto, tolerant=tolerant)

    def print_json(self, value: Any) -> None:
        sys.stdout.write(printable_json(json.dumps(value, indent=2, ensure_ascii=False)) + "\n")

    def first(self, since: str) -> int:
        """Return the first position for `--since`. Events at exactly that time are included."""
        if not since:
            return 1
        start = self.moment(since, edge=0)
        return start.position if start.by_position else self.reader.position_at(start.time_ns - 1) + 1

    def last(self, until: str) -> int:
        """Return the last position for `--until`, by default that of the latest event."""
        return self.moment(until, edge=1).position if until else self.reader.head

    def stream(self, word: str) -> str:
        """Return the stream that a word means in this log. Most are found by the ledger of names, others by reading the
        whole log. Raises NotFoundError."""
        with contextlib.suppress(NotFoundError):
            found = find_stream(self.reader, word)
            if found is not None:
                return found
        return self.world(tolerant=True).find(word)

    def marked(self, document: dict[str, Any]) -> dict[str, Any]:
        """Add the log's name to a JSON object, if there are several logs."""
        return {"log": self.name, **document} if self.name else document
