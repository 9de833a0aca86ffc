"""Checks whether the log explains the events that are missing from the archive.

Retention removes events from old segments but keeps their hashes, so the hash chain stays valid no matter who removed
them. What tells retention from tampering is the event that the engine appends for each removal
(engine/aggregates/system/segment.py). If that event precedes a signed head (signed_heads.py), it provably existed when
the head was signed. A later one could be forged, like everything after that head, so it is reported without a verdict.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from engine.aggregates.system.segment import SegmentChange, SegmentRecorded
from engine.eventlog.archive.segment import Row
from engine.eventlog.archive.store import RECORD_CODEC, SegmentEntry, manifest_hash
from engine.eventlog.codec import LogError

Find = Callable[[int, str, str], None]
Note = Callable[[str], None]


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A log event that describes a file of the archive (a segment). `first` is the segment's first position."""

    position: int
    first: int
    event: SegmentRecorded


def read(rows: Iterable[Row]) -> tuple[Record, ...]:
    """Decode the `SegmentRecorded` events, which describe the archive's files, from stored rows.

    Unreadable rows are skipped.
    """
    parsed = []
    for position, stream, _, topic, state in rows:
        try:
            event = RECORD_CODEC.decode(topic, state)[2]
            first = int(stream.partition(":")[2])
        except LogError, ValueError:
            continue
        if isinstance(event, SegmentRecorded):
            parsed.append(Record(position=position, first=first, event=event))
    return tuple(parsed)


def check(
    segments: Sequence[SegmentEntry],
    missing: Mapping[int, int],
    recorded: Sequence[Record],
    heads: Iterable[int],
    find: Find,
    note: Note,
) -> None:
    """Check that the archive's files (segments), and the events missing from them, match what the log has recorded.

    Args:
        segments: The list of the archive's segments.
        missing: The number of missing events, by the first position of each readable segment.
        recorded: The log's events about segments, in order.
        heads: The positions at which the user has saved the log's hash elsewhere, as with `replay head`.
        find: Is called with the position, kind and message of each problem.
        note: Is called with a message for each thing that cannot be proven.
    """
    if not segments:
        return
    heads = sorted(heads)
    if not recorded:
        _check_unrecorded(missing, heads, find, note)
        return
    if recorded[-1].event.manifest != manifest_hash(segments):
        find(
            segments[0].first,
            "manifest",
            f"the list of segments is not the one that the log recorded at @{recorded[-1].position}",
        )
    _check_found(recorded, find)
    _check_counts(segments, missing, recorded, find)
    _compare_heads(recorded, heads, find, note)


def check_complete(missing: Mapping[int, int], find: Find) -> None:
    """Report any event that is missing from the archive of a swarm's log. A swarm never deletes old events."""
    for first, count in missing.items():
        if count:
            find(first, "removed", f"{count} events of this segment are missing, and a swarm's log keeps all events")


def _check_unrecorded(missing: Mapping[int, int], heads: Sequence[int], find: Find, note: Note) -> None:
    """Check a log that has an archive, but no event about it."""
    note("the log has no record of its segments: the engine creates one at its next start")
    for first, count in missing.items():
        if not count:
            continue
        message = (
            f"{count} events of the segment that begins at @{first} are missing, and no record says that retention"
        )
        if heads and heads[-1] >= first:
            find(first, "removed", f"{message} has removed them: the head only proves that they were there")
        else:
            note(f"{message} has removed them; their hashes are there, so all others are proven")


def _check_found(recorded: Sequence[Record], find: Find) -> None:
    # An archive is registered once, by the first engine that keeps records.
    previous_manifest = recorded[0].event.manifest
    for record in recorded:
        if record.event.change is SegmentChange.FOUND and record.event.manifest != previous_manifest:
            find(
                record.position, "manifest", "the engine found segments here that differ from the ones it had recorded"
            )
        previous_manifest = record.event.manifest


def _check_counts(
    segments: Sequence[SegmentEntry], missing: Mapping[int, int], recorded: Sequence[Record], find: Find
) -> None:
    removed: dict[int, int] = {}
    for record in recorded:
        removed[record.first] = removed.get(record.first, 0) + record.event.removed
    for segment in segments:
        missing_count = missing.get(segment.first)
        recorded_count = removed.get(segment.first, 0)
        if missing_count is not None and missing_count != recorded_count:
            find(
                segment.first,
                "removed",
                f"{missing_count} events are missing from here to @{segment.last},"
                f" and the log records the removal of {recorded_count}",
            )


def _compare_heads(recorded: Sequence[Record], heads: Sequence[int], find: Find, note: Note) -> None:
    """Report what was removed after the newest head that covers it."""
    for record in recorded:
        event = record.event
        covered = [head for head in heads if head >= record.first]
        if not event.removed or not covered or covered[-1] >= record.position:
            continue
        subject = f"{event.removed} events between @{record.first} and @{event.last}"
        if event.change is SegmentChange.FOUND:
            find(
                record.first,
                "removed",
                f"{subject} were missing when the log began to record removals, at @{record.position}: the head at"
                f" @{covered[-1]} only proves that they were there",
            )
        else:
            note(
                f"{subject} were removed by retention, as recorded at @{record.position}: the head at @{covered[-1]} is"
                " older, and proves that they were there, not who removed them"
            )
