"""The log of a cluster on a manager's disk: Raft's entries are groups of events in the log's own tables.

Owns: the tables `entries`, `raft_state` and `raft_snapshot`, which rows are committed, and deleting rows that another
leader replaced. Each `Ready` that needs the disk has one transaction and one fsync; a commit alone writes nothing. Does
not know: the leader, and the meaning of events.

Rows are written to `stored_events` when their entry is appended. `position` is the last committed one, and readers do
not see later ones; `tail` is the last appended one. An entry's data is msgpack of its rows, (stream, version, name,
data) each. It is rebuilt from them when a follower needs an old entry. The snapshot is the end of the archive: entries
before it are deleted, and its data is the position and the chain hash there.
"""

import contextlib
import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import override

import msgspec

from engine.eventlog import chain
from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.mapper import Stored
from engine.eventlog.notifications import ArchiveAwareRecorder
from engine.eventlog.sqlite import translated
from engine.eventlog.write.recorder import LogRecorder
from engine.lib.errors import DriverError, LogDamaged
from engine.raft import snapshot_rows
from engine.raft.core.confchange import changed
from engine.raft.core.log import Log, Run
from engine.raft.core.messages import NOBODY, Change, ChangeKind, Configuration, Entry, HardState, PeerID, Snapshot

EventRow = tuple[str, int, str, bytes]
"""Stream, version, name, data."""

MANY_ENTRIES = 1024
"""The maximal number of entries that are read at once for a follower."""

RUN_EVENTS = 256
"""About this many events of a snapshot are applied without a pause."""

_ROWS = msgspec.msgpack.Decoder(list[EventRow])
_CHANGES = msgspec.msgpack.Decoder(tuple[Change, ...])

_CREATE_ENTRIES = (
    "CREATE TABLE IF NOT EXISTS entries (entry INTEGER PRIMARY KEY, term INTEGER, last INTEGER, changes BLOB)"
)
"""last: the position of the last event up to and including this entry."""

_CREATE_CHANGES = "CREATE INDEX IF NOT EXISTS entries_with_changes ON entries (entry) WHERE changes IS NOT NULL"
_CREATE_STATE = (
    "CREATE TABLE IF NOT EXISTS raft_state"
    " (one INTEGER PRIMARY KEY CHECK (one = 1), term INTEGER, vote INTEGER, committed INTEGER)"
)
_CREATE_SNAPSHOT = "CREATE TABLE IF NOT EXISTS raft_snapshot (one INTEGER PRIMARY KEY CHECK (one = 1), snapshot BLOB)"
_SAVE_STATE = (
    "INSERT INTO raft_state VALUES (1, ?, ?, ?) ON CONFLICT (one) DO UPDATE"
    " SET term=excluded.term, vote=excluded.vote, committed=MAX(committed, excluded.committed)"
)
_SELECT_ENTRIES = "SELECT entry, term, last, changes FROM entries WHERE entry BETWEEN ? AND ? ORDER BY entry LIMIT ?"


def encode_rows(rows: Sequence[EventRow]) -> bytes:
    return msgspec.msgpack.encode(rows)


def decode_rows(data: bytes) -> list[EventRow]:
    return _ROWS.decode(data) if data else []


class _End(msgspec.Struct, frozen=True):
    """The end of an entry: its number and term, the position of the last event, and the chain hash there."""

    entry: int
    term: int
    position: int
    chain_hash: bytes


