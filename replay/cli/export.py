"""The command `export`: the events as lines of JSON."""

from __future__ import annotations

import json

from replay.cli.arguments import Commands, add_time_range
from replay.cli.invocation import STDOUT, Invocation, open_output
from replay.output.to_plain import record


def add(commands: Commands) -> None:
    summary = "all events as JSON, one per line"
    parser = commands.add("export", summary, run=_export, examples="export -o events.jsonl", moments=True)
    parser.add_argument(
        "-o", "--output", metavar="FILE", default=STDOUT, help="the file to write; - is standard output"
    )
    add_time_range(parser)


def _export(invocation: Invocation) -> int:
    arguments = invocation.arguments
    first = invocation.first_position(arguments.since)
    last = invocation.last_position(arguments.until)
    with open_output(arguments.output) as out:
        for recorded in invocation.reader.events(after=first - 1, upto=last):
            out.write(json.dumps(record(recorded), ensure_ascii=False) + "\n")
    return 0
