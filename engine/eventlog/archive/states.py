"""State snapshots of segments: the states of all live streams at the end of a segment.

A fold can start there instead of at position 1. A snapshot can be deleted: it is derived, as views.db is. It is used
only if the log recorded its hash, and for each aggregate only if the same code made its states. Otherwise the states
are folded from the previous snapshot.

Does not know: what states mean.
"""

import contextlib
import hashlib
import os
from collections.abc import Iterable, Mapping, Sequence
from compression import zstd
from pathlib import Path

import msgspec

from engine.aggregates.decider import Decider, Event
from engine.eventlog.archive.segment import Row, compressed
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.eventlog.codec import EventCodec, UnknownEventError
from engine.eventlog.fingerprint import fingerprint_of

NEWEST_KEPT = 4
EVERY_KEPT = 4
"""The newest NEWEST_KEPT segments keep their snapshots; of the older ones, every fourth does."""


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a `.states` file.

    Attributes:
        fingerprints: The fingerprints of the code that made the states, by aggregate.
        states: Encoded states, by aggregate and key.
    """

    position: int
    chain_hash: bytes = msgspec.field(name="seal")
    fingerprints: dict[str, str]
    states: dict[str, dict[str, msgspec.Raw]]


class AggregateSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a snapshot for one aggregate: encoded states by key, in the order in which their streams began."""

    position: int
    states: Mapping[str, msgspec.Raw]


class LiveStates:
    """Folds the live streams of some aggregates.

    Attributes:
        states: The states by stream, in the order in which the streams of an aggregate began.
        since: The position up to which each aggregate was restored from a snapshot.
    """

    def __init__(self, deciders: Iterable[Decider[object]]) -> None:
        self.deciders = {decider.name: decider for decider in deciders}
        self.codec = EventCodec(event for decider in self.deciders.values() for event in decider.events)
        self.position = 0
        self.states: dict[str, object] = {}
        self.since = dict.fromkeys(self.deciders, 0)

    def use(self, kind: str, snapshot: AggregateSnapshot) -> None:
        """Start from a snapshot's states of one aggregate. Raises msgspec.MsgspecError."""
        decoder = msgspec.msgpack.Decoder(type(self.deciders[kind].initial("")))
        self.states.update({f"{kind}:{key}": decoder.decode(state) for key, state in snapshot.states.items()})
        self.since[kind] = snapshot.position

    def fold(self, rows: Iterable[Row]) -> None:
        """Fold more rows. Events that this version does not know are skipped. Raises LogError for damage."""
        for position, stream, _, topic, state in rows:
            self.position = position
            if self.since.get(stream.partition(":")[0], position) < position:
                with contextlib.suppress(UnknownEventError):
                    self.take(stream, self.codec.decode(topic, state)[2])

    def take(self, stream: str, event: Event) -> None:
        kind, _, key = stream.partition(":")
        decider = self.deciders.get(kind)
        if decider is None:
            return
        before = self.states.get(stream)
        after = decider.evolve(decider.initial(key) if before is None else before, event)
        if decider.terminal(after):
            self.states.pop(stream, None)
        else:
            self.states[stream] = after


def live_states_at(archive: Archive, deciders: Sequence[Decider[object]], position: int) -> LiveStates:
    """Return the live states of some aggregates at a position, at most the end of the archive. Blocking.

    Raises:
        LogError: A segment is damaged.
    """
    live_states = LiveStates(deciders)
    for kind, snapshot in snapshots_before(archive, deciders, position).items():
        with contextlib.suppress(msgspec.MsgspecError):
            live_states.use(kind, snapshot)
    live_states.fold(archive.rows(min(live_states.since.values(), default=0) + 1, position))
    live_states.position = min(position, archive.floor)
    return live_states


def snapshots_before(
    archive: Archive, deciders: Sequence[Decider[object]], position: int
) -> dict[str, AggregateSnapshot]:
    """Return the newest valid snapshot of each aggregate at or before a position. Blocking."""
    fingerprints = {decider.name: fingerprint_of(decider) for decider in deciders}
    snapshots: dict[str, AggregateSnapshot] = {}
    for segment in reversed(archive.segments):
        if len(snapshots) == len(fingerprints):
            break
        snapshot = read(archive, segment) if segment.last <= position else None
        if snapshot is not None:
            for kind in fingerprints.keys() - snapshots.keys():
                if snapshot.fingerprints.get(kind) == fingerprints[kind]:
                    snapshots[kind] = AggregateSnapshot(position=segment.last, states=snapshot.states.get(kind, {}))
    return snapshots


def outdated(archive: Archive, deciders: Sequence[Decider[object]]) -> bool:
    """Return whether the newest segment lacks a snapshot from this code, so that reading the past is slow. Blocking."""
    if not archive.segments:
        return False
    snapshots = snapshots_before(archive, deciders, archive.floor)
    return any(
        decider.name not in snapshots or snapshots[decider.name].position < archive.floor for decider in deciders
    )


def save(
    live_states: LiveStates, segment: SegmentEntry, folder: Path, deciders: Sequence[Decider[object]]
) -> SegmentEntry:
    """Write the snapshot of a segment's end, and return the segment with the snapshot's hash.

    The file need not be durable, because it can be made again.
    """
    states: dict[str, dict[str, object]] = {}
    for stream, state in live_states.states.items():
        kind, _, key = stream.partition(":")
        states.setdefault(kind, {})[key] = state
    encode = msgspec.msgpack.encode
    document = {
        "position": segment.last,
        "seal": segment.chain_hash,
        "fingerprints": {decider.name: fingerprint_of(decider) for decider in deciders},
        "states": states,
    }
    data = compressed(encode(document), level=9)
    updated = msgspec.structs.replace(segment, states=hashlib.sha256(data).digest())
    temporary = folder / f"{updated.states_name}.new"
    temporary.write_bytes(data)
    os.replace(temporary, folder / updated.states_name)
    return updated


def superfluous(segments: Sequence[SegmentEntry]) -> list[SegmentEntry]:
    """Return the segments whose snapshots can be deleted."""
    old = segments[:-NEWEST_KEPT]
    return [segment for index, segment in enumerate(old) if (index + 1) % EVERY_KEPT]


def read(archive: Archive, segment: SegmentEntry) -> Snapshot | None:
    """Return a segment's snapshot, or None if there is none with the recorded hash. Blocking."""
    try:
        packed = (archive.folder / segment.states_name).read_bytes()
        if not archive.recorded or hashlib.sha256(packed).digest() != segment.states:
            return None
        snapshot = msgspec.msgpack.decode(zstd.decompress(packed), type=Snapshot)
    except OSError, ValueError, zstd.ZstdError, msgspec.MsgspecError:
        return None
    return snapshot if (snapshot.position, snapshot.chain_hash) == (segment.last, segment.chain_hash) else None
