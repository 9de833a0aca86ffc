"""Reads the segments of one log as if their rows were still in events.db.

Owns: the manifest (a table in events.db that lists the segments and their positions), and lookups in segments. Does not
know: how a segment is made, the rows that are not archived.

The manifest is authoritative. A file that it does not name is ignored; a named file that is missing or has another hash
is damage. The log records each change of the manifest with its hash (records.py). Segments are opened only when old
events are read.
"""

import hashlib
import sqlite3
import threading
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from engine.aggregates.system.segment import DECIDER, SegmentRecorded
from engine.eventlog import chain
from engine.eventlog.archive.segment import BlockPlace, Row, SegmentError, SegmentFile, has_stream
from engine.eventlog.codec import EventCodec, LogError

FOLDER = "archive"
BLOCKS_CACHED = 4
"""About 2.5 MB each, decompressed."""

CREATE_TABLE = (
    "CREATE TABLE IF NOT EXISTS segments (first INTEGER PRIMARY KEY, last INTEGER NOT NULL, events INTEGER NOT NULL,"
    " size INTEGER NOT NULL, seal BLOB NOT NULL, digest BLOB NOT NULL, thinned INTEGER NOT NULL)"
)
CREATE_STATES = "CREATE TABLE IF NOT EXISTS segment_states (first INTEGER PRIMARY KEY, digest BLOB NOT NULL)"
"""SHA-256 of a segment's state snapshot. A separate table, because existing logs have `segments` without it."""

INSERT = "INSERT OR REPLACE INTO segments VALUES (?,?,?,?,?,?,?)"
INSERT_STATES = "INSERT OR REPLACE INTO segment_states VALUES (?,?)"
_SELECT = (
    "SELECT first, last, events, size, seal, segments.digest, thinned, ifnull(segment_states.digest, x'')"
    " FROM segments LEFT JOIN segment_states USING (first) ORDER BY first"
)
_SELECT_WITHOUT_STATES = "SELECT first, last, events, size, seal, digest, thinned, x'' FROM segments ORDER BY first"
"""The query for a log that was written before state snapshots had digests."""


RECORD_CODEC = EventCodec(DECIDER.events)

# "+rowid" makes SQLite use the index of streams, whose range is short, instead of scanning the whole table backwards.
_SELECT_NEWEST_RECORD = (
    "SELECT CAST(topic AS BLOB), state FROM stored_events WHERE originator_id>='segment:' AND originator_id<'segment;'"
    " ORDER BY +rowid DESC LIMIT 1"
)


class SegmentEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A segment in the manifest.

    Attributes:
        events: The number of events that still exist.
        size: The size of the file, in bytes.
        chain_hash: The log's chain hash after the segment.
        digest: The SHA-256 of the file.
        thinned: What retention has removed so far, as a `retention.Level`.
        states: The SHA-256 of the state snapshot; empty if there is none.
    """

    first: int
    last: int
    events: int
    size: int
    chain_hash: bytes = msgspec.field(name="seal")
    digest: bytes
    thinned: int = 0
    states: bytes = b""

    @property
    def name(self) -> str:
        """The file's name. It contains the digest, so a rewritten segment has a new name."""
        return f"{self.first:012d}-{self.last:012d}-{self.digest.hex()[:12]}.segment"

    @property
    def states_name(self) -> str:
        """The name of the state snapshot's file."""
        return f"{self.first:012d}-{self.last:012d}-{self.states.hex()[:12]}.states"

    @classmethod
    def from_row(cls, row: Sequence[object]) -> SegmentEntry:
        """Convert a row of the manifest. Raises SegmentError."""
        try:
            return msgspec.convert(dict(zip(cls.__struct_encode_fields__, row, strict=True)), cls)
        except msgspec.ValidationError as error:
            raise SegmentError(f"the list of segments is damaged: {error}") from error

    def row(self) -> tuple[object, ...]:
        """Return the parameters of `INSERT`. The snapshot's digest is stored with `INSERT_STATES`."""
        return msgspec.structs.astuple(self)[:-1]


