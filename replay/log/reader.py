"""Reads a log file without needing an engine, root privileges or encryption keys, and creates no files beside it.

The log of a running engine is read with its write-ahead log. A file whose write-ahead log is missing or empty is opened
as immutable. A copied pair of file and write-ahead log is read from a private copy.
"""

import contextlib
import json
import shutil
import sqlite3
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Protocol
from urllib.parse import quote

from engine.aggregates.decider import Event, Recorded
from engine.eventlog.archive.segment import Row
from engine.eventlog.archive.store import FOLDER, Archive
from engine.eventlog.codec import EventCodec, LogError, UnknownEventError, split_topic
from engine.eventlog.disk_space import is_full

UNREADABLE = (sqlite3.Error, UnicodeDecodeError)
"""The exceptions for a damaged file: Python cannot decode some of the names and messages that SQLite finds in it."""


IS_CLUSTER = "SELECT 1 FROM sqlite_master WHERE name='raft_state'"
COMMITTED = "SELECT last FROM entries WHERE entry=(SELECT committed FROM raft_state)"
"""The query for the last committed position in the log of a cluster (engine/raft/storage.py)."""

SELECT = "SELECT rowid, originator_id, originator_version, topic, state FROM stored_events"
OF_KINDS = (
    "SELECT event.rowid FROM json_each(?) AS kind CROSS JOIN stored_events AS event"
    " WHERE originator_id>=kind.value||':' AND originator_id<kind.value||';'"
)
"""Finds the positions of the events of some kinds of object in the index of streams, without reading the events."""


class UnknownEvent(Event, frozen=True, kw_only=True):
    """An event of a type that this version does not know. It is shown as stored, and changes no object's state."""

    NAME: ClassVar[str] = "unknown"
    stored_name: str
    schema: int
    payload: dict[str, Any]


def streams_of(stream: str) -> tuple[str, ...]:
    """Return the names of all event streams of the object whose main stream is `stream`.

    A network has a second stream, `grants:ID`, which records what plugins have allocated for it.
    """
    kind, _, key = stream.partition(":")
    return (stream, f"grants:{key}") if kind in ("network", "swarm_network") else (stream,)


def name_of(event: Event) -> str:
    """Return the type name under which an event is stored, such as `container.exited`."""
    return event.stored_name if isinstance(event, UnknownEvent) else event.NAME


class Log(Protocol):
    """The interface for reading events, either from a log file or from a list in memory."""

    @property
    def head(self) -> int: ...

    def history(self, stream: str, *, upto: int | None = None) -> Iterator[Recorded]: ...

    def events(self, *, after: int = 0, upto: int | None = None) -> Iterator[Recorded]: ...

    def newest_first(self, *, upto: int) -> Iterator[Recorded]: ...


