"""`replay verify`: computes the log's hash chain again from the stored bytes, and reports differences by position.

Rows are not decoded, so that damaged ones can be checked too. The log stores a hash of each event (its *leaf*) and a
chain hash of each commit (its *seal*), and both are recomputed. If an event does not match its leaf, the seal shows
which of the two was changed. An event that matches the leaf of another position was moved. SQLite's own structures
(pages, indexes) are also checked. If SQLite reports a malformed file, rows are read one by one.
"""

import contextlib
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from engine.aggregates.system.segment import KIND
from engine.eventlog import chain
from engine.eventlog.archive.segment import Row, SegmentError
from engine.eventlog.archive.store import FOLDER, Archive, SegmentEntry, manifest
from replay.log.reader import IS_CLUSTER, UNREADABLE, open_read_only
from replay.verify import derived, removals, segments
from replay.verify.feed import FeedComparison

FINDINGS_MAX = 200

_EVENTS = (
    "SELECT rowid, originator_id, originator_version, topic, state,"
    " typeof(originator_id)='text' AND typeof(originator_version)='integer'"
    " AND typeof(topic)='text' AND typeof(state)='blob' FROM stored_events"
)
_CHAIN = (
    "SELECT first, last, leaves, seal,"
    " typeof(first)='integer' AND typeof(last)='integer' AND typeof(leaves)='blob' AND typeof(seal)='blob' FROM chain"
)


