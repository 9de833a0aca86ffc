"""The command `export`: the events as lines of JSON, or the log as an SQLite file."""

import json
from pathlib import Path

from replay.cli.arguments import Commands, add_time_range
from replay.cli.invocation import STDOUT, Invocation, UsageError, open_output
from replay.output.to_plain import record
from replay.sql.database import LogRange, export


def add(commands: Commands) -> None:
    summary = "all events as JSON, one per line; or the log as SQL tables"
    parser = commands.add(
        "export", summary, run=_export, examples="export -o events.jsonl\nexport --sqlite audit.db", moments=True
    )
    target = parser.add_mutually_exclusive_group()
    target.add_argument(
        "-o", "--output", metavar="FILE", default=STDOUT, help="the file to write; - is standard output"
    )
    target.add_argument("--sqlite", metavar="FILE", type=Path, help="write the tables of `replay sql` to a new file")
    add_time_range(parser)


def _export(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if arguments.sqlite is not None:
        return _export_tables(invocation)
    first = invocation.first_position(arguments.since)
    last = invocation.last_position(arguments.until)
    with open_output(arguments.output) as out:
        for recorded in invocation.reader.events(after=first - 1, upto=last):
            out.write(json.dumps(record(recorded), ensure_ascii=False) + "\n")
    return 0


def _export_tables(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if arguments.since:
        raise UsageError("--sqlite needs the log from its beginning: instead of --since, select by time in the query")
    logs = [LogRange(log.reader, log.last_position(arguments.until)) for log in invocation.per_log]
    export(logs, arguments.sqlite)
    return 0
