"""Stores the log in SQLite: one transaction per group of events, with its row of the hash chain.

Owns: positions, the end of the chain, the writer's connection and durability. The base class is `eventsourcing`'s
recorder. Its methods `insert_events`, `select_events` and `select_notifications` keep their meaning, so another
recorder can replace this one.
Does not know: what an event means, who waits for it.

Positions are explicit rowids from the end of the log on, so a transaction that was rolled back leaves no gap. There is
one writer per file. Reads of old positions continue in the archive (engine/eventlog/archive) without the caller's
notice.

Commits and lookups of streams, which commands wait for, use two connections of their own. The connections of
`eventsourcing`'s pool cache one compiled statement each, so every commit would compile its four statements again.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from eventsourcing.persistence import PersistenceError, StoredEvent
from eventsourcing.sqlite import SQLiteApplicationRecorder, SQLiteDatastore, SQLiteFactory

from engine.errors import DriverError
from engine.eventlog import chain
from engine.eventlog.archive import records, store
from engine.eventlog.archive.segment import Row, SegmentError
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.eventlog.sqlite import SMALL_CACHE, make_room, translated

_LOGGER = logging.getLogger("ishmael.log")
BUSY_TIMEOUT_MS = 5000
WAL_BYTES, WAL_KEPT_BYTES = 8 << 20, 32 << 20
"""Sizes of the write-ahead log: WAL_BYTES when it is opened, WAL_KEPT_BYTES after a restart (about one round of
commits)."""

BATCH_ROWS = 2048
FORGET_ROWS = 256
"""Rows deleted at once; takes about as long as one large group of commands."""

_SELECT = "SELECT rowid, originator_id, originator_version, topic, state FROM stored_events"
_SELECT_STREAM = f"{_SELECT} WHERE originator_id=? AND originator_version>? AND rowid>? ORDER BY originator_version"
_SELECT_VERSION = "SELECT MAX(originator_version) FROM stored_events WHERE originator_id=? AND rowid>?"
_SELECT_BYTES = (
    "SELECT CAST(originator_id AS BLOB), originator_version, CAST(topic AS BLOB), CAST(state AS BLOB)"
    " FROM stored_events"
)
_INSERT = "INSERT INTO stored_events (rowid, originator_id, originator_version, topic, state) VALUES (?,?,?,?,?)"
_INSERT_SEAL = "INSERT INTO chain VALUES (?,?,?,?)"


class LogRecorder(SQLiteApplicationRecorder):
    """Appends groups of events and reads rows. Call `open` before use and `close` afterwards; both block."""

    def __init__(self, datastore: SQLiteDatastore, events_table_name: str = "stored_events") -> None:
        super().__init__(datastore, events_table_name)
        self._path = datastore.pool.db_name
        self.archive = Archive(Path(self._path).parent / store.FOLDER)
        """The archive. Positions up to its floor are read only from there."""
        self._stack = contextlib.ExitStack()
        self._writer: sqlite3.Cursor | None = None
        self._reader: sqlite3.Cursor | None = None
        self.position = 0
        """The last committed position."""
        self.seal = chain.GENESIS
        """The seal of the last commit."""

    def construct_create_table_statements(self) -> list[str]:
        own = (chain.CREATE_TABLE, store.CREATE_TABLE, store.CREATE_STATES)
        return [*super().construct_create_table_statements(), *own]

    def open(self) -> None:
        """Open the writer's connection and find the end of the log. Raises DriverError if the file cannot be used."""
        with _translated("open the log"):
            self._writer = self._connected()
            self._reader = self._connected()
            for pragma in ("synchronous=FULL", "wal_autocheckpoint=0", f"journal_size_limit={WAL_KEPT_BYTES}"):
                # The housekeeper copies pages to the main file in a thread, so that no commit has to wait for it.
                self._writer.execute(f"PRAGMA {pragma}")
            self._load_archive()
            self._load_head()
            self._check_tail()
            self._check_manifest(self._writer.connection)
            make_room(self._path, WAL_BYTES)

    def close(self) -> None:
        """Merge the write-ahead log into the main file, so that a copy of that file alone is complete."""
        if self._writer is not None:
            with contextlib.suppress(sqlite3.Error):
                self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            self._writer = self._reader = None
        self._stack.close()

    def _connected(self) -> sqlite3.Cursor:
        """Return a connection that stays open as long as the log. Only one thread at a time may use it."""
        connection = sqlite3.connect(
            self._path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_MS / 1000
        )
        self._stack.callback(connection.close)
        connection.execute(SMALL_CACHE)
        connection.execute("PRAGMA cache_spill=4096")  # a large commit still writes each page once
        return connection.cursor()

    def insert_events(
        self, stored_events: Sequence[StoredEvent], *, segments: Sequence[SegmentEntry] = (), **kwargs: Any
    ) -> Sequence[int]:
        """Commit all events as one transaction and return their positions. They are on disk when it returns. Blocking.

        segments: new entries of the archive's manifest, written in the same transaction as the events that record them.
        They follow the existing ones, or replace one with the same first position.

        Raises DriverError DISK_FULL or SYSTEM. Then nothing was appended, and the next call may succeed.
        """
        writer = self._writer
        assert writer is not None, "the recorder is not open"
        first = self.position + 1
        last = self.position + len(stored_events)
        rows, hashes = [], []
        for position, event in enumerate(stored_events, first):
            stream, version = str(event.originator_id), event.originator_version
            rows.append((position, stream, version, event.topic, event.state))
            hashes.append(chain.leaf(stream.encode(), version, event.topic.encode(), event.state))
        leaves = b"".join(hashes)
        seal = chain.seal(self.seal, first, last, leaves)
        try:
            writer.execute("BEGIN")
            writer.executemany(_INSERT, rows)
            writer.execute(_INSERT_SEAL, (first, last, leaves, seal))
            for segment in segments:
                writer.execute(store.INSERT, segment.row())
                writer.execute(store.INSERT_STATES, (segment.first, segment.states))
            writer.execute("COMMIT")
        except BaseException:
            # A failed COMMIT may leave the transaction open. The position in memory must match the file again.
            with contextlib.suppress(sqlite3.Error):
                writer.execute("ROLLBACK")
            with contextlib.suppress(DriverError), _translated("append to the log"):
                self._load_head()
            with _translated("append to the log"):
                raise
        self.position, self.seal = last, seal
        if segments:
            self._take_up_manifest()
        return range(first, last + 1)

    @contextlib.contextmanager
    def _transaction(self, operation: str) -> Iterator[sqlite3.Cursor]:
        """A transaction on the writer's connection that appends no events. Raises DriverError; then nothing was
        changed."""
        assert self._writer is not None, "the recorder is not open"
        with _translated(operation):
            self._writer.execute("BEGIN")
            try:
                yield self._writer
                self._writer.execute("COMMIT")
            except BaseException:
                with contextlib.suppress(sqlite3.Error):
                    self._writer.execute("ROLLBACK")
                raise

    def rows_after(self, after: int, limit: int) -> list[Row]:
        """Return up to `limit` rows after a position, in order. Empty only at the end of the log."""
        floor = self.archive.floor
        if after < floor:
            with _translated("read the log"):
                rows = list(itertools.islice(self.archive.rows(after + 1, floor), limit))
            if rows:
                return rows
        return self._rows(f"{_SELECT} WHERE rowid>? ORDER BY rowid LIMIT ?", max(after, floor), limit)

    def batches(self, after: int) -> Iterator[Sequence[Row]]:
        """Yield all rows after a position, in order, some thousands at a time. Blocking."""
        with _translated("read the log"):
            for rows in self.archive.batches(after + 1, self.archive.floor):
                yield rows
                after = rows[-1][0]
        while rows := self.rows_after(after, BATCH_ROWS):
            yield rows
            after = rows[-1][0]

    def rows_of(self, stream: str, after_version: int) -> list[Row]:
        """Return all rows of a stream after a version, in order."""
        floor = self.archive.floor
        # With the row of that version, which shows that the archive has no later one.
        found = self._looked_up(_SELECT_STREAM, stream, after_version - 1, floor)
        rows = [row for row in found if row[2] > after_version]
        if not floor or (found and found[0][2] <= after_version + 1):
            return rows
        with _translated("read the log"):
            return [*self.archive.rows_of(stream, after_version, floor), *rows]

    def last_version(self, stream: str) -> int:
        """Return the version of a stream's newest event; 0 if there is none."""
        newest = self._looked_up(_SELECT_VERSION, stream, self.archive.floor)[0][0]
        if newest is None:
            with _translated("read the log"):
                newest = self.archive.last_version(stream)
        return int(newest)

    def seal_at(self, position: int) -> bytes | None:
        """Return the seal of the commit that ended at a position; None if there is no such commit."""
        if position == 0:
            return chain.GENESIS
        if position <= self.archive.floor:
            with _translated("read the log"):
                return self.archive.seal_at(position)
        statement = "SELECT seal FROM chain WHERE first<=? AND last=? ORDER BY first DESC LIMIT 1"
        rows = self._rows(statement, position, position)
        return rows[0][0] if rows else None

    def delete_sealed_rows(self) -> bool:
        """Delete some rows that are in the archive. Returns whether there are more. Called by the writer between two
        groups. Blocking.

        Deletes few rows at a time, because commands wait meanwhile. New rows reuse the space.
        """
        with self._transaction("delete sealed rows") as cursor:
            cursor.execute("SELECT MIN(rowid) FROM stored_events")
            floor = self.archive.floor
            first = cursor.fetchone()[0] or floor + 1
            upto = min(floor, first + FORGET_ROWS - 1)
            cursor.execute("DELETE FROM stored_events WHERE rowid<=?", (upto,))
            # The row of a commit is deleted with its last event.
            cursor.execute("DELETE FROM chain WHERE last<=?", (upto,))
        return first <= floor

    def confirm(self, position: int) -> None:
        """Ensure that the next start finds the log up to a position, before state derived from it is saved. Blocking,
        any thread. Raises DriverError. Does nothing here, because every position is on disk."""

    def checkpoint(self) -> None:
        """Copy committed pages from the write-ahead log to the main file, concurrent with the writer. Blocking, any
        thread."""
        with _translated("checkpoint the log"):
            with self.datastore.get_connection(commit=False) as connection:
                connection.cursor().execute("PRAGMA wal_checkpoint(PASSIVE)")

    def restart_wal(self) -> bool:
        """Copy the remaining pages and restart the write-ahead log. Returns False if a reader or a `checkpoint`
        prevents it; try again then. Blocking; called by the writer between two groups.

        `checkpoint` alone does not suffice: under constant load it is always a few commits behind, and the file would
        grow without limit.
        """
        assert self._writer is not None, "the recorder is not open"
        with _translated("checkpoint the log"):
            cursor = self._writer
            # Do not wait: a slow reader must not block the writer.
            cursor.execute("PRAGMA busy_timeout=0")
            try:
                cursor.execute("PRAGMA wal_checkpoint(RESTART)")
                return not cursor.fetchone()[0]
            finally:
                cursor.execute(f"PRAGMA busy_timeout={BUSY_TIMEOUT_MS}")

    def _looked_up(self, statement: str, *parameters: Any) -> list[Any]:
        """Like `_rows`, for lookups of one stream, which commands wait for. Taking a connection from the pool takes
        several times as long as the query."""
        reader = self._reader
        assert reader is not None, "the recorder is not open"
        try:
            return reader.execute(statement, parameters).fetchall()
        except sqlite3.Error:
            with _translated("read the log"):
                raise

    def _rows(self, statement: str, *parameters: Any) -> list[Any]:
        with _translated("read the log"):
            with self.datastore.get_connection(commit=False) as connection:
                cursor = connection.cursor().sqlite_cursor
                cursor.row_factory = None
                return cursor.execute(statement, parameters).fetchall()

    def _take_up_manifest(self) -> None:
        """Load the manifest after a commit that changed it. The events are on disk even if the manifest was damaged
        from outside. Then the previous manifest stays in use, and `replay verify` reports the damage."""
        try:
            self._load_archive()
        except (SegmentError, sqlite3.Error) as error:
            _LOGGER.warning("cannot read the list of segments: %s (see `replay verify`)", error)

    def _load_archive(self) -> None:
        assert self._writer is not None
        self.archive.read_manifest(self._writer.connection)

    def _check_manifest(self, connection: sqlite3.Connection) -> None:
        """If the manifest is not the recorded one, report that and use it: its segments can still be verified, but some
        may have been removed. A log of release 0.1.0 has no record."""
        if not self.archive.recorded and records.newest(connection) is not None:
            _LOGGER.error("the list of segments is not the one that the log recorded: see `replay verify`")

    def _load_head(self) -> None:
        cursor = self._writer
        assert cursor is not None
        cursor.execute("SELECT MAX(rowid) FROM stored_events")
        self.position = cursor.fetchone()[0] or self.archive.floor
        cursor.execute("SELECT last, seal FROM chain ORDER BY first DESC LIMIT 1")
        last, self.seal = cursor.fetchone() or (self.archive.floor, self.archive.seal)
        if last != self.position:
            raise _damaged(f"events end at {self.position}, their chain at {last}")

    def _check_tail(self) -> None:
        """Check the last commit against its seal, because appending to a damaged log would hide the damage."""
        row = self._rows("SELECT first, last, leaves, seal FROM chain ORDER BY first DESC LIMIT 2")
        if not row:
            return
        first, last, leaves, seal = row[0]
        previous = row[1][3] if len(row) > 1 else self.archive.seal
        # Selected as bytes, because SQLite's driver refuses damaged text.
        stored = self._rows(f"{_SELECT_BYTES} WHERE rowid>=? ORDER BY rowid", first)
        actual = b"".join(chain.leaf(stream, version, topic, state) for stream, version, topic, state in stored)
        if actual != leaves or chain.seal(previous, first, last, leaves) != seal:
            raise _damaged(f"the last commit, {first} to {last}, does not match its seal")


class LogFactory(SQLiteFactory):
    """Creates LogRecorders for `eventsourcing`'s Application."""

    application_recorder_class = LogRecorder


def _damaged(how: str) -> DriverError:
    return DriverError("open the log", f"the log is damaged: {how} (see `replay verify`)")


@contextlib.contextmanager
def _translated(operation: str) -> Iterator[None]:
    """Like `translated`, also for errors that the library wraps in its own, and for damaged segments."""
    with translated(operation):
        try:
            yield
        except SegmentError as error:
            raise DriverError(operation, f"the log is damaged: {error} (see `replay verify`)") from error
        except PersistenceError as error:
            cause = error.args[0] if error.args else error
            raise cause if isinstance(cause, sqlite3.Error) else sqlite3.OperationalError(str(error)) from error
