"""The events with which the log records changes of its archive, and the check that a manifest is the recorded one.

Pure, except `newest`, which reads one row. Does not know: files, commits.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from engine.aggregates.system import segment
from engine.aggregates.system.segment import RecordSegment, SegmentChange, SegmentRecorded
from engine.eventlog.codec import EventCodec, LogError

if TYPE_CHECKING:
    from engine.eventlog.archive.store import SegmentEntry

CODEC = EventCodec(segment.DECIDER.events)

# "+rowid" makes SQLite use the index of streams, whose range is short, instead of scanning the whole table backwards.
_NEWEST = (
    "SELECT CAST(topic AS BLOB), state FROM stored_events WHERE originator_id>='segment:' AND originator_id<'segment;'"
    " ORDER BY +rowid DESC LIMIT 1"
)


def manifest_hash(segments: Iterable[SegmentEntry]) -> str:
    """Return the hash over all fields of all segments, in order, as hexadecimal."""
    return hashlib.sha256(msgspec.msgpack.encode([msgspec.structs.astuple(each) for each in segments])).hexdigest()


def newest(connection: sqlite3.Connection) -> str | None:
    """Return the last recorded hash of the manifest; None if the log has none, or if the record is unreadable. The
    newest record is never in the archive, because archiving it writes a newer one. Raises sqlite3.Error."""
    row = connection.execute(_NEWEST).fetchone()
    try:
        event = CODEC.decode(row[0].decode(), row[1])[2] if row is not None else None
    except (LogError, UnicodeDecodeError, TypeError, AttributeError):
        return None
    return event.manifest if isinstance(event, SegmentRecorded) else None


def changed(known: Sequence[SegmentEntry], new: Iterable[SegmentEntry]) -> list[SegmentEntry]:
    """Return the manifest with new segments, which are added at its end or replace those with the same first
    position."""
    after = {each.first: each for each in known}
    after.update({each.first: each for each in new})
    return [after[first] for first in sorted(after)]


def records(known: Sequence[SegmentEntry], new: Sequence[SegmentEntry], *, recorded: bool) -> list[RecordSegment]:
    """Return the commands that record a change of the manifest. recorded: whether the log has a record of the known
    manifest; if not, its segments are recorded as found."""
    manifest = manifest_hash(changed(known, new))
    before = {each.first: each for each in known}
    found = [] if recorded else [each for each in known if _missing(each) or each is known[-1]]
    wanted = [(each, SegmentChange.FOUND, _missing(each)) for each in found]
    for each in new:
        old = before.get(each.first)
        if old is None:
            wanted.append((each, SegmentChange.SEALED, 0))
        elif old.events != each.events or old.thinned != each.thinned:
            wanted.append((each, SegmentChange.THINNED, old.events - each.events))
        elif old != each:
            wanted.append((each, SegmentChange.RESTATED, 0))
    return [
        RecordSegment(first=each.first, last=each.last, change=change, removed=removed, manifest=manifest)
        for each, change, removed in wanted
    ]


def _missing(each: SegmentEntry) -> int:
    return each.last - each.first + 1 - each.events
