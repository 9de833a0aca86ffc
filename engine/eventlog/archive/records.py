"""The events with which the log records changes of its archive. Pure."""

from collections.abc import Iterable, Sequence

from engine.aggregates.system.segment import RecordSegment, SegmentChange
from engine.eventlog.archive.store import SegmentEntry, manifest_hash


def _merged(current: Sequence[SegmentEntry], new: Iterable[SegmentEntry]) -> list[SegmentEntry]:
    """Return the manifest with new segments, which follow the others or replace one with the same first position."""
    by_first = {segment.first: segment for segment in current}
    by_first.update({segment.first: segment for segment in new})
    return [by_first[first] for first in sorted(by_first)]


def records(current: Sequence[SegmentEntry], new: Sequence[SegmentEntry], *, recorded: bool) -> list[RecordSegment]:
    """Return the commands that record a change of the manifest.

    Args:
        current: The manifest before the change.
        new: The segments that are added or replaced.
        recorded: Whether the log has a record of the current manifest. If not, its segments are recorded as found.
    """
    manifest = manifest_hash(_merged(current, new))
    by_first = {segment.first: segment for segment in current}
    unrecorded = (
        [] if recorded else [segment for segment in current if _removed_count(segment) or segment is current[-1]]
    )
    changes = [(segment, SegmentChange.FOUND, _removed_count(segment)) for segment in unrecorded]
    for segment in new:
        old = by_first.get(segment.first)
        if old is None:
            changes.append((segment, SegmentChange.SEALED, 0))
        elif old.events != segment.events or old.thinned != segment.thinned:
            changes.append((segment, SegmentChange.THINNED, old.events - segment.events))
        elif old != segment:
            changes.append((segment, SegmentChange.RESTATED, 0))
    return [
        RecordSegment(first=segment.first, last=segment.last, change=change, removed=removed, manifest=manifest)
        for segment, change, removed in changes
    ]


def _removed_count(segment: SegmentEntry) -> int:
    return segment.last - segment.first + 1 - segment.events
