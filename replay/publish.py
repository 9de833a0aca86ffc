"""The commands that write output for other programs and people: `export`, `report`, `serve` and `completion`."""

from __future__ import annotations

import argparse
import contextlib
import json
import platform
import sys
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import TextIO

from msgspec.structs import replace

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.cluster_catalog import EVERY_DECIDER
from engine.aggregates.decider import Recorded
from engine.eventlog.codec import EventCodec
from replay import render
from replay.arguments import Verbs
from replay.failures import Failure, failures
from replay.log_end import end_of
from replay.question import Question
from replay.reader import LogReader
from replay.report.model import Painter
from replay.report.page import page
from replay.to_plain import record
from replay.why import network_name
from replay.world import living_at

EVENTS_MAX = 20_000
"""The default number of events on a page. A browser displays them without delay."""
STDOUT = "-"
HOST, PORT = "127.0.0.1", 8421


def add(verbs: Verbs) -> None:
    about = "an HTML page with all failures and events, and the state at any moment"
    examples = "report\nreport --since 'last night' -o night.html"
    report = verbs.add("report", about, question=_report, examples=examples, moments=True)
    report.add_argument("-o", "--output", metavar="FILE", default="", help="the file to write; - is standard output")
    serve = verbs.add("serve", "the same page, updated as the log grows", question=_serve)
    serve.add_argument("--host", default=HOST, help=f"address to listen on ({HOST}); there is no authentication")
    serve.add_argument("--port", type=int, default=PORT, help=f"port to listen on ({PORT}); 0 chooses one")
    serve.add_argument("--browse", action="store_true", help="open a browser")
    for verb in (report, serve):
        verb.add_argument(
            "--events",
            type=int,
            default=EVENTS_MAX,
            metavar="N",
            help=f"the number of events on the page ({EVENTS_MAX}); 0 is all",
        )
    about = "all events as JSON, one per line"
    export = verbs.add("export", about, question=_export, examples="export -o events.jsonl", moments=True)
    export.add_argument("-o", "--output", metavar="FILE", default="-", help="the file to write; - is standard output")
    about = "print the completion script for a shell"
    completion = verbs.add("completion", about, proof=_completion, examples="completion bash > ~/.replay-completion")
    completion.add_argument("shell", choices=("bash", "zsh"))
    for verb in (export, report):
        verb.add_argument("--since", default="", metavar="MOMENT", help="only events from then on")
        verb.add_argument("--until", default="", metavar="MOMENT", help="only events until then")


def _completion(arguments: argparse.Namespace) -> int:
    """Print a file that scripts/reference/commands.py generates."""
    sys.stdout.write(files("replay").joinpath(f"completion/replay.{arguments.shell}").read_text("utf-8"))
    return 0


def _export(question: Question) -> int:
    arguments = question.arguments
    first, last = question.first(arguments.since), question.last(arguments.until)
    events = question.reader.events(after=first - 1, upto=last)
    with _output(arguments.output) as out:
        for recorded in events:
            out.write(json.dumps(record(recorded), ensure_ascii=False) + "\n")
    return 0


def _report(question: Question) -> int:
    arguments, reader = question.arguments, question.reader
    first, last = question.first(arguments.since), question.last(arguments.until)
    cut = max(0, last - first + 1 - arguments.events) if arguments.events else 0
    events = list(reader.events(after=first + cut - 1, upto=last))
    painter = Painter(living_at(reader, ALL_DECIDERS, first + cut - 1))
    painter.take(events)
    found = failures(reader, events, partial(network_name, reader), log_end=end_of(reader))
    picture = replace(painter.picture(), cut=cut, failures=found)
    target = arguments.output or f"replay-{picture.host or platform.node()}-{datetime.now():%Y-%m-%d-%H%M}.html"
    with _output(target) as out:
        out.write(page(picture))
    if target != STDOUT:
        question.out.print(f"report: {render.escape(str(Path(target).absolute()))}")
    return 0


def _serve(question: Question) -> int:
    import webbrowser  # here, because it loads a web server that other commands do not need

    from replay.report.serve import Gallery, server

    arguments, path = question.arguments, question.reader.path
    codec = EventCodec(event for decider in EVERY_DECIDER for event in decider.events)

    def since(position: int) -> Iterator[Recorded]:
        with LogReader(path, codec) as reader:
            yield from reader.events(after=position)

    def found(events: Sequence[Recorded]) -> tuple[Failure, ...]:
        with LogReader(path, codec) as reader:
            return failures(reader, events, partial(network_name, reader), log_end=end_of(reader))

    first = max(0, question.reader.head - arguments.events) if arguments.events else 0
    painter = Painter(living_at(question.reader, ALL_DECIDERS, first))
    with server(Gallery(painter, since, found, arguments.events), arguments.host, arguments.port) as listening:
        address = f"http://{arguments.host}:{listening.server_address[1]}/"
        sys.stdout.write(f"{address}\n")
        sys.stdout.flush()
        if arguments.browse:
            webbrowser.open(address)
        listening.serve_forever()
    return 0


@contextlib.contextmanager
def _output(target: str) -> Iterator[TextIO]:
    if target == STDOUT:
        yield sys.stdout
        return
    with open(target, "w", encoding="utf-8") as file:
        yield file