def manifest(connection: sqlite3.Connection) -> list[SegmentEntry]:
    """Return the segments that a log's file lists; none if it has no such table.

    Raises:
        SegmentError: A row is damaged.
        sqlite3.Error: The file cannot be read.
    """
    statement = "SELECT name FROM sqlite_master WHERE name IN ('segments', 'segment_states')"
    tables = len(connection.execute(statement).fetchall())
    if not tables:
        return []
    rows = connection.execute(_SELECT if tables == 2 else _SELECT_WITHOUT_STATES)
    return [SegmentEntry.from_row(row) for row in rows]


def manifest_hash(segments: Iterable[SegmentEntry]) -> str:
    """Return the hash over all fields of all segments, in order, as hexadecimal."""
    return hashlib.sha256(
        msgspec.msgpack.encode([msgspec.structs.astuple(segment) for segment in segments])
    ).hexdigest()


def recorded_manifest_hash(connection: sqlite3.Connection) -> str | None:
    """Return the last hash of the manifest that the log has recorded; None if there is no readable record.

    The newest record is never in the archive, because archiving it writes a newer one.
    """
    row = connection.execute(_SELECT_NEWEST_RECORD).fetchone()
    try:
        event = RECORD_CODEC.decode(row[0].decode(), row[1])[2] if row is not None else None
    except LogError, UnicodeDecodeError, TypeError, AttributeError:
        return None
    return event.manifest if isinstance(event, SegmentRecorded) else None


def is_recorded(connection: sqlite3.Connection, segments: Sequence[SegmentEntry]) -> bool:
    """Return whether the log's newest record matches this manifest. An empty manifest needs no record."""
    return not segments or recorded_manifest_hash(connection) == manifest_hash(segments)


