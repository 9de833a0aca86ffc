"""The arguments, the logs and the output of one run of `replay`."""

import argparse
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, TextIO

from msgspec.structs import replace

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.lib.clock import SECOND_NS, Clock
from engine.lib.printable import printable_json
from engine.lib.times import MomentError
from replay.cli import render
from replay.log.log_end import end_of
from replay.log.log_set import Source
from replay.log.lookup import find_stream
from replay.log.moments import Moment, parse_moment
from replay.log.state import NotFoundError, StateAt, UnknownNameError, state_at
from replay.output.local_time import LocalTime

STDOUT = "-"
_SQLITE_HEADER = b"SQLite format 3\0"


class UsageError(ValueError):
    """The command line is invalid, for example because two options cannot be combined."""


class Invocation:
    """The context of one run of `replay`: its arguments, its open logs, and the log that is currently selected.

    Attributes:
        sources: All logs. Positions on the command line refer to the first.
        reader: The selected log.
        log_name: The log's name for users; "" if there is no other log.
        out: Standard output.
    """

    def __init__(self, arguments: argparse.Namespace, sources: Sequence[Source], clock: Clock, index: int = 0) -> None:
        self.arguments = arguments
        self.sources = sources
        self.reader = sources[index].reader
        self.log_name = sources[index].name
        self.clock = clock
        self.out = render.console()

    @cached_property
    def per_log(self) -> list[Invocation]:
        """One copy of this invocation for each open log, with that log selected."""
        return [Invocation(self.arguments, self.sources, self.clock, index) for index in range(len(self.sources))]

    @property
    def for_swarm(self) -> Invocation:
        """Return a copy of this invocation that has the swarm's log selected.

        Raises NotFoundError if none of the open logs is a swarm's.
        """
        for invocation in self.per_log:
            if invocation.reader.is_of_cluster:
                return invocation
        raise NotFoundError("only managers have the log of a swarm: specify a manager's data root with --log")

    def in_any_log[T](self, query: Callable[[Invocation], T]) -> T:
        """Run a query on each log in turn, and return the first result for which it does not raise NotFoundError.

        Raises:
            NotFoundError: The query failed on every log. A specific error, such as an ambiguous name, is raised in
                preference to an UnknownNameError.
        """
        errors = []
        for invocation in self.per_log:
            try:
                return query(invocation)
            except NotFoundError as error:
                errors.append(error)
        raise next((error for error in errors if not isinstance(error, UnknownNameError)), errors[0])

    @cached_property
    def log_end(self) -> int:
        """The time (ns) of the newest event in any open log; 0 if one of the logs is empty or still being written."""
        ends = [end_of(source.reader) for source in self.sources]
        return max(ends) if all(ends) else 0

    def moment(self, text: str, *, edge: int | None = None, allow_early: bool = False) -> Moment:
        """Parse a point in time from the command line, such as `10m ago` or `@412`, and find it in the selected log.

        Args:
            text: The moment as the user wrote it.
            edge: 0 for the beginning of a range, 1 for its end, None for a single moment.
            allow_early: Take a time before the log's beginning as that beginning, with a note on stderr.

        Raises:
            MomentError: The text is invalid, or it is a single moment that the logs do not cover.
        """
        moment = parse_moment(text, self.sources[0].reader, self.clock, edge=edge)
        if moment.is_now:
            moment = replace(moment, time_ns=self.log_end or moment.time_ns)
        elif edge is None and not moment.by_position:
            self._require_covered(text, moment.time_ns, allow_early=allow_early)
        return self.locate(moment)

    def locate(self, moment: Moment) -> Moment:
        """Translate a moment in the first open log to the position that the selected log had at the same time."""
        if self.reader is self.sources[0].reader:
            return moment
        position = self.reader.head if moment.is_now else self.reader.position_at(moment.time_ns)
        return replace(moment, position=position, by_position=False)

    def _require_covered(self, text: str, time_ns: int, *, allow_early: bool) -> None:
        # Times are printed without fractions, so the whole first and last seconds are accepted.
        times = LocalTime(self.clock.now_ns())
        first_events = (next(source.reader.events(), None) for source in self.sources)
        first = min(filter(None, first_events), key=lambda recorded: recorded.time_ns, default=None)
        if first is not None and time_ns < first.time_ns // SECOND_NS * SECOND_NS:
            beginning = f"the log begins {times.at(first.time_ns)}"
            if not allow_early:
                raise MomentError(f"{text!r} is too early: {beginning}")
            print(f"{beginning}, later than {text!r}", file=sys.stderr)
        if self.log_end and time_ns >= (self.log_end // SECOND_NS + 1) * SECOND_NS:
            raise MomentError(f"{text!r} is too late: the log ends {times.at(self.log_end)}")

    def state_at(self, position: int | None = None, *, tolerant: bool = False) -> StateAt:
        """Replay the selected log up to a position, by default to its end, and return the state of all objects."""
        upto = self.reader.head if position is None else position
        return state_at(self.reader, EVERY_DECIDER, upto, tolerant=tolerant)

    def print_json(self, value: Any) -> None:
        sys.stdout.write(printable_json(json.dumps(value, indent=2, ensure_ascii=False)) + "\n")

    def first_position(self, since: str) -> int:
        """Return the first position for `--since`. Events at exactly that time are included."""
        if not since:
            return 1
        start = self.moment(since, edge=0)
        return start.position if start.by_position else self.reader.position_at(start.time_ns - 1) + 1

    def last_position(self, until: str) -> int:
        """Return the last position for `--until`, by default that of the latest event."""
        return self.moment(until, edge=1).position if until else self.reader.head

    def find_stream(self, reference: str) -> str:
        """Return the name of an object's event stream, such as `container:4f5e...`, given the object's name or id.

        Most objects are found by a quick lookup. If that fails, the whole log is replayed and searched.

        Raises:
            NotFoundError: No object matches, or several do.
        """
        with contextlib.suppress(NotFoundError):
            stream = find_stream(self.reader, reference)
            if stream is not None:
                return stream
        return self.state_at(tolerant=True).find(reference)

    def with_log_name(self, document: dict[str, Any]) -> dict[str, Any]:
        """Add the log's name to a JSON object, if there are several logs."""
        return {"log": self.log_name, **document} if self.log_name else document


@contextlib.contextmanager
def open_output(target: str) -> Iterator[TextIO]:
    """Open the file that `--output` names, or standard output.

    A regular file gets mode 0600, like the log, and replaces an existing one only when it is complete.

    Raises:
        UsageError: The file is a database, such as the log itself.
        OSError: The file cannot be written.
    """
    if target == STDOUT:
        yield sys.stdout
        return
    path = Path(target)
    if path.is_file():
        with path.open("rb") as existing:
            if existing.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER:
                raise UsageError(f"{target} is a database and will not be overwritten: choose another file")
    elif path.exists():  # a pipe or a device
        with path.open("w", encoding="utf-8") as file:
            yield file
        return
    with _replacing(Path(os.path.realpath(path))) as file:
        yield file


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[TextIO]:
    """Open a private file that takes the place of `path` if the block ends without an error."""
    try:
        descriptor, unfinished = tempfile.mkstemp(prefix=".replay-", dir=path.parent)
    except OSError as error:
        raise OSError(f"{path} cannot be written: {error.strerror}") from error
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            yield file
        os.replace(unfinished, path)
    except BaseException:
        Path(unfinished).unlink(missing_ok=True)
        raise
