"""The arguments, the log and the output of one run of `replay`."""

from __future__ import annotations

import argparse
import json
import sys
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from engine.aggregates.cluster_catalog import EVERY_DECIDER
from engine.clock import Clock
from engine.printable import printable_json
from replay import render
from replay.local_time import LocalTime
from replay.log_end import end_of
from replay.reader import LogReader
from replay.timestamps import SECOND_NS, Moment, MomentError, moment
from replay.world import World, world_at


class Question:
    """One run of `replay`."""

    def __init__(self, arguments: argparse.Namespace, reader: LogReader, clock: Clock) -> None:
        self.arguments = arguments
        self.reader = reader
        self.clock = clock
        self.out = render.console()

    @cached_property
    def log_end(self) -> int:
        """The time (ns) of the last event of a log that no longer grows, else 0."""
        return end_of(self.reader)

    def moment(self, text: str, *, edge: int | None = None, early: bool = False) -> Moment:
        """Return a moment. Raises MomentError, also for a single moment that the log does not cover. early: accept a
        time before the log begins as its beginning, with a note on stderr."""
        found = moment(text, self.reader, self.clock, edge=edge)
        if found.is_now:
            return replace(found, time_ns=self.log_end or found.time_ns)
        if edge is None and not found.by_position:
            self._require_covered(text, found.time_ns, early=early)
        return found

    def _require_covered(self, text: str, time_ns: int, *, early: bool) -> None:
        """Times are printed without fractions, so the whole first and last seconds are accepted."""
        times = LocalTime(self.clock.now_ns())
        first = next(self.reader.events(), None)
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