_RECORDS = f"{KIND}:".encode()
_SIGNS_OF_A_BAD_COPY = frozenset({"file", "chain", "lost", "tail"})
"""Findings that occur in an inconsistent copy."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One problem that `replay verify` has found, such as a changed event or a damaged archive file.

    Attributes:
        position: The first affected event; 0 if unknown.
        kind: For events `changed`, `lost`, `inserted` or `moved`; `chain` for the hashes themselves; `tail` for a
            missing end; `file` for SQLite's structures; `segment` and `manifest` for the archive's files and their
            list; `removed` for missing events without a record of retention; `states` and `views` for derived data.
    """

    position: int
    kind: str
    message: str


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The result of verifying a log.

    Attributes:
        position: The position of the last event.
        seal: The last commit's chain hash, in hexadecimal. Store it elsewhere to detect a rewritten chain.
        notes: Remarks that are not damage, such as checks that were not possible, or old events that were deleted after
            the user signed the log with `replay head`.
    """

    events: int
    commits: int
    position: int
    seal: str
    findings: tuple[Finding, ...]
    notes: tuple[str, ...] = ()

    @property
    def whole(self) -> bool:
        return not self.findings


class _Commit(NamedTuple):
    first: int
    last: int
    leaves: bytes
    seal: bytes


def verify(
    path: Path, *, expect: Sequence[tuple[int, str]] = (), views: Path | None = None, processes: int = 1
) -> Verification:
    """Check a log file. Damage is reported in the result, and never raises an exception.

    Args:
        path: The path of `events.db`.
        expect: Pairs of position and chain hash that were saved earlier, as by `replay head`. The log must match them.
        views: A views.db to compare with the log.
        processes: How many processes may check a long archive in parallel. They are forked, so a caller with threads
            must pass 1.

    Raises:
        OSError: The file cannot be opened.
    """
    # Read first, because the views.db of a running engine never contains more than its log.
    views_head = _head_of(views) if views is not None else None
    saved = derived.read_views(views) if views is not None else derived.SavedViews()
    head_positions = frozenset(position for position, _ in (*expect, *((views_head,) if views_head else ())))
    with contextlib.ExitStack() as stack:
        feed = derived.feed_of(views, saved, stack) if views is not None else None
        checker = _Checker()
        try:
            connection = stack.enter_context(contextlib.closing(open_read_only(path, stack)))
            connection.text_factory = bytes
            # Chain and events are read from one snapshot, because an engine may append in the meantime.
            connection.execute("BEGIN")
            checker.check_archive(Archive(path.parent / FOLDER), connection, head_positions, processes)
            checker.check(connection)
            checker.check_removals([position for position, _ in expect])
        except (*UNREADABLE, TypeError, ValueError, OverflowError) as error:
            # A damaged schema changes columns and their types, so no positions can be reported.
            checker.find(0, "file", f"the file cannot be read as a log: {error}")
        for position, seal in expect:
            checker.compare_head(position, seal, origin="the expected head")
        if views_head is not None:
            checker.compare_head(*views_head, origin="views.db")
        checker.check_derived(path, saved, feed)
        checker.explain(path)
        return checker.result()


class _Checker:
    """Checks one log."""

    def __init__(self) -> None:
        self._findings: list[Finding] = []
        self._actual: dict[int, bytes] = {}
        self._commits: list[_Commit] = []
        self._seals: dict[int, bytes] = {0: chain.GENESIS}
        self._unproven: set[int] = set()
        self._notes: list[str] = []
        self._records: list[Row] = []
        self._of_cluster = False
        self._segments: Sequence[SegmentEntry] = ()
        self._missing: Mapping[int, int] = {}
        self._floor = 0
        self._floor_seal = chain.GENESIS
        self._sealed_events = self._sealed_commits = 0

    def find(self, position: int, kind: str, message: str) -> None:
        if len(self._findings) < FINDINGS_MAX:
            self._findings.append(Finding(position=position, kind=kind, message=message))

    def check_archive(
        self, archive: Archive, connection: sqlite3.Connection, head_positions: frozenset[int], processes: int
    ) -> None:
        """Check the archive first: the chain in the file continues from its end."""
        try:
            archive.use(manifest(connection))
        except SegmentError as error:
            self.find(0, "segment", str(error))
            return
        walked = segments.walk(archive, self.find, head_positions=head_positions, processes=processes)
        self._floor = archive.floor
        self._floor_seal = archive.chain_hash
        self._sealed_events = walked.events
        self._sealed_commits = walked.commits
        self._seals.update(walked.seals)
        self._segments = archive.segments
        self._missing = walked.missing
        self._records += walked.records
        self._of_cluster = connection.execute(IS_CLUSTER).fetchone() is not None

    def check(self, connection: sqlite3.Connection) -> None:
        self._read_commits(connection)
        self._read_events(connection)
        self._check_seals()
        self._check_events()
        self._check_structure(connection)

    def check_removals(self, heads: Sequence[int]) -> None:
        """Check whether the log explains the events that are missing from its segments."""
        if self._of_cluster:
            removals.check_complete(self._missing, self.find)
            return
        recorded = removals.read(self._records)
        removals.check(self._segments, self._missing, recorded, heads, self.find, self._notes.append)

    def check_derived(self, path: Path, saved: derived.SavedViews, feed: FeedComparison | None) -> None:
        """Check the derived state, unless the log is damaged.

        Derived state of a damaged log cannot be compared.
        """
        if not self._findings:
            derived.check(path, saved, self.find, self._notes.append, feed)

    def explain(self, path: Path) -> None:
        """Note what a copied file may lack, because the usual cause of damage is `cp` while an engine wrote."""
        if _SIGNS_OF_A_BAD_COPY.isdisjoint(finding.kind for finding in self._findings):
            return
        lacking = _missing_wal_note(path)
        if lacking:
            self._notes.append(
                f"{lacking}. If this file was copied from a running engine, the log itself may be intact: copy it with"
                " `replay backup FOLDER`, or copy it while no engine runs"
            )

    def result(self) -> Verification:
        last = self._commits[-1] if self._commits else _Commit(0, self._floor, b"", self._floor_seal)
        return Verification(
            events=self._sealed_events + len(self._actual),
            commits=self._sealed_commits + len(self._commits),
            position=max(self._actual, default=self._floor),
            seal=last.seal.hex(),
            findings=tuple(sorted(self._findings, key=lambda finding: finding.position or 1 << 62)),
            notes=tuple(self._notes),
        )

    def compare_head(self, position: int, seal: str, *, origin: str) -> None:
        """Check that the position of a stored head is still the end of a commit with the same seal."""
        actual_seal = self._seals.get(position)
        last = self._commits[-1].last if self._commits else self._floor
        if position > last:
            self.find(last + 1, "tail", f"{origin} has seen position {position}; the log ends at {last}")
        elif actual_seal is None or actual_seal.hex() != seal:
            self.find(position, "changed", f"history up to here was rewritten: its seal does not match {origin}")

    def _read_commits(self, connection: sqlite3.Connection) -> None:
        expected = self._floor + 1
        for first, last, leaves, seal, typed in _rows(connection, _CHAIN, "first", self._unreadable_chain):
            if typed and last <= self._floor:
                continue  # archived, and about to be deleted
            count = last - first + 1 if typed else 0
            if count < 1 or len(leaves) != count * chain.HASH_BYTES or len(seal) != chain.HASH_BYTES:
                self.find(first if typed else expected, "chain", "the chain's row that should begin here is damaged")
                continue
            if first != expected:
                self._skip(expected, first)
            self._commits.append(_Commit(first, last, leaves, seal))
            expected = last + 1

    def _skip(self, expected: int, first: int) -> None:
        """Report commits without a (readable) row in the chain, whose events cannot be checked."""
        self.find(min(first, expected), "chain", f"the chain continues at {first} instead of {expected}")
        self._unproven.update(range(expected, first))

    def _read_events(self, connection: sqlite3.Connection) -> None:
        for position, stream, version, topic, state, typed in _rows(
            connection, _EVENTS, "rowid", self._unreadable_event
        ):
            if position <= self._floor:
                continue
            self._actual[position] = chain.leaf(stream, version, topic, state) if typed and version >= 0 else b""
            if typed and stream.startswith(_RECORDS):
                names = (stream.decode(errors="replace"), topic.decode(errors="replace"))
                self._records.append((position, names[0], version, names[1], state))

    def _unreadable_event(self, position: int, error: str) -> None:
        self.find(position, "file", f"SQLite cannot read the row: {error}")

    def _unreadable_chain(self, position: int, error: str) -> None:
        self.find(position, "chain", f"SQLite cannot read the chain's row: {error}")

    def _check_seals(self) -> None:
        """Decide whether event, leaf or seal was changed, and keep in `_commits` the leaves that the seals confirm."""
        # A changed seal would also invalidate the next commit, so the expected seal is tried as well.
        candidates: tuple[bytes, ...] = (self._floor_seal,)
        for index, commit in enumerate(self._commits):
            if commit.first - 1 in self._unproven:
                # The previous seal is unknown, so this one is accepted; the gap was already reported.
                candidates = self._without_predecessor(commit)
                continue
            span = range(commit.first, commit.last + 1)
            actual = b"".join(self._actual.get(position, b"") for position in span)
            fits = [
                p for p in candidates if chain.next_hash(p, commit.first, commit.last, commit.leaves) == commit.seal
            ]
            fits_actual = [
                p for p in candidates if chain.next_hash(p, commit.first, commit.last, actual) == commit.seal
            ]
            self._seals[commit.last] = commit.seal
            if fits:
                candidates = (commit.seal,)
            elif fits_actual:
                for position in self._differing(commit):
                    self.find(position, "chain", "the event is unchanged, but its hash in the chain was changed")
                self._commits[index] = commit._replace(leaves=actual)
                candidates = (commit.seal,)
            else:
                self.find(commit.first, "chain", f"the seal over {commit.first} to {commit.last} does not match")
                rebuilt = [
                    chain.next_hash(p, commit.first, commit.last, leaves)
                    for p in candidates
                    for leaves in (commit.leaves, actual)
                ]
                candidates = (commit.seal, *rebuilt)

    def _without_predecessor(self, commit: _Commit) -> tuple[bytes, ...]:
        self._seals[commit.last] = commit.seal
        return (commit.seal,)

    def _differing(self, commit: _Commit) -> Iterator[int]:
        for position, leaf in enumerate(chain.split_leaves(commit.leaves), commit.first):
            if self._actual.get(position) != leaf:
                yield position

    def _check_events(self) -> None:
        expected = {
            position: leaf
            for commit in self._commits
            for position, leaf in enumerate(chain.split_leaves(commit.leaves), commit.first)
        }
        positions = sorted((expected.keys() | self._actual.keys()) - self._unproven)
        wrong = [position for position in positions if expected.get(position) != self._actual.get(position)]
        expected_positions = {expected[p]: p for p in wrong if p in expected}
        actual_positions = {self._actual[p]: p for p in wrong if p in self._actual}
        for position in wrong:
            self._classify(
                position, expected.get(position), self._actual.get(position), expected_positions, actual_positions
            )

    def _classify(
        self,
        position: int,
        expected: bytes | None,
        actual: bytes | None,
        expected_positions: dict[bytes, int],
        actual_positions: dict[bytes, int],
    ) -> None:
        origin = expected_positions.get(actual) if actual is not None else None
        moved_to = actual_positions.get(expected) if expected is not None else None
        if actual is None:
            where = f"; it is now at {moved_to}" if moved_to is not None else ""
            self.find(position, "moved" if where else "lost", f"the event recorded here is gone{where}")
        elif origin is not None:
            self.find(position, "moved", f"here is the event that was recorded at {origin}")
        elif expected is None:
            self.find(position, "inserted", "this event was never sealed")
        elif moved_to is not None:
            self.find(position, "inserted", f"this event was never sealed; the one recorded here is at {moved_to}")
        else:
            self.find(position, "changed", "the event differs from what was recorded")

    def _check_structure(self, connection: sqlite3.Connection) -> None:
        """Check SQLite's pages and the index by stream, because damage there hides rows from some readers."""
        try:
            messages = [row[0].decode(errors="replace") for row in connection.execute("PRAGMA integrity_check(10)")]
        except UNREADABLE as error:
            messages = [str(error)]
        if messages == ["ok"]:
            return
        for position in self._lost_from_index(connection):
            self.find(position, "file", "the index by stream does not lead to this event")
        for message in messages:
            self.find(0, "file", f"SQLite: {message}")

    def _lost_from_index(self, connection: sqlite3.Connection) -> Iterator[int]:
        lookup = "SELECT rowid FROM stored_events INDEXED BY sqlite_autoindex_stored_events_1 WHERE originator_id=CAST(? AS TEXT) AND originator_version=?"  # noqa: E501
        for position, stream, version, *_ in _rows(connection, _EVENTS, "rowid", lambda position, error: None):
            with contextlib.suppress(*UNREADABLE):
                if connection.execute(lookup, (stream, version)).fetchall() != [(position,)]:
                    yield position


