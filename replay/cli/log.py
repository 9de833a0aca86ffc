"""The command `log`: prints recorded events, one per line.

If there are several logs, such as the engine's and the swarm's, their events are merged by time. Events from the same
log always keep their recorded order.
"""

import contextlib
import heapq
import json
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat

from engine.aggregates.decider import Recorded
from engine.lib.printable import printable_json
from replay.cli import render
from replay.cli.arguments import Commands, add_time_range, count
from replay.cli.invocation import Invocation
from replay.history.timeline import Filter, timeline
from replay.log.labels import FEW_EVENTS, Labeller, Labels
from replay.log.log_set import full_codec
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime
from replay.output.to_plain import record

FOLLOW_S = 0.25


def add(commands: Commands) -> None:
    examples = "log web\nlog --since 'last night' --until 'last night'\nlog -n 20 -f\nlog --actor carol --since today"
    parser = commands.add("log", "what happened, one event per line", run=_log, examples=examples, moments=True)
    parser.add_argument("word", nargs="?", default="", metavar="OBJECT", help="a name, an id, or a prefix of an id")
    parser.add_argument(
        "-a", "--all", action="store_true", help="also the engine's bookkeeping, with positions and ids"
    )
    parser.add_argument("--object", default="", metavar="OBJECT", help="the same as the positional argument")
    parser.add_argument(
        "--actor", default="", metavar="TEXT", help="only events by this person or program: carol, uid=0"
    )
    parser.add_argument("--correlation", default="", metavar="ID", help="only the results of one request")
    parser.add_argument("--name", default="", metavar="PATTERN", help="only events with this name: 'container.*'")
    add_time_range(parser)
    parser.add_argument("-n", "--limit", type=count, default=0, metavar="N", help="print only the last N")
    parser.add_argument("-f", "--follow", action="store_true", help="keep printing new events")


def _log(invocation: Invocation) -> int:
    arguments = invocation.arguments
    reference = arguments.object or arguments.word
    stream = invocation.in_any_log(lambda log: log.find_stream(reference)) if reference else ""
    printers = [_LogPrinter(log, stream) for log in invocation.per_log]
    _print(printers, [printer.past_events() for printer in printers], arguments.limit)
    codec = full_codec()
    while arguments.follow:
        sys.stdout.flush()
        time.sleep(FOLLOW_S)
        with contextlib.ExitStack() as stack:
            # The files are opened again each time: the engine may be restarted, and may leave its swarm.
            printers = [printer for printer in printers if printer is printers[0] or printer.path.exists()]
            _print(
                printers,
                [printer.new_events(stack.enter_context(LogReader(printer.path, codec))) for printer in printers],
            )
    return 0


def _print(printers: Sequence[_LogPrinter], events: Sequence[Iterable[Recorded]], limit: int = 0) -> None:
    pairs = (zip(repeat(printer), log_events) for printer, log_events in zip(printers, events, strict=True))
    merged = heapq.merge(*pairs, key=lambda pair: pair[1].time_ns)
    for printer, recorded in deque(merged, maxlen=limit) if limit > 0 else merged:
        printer.print_event(recorded)


class _LogPrinter:
    """Selects and prints the events of one log."""

    def __init__(self, invocation: Invocation, stream: str) -> None:
        arguments = invocation.arguments
        self._invocation = invocation
        self.path = invocation.reader.path
        first = invocation.first_position(arguments.since)
        self._last = invocation.last_position(arguments.until)
        self._filter = Filter(
            stream=stream,
            actor=arguments.actor,
            correlation=arguments.correlation,
            name=arguments.name,
            brief=not (arguments.all or arguments.json or arguments.name or arguments.correlation),
            first=first,
            last=self._last,
        )
        has_few_events = bool(stream or arguments.limit or arguments.json) or self._last - first < FEW_EVENTS
        self._names: Labeller = Labels(invocation.reader) if has_few_events else invocation.state_at(tolerant=True)
        self._prefix = invocation.log_name and invocation.log_name.ljust(
            max(len(source.name) for source in invocation.sources) + 2
        )
        self._lines = self._new_lines()

    def _new_lines(self) -> render.BriefLines:
        """Return a printer for which today is the present day."""
        return render.BriefLines(self._invocation.out, LocalTime(self._invocation.clock.now_ns()), self._prefix)

    def past_events(self) -> Iterator[Recorded]:
        return timeline(self._invocation.reader, self._filter, limit=self._invocation.arguments.limit)

    def new_events(self, reader: LogReader) -> Iterator[Recorded]:
        after = self._last
        self._last = reader.head
        self._names = Labels(reader)
        self._lines = self._new_lines()
        return filter(self._filter.matches, reader.events(after=after, upto=self._last))

    def print_event(self, recorded: Recorded) -> None:
        invocation = self._invocation
        if invocation.arguments.json:
            sys.stdout.write(
                printable_json(json.dumps(invocation.with_log_name(record(recorded)), ensure_ascii=False)) + "\n"
            )
        elif invocation.arguments.all:
            render.log_line(invocation.out, recorded, self._names, self._prefix)
        else:
            self._lines.print(recorded, self._names)
