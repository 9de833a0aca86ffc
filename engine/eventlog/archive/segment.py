"""The file format of one segment: whole commits, compressed, with the hashes that prove them.

    magic | block ... | index | trailer

A block is a zstd frame with columns of about 4,096 events. An event that retention removed is represented by its leaf,
so that all chain hashes can still be computed. The leaves of the other events are computed from their bytes. Their
first four bytes (the *mark*) are stored to identify a damaged event. The index has the offset, positions, times and
streams of each block, and the chain hash before it. The trailer has the offset of the index, and the magic again.

Does not know: which segments exist (store.py), what may be removed (retention.py), what an event means.
"""

import contextlib
import itertools
import struct
from collections.abc import Iterable, Iterator, Sequence
from compression import zstd
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import msgspec

from engine.eventlog import chain
from engine.eventlog.codec import LogError

MAGIC = b"ISHSEG1\n"
BLOCK_EVENTS = 4096
BLOCK_BYTES = 4 << 20
MARK_BYTES = 4
ROW_BYTES = 256
"""The memory of a decoded row besides its event."""
LEVEL = 12
"""zstd's level. On a log of containers, level 12 takes four times as long as level 3 and saves a third of the size."""

_TRAILER = struct.Struct(">QI8s")
_DAMAGE_ERRORS = (OSError, ValueError, IndexError, OverflowError, RecursionError, struct.error, msgspec.MsgspecError)
"""What reading a damaged or forged file can raise."""

Row = tuple[int, str, int, str, bytes]
"""(position, stream, version, topic, state)"""


class SegmentError(LogError):
    """The file is not the expected segment."""


class Commit(NamedTuple):
    """The events that were appended in one transaction, at positions `first` to `last`.

    Attributes:
        rows: The events that still exist, in order.
        leaves: The concatenated leaf hashes of all its events, including removed ones.
    """

    first: int
    last: int
    rows: Sequence[Row]
    leaves: bytes


class Proof(NamedTuple):
    """The data to verify a block, without its rows.

    Attributes:
        events: The number of events that still exist.
        commits: (first, last, leaves) of each commit, in order.
        records: The rows of one requested aggregate.
    """

    events: int
    commits: Sequence[tuple[int, int, bytes]]
    records: Sequence[Row]


class BlockPlace(msgspec.Struct, frozen=True, array_like=True):
    """The index entry of a block: its location in the file, and a summary of its events.

    Attributes:
        chain_hash: The log's chain hash before the block.
        streams: The sorted CRC-32s of its streams' names, four big-endian bytes each.
    """

    offset: int
    length: int
    first: int
    last: int
    events: int
    first_ns: int
    last_ns: int
    chain_hash: bytes
    streams: bytes


class Index(msgspec.Struct, frozen=True, array_like=True):
    """The index of a segment.

    Attributes:
        events: The number of events that still exist.
        chain_hash: The log's chain hash after the segment.
    """

    first: int
    last: int
    events: int
    chain_hash: bytes
    blocks: tuple[BlockPlace, ...]


