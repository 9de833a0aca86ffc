"""Writes the event log as SQL tables, with sqlite-utils: to a file, or to a temporary database for one query."""

import contextlib
import heapq
import itertools
import os
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
lazy import sqlite_utils  # it would add a sixth to the start of other commands

from engine.aggregates.decider import Recorded
from replay.log.reader import LogReader
from replay.sql.rows import RowCollector
from replay.sql.schema import ROW_TYPES, SEARCHABLE_COLUMNS, referenced_table

_READING_PRAGMAS = frozenset({
    "data_version", "foreign_key_check", "foreign_key_list", "function_list", "index_info", "index_list", "table_info",
    "table_list", "table_xinfo",
})  # fmt: skip
"""The pragmas that a query may use. FTS5 itself needs `data_version`."""
_ALL_TABLES = frozenset({*ROW_TYPES, *(f"{name}_fts" for name in SEARCHABLE_COLUMNS)})


class SqlError(Exception):
    """A query is invalid, or the tables cannot be written."""


class LogRange(NamedTuple):
    """The events of a log up to and including a position."""

    reader: LogReader
    last_position: int


class QueryResult(NamedTuple):
    """The names of a query's columns, and its rows."""

    columns: tuple[str, ...]
    rows: list[tuple[Any, ...]]


def export(logs: Sequence[LogRange], path: Path) -> None:
    """Write the tables to a new file with mode 0600. After an error there is no file.

    The tables are copied to it in one transaction, so a process that is killed leaves an empty database.

    Raises:
        SqlError: The file exists, or SQLite cannot write it.
        LogError: A log cannot be read.
        OSError: The file cannot be created.
    """
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600))
    except FileExistsError as error:
        raise SqlError(f"{path} exists: remove it, or choose another file") from error
    try:
        with _temporary_tables(logs, _ALL_TABLES) as connection:
            _copy(connection, path)
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def query(logs: Sequence[LogRange], statement: str) -> QueryResult:
    """Run one SQL query on temporary tables that are built from the logs.

    The query can neither change data nor open another file.

    Raises:
        SqlError: The statement is invalid, or is not a query.
        LogError: A log cannot be read.
    """
    with _temporary_tables(logs, _may_read(statement)) as connection:
        connection.execute("PRAGMA query_only=ON")
        connection.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)  # forbids ATTACH and VACUUM INTO
        connection.set_authorizer(_authorize)
        # Python code must run now and then, or Ctrl-C could not end a long query.
        connection.set_progress_handler(lambda: 0, 100_000)
        try:
            cursor = connection.execute(statement)
            rows = cursor.fetchall()
        except (sqlite3.Error, UnicodeError) as error:
            raise SqlError(_query_error_message(error)) from error
        if cursor.description is None:
            raise SqlError("the statement is not a query")
        return QueryResult(tuple(column[0] for column in cursor.description), rows)


def _may_read(statement: str) -> frozenset[str]:
    """Return the tables that a statement names, in any way. Only a pragma can read a table without naming it."""
    text = statement.lower()
    return _ALL_TABLES if "pragma" in text else frozenset(name for name in _ALL_TABLES if name in text)


def _authorize(action: int, first: str | None, second: str | None, *_context: str | None) -> int:
    """Deny what `query_only` lets through: pragmas that change settings, and a function that takes a raw pointer."""
    if action == sqlite3.SQLITE_PRAGMA and (first or "").lower() not in _READING_PRAGMAS:
        return sqlite3.SQLITE_DENY
    if action == sqlite3.SQLITE_FUNCTION and second == "fts3_tokenizer":
        return sqlite3.SQLITE_DENY
    return sqlite3.SQLITE_OK


def _query_error_message(error: Exception) -> str:
    match getattr(error, "sqlite_errorcode", None):
        case sqlite3.SQLITE_READONLY:
            return "the tables can only be read"
        case sqlite3.SQLITE_ERROR:
            return f"{error} (`replay sql --help` lists the tables and their columns)"
        case _:
            return str(error)


@contextlib.contextmanager
def _temporary_tables(logs: Sequence[LogRange], filled: frozenset[str]) -> Iterator[sqlite3.Connection]:
    """Yield a database that has all tables. Only those in `filled` have rows."""
    # The empty name is a private database that SQLite keeps in an unlinked file once it outgrows its cache.
    with contextlib.closing(sqlite3.connect("")) as connection:
        _write_tables(connection, logs, filled)
        yield connection


def _copy(connection: sqlite3.Connection, path: Path) -> None:
    try:
        # SQLite gives a meaning to relative names such as `:memory:`.
        with contextlib.closing(sqlite3.connect(path.absolute())) as target:
            connection.backup(target)
    except sqlite3.Error as error:
        raise SqlError(f"{path} cannot be written: {error}") from error


def _write_tables(connection: sqlite3.Connection, logs: Sequence[LogRange], filled: frozenset[str]) -> None:
    database = sqlite_utils.Database(connection)
    try:
        # The database is temporary, so it need not survive a crash.
        database.execute("PRAGMA journal_mode=MEMORY")
        database.execute("PRAGMA synchronous=OFF")
        for name, row_type in ROW_TYPES.items():
            columns = {field.name: _column_type(field.type) for field in msgspec.structs.fields(row_type)}
            foreign_keys = [(column, table, "id") for column in columns if (table := referenced_table(column))]
            database.table(name).create(columns, pk="id", foreign_keys=foreign_keys)
        for name, searchable in SEARCHABLE_COLUMNS.items():
            database.table(name).enable_fts(searchable)
        if filled:
            _insert_rows(database, logs, filled)
        database.index_foreign_keys()
        for name, searchable in SEARCHABLE_COLUMNS.items():
            if f"{name}_fts" in filled:
                database.table(name).populate_fts(searchable)
        connection.commit()
    except sqlite3.Error as error:
        raise SqlError(f"the tables cannot be written: {error}") from error


def _insert_rows(database: sqlite_utils.Database, logs: Sequence[LogRange], filled: frozenset[str]) -> None:
    collector = RowCollector()
    if "events" in filled:
        events = itertools.starmap(collector.add_with_row, _merged_events(logs))
        database.table("events").insert_all(map(msgspec.structs.asdict, events))
    else:
        for _, recorded in _merged_events(logs):
            collector.add(recorded)
    for name, rows in collector.tables().items():
        if name in filled:
            database.table(name).insert_all(map(msgspec.structs.asdict, rows))


def _column_type(field_type: Any) -> type:
    return int if field_type in (int, int | None, bool) else str


def _merged_events(logs: Sequence[LogRange]) -> Iterator[tuple[str, Recorded]]:
    """Yield the events of all logs in the order of time, each with its value for the column `log`."""

    def events_of(log: LogRange) -> Iterator[tuple[str, Recorded]]:
        log_name = "swarm" if log.reader.is_of_cluster else "host"
        return ((log_name, recorded) for recorded in log.reader.events(upto=log.last_position))

    return heapq.merge(*map(events_of, logs), key=lambda pair: pair[1].time_ns)