class ClusterRecorder(LogRecorder):
    """The recorder of a log that several machines share. The Raft node calls its blocking methods."""

    tail: _End
    """The end of the appended entries."""

    @override
    def construct_create_table_statements(self) -> list[str]:
        statements = (_CREATE_ENTRIES, _CREATE_CHANGES, _CREATE_STATE, _CREATE_SNAPSHOT)
        return [*super().construct_create_table_statements(), *statements]

    # -- opening -------------------------------------------------------------------------------------------------------

    @override
    def _load_head(self) -> None:
        super()._load_head()
        self.hard_state = self._load_state()
        saved = self._rows("SELECT snapshot FROM raft_snapshot")
        self.snapshot = msgspec.msgpack.decode(saved[0][0], type=Snapshot) if saved else Snapshot(0, 0, Configuration())
        last = self._first_row("SELECT MAX(entry) FROM entries")[0] or 0
        self.tail = self._end_of(last)
        self._applied = self._end_of(self.hard_state.commit)
        """The last committed entry that readers see."""
        self._unapplied = {entry: self._end_of(entry) for entry in range(self._applied.entry + 1, last + 1)}
        self.position, self.chain_hash = self._applied.position, self._applied.chain_hash

    def _first_row(self, statement: str, *parameters: object) -> tuple[int, ...]:
        """Return the first row; zeros if there is none."""
        rows: list[tuple[int, ...]] = self._rows(statement, *parameters)
        return rows[0] if rows else (0, 0, 0)

    def _load_state(self) -> HardState:
        term, vote, committed = self._first_row("SELECT term, vote, committed FROM raft_state")
        return HardState(term, PeerID(vote), committed)

    def _end_of(self, entry: int) -> _End:
        if not entry:
            return _End(0, 0, 0, chain.GENESIS)
        term, position, _ = self._first_row("SELECT term, last, 0 FROM entries WHERE entry=?", entry)
        chain_hash = self.chain_hash_at(position)
        assert chain_hash is not None, f"entry {entry} does not end with a commit"
        return _End(entry, term, position, chain_hash)

    @property
    def is_new(self) -> bool:
        """Whether there is no entry at all."""
        return self.tail.entry == 0

    def bootstrap(self, me: PeerID) -> None:
        """Create a cluster with one member. Its first entry records this, and every later member receives it."""
        assert self.is_new, "this log has a history"
        change = Change(ChangeKind.ADD_VOTER, me)
        self.write((Entry(1, 1, b"", (change,)),), HardState(1, NOBODY, 1))
        self.mark_applied(1)

    def configuration(self, entry: int = 0) -> Configuration:
        """Return the members as of an entry; by default the last committed one."""
        statement = "SELECT changes FROM entries WHERE changes IS NOT NULL AND entry>? AND entry<=? ORDER BY entry"
        rows = self._rows(statement, self.snapshot.index, entry or self._applied.entry)
        configuration = self.snapshot.configuration
        for (changes,) in rows:
            configuration = changed(configuration, _CHANGES.decode(changes))
        return configuration

    def log(self) -> Log:
        """Return the log for the core: all terms, and only the data of uncommitted entries."""
        applied = self._applied.entry
        last = self.tail.entry
        runs: list[Run] = []
        first = self.snapshot.index + 1
        while first <= applied:
            term = self._term_of(first)
            runs.append((first, term))
            first = bisect_right(range(applied + 1), term, lo=first, key=self._term_of)
        entries = self.entries(applied + 1, last, 0) if applied < last else ()
        log = Log(self.snapshot.index, self.snapshot.term, entries, runs=runs, past=self.entries, last=applied)
        log.snapshot = self.snapshot if self.snapshot.index else None
        log.committed = log.applying = log.applied = applied
        return log

    def _term_of(self, entry: int) -> int:
        return self._first_row("SELECT term FROM entries WHERE entry=?", entry)[0]

    def _position_of(self, entry: int) -> int:
        return self._first_row("SELECT last FROM entries WHERE entry=?", entry)[0]

    def _entry_of(self, position: int) -> int:
        """Return the committed entry that has a position after the snapshot."""
        return bisect_left(range(self.applied + 1), position, lo=self.snapshot.index, key=self._position_of)

    # -- writing -------------------------------------------------------------------------------------------------------

    def write(self, entries: Sequence[Entry], hard_state: HardState) -> None:
        """Append entries, replacing those with the same indexes, and write the hard state. On disk when it returns.

        Raises:
            DriverError: DISK_FULL or SYSTEM. Nothing has changed.
            LogDamaged: The events conflict with existing ones. Nothing has changed.
        """
        try:
            self._write(entries, hard_state)
        except DriverError as error:
            if isinstance(error.__cause__, sqlite3.IntegrityError):
                raise LogDamaged("append to the cluster's log", f"the log is damaged: {error.__cause__}") from error
            raise

    def _write(self, entries: Sequence[Entry], hard_state: HardState) -> None:
        tail = self.tail
        ends = {}
        with self._transaction("append to the cluster's log") as cursor:
            if entries and entries[0].index <= tail.entry:
                tail = self._truncate(cursor, entries[0].index)
            for entry in entries:
                assert entry.index == tail.entry + 1, "entries would leave a gap"
                tail = ends[entry.index] = self._append(cursor, entry, tail)
            cursor.execute(_SAVE_STATE, (hard_state.term, hard_state.vote, hard_state.commit))
        if entries:
            for replaced in range(entries[0].index, self.tail.entry + 1):
                self._unapplied.pop(replaced, None)
            self._unapplied.update(ends)
        self.tail = tail
        self.hard_state = hard_state

    def _append(self, cursor: sqlite3.Cursor, entry: Entry, tail: _End) -> _End:
        events = [Stored(*row) for row in decode_rows(entry.data)]
        chain_hash = (
            self._insert_commit(cursor, events, tail.position + 1, tail.chain_hash) if events else tail.chain_hash
        )
        end = _End(entry.index, entry.term, tail.position + len(events), chain_hash)
        changes = msgspec.msgpack.encode(entry.changes) if entry.changes else None
        cursor.execute("INSERT INTO entries VALUES (?,?,?,?)", (entry.index, entry.term, end.position, changes))
        return end

    def _truncate(self, cursor: sqlite3.Cursor, entry: int) -> _End:
        """Delete an entry that another leader replaced, and all later ones. Return the new end of the log."""
        assert entry > self._applied.entry, "a committed entry would change"
        end = self._unapplied.get(entry - 1, self._applied)
        cursor.execute("DELETE FROM stored_events WHERE rowid>?", (end.position,))
        cursor.execute("DELETE FROM chain WHERE first>?", (end.position,))
        cursor.execute("DELETE FROM entries WHERE entry>=?", (entry,))
        return end

    @property
    def applied(self) -> int:
        """The last entry that readers see."""
        return self._applied.entry

    def mark_applied(self, entry: int) -> None:
        """Publish an applied entry.

        An entry is committed: its events are now visible to all readers.
        """
        self._applied = self._unapplied.pop(entry)
        self.position, self.chain_hash = self._applied.position, self._applied.chain_hash

    @override
    def confirm(self, position: int) -> None:
        """Write the commit index. Otherwise the next start could find projections ahead of the log."""
        applied = self._applied
        assert self.position >= position
        with translated("checkpoint the log"), contextlib.closing(sqlite3.connect(self._path, timeout=5)) as connection:
            with connection:
                connection.execute("UPDATE raft_state SET committed=MAX(committed, ?)", (applied.entry,))

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def last_archivable(self, kept_entries: int) -> int:
        """Return the last position that may be archived. The last commit stays, because each start checks it."""
        return self._position_of(max(min(self.applied - kept_entries, self._entry_of(self.position) - 1), 0))

    def compact(self, segment: SegmentEntry) -> Snapshot:
        """Add the next segment of committed events, and return the snapshot at its end. Raises DriverError."""
        entry = self._entry_of(segment.last)
        head = snapshot_rows.head_of(segment)
        snapshot = Snapshot(entry, self._term_of(entry), self.configuration(entry), head)
        with self._transaction("seal history") as cursor:
            snapshot_rows.save(cursor, snapshot, (segment,))
            cursor.execute("UPDATE raft_state SET committed=MAX(committed, ?)", (self.applied,))
        self.archive.use((*self.archive.segments, segment))
        self.snapshot = snapshot
        return snapshot

    @override
    def delete_archived_rows(self) -> bool:
        """Also deletes the entries before the snapshot, which the core must have forgotten."""
        if super().delete_archived_rows():
            return True
        with self._transaction("delete sealed rows") as cursor:
            cursor.execute("DELETE FROM entries WHERE entry<?", (self.snapshot.index,))
        return False

    def install(self, segments: Sequence[SegmentEntry], snapshot: Snapshot, hard_state: HardState) -> None:
        """Replace all entries with a leader's snapshot, in one transaction. After a DriverError, call it again.

        `segments` reach from the end of the archive to that of the snapshot. Readers see their events after
        `mark_archived_applied`.
        """
        end = _End(snapshot.index, snapshot.term, *snapshot_rows.decode_head(snapshot))
        if self.archive.floor < end.position:
            self.archive.use((*self.archive.segments, *segments))  # first, so that readers never miss the rows
        with self._transaction("install a snapshot") as cursor:
            snapshot_rows.replace_log(cursor, snapshot, segments)
            cursor.execute(_SAVE_STATE, (hard_state.term, hard_state.vote, end.entry))
        self.snapshot = snapshot
        self.tail = end
        self._unapplied = {end.entry: end}

    def unapplied_archived(self) -> Iterator[tuple[list[EventRow], int, bytes]]:
        """Yield the installed events that readers do not see yet, in runs of whole commits.

        Yields:
            The events of a run, and the position and the chain hash at its end.

        Raises:
            LogDamaged: A segment cannot be read.
        """
        after = self.position
        chain_hash = self.chain_hash
        floor = self.archive.floor
        rows: list[EventRow] = []
        try:
            commits = (
                commit
                for file, place in self.archive.places(after + 1, floor)
                for commit in file.commits(place)
                if commit.first > after
            )
            for commit in commits:
                rows += [row[1:] for row in commit.rows]
                chain_hash = chain.next_hash(chain_hash, commit.first, commit.last, commit.leaves)
                if len(rows) >= RUN_EVENTS or commit.last == floor:
                    yield rows, commit.last, chain_hash
                    rows = []
        except SegmentError as error:
            raise LogDamaged("install a snapshot", f"the log is damaged: {error}") from error

    def mark_archived_applied(self, position: int, chain_hash: bytes) -> None:
        """Make one run of `unapplied_archived` visible. After the last one, `mark_applied` the snapshot's entry."""
        self.position = position
        self.chain_hash = chain_hash

    # -- reading -------------------------------------------------------------------------------------------------------

    def entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` as they were appended, or at least the first of them.

        There are fewer if they have more than `bytes_max` bytes; 0 means no limit.
        """
        entries: list[Entry] = []
        size = 0
        position = self._position_of(first - 1)
        rows = self._rows(_SELECT_ENTRIES, first, last, MANY_ENTRIES if bytes_max else -1)
        for entry, term, end, changes in rows:
            events = self._appended_between(position, end)
            data = encode_rows(events) if events else b""
            size += len(data)
            if entries and bytes_max and size > bytes_max:
                break
            entries.append(Entry(term, entry, data, _CHANGES.decode(changes) if changes else ()))
            position = end
        return tuple(entries)

    def _appended_between(self, after: int, last: int) -> list[EventRow]:
        """Return the events after a position up to another one, whether they are committed or not."""
        notifications = ArchiveAwareRecorder.select_notifications(self, after + 1, last - after, stop=last)
        assert len(notifications) == last - after, f"events are missing between positions {after} and {last}"
        return [
            (str(event.originator_id), event.originator_version, event.topic, event.state) for event in notifications
        ]

    def chain_hash_of(self, entry: int, term: int) -> bytes:
        """Return the chain hash of all events up to an entry of a term; empty if another entry, or none, is on disk."""
        if entry < self.snapshot.index:
            return b""
        if entry == self._applied.entry:
            end = self._applied
        elif entry > self._applied.entry:
            end = self._unapplied.get(entry, self._applied)
        else:
            end = self._end_of(entry)
        return end.chain_hash if (end.entry, end.term) == (entry, term) else b""
