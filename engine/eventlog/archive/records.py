"""The events with which the log records changes of its archive. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from engine.aggregates.system.segment import RecordSegment, SegmentChange
from engine.eventlog.archive.store import SegmentEntry, manifest_hash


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
