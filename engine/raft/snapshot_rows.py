"""How a snapshot stands in the log's file. The engine writes it (storage.py), and `replay` when it cuts a backup."""

import sqlite3
from collections.abc import Sequence

import msgspec

from engine.eventlog.archive import store
from engine.eventlog.archive.store import SegmentEntry
from engine.raft.core.messages import Snapshot

POSITION_BYTES = 8


def head_of(segment: SegmentEntry) -> bytes:
    """Return the data of the snapshot at the end of a segment."""
    return segment.last.to_bytes(POSITION_BYTES, "big") + segment.chain_hash


def decode_head(snapshot: Snapshot) -> tuple[int, bytes]:
    """Return the position and the chain hash at the end of a snapshot."""
    return int.from_bytes(snapshot.data[:POSITION_BYTES], "big"), snapshot.data[POSITION_BYTES:]


def save(cursor: sqlite3.Cursor, snapshot: Snapshot, segments: Sequence[SegmentEntry]) -> None:
    """Add segments to the manifest, with the snapshot at their end."""
    cursor.executemany(store.INSERT, [segment.row() for segment in segments])
    cursor.execute("REPLACE INTO raft_snapshot VALUES (1, ?)", (msgspec.msgpack.encode(snapshot),))


def replace_log(cursor: sqlite3.Cursor, snapshot: Snapshot, segments: Sequence[SegmentEntry]) -> None:
    """Like `save`, and make the snapshot's entry the only one."""
    cursor.execute("DELETE FROM stored_events")
    cursor.execute("DELETE FROM chain")
    cursor.execute("DELETE FROM entries")
    cursor.execute("INSERT INTO entries VALUES (?,?,?,NULL)", (snapshot.index, snapshot.term, decode_head(snapshot)[0]))
    save(cursor, snapshot, segments)
