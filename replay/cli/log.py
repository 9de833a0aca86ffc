"""The command `log`: the events of all logs in the order of time, each log's in its own order."""

from __future__ import annotations

import contextlib
import heapq
import json
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat

from engine.aggregates.decider import Recorded
from engine.printable import printable_json
from replay.cli import render
from replay.cli.arguments import Commands, add_time_range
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
    verb = commands.add("log", "what happened, one event per line", run=_log, examples=examples, moments=True)
    verb.add_argument("word", nargs="?", default="", metavar="OBJECT", help="a name, an id, or its beginning")
    verb.add_argument("-a", "--all", action="store_true", help="also the engine's bookkeeping, with positions and ids")
    verb.add_argument("--object", default="", metavar="OBJECT", help="the same as the argument")
    verb.add_argument("--actor", default="", metavar="TEXT", help="only events by this person or program: carol, uid=0")
    verb.add_argument("--correlation", default="", metavar="ID", help="only the results of one request")
    verb.add_argument("--name", default="", metavar="PATTERN", help="only events with this name: 'container.*'")
    add_time_range(verb)
    verb.add_argument("-n", "--limit", type=int, default=0, metavar="N", help="print only the last N")
    verb.add_argument("-f", "--follow", action="store_true", help="keep printing new events")


def _log(invocation: Invocation) -> int:
    arguments = invocation.arguments
    word = arguments.object or arguments.word
    stream = invocation.in_any_log(lambda one: one.find_stream(word)) if word else ""
    parts = [_Part(one, stream) for one in invocation.per_log]
    _print(parts, [part.past() for part in parts], arguments.limit)
    codec = full_codec()
    while arguments.follow:
        sys.stdout.flush()
        time.sleep(FOLLOW_S)
        with contextlib.ExitStack() as stack:
            # The files are opened again each time: the engine may be restarted, and may leave its swarm.
            parts = [part for part in parts if part is parts[0] or part.path.exists()]
            _print(parts, [part.news(stack.enter_context(LogReader(part.path, codec))) for part in parts])
    return 0


def _print(parts: Sequence[_Part], events: Sequence[Iterable[Recorded]], limit: int = 0) -> None:
    pairs = (zip(repeat(part), own) for part, own in zip(parts, events, strict=True))
    merged = heapq.merge(*pairs, key=lambda pair: pair[1].time_ns)
    for part, recorded in deque(merged, maxlen=limit) if limit > 0 else merged:
        part.tell(recorded)


class _Part:
    """The lines of one log."""

    def __init__(self, invocation: Invocation, stream: str) -> None:
        arguments = invocation.arguments
        self._invocation, self.path = invocation, invocation.reader.path
        first, self._last = invocation.first_position(arguments.since), invocation.last_position(arguments.until)
        self._wanted = Filter(
            stream=stream,
            actor=arguments.actor,
            correlation=arguments.correlation,
            name=arguments.name,
            brief=not (arguments.all or arguments.json or arguments.name or arguments.correlation),
            first=first,
            last=self._last,
        )
        few = bool(stream or arguments.limit or arguments.json) or self._last - first < FEW_EVENTS
        self._names: Labeller = Labels(invocation.reader) if few else invocation.state_at(tolerant=True)
        self._where = invocation.log_name and invocation.log_name.ljust(
            max(len(one.name) for one in invocation.sources) + 2
        )

    def past(self) -> Iterator[Recorded]:
        return timeline(self._invocation.reader, self._wanted, limit=self._invocation.arguments.limit)

    def news(self, reader: LogReader) -> Iterator[Recorded]:
        after, self._last, self._names = self._last, reader.head, Labels(reader)
        return filter(self._wanted.matches, reader.events(after=after, upto=self._last))

    def tell(self, recorded: Recorded) -> None:
        invocation = self._invocation
        if invocation.arguments.json:
            sys.stdout.write(
                printable_json(json.dumps(invocation.with_log_name(record(recorded)), ensure_ascii=False)) + "\n"
            )
        elif invocation.arguments.all:
            render.log_line(invocation.out, recorded, self._names, self._where)
        else:
            render.brief_line(invocation.out, recorded, self._names, LocalTime(invocation.clock.now_ns()), self._where)
