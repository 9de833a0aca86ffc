"""The engine's recorder for `eventsourcing`: one SQLite transaction per group of events, with its row of the chain.

Owns: positions, the end of the chain, the writer's connection and durability.
Does not know: what an event means, who waits for it.

Positions are explicit rowids from the end of the log on, so a transaction that was rolled back leaves no gap. Only one
process writes to a file. Selections include the archive (engine/eventlog/archive).

Commits and selections of one stream, which commands wait for, use two dedicated connections. The connections of the
library's pool cache one compiled statement each, so every commit would compile its four statements again.
"""

import contextlib
import logging
import sqlite3
import sys
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, override
from uuid import UUID

from eventsourcing.persistence import IntegrityError, Notification, StoredEvent
from eventsourcing.sqlite import SQLiteDatastore, SQLiteFactory

from engine.eventlog import chain, disk_space
from engine.eventlog.archive import store
from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.eventlog.notifications import PAGE_BYTES, ArchiveAwareRecorder, DamageDetectedError, log_errors
from engine.eventlog.sqlite import SMALL_CACHE, make_room
from engine.lib.errors import DriverError

_LOGGER = logging.getLogger("ishmael.log")
BUSY_TIMEOUT_MS = 5000
WAL_BYTES, WAL_KEPT_BYTES = 8 << 20, 32 << 20
"""Sizes of the write-ahead log: WAL_BYTES when it is opened, WAL_KEPT_BYTES after a restart (about one round of
commits)."""

DELETE_ROWS = 256
"""Rows deleted at once; takes about as long as one large group of commands."""

# "+rowid" makes SQLite use the index of streams instead of the range of positions.
_SELECT_SIZES = (
    "SELECT originator_version, length(state) FROM stored_events"
    " WHERE originator_id=? AND originator_version>=? AND +rowid BETWEEN ? AND ? ORDER BY originator_version"
)
_SELECT_STREAM = (
    "SELECT originator_version, topic, state FROM stored_events"
    " WHERE originator_id=? AND originator_version BETWEEN ? AND ? AND +rowid BETWEEN ? AND ?"
    " ORDER BY originator_version DESC LIMIT ?"
)
_SELECT_VERSION = (
    "SELECT originator_version FROM stored_events WHERE originator_id=? AND +rowid BETWEEN ? AND ?"
    " ORDER BY originator_version DESC LIMIT 1"
)
_SELECT_BYTES = (
    "SELECT CAST(originator_id AS BLOB), originator_version, CAST(topic AS BLOB), CAST(state AS BLOB)"
    " FROM stored_events"
)
_INSERT = "INSERT INTO stored_events (rowid, originator_id, originator_version, topic, state) VALUES (?,?,?,?,?)"
_INSERT_CHAIN = "INSERT INTO chain VALUES (?,?,?,?)"


class VersionConflictError(DriverError, IntegrityError):
    """A stream already has an event with this version."""


