"""The command `sql`: one query on the tables of docs/guides/auditing.md."""

import math
import textwrap

from engine.lib.printable import printable
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.output.tables import Table
from replay.sql.database import LogRange, query
from replay.sql.schema import ROW_TYPES

EXAMPLES = """\
sql 'select name, image, status from containers where privileged'
sql 'select person, count(*) from requests group by person' --json"""


def add(commands: Commands) -> None:
    parser = commands.add(
        "sql", "a query in SQLite's dialect on tables of the log", "query", run=_sql, examples=EXAMPLES
    )
    tables = (
        textwrap.fill(
            " ".join(row_type.__struct_fields__), 78, initial_indent=f"  {name:<12}", subsequent_indent=" " * 14
        )
        for name, row_type in ROW_TYPES.items()
    )
    parser.epilog = "\n".join((f"{parser.epilog}\n\ntables:", *tables))


def _sql(invocation: Invocation) -> int:
    logs = [LogRange(source.reader, source.reader.head) for source in invocation.sources]
    columns, rows = query(logs, invocation.arguments.query)
    if not invocation.arguments.json:
        cells = tuple(tuple("" if value is None else str(_json_value(value)) for value in row) for row in rows)
        render.table(invocation.out, Table(columns=tuple(map(printable, columns)), rows=cells))
    elif len(set(columns)) < len(columns):
        raise UsageError("several columns have the same name, which JSON does not allow: rename them with AS")
    else:
        invocation.print_json([dict(zip(columns, map(_json_value, row), strict=True)) for row in rows])
    return 0


def _json_value(value: object) -> object:
    """Convert the values of SQLite that JSON lacks to text."""
    if isinstance(value, bytes):
        return value.hex()
    return str(value) if isinstance(value, float) and math.isinf(value) else value