class LogReader:
    """Reads an event log file and its archive of older events. Use it as a context manager.

    Opening and reading raise LogError if the file is not a log or is damaged, or if a file of the archive is missing.
    """

    def __init__(self, path: Path, codec: EventCodec) -> None:
        self.path = path
        self._codec = codec
        self._stack = contextlib.ExitStack()
        self._connection: sqlite3.Connection | None = None
        self._longest: list[Row] = []
        self.archive = Archive(path.parent / FOLDER)
        """The archive, in the folder beside the file."""

    def __enter__(self) -> LogReader:
        try:
            self._connection = self._stack.enter_context(contextlib.closing(open_read_only(self.path, self._stack)))
            self._connection.execute(f"{SELECT} LIMIT 1").fetchall()
            # Manifest and rows must be from one moment, because an engine may be archiving.
            self._connection.execute("BEGIN")
            self.archive.read_manifest(self._connection)
            self._longest = []
        except FileNotFoundError as error:
            self._stack.close()
            raise LogError(f"there is no log at {self.path}: specify the log or its directory with --log") from error
        except PermissionError as error:
            self._stack.close()
            raise LogError(f"{self.path} is readable only by root: use sudo, or --log with a copy") from error
        except (*UNREADABLE, OSError, LogError) as error:
            self._stack.close()
            raise LogError(f"{self.path} cannot be read as a log: {error}") from error
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()
        self._connection = None

    @property
    def is_of_cluster(self) -> bool:
        """Whether this is a swarm's replicated log, and not the log of a single host."""
        return any(self._query(IS_CLUSTER))

    @property
    def head(self) -> int:
        """The position of the last event; 0 for an empty log.

        In a swarm's log, this is the last event that this manager knows to be committed by Raft. A new leader may
        replace later events.
        """
        if self.is_of_cluster:
            return int(next(self._query(COMMITTED), (0,))[0])
        return int(next(self._query("SELECT MAX(rowid) FROM stored_events"))[0] or self.archive.floor)

    def events(
        self, *, after: int = 0, upto: int | None = None, kinds: Collection[str] | None = None, mentioning: str = ""
    ) -> Iterator[Recorded]:
        """Yield events in order.

        Args:
            after: Start after this position.
            upto: The last position to include; None for the end of the log.
            kinds: Only events of these kinds of object, such as `container`.
            mentioning: A stream name, `KIND:ID`. Only events of that object, or whose stored data contains ID, are
                yielded.
        """
        last = upto if upto is not None else self.head
        rows = self.rows(after=after, upto=last, kinds=kinds)
        if mentioning:
            key = mentioning.partition(":")[2].encode()
            own_streams = streams_of(mentioning)
            rows = (row for row in rows if row[1] in own_streams or key in row[4])
        yield from map(self._recorded, rows)

    def rows(self, *, after: int, upto: int, kinds: Collection[str] | None = None) -> Iterator[Row]:
        """Yield the undecoded database rows of the events after position `after`, up to and including `upto`."""
        floor = self.archive.floor
        archived = self.archive.rows(after + 1, min(upto, floor))
        statement = f"{SELECT} WHERE rowid>? AND rowid<=?"
        parameters: list[object] = [max(after, floor), upto]
        if kinds is not None:
            archived = (row for row in archived if row[1].partition(":")[0] in kinds)
            statement += f" AND rowid IN ({OF_KINDS})"
            parameters.append(json.dumps(list(kinds)))
        yield from archived
        yield from self._query(f"{statement} ORDER BY rowid", *parameters)

    def commits(self, upto: int) -> Iterator[tuple[int, int, bytes]]:
        """Yield (first position, last position, event hashes) for each commit up to a position, archived or not.

        A commit is a group of events that were written together.
        """
        floor = self.archive.floor
        for file, place in self.archive.places(1, min(upto, floor)):
            yield from (
                (commit.first, commit.last, commit.leaves) for commit in file.commits(place) if commit.last <= upto
            )
        statement = "SELECT first, last, leaves FROM chain WHERE first>? AND last<=? ORDER BY first"
        yield from self._query(statement, floor, upto)

    def newest_first(self, *, upto: int) -> Iterator[Recorded]:
        floor = self.archive.floor
        statement = f"{SELECT} WHERE rowid<=? AND rowid>? ORDER BY rowid DESC"
        yield from map(self._recorded, self._query(statement, upto, floor))
        yield from map(self._recorded, self.archive.rows_backwards(min(upto, floor)))

    def history(self, stream: str, *, upto: int | None = None) -> Iterator[Recorded]:
        """Yield one stream's events, in order."""
        last = upto if upto is not None else self.head
        floor = self.archive.floor
        yield from map(self._recorded, self._archived_rows(stream, last))
        statement = f"{SELECT} WHERE originator_id=? AND rowid>? AND rowid<=? ORDER BY originator_version"
        yield from map(self._recorded, self._query(statement, stream, floor, last))

    def _archived_rows(self, stream: str, last: int) -> Iterator[Row]:
        """Yield a stream's archived rows. The longest history is cached: an explanation reads it several times."""
        if self._longest and self._longest[0][1] == stream:
            yield from (row for row in self._longest if row[0] <= last)
            return
        rows = []
        for row in self.archive.rows_of(stream, last):
            rows.append(row)
            yield row
        if last >= self.archive.floor and len(rows) > len(self._longest):
            self._longest = rows

    def latest[E: Event](self, kind: type[E]) -> E | None:
        """Return the newest event of a type."""
        aggregate = kind.NAME.partition(".")[0]
        topic = f"{kind.NAME}@"
        statement = f"{SELECT} WHERE originator_id>? AND originator_id<? AND topic GLOB ? ORDER BY +rowid DESC LIMIT 1"
        archived = (row for row in self.archive.rows_backwards(self.archive.floor) if row[3].startswith(topic))
        row = next(self._query(statement, f"{aggregate}:", f"{aggregate};", f"{topic}*"), None) or next(archived, None)
        event = self._recorded(row).event if row else None
        return event if isinstance(event, kind) else None

    def streams(self, *prefixes: str) -> set[str]:
        """Return the names of all event streams that begin with one of the prefixes, such as `volume:`."""
        streams = {stream for stream in self.archive.streams() if stream.startswith(prefixes)}
        for prefix in prefixes:
            statement = "SELECT DISTINCT originator_id FROM stored_events WHERE originator_id>=? AND originator_id<?"
            streams.update(row[0] for row in self._query(statement, prefix, f"{prefix}\U0010ffff"))
        return streams

    def event(self, position: int) -> Recorded | None:
        return next(self.events(after=position - 1, upto=position), None)

    def position_at(self, time_ns: int) -> int:
        """Return the last position recorded at or before a time; 0 if there is none."""
        low = 0
        high = self.head
        while low < high:
            middle = (low + high + 1) // 2
            # Retention leaves gaps, in which the next event is used.
            recorded = next(self.events(after=middle - 1, upto=high), None)
            if recorded is None:
                high = middle - 1
            elif recorded.time_ns <= time_ns:
                low = recorded.position
            else:
                high = middle - 1
        return low

    def _recorded(self, row: Row) -> Recorded:
        position, stream, version, topic, state = row
        try:
            time_ns, cause, event = self._codec.decode(topic, state)
        except UnknownEventError:
            name, schema = split_topic(topic)
            time_ns, cause, payload = self._codec.decode_plain(topic, state)
            event = UnknownEvent(stored_name=name, schema=schema, payload=payload)
        except LogError as error:
            raise LogError(f"position {position}: {error} (see `replay verify`)") from error
        return Recorded(position=position, stream=stream, version=version, time_ns=time_ns, cause=cause, event=event)

    def _query(self, statement: str, *parameters: object) -> Iterator[Any]:
        assert self._connection is not None, "the reader is not open"
        try:
            cursor = self._connection.execute(statement, parameters)
            yield from iter(cursor.fetchone, None)  # Not the cursor itself, which would be closed after its database.
        except UNREADABLE as error:
            raise LogError(f"{self.path} cannot be read: {error} (see `replay verify`)") from error