def _rows(connection: sqlite3.Connection, statement: str, key: str, on_error: Any) -> Iterator[tuple[Any, ...]]:
    """Yield all rows in order of their key. After an error of SQLite, continue with the next key that can be found."""
    last = 0
    cursor = connection.execute(f"{statement} ORDER BY {key}")
    while True:
        try:
            row = cursor.fetchone()
        except UNREADABLE as error:
            on_error(last + 1, str(error))
            yield from _one_by_one(connection, statement, key, last + 2, on_error)
            return
        if row is None:
            return
        last = row[0] if isinstance(row[0], int) else last
        yield row


def _one_by_one(
    connection: sqlite3.Connection, statement: str, key: str, start: int, on_error: Any
) -> Iterator[tuple[Any, ...]]:
    """Yield the remaining rows one by one, until a long range has no readable one."""
    position = start
    misses = 0
    while misses < FINDINGS_MAX:
        try:
            row = connection.execute(f"{statement} WHERE {key}=?", (position,)).fetchone()
        except UNREADABLE as error:
            on_error(position, str(error))
            row = None
        misses = 0 if row is not None else misses + 1
        if row is not None:
            yield row
        position += 1


def _missing_wal_note(path: Path) -> str:
    """Return the files that should be beside a log's file, according to its header."""
    journal = Path(f"{path}-wal")
    try:
        with path.open("rb") as file:
            uses_wal = file.read(20)[18:] == b"\x02\x02"  # SQLite's file format, 1.3: journal mode
        if not uses_wal:
            return ""
        if not journal.exists() or journal.stat().st_size == 0:
            return f"{journal.name} is not beside the file: the newest events are there while an engine runs"
    except OSError:
        return ""
    return "" if Path(f"{path}-shm").exists() else f"{journal.name} may be of another moment than the file"


def _head_of(views: Path) -> tuple[int, str] | None:
    """Return the position and seal in views.db; None if there are none."""
    with contextlib.ExitStack() as stack, contextlib.suppress(*UNREADABLE, OSError):
        connection = stack.enter_context(contextlib.closing(open_read_only(views, stack)))
        row = connection.execute("SELECT position, seal FROM head").fetchone()
        match row:
            case int(position), bytes(seal):  # damaged pages are read as rows of nulls
                return position, seal.hex()
    return None