class _Columns(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a block.

    Attributes:
        sizes: The number of events of each commit.
        present: The positions of the existing events, each as the difference from the previous one.
        streams: Indexes into `stream_names`.
        topics: Indexes into `topic_names`.
        leaves: The leaves of the removed events, in order.
        marks: The first bytes of the other events' leaves.
    """

    first: int
    sizes: tuple[int, ...]
    present: tuple[int, ...]
    stream_names: tuple[str, ...]
    streams: tuple[int, ...]
    versions: tuple[int, ...]
    topic_names: tuple[str, ...]
    topics: tuple[int, ...]
    lengths: tuple[int, ...]
    states: bytes
    leaves: bytes
    marks: bytes


class _Names(msgspec.Struct, frozen=True, array_like=True):
    """The first columns of `_Columns`. The others are not decoded."""

    first: int
    sizes: msgspec.Raw
    present: msgspec.Raw
    stream_names: tuple[str, ...]


def encode(commits: Iterable[Commit], chain_hash: bytes) -> tuple[bytes, Index]:
    """Return the bytes of a segment file, and its index.

    Args:
        commits: Consecutive commits; at least one.
        chain_hash: The log's chain hash before them.
    """
    parts = [MAGIC]
    places = []
    offset = len(MAGIC)
    for group in _blocks(commits):
        data = compressed(msgspec.msgpack.encode(_columns(group)))
        places.append(_place(group, offset, len(data), chain_hash))
        for commit in group:
            chain_hash = chain.next_hash(chain_hash, commit.first, commit.last, commit.leaves)
        parts.append(data)
        offset += len(data)
    events = sum(place.events for place in places)
    index = Index(
        first=places[0].first, last=places[-1].last, events=events, chain_hash=chain_hash, blocks=tuple(places)
    )
    packed = compressed(msgspec.msgpack.encode(index))
    parts += [packed, _TRAILER.pack(offset, len(packed), MAGIC)]
    return b"".join(parts), index


class SegmentFile:
    """A segment that is opened for reading.

    Its methods block, are thread-safe, and raise SegmentError for damage.

    Args:
        bytes_max: The limit for one decompressed block of a file from another machine; 0 for none.
    """

    def __init__(self, path: Path, bytes_max: int = 0) -> None:
        self.path = path
        self._bytes_max = bytes_max
        try:
            with path.open("rb") as file:
                file.seek(-_TRAILER.size, 2)
                offset, length, magic = _TRAILER.unpack(file.read(_TRAILER.size))
                if magic != MAGIC:
                    raise SegmentError(f"{path} does not end with a valid segment trailer")
                file.seek(offset)
                self.index = msgspec.msgpack.decode(_decompressed(file.read(length), path, bytes_max), type=Index)
        except _DAMAGE_ERRORS as error:
            raise SegmentError(f"{path} cannot be read: {error}") from error

    def commits(self, place: BlockPlace, *, skip_leaves: bool = False) -> list[Commit]:
        """Return the commits of a block, in order. `skip_leaves` saves the hashing if only rows are needed."""
        with self._columns(place) as columns:
            if self._bytes_max:
                _check_sizes(columns, self._bytes_max)
            return list(_commits(columns, skip_leaves))

    def proof(self, place: BlockPlace, kind: str) -> Proof:
        """Return the data to verify a block, with the rows of one aggregate only."""
        prefix = f"{kind}:"
        with self._columns(place) as columns:
            _check_place(place, columns)
            has_kind = any(name.startswith(prefix) for name in columns.stream_names)
            records = [row for row in _rows(columns) if row[1].startswith(prefix)] if has_kind else []
            return Proof(len(columns.present), _spans_with_leaves(columns), records)

    def suspects(self, place: BlockPlace) -> list[int]:
        """Return the positions whose bytes do not match their marks."""
        with self._columns(place) as columns:
            return self._mark_mismatches(columns)

    def streams(self, place: BlockPlace) -> tuple[str, ...]:
        """Return the names of the streams that have events in a block. Much quicker than its rows."""
        with self._decoded(place, _Names) as names:
            return names.stream_names

    def last_versions(self, place: BlockPlace) -> dict[str, int]:
        """Return the version of the last event of each stream in a block. Much quicker than its rows."""
        with self._columns(place) as columns:
            return dict(zip(map(columns.stream_names.__getitem__, columns.streams), columns.versions, strict=True))

    def rows_of(self, place: BlockPlace, stream: str) -> list[Row]:
        """Return the rows of one stream in a block, in order. Much quicker than all its rows."""
        with self._columns(place) as columns:
            if stream not in columns.stream_names:
                return []
            number = columns.stream_names.index(stream)
            positions = list(itertools.accumulate(columns.present, initial=columns.first - 1))
            starts = list(itertools.accumulate(columns.lengths, initial=0))
            return [
                (
                    positions[index + 1],
                    stream,
                    columns.versions[index],
                    columns.topic_names[columns.topics[index]],
                    columns.states[starts[index] : starts[index + 1]],
                )
                for index, stream_number in enumerate(columns.streams)
                if stream_number == number
            ]

    def _columns(self, place: BlockPlace) -> AbstractContextManager[_Columns]:
        return self._decoded(place, _Columns)

    @contextlib.contextmanager
    def _decoded[T](self, place: BlockPlace, kind: type[T]) -> Iterator[T]:
        """Yield a block's columns. All errors, also those while the columns are used, become SegmentError."""
        try:
            with self.path.open("rb") as file:
                file.seek(place.offset)
                data = _decompressed(file.read(place.length), self.path, self._bytes_max)
            yield msgspec.msgpack.decode(data, type=kind)
        except _DAMAGE_ERRORS as error:
            raise SegmentError(f"{self.path}: positions {place.first} to {place.last}: {error}") from error

    @staticmethod
    def _mark_mismatches(columns: _Columns) -> list[int]:
        marks = [columns.marks[start : start + MARK_BYTES] for start in range(0, len(columns.marks), MARK_BYTES)]
        rows = [row for commit in _commits(columns, skip_leaves=True) for row in commit.rows]
        return [row[0] for row, mark in zip(rows, marks, strict=True) if leaf_of(row)[:MARK_BYTES] != mark]


def leaf_of(row: Row) -> bytes:
    _, stream, version, topic, state = row
    return chain.leaf(stream.encode(), version, topic.encode(), state)


def has_stream(place: BlockPlace, stream: str) -> bool:
    """Whether a block may have events of a stream. About one hash in a million gives a false yes."""
    return _hash(stream).to_bytes(4, "big") in place.streams


def time_of(state: bytes) -> int:
    """Return when an event was recorded: the first field of its stored form."""
    return int(msgspec.msgpack.decode(state, type=tuple[int, msgspec.Raw, msgspec.Raw, msgspec.Raw, msgspec.Raw])[0])


def _blocks(commits: Iterable[Commit]) -> Iterator[list[Commit]]:
    group: list[Commit] = []
    size = 0
    for commit in commits:
        group.append(commit)
        size += sum(len(row[4]) for row in commit.rows)
        if commit.last - group[0].first + 1 >= BLOCK_EVENTS or size >= BLOCK_BYTES:
            yield group
            group = []
            size = 0
    if group:
        yield group


def _columns(group: Sequence[Commit]) -> _Columns:
    rows = [row for commit in group for row in commit.rows]
    stream_names = {name: index for index, name in enumerate(dict.fromkeys(row[1] for row in rows))}
    topic_names = {name: index for index, name in enumerate(dict.fromkeys(row[3] for row in rows))}
    present = {row[0] for row in rows}
    leaves = {
        position: leaf
        for commit in group
        for position, leaf in enumerate(chain.split_leaves(commit.leaves), commit.first)
    }
    previous_positions = [group[0].first - 1, *(row[0] for row in rows)]
    return _Columns(
        first=group[0].first,
        sizes=tuple(commit.last - commit.first + 1 for commit in group),
        present=tuple(row[0] - previous for row, previous in zip(rows, previous_positions, strict=False)),
        stream_names=tuple(stream_names),
        streams=tuple(stream_names[row[1]] for row in rows),
        versions=tuple(row[2] for row in rows),
        topic_names=tuple(topic_names),
        topics=tuple(topic_names[row[3]] for row in rows),
        lengths=tuple(len(row[4]) for row in rows),
        states=b"".join(row[4] for row in rows),
        leaves=b"".join(leaf for position, leaf in leaves.items() if position not in present),
        marks=b"".join(leaves[row[0]][:MARK_BYTES] for row in rows),
    )


def _place(group: Sequence[Commit], offset: int, length: int, chain_hash: bytes) -> BlockPlace:
    rows = [row for commit in group for row in commit.rows]
    times = [time_of(rows[0][4]), time_of(rows[-1][4])] if rows else [0, 0]
    hashes = sorted({_hash(row[1]) for row in rows})
    return BlockPlace(
        offset=offset,
        length=length,
        first=group[0].first,
        last=group[-1].last,
        events=len(rows),
        first_ns=times[0],
        last_ns=times[1],
        chain_hash=chain_hash,
        streams=b"".join(value.to_bytes(4, "big") for value in hashes),
    )


def _check_sizes(columns: _Columns, bytes_max: int) -> None:
    """Check that the rows of a foreign block take little more memory than the block."""
    if min(columns.lengths, default=0) < 0 or sum(columns.lengths) != len(columns.states):
        raise ValueError("the lengths of the events do not match their data")
    if max(len(columns.lengths), len(columns.sizes)) * ROW_BYTES > bytes_max or min(columns.sizes, default=1) < 1:
        raise ValueError("the block has too many events, or empty commits")


def _check_place(place: BlockPlace, columns: _Columns) -> None:
    """Check that the index describes the block, because searches by stream or time use only the index."""
    streams = b"".join(value.to_bytes(4, "big") for value in sorted({_hash(name) for name in columns.stream_names}))
    times = [0, 0]
    if columns.lengths:
        end = len(columns.states)
        times = [time_of(columns.states[: columns.lengths[0]]), time_of(columns.states[end - columns.lengths[-1] :])]
    span = (columns.first, columns.first + sum(columns.sizes) - 1)
    if (place.first, place.last, place.events) != (*span, len(columns.present)) or place.streams != streams:
        raise ValueError("the index does not match the block's content")
    if [place.first_ns, place.last_ns] != times:
        raise ValueError("the index does not match the times of the block's events")


def _commits(columns: _Columns, skip_leaves: bool) -> Iterator[Commit]:
    rows = _rows(columns)
    spans = _spans_with_leaves(columns) if not skip_leaves else [(first, last, b"") for first, last in _spans(columns)]
    end = 0
    for first, last, leaves in spans:
        start = end
        while end < len(rows) and rows[end][0] <= last:
            end += 1
        yield Commit(first, last, rows[start:end], leaves)


def _spans(columns: _Columns) -> list[tuple[int, int]]:
    ends = list(itertools.accumulate(columns.sizes, initial=columns.first - 1))
    return [(before + 1, last) for before, last in itertools.pairwise(ends)]


def _spans_with_leaves(columns: _Columns) -> list[tuple[int, int, bytes]]:
    """Return the positions and leaves of each commit."""
    leaves = _leaves(columns)
    if len(leaves) != sum(columns.sizes):
        raise ValueError("events are missing")
    offset = columns.first
    return [(first, last, b"".join(leaves[first - offset : last + 1 - offset])) for first, last in _spans(columns)]


def _leaves(columns: _Columns) -> list[bytes]:
    """Return the leaves of all positions in order, including removed events.

    Builds no rows, so that a verification spends most of its time on hashing.
    """
    streams = [name.encode() for name in columns.stream_names]
    topics = [name.encode() for name in columns.topic_names]
    removed_leaves = chain.split_leaves(columns.leaves)
    consumed = 0
    states = columns.states
    start = 0
    leaves: list[bytes] = []
    columns_of_rows = zip(
        columns.present, columns.streams, columns.versions, columns.topics, columns.lengths, strict=True
    )
    for distance, stream, version, topic, length in columns_of_rows:
        if distance > 1:
            leaves += removed_leaves[consumed : consumed + distance - 1]
            consumed += distance - 1
        leaves.append(chain.leaf(streams[stream], version, topics[topic], states[start : start + length]))
        start += length
    return [*leaves, *removed_leaves[consumed:]]


def _rows(columns: _Columns) -> list[Row]:
    rows: list[Row] = []
    position = columns.first - 1
    start = 0
    names = columns.stream_names
    topics = columns.topic_names
    states = columns.states
    columns_of_rows = zip(
        columns.present, columns.streams, columns.versions, columns.topics, columns.lengths, strict=True
    )
    for distance, stream, version, topic, length in columns_of_rows:
        position += distance
        rows.append((position, names[stream], version, topics[topic], states[start : start + length]))
        start += length
    return rows


def _hash(stream: str) -> int:
    return crc32(stream.encode())


def compressed(data: bytes, level: int = LEVEL) -> bytes:
    """Return one frame of zstd, with a checksum."""
    parameter = zstd.CompressionParameter
    return zstd.compress(data, options={parameter.compression_level: level, parameter.checksum_flag: 1})


def _decompressed(data: bytes, path: Path, bytes_max: int = 0) -> bytes:
    decompressor = zstd.ZstdDecompressor()
    try:
        content = decompressor.decompress(data, bytes_max + 1 if bytes_max else -1)
    except zstd.ZstdError as error:
        raise SegmentError(f"{path}: {error}") from error
    if 0 < bytes_max < len(content):
        raise SegmentError(f"{path}: a block has more than {bytes_max} bytes")
    if not decompressor.eof:
        raise SegmentError(f"{path}: a block is incomplete")
    return content