def open_read_only(path: Path, stack: contextlib.ExitStack) -> sqlite3.Connection:
    """Open an SQLite file for reading, without creating files beside it.

    If that needs a temporary copy of the file, the copy is deleted when `stack` closes.
    """
    with path.open("rb"):
        pass  # raises the right error for a missing or forbidden file
    journal = Path(f"{path}-wal")
    if not journal.exists() or journal.stat().st_size == 0:
        # The write-ahead log is empty or missing. With plain `mode=ro`, SQLite would leave -wal and -shm files beside a
        # copied log.
        return sqlite3.connect(f"file:{quote(str(path.absolute()))}?mode=ro&immutable=1", uri=True)
    if Path(f"{path}-shm").exists():
        # On a full disk, writing to the shared index could end this process with SIGBUS.
        options = "mode=ro&readonly_shm=1" if is_full(path.parent) else "mode=ro"
        connection = sqlite3.connect(f"file:{quote(str(path.absolute()))}?{options}", uri=True)
        try:
            connection.execute("SELECT COUNT(*) FROM sqlite_master").fetchall()
        except UNREADABLE:
            connection.close()
        else:
            return connection
    copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="replay-"))) / path.name
    shutil.copyfile(path, copy)
    shutil.copyfile(journal, f"{copy}-wal")
    return sqlite3.connect(copy)