class LogRecorder(ArchiveAwareRecorder):
    """Appends groups of events, and selects committed events by stream or by position.

    Call `open` before use and `close` afterwards. All methods block.
    """

    def __init__(self, datastore: SQLiteDatastore, events_table_name: str = "stored_events") -> None:
        assert events_table_name == "stored_events", "the name of the table is part of the file format"
        self._path = datastore.pool.db_name
        super().__init__(datastore, Archive(Path(self._path).parent / store.FOLDER))
        self._append_lock = threading.Lock()
        self._reader_lock = threading.Lock()
        self._stack = contextlib.ExitStack()
        self._writer: sqlite3.Cursor | None = None
        self._reader: sqlite3.Cursor | None = None
        self.position = 0
        """The last committed position."""
        self.chain_hash = chain.GENESIS
        """The chain hash of the last commit."""

    @override
    def construct_create_table_statements(self) -> list[str]:
        statements = (chain.CREATE_TABLE, store.CREATE_TABLE, store.CREATE_STATES)
        return [*super().construct_create_table_statements(), *statements]

    def open(self) -> None:
        """Open the writer's connection and find the end of the log. Raises DriverError if the file cannot be used."""
        with log_errors("open the log"):
            self._writer = self._connect()
            self._reader = self._connect()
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

    def _connect(self) -> sqlite3.Cursor:
        """Open a connection that lasts as long as the log, for one thread at a time."""
        connection = sqlite3.connect(
            self._path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_MS / 1000
        )
        self._stack.callback(connection.close)
        connection.execute(SMALL_CACHE)
        connection.execute("PRAGMA cache_spill=4096")  # a large commit still writes each page once
        connection.execute("PRAGMA secure_delete=ON")  # removed history leaves no copy; the default varies by build
        return connection.cursor()

    @override
    def insert_events(
        self, stored_events: Sequence[StoredEvent], *, segments: Sequence[SegmentEntry] = (), **kwargs: Any
    ) -> Sequence[int]:
        """Commit the events as one transaction. They are on disk when this returns.

        Args:
            stored_events: The events, in order.
            segments: Entries for the archive's manifest, written in the same transaction as the events that record
                them. Each follows the existing ones, or replaces the one with the same first position.
            **kwargs: Ignored, as by the library's recorders.

        Returns:
            The positions of the events.

        Raises:
            VersionConflictError: An event's version is taken in the table. The archive is not searched.
            DriverError: DISK_FULL or SYSTEM. Nothing was appended, and the next call may succeed.
        """
        writer = self._writer
        assert writer is not None, "the recorder is not open"
        if not stored_events:
            return []
        with self._append_lock:
            first = self.position + 1
            try:
                writer.execute("BEGIN")
                chain_hash = self._insert_commit(writer, stored_events, first, self.chain_hash)
                for segment in segments:
                    writer.execute(store.INSERT, segment.row())
                    writer.execute(store.INSERT_STATES, (segment.first, segment.states))
                writer.execute("COMMIT")
            except BaseException as error:
                # A failed COMMIT may leave the transaction open. The position in memory must match the file again.
                with contextlib.suppress(sqlite3.Error):
                    writer.execute("ROLLBACK")
                with contextlib.suppress(DriverError), log_errors("append to the log"):
                    self._load_head()
                if isinstance(error, sqlite3.IntegrityError):
                    raise VersionConflictError("append to the log", f"append to the log: {error}") from error
                with log_errors("append to the log"):
                    raise
            self.position += len(stored_events)
            self.chain_hash = chain_hash
            if segments:
                self._reload_manifest()
            return list(range(first, self.position + 1))

    def _insert_commit(
        self, cursor: sqlite3.Cursor, stored_events: Sequence[StoredEvent], first: int, previous_hash: bytes
    ) -> bytes:
        """Insert events from position `first` on, with their row of the chain, and return the new chain hash."""
        rows = []
        leaf_hashes = []
        for position, event in enumerate(stored_events, first):
            stream = str(event.originator_id)
            rows.append((position, stream, event.originator_version, event.topic, event.state))
            leaf_hashes.append(chain.leaf(stream.encode(), event.originator_version, event.topic.encode(), event.state))
        last = first + len(rows) - 1
        leaves = b"".join(leaf_hashes)
        chain_hash = chain.next_hash(previous_hash, first, last, leaves)
        cursor.executemany(_INSERT, rows)
        cursor.execute(_INSERT_CHAIN, (first, last, leaves, chain_hash))
        return chain_hash

    @contextlib.contextmanager
    def _transaction(self, operation: str) -> Iterator[sqlite3.Cursor]:
        """Run a transaction on the writer's connection. After a DriverError nothing has changed."""
        assert self._writer is not None, "the recorder is not open"
        with log_errors(operation):
            self._writer.execute("BEGIN")
            try:
                yield self._writer
                self._writer.execute("COMMIT")
            except BaseException:
                with contextlib.suppress(sqlite3.Error):
                    self._writer.execute("ROLLBACK")
                raise

    @override
    def max_notification_id(self) -> int | None:  # type: ignore[override]  # None for an empty log, as in the library
        return self.position or None

    @override
    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
        bytes_max: int = PAGE_BYTES,
    ) -> Sequence[Notification]:
        """Select committed events only. The table of a cluster's log also has events that are not committed yet."""
        last = self.position if stop is None else min(stop, self.position)
        return super().select_notifications(
            start, limit, last, topics, inclusive_of_start=inclusive_of_start, bytes_max=bytes_max
        )

    @override
    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Select committed events of a stream. The archive is searched only for versions that the table lacks."""
        stream = str(originator_id)
        lowest = 0 if gt is None else gt + 1
        highest = sys.maxsize if lte is None else lte
        count_max = limit if desc and limit is not None else sys.maxsize
        floor = self.archive.floor
        # With the version before the range: if the table has it, the archive has no later one.
        rows = self._lookup(_SELECT_STREAM, stream, lowest - 1, highest, floor + 1, self.position, count_max)
        if floor and len(rows) < count_max and not (rows and rows[-1][0] <= lowest):
            with log_errors("read the log"):
                for _, _, version, topic, state in self.archive.stream_backwards(stream, min(floor, self.position)):
                    if version <= highest:
                        rows.append((version, topic, state))
                    if version <= lowest or len(rows) == count_max:
                        break
        events = [StoredEvent(stream, version, topic, state) for version, topic, state in rows if version >= lowest]
        return events if desc else events[::-1][:limit]

    def last_versions(self, streams: Collection[str]) -> dict[str, int]:
        """Return the version of each stream's newest committed event; 0 for a stream without events."""
        while True:
            floor = self.archive.floor
            rows = {stream: self._lookup(_SELECT_VERSION, stream, floor + 1, self.position) for stream in streams}
            # If a segment was added meanwhile, its rows may have left the table before they were selected.
            if self.archive.floor == floor:
                break
        with log_errors("read the log"):
            archived = self.archive.last_versions({stream for stream in streams if not rows[stream]})
        return {stream: rows[stream][0][0] if rows[stream] else archived.get(stream, 0) for stream in streams}

    def locate_events(self, stream: str, after_version: int) -> tuple[Iterable[StoredEvent], list[tuple[int, int]]]:
        """Find the committed events of a stream after a version, without loading them.

        Returns:
            An iterator over the events in the archive, and the version and size of each in the table. Both in order.
        """
        floor = -1
        while floor != self.archive.floor:  # see `last_versions`
            floor = self.archive.floor
            sizes = self._lookup(_SELECT_SIZES, stream, after_version, floor + 1, self.position)
        is_complete = not floor or (sizes and sizes[0][0] <= after_version + 1)
        archived = () if is_complete else self._archived_events(stream, after_version, min(floor, self.position))
        return archived, [(version, size) for version, size in sizes if version > after_version]

    def _archived_events(self, stream: str, after_version: int, last: int) -> Iterator[StoredEvent]:
        with log_errors("read the log"):
            first = 0
            for position, _, version, _, _ in self.archive.stream_backwards(stream, last):
                if version > after_version:
                    first = position
                if version <= after_version + 1:
                    break
            for row in self.archive.rows_of(stream, last, first=first) if first else ():
                yield StoredEvent(*row[1:])

    def chain_hash_at(self, position: int) -> bytes | None:
        """Return the chain hash of the commit that ended at a position; None if there is no such commit."""
        if position == 0:
            return chain.GENESIS
        if position <= self.archive.floor:
            with log_errors("read the log"):
                return self.archive.chain_hash_at(position)
        statement = "SELECT seal FROM chain WHERE first<=? AND last=? ORDER BY first DESC LIMIT 1"
        rows = self._rows(statement, position, position)
        return rows[0][0] if rows else None

    def delete_archived_rows(self) -> bool:
        """Delete some rows that are in the archive, and return whether there may be more.

        Called by the writer between two groups. It deletes few rows at a time, because commands wait meanwhile. New
        rows reuse the space.
        """
        with self._transaction("delete sealed rows") as cursor:
            cursor.execute("SELECT MIN(rowid) FROM stored_events")
            floor = self.archive.floor
            first = cursor.fetchone()[0] or floor + 1
            upto = min(floor, first + DELETE_ROWS - 1)
            cursor.execute("DELETE FROM stored_events WHERE rowid<=?", (upto,))
            # The row of a commit is deleted with its last event.
            cursor.execute("DELETE FROM chain WHERE last<=?", (upto,))
        return first <= floor

    def confirm(self, position: int) -> None:
        """Ensure that the next start finds the log up to a position, before state derived from it is saved.

        May be called in any thread. Does nothing here, because every position is on disk.
        """

    def wal_checkpoint(self) -> None:
        """Copy committed pages from the write-ahead log to the main file. May run in any thread, beside the writer."""
        with log_errors("checkpoint the log"):
            with self.datastore.get_connection(commit=False) as connection:
                connection.cursor().execute("PRAGMA wal_checkpoint(PASSIVE)")

    def restart_wal(self) -> bool:
        """Copy the remaining pages and restart the write-ahead log. Called by the writer between two groups.

        `wal_checkpoint` alone does not suffice: under constant load it is always a few commits behind, and the file
        would grow without limit.

        Returns:
            False if a reader or a `wal_checkpoint` prevents it; try again later.
        """
        assert self._writer is not None, "the recorder is not open"
        with log_errors("checkpoint the log"):
            cursor = self._writer
            # Do not wait: a slow reader must not block the writer.
            cursor.execute("PRAGMA busy_timeout=0")
            try:
                cursor.execute("PRAGMA wal_checkpoint(RESTART)")
                return not cursor.fetchone()[0]
            finally:
                cursor.execute(f"PRAGMA busy_timeout={BUSY_TIMEOUT_MS}")

    def make_room_for_removal(self) -> None:
        """Take from the reserve what the next commits need. Called by the writer between two groups.

        Other commits may have used up the write-ahead log. It can be written from its beginning again once the main
        file has room for the new pages. If the reserve is too small for those, the write-ahead log grows instead.
        """
        if self._try_restart_wal():  # Root may have room that others lack.
            return
        path = Path(self._path)
        ((needed_bytes,),) = self._rows("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
        missing_bytes = max(0, needed_bytes - path.stat().st_size)
        if not (disk_space.release_reserve(path.parent, missing_bytes) and self._try_restart_wal()):
            disk_space.release_reserve(path.parent, disk_space.REMOVAL_BYTES)

    def _try_restart_wal(self) -> bool:
        with contextlib.suppress(DriverError):
            return self.restart_wal()
        return False

    def _lookup(self, statement: str, *parameters: Any) -> list[Any]:
        """Like `_rows`, but on the dedicated connection: taking one from the pool costs several times the query."""
        reader = self._reader
        assert reader is not None, "the recorder is not open"
        try:
            with self._reader_lock:
                return reader.execute(statement, parameters).fetchall()
        except sqlite3.Error:
            with log_errors("read the log"):
                raise

    def _rows(self, statement: str, *parameters: Any) -> list[Any]:
        with log_errors("read the log"):
            with self.datastore.get_connection(commit=False) as connection:
                cursor = connection.cursor().sqlite_cursor
                cursor.row_factory = None
                return cursor.execute(statement, parameters).fetchall()

    def _reload_manifest(self) -> None:
        """Load the manifest after a commit that changed it.

        The events are on disk even if the manifest was damaged from outside. Then the previous manifest stays in use,
        and `replay verify` reports the damage.
        """
        try:
            self._load_archive()
        except (SegmentError, sqlite3.Error) as error:
            _LOGGER.warning("cannot read the list of segments: %s (see `replay verify`)", error)

    def _load_archive(self) -> None:
        assert self._writer is not None
        self.archive.read_manifest(self._writer.connection)

    def _check_manifest(self, connection: sqlite3.Connection) -> None:
        """Report a manifest that is not the recorded one.

        It is used anyway: its segments can still be verified, but some may have been removed.
        """
        if not self.archive.recorded and store.recorded_manifest_hash(connection) is not None:
            _LOGGER.error("the list of segments is not the one that the log recorded: see `replay verify`")

    def _load_head(self) -> None:
        cursor = self._writer
        assert cursor is not None
        cursor.execute("SELECT MAX(rowid) FROM stored_events")
        self.position = cursor.fetchone()[0] or self.archive.floor
        cursor.execute("SELECT last, seal FROM chain ORDER BY first DESC LIMIT 1")
        last, self.chain_hash = cursor.fetchone() or (self.archive.floor, self.archive.chain_hash)
        if last != self.position:
            raise DamageDetectedError.describing(
                "open the log", f"events end at {self.position}, their chain at {last}"
            )

    def _check_tail(self) -> None:
        """Check the last commit against its chain hash, because appending to a damaged log would hide the damage."""
        commits = self._rows("SELECT first, last, leaves, seal FROM chain ORDER BY first DESC LIMIT 2")
        if not commits:
            return
        first, last, leaves, chain_hash = commits[0]
        previous_hash = commits[1][3] if len(commits) > 1 else self.archive.chain_hash
        # Selected as bytes, because SQLite's driver refuses damaged text.
        stored = self._rows(f"{_SELECT_BYTES} WHERE rowid>=? ORDER BY rowid", first)
        actual_leaves = b"".join(chain.leaf(stream, version, topic, state) for stream, version, topic, state in stored)
        if actual_leaves != leaves or chain.next_hash(previous_hash, first, last, leaves) != chain_hash:
            raise DamageDetectedError.describing(
                "open the log", f"the last commit, {first} to {last}, does not match its seal"
            )


class LogFactory(SQLiteFactory):
    """Creates LogRecorders for `eventsourcing`'s Application."""

    application_recorder_class = LogRecorder