class Archive:
    """The rows of archived positions.

    Its methods block, are thread-safe, and raise SegmentError if a segment is damaged or missing.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.segments: tuple[SegmentEntry, ...] = ()
        self.recorded = True
        """Whether the log has recorded this manifest. Otherwise its state snapshots are not used."""
        self._files: dict[str, SegmentFile] = {}
        self._blocks: OrderedDict[tuple[str, int], list[Row]] = OrderedDict()
        self._lock = threading.Lock()

    @property
    def floor(self) -> int:
        """The last archived position; 0 if nothing is archived."""
        return self.segments[-1].last if self.segments else 0

    @property
    def chain_hash(self) -> bytes:
        """The log's chain hash at the floor."""
        return self.segments[-1].chain_hash if self.segments else chain.GENESIS

    def read_manifest(self, connection: sqlite3.Connection) -> None:
        """Load the manifest from the log's file. Raises SegmentError, sqlite3.Error."""
        segments = manifest(connection)
        self.use(segments, recorded=is_recorded(connection, segments))

    def use(self, segments: Sequence[SegmentEntry], *, recorded: bool = True) -> None:
        """Use this manifest. Raises SegmentError if its positions have gaps or overlap."""
        expected = 1
        for segment in segments:
            if segment.first != expected or segment.last < segment.first:
                raise SegmentError(f"the list of segments is damaged: {segment.first} where {expected} should be")
            expected = segment.last + 1
        with self._lock:
            self.segments = tuple(segments)
            self.recorded = recorded
            names = {segment.name for segment in segments}
            self._files = {name: file for name, file in self._files.items() if name in names}

    def path(self, segment: SegmentEntry) -> Path:
        return self.folder / segment.name

    def file(self, segment: SegmentEntry) -> SegmentFile:
        """Return the opened segment. Raises SegmentError."""
        with self._lock:
            file = self._files.get(segment.name)
        if file is None:
            file = SegmentFile(self.path(segment))
            with self._lock:
                self._files[segment.name] = file
        return file

    def places(self, first: int, last: int) -> Iterator[tuple[SegmentFile, BlockPlace]]:
        """Yield the blocks with positions from first to last, in order."""
        segments = self.segments
        for segment in segments[bisect_left(segments, first, key=lambda segment: segment.last) :]:
            if segment.first > last:
                return
            file = self.file(segment)
            for place in file.index.blocks:
                if place.last >= first and place.first <= last:
                    yield file, place

    def rows(self, first: int, last: int) -> Iterator[Row]:
        """Yield rows from position first to last, both inclusive, in order."""
        for rows in self.batches(first, last):
            yield from rows

    def batches(self, first: int, last: int) -> Iterator[list[Row]]:
        """Like `rows`, in lists of some thousand rows. No list is empty."""
        for file, place in self.places(first, min(last, self.floor)):
            rows = self._rows(file, place)
            is_inside = first <= place.first and place.last <= last
            selected = rows if is_inside else [row for row in rows if first <= row[0] <= last]
            if selected:
                yield selected

    def rows_backwards(self, last: int) -> Iterator[Row]:
        """Yield rows backwards, from a position to the first."""
        for segment in reversed(self.segments):
            if segment.first <= last:
                file = self.file(segment)
                for place in reversed(file.index.blocks):
                    yield from (row for row in reversed(self._rows(file, place)) if row[0] <= last)

    def streams(self) -> Iterator[str]:
        """Yield the names of all streams, once for each block in which they have events."""
        for file, place in self.places(1, self.floor):
            yield from file.streams(place)

    def rows_of(self, stream: str, last: int, *, first: int = 1) -> Iterator[Row]:
        """Yield the rows of a stream between two positions, in order."""
        for file, place in self.places(first, min(last, self.floor)):
            if has_stream(place, stream):
                yield from (row for row in file.rows_of(place, stream) if first <= row[0] <= last)

    def stream_backwards(self, stream: str, last: int) -> Iterator[Row]:
        """Yield the rows of a stream up to a position, the newest first."""
        for file, place in reversed(list(self.places(1, min(last, self.floor)))):
            if has_stream(place, stream):
                yield from (row for row in reversed(file.rows_of(place, stream)) if row[0] <= last)

    def last_versions(self, streams: Collection[str]) -> dict[str, int]:
        """Return the last archived version of each stream that has one. Reads at most one block for a stream."""
        versions: dict[str, int] = {}
        missing = set(streams)
        for segment in reversed(self.segments):
            if not missing:
                break
            file = self.file(segment)
            for place in reversed(file.index.blocks):
                if any(has_stream(place, stream) for stream in missing):
                    in_block = file.last_versions(place)
                    versions |= {stream: in_block[stream] for stream in missing & in_block.keys()}
                    missing -= in_block.keys()
        return versions

    def is_thinned_after(self, position: int) -> bool:
        """Whether retention may have removed both the beginning of a stream up to a position, and its end after it.

        A state that was saved at such a position cannot be continued, because it would keep that object forever.
        """
        return any(segment.thinned and position < segment.last for segment in self.segments)

    def chain_hash_at(self, position: int) -> bytes | None:
        """Return the chain hash of the commit that ended at an archived position; None if there is no such commit."""
        for segment in self.segments:
            if segment.last == position:
                return segment.chain_hash
        for file, place in self.places(position, position):
            chain_hash = place.chain_hash
            for commit in file.commits(place):
                chain_hash = chain.next_hash(chain_hash, commit.first, commit.last, commit.leaves)
                if commit.last == position:
                    return chain_hash
        return None

    def drop_cache(self) -> None:
        """Free the decoded blocks, 2 MiB each. Most engines need none for days."""
        with self._lock:
            self._blocks.clear()

    def _rows(self, file: SegmentFile, place: BlockPlace) -> list[Row]:
        key = (file.path.name, place.first)
        with self._lock:
            rows = self._blocks.get(key)
            if rows is not None:
                self._blocks.move_to_end(key)
                return rows
        rows = [row for commit in file.commits(place, skip_leaves=True) for row in commit.rows]
        with self._lock:
            self._blocks[key] = rows
            while len(self._blocks) > BLOCKS_CACHED:
                self._blocks.popitem(last=False)
        return rows


def digest_of(path: Path) -> bytes:
    """Return the SHA-256 of a file. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
