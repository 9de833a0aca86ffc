"""Records every change of the archive, which holds the log's older events in files called segments.

Each segment has one event stream, whose key is the position of the segment's first event.

The archive's manifest lists all segments. A change of the manifest is committed together with its event, and the event
has a hash of the whole manifest. So the newest event authenticates every file of the archive, and nothing can disappear
from the archive without an event.
"""

import enum
from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event

KIND = "segment"


class SegmentChange(enum.Enum):
    """What happened to a segment, which is one file of archived events.

    Attributes:
        SEALED: It was written.
        THINNED: Events with low retention were removed from it.
        RESTATED: Only its state snapshot was written again.
        FOUND: The engine found it at its start, but the log did not record it in that form.
    """

    SEALED = "sealed"
    THINNED = "thinned"
    RESTATED = "restated"
    FOUND = "found"


class RecordSegment(Command, frozen=True, kw_only=True):
    """Record a change of the archive file (segment) that holds the events at the positions `first` to `last`.

    Attributes:
        removed: How many events this change removed. For `FOUND`, how many were missing.
        manifest: The SHA-256 of the list of segments after the change, in hexadecimal.
    """

    first: int
    last: int
    change: SegmentChange
    removed: int
    manifest: str

    @property
    @override
    def key(self) -> str:
        return str(self.first)


class SegmentRecorded(Event, frozen=True, kw_only=True):
    """A file of archived events (a segment) was written or changed. `RecordSegment` explains the fields."""

    NAME: ClassVar[str] = "segment.recorded"
    last: int
    change: SegmentChange
    manifest: str
    removed: int = 0


class SegmentState(msgspec.Struct, frozen=True, kw_only=True):
    """One file of archived events. `removed` counts the events that have been removed from it so far."""

    first: str
    removed: int = 0


def evolve(state: SegmentState, event: SegmentRecorded) -> SegmentState:
    return SegmentState(first=state.first, removed=state.removed + event.removed)


def decide(_state: SegmentState, command: RecordSegment) -> tuple[Event, ...]:
    return (
        SegmentRecorded(last=command.last, change=command.change, manifest=command.manifest, removed=command.removed),
    )


DECIDER: Decider[SegmentState] = Decider(
    name=KIND,
    initial=lambda key: SegmentState(first=key),
    decide=decide,
    evolve=evolve,
    # No part reads a segment's state. Declared terminal, it is not kept in memory or snapshots, where it would grow.
    terminal=lambda _state: True,
    commands=(RecordSegment,),
    events=(SegmentRecorded,),
)
