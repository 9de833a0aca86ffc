"""Segments of the archive: one stream for each, by its first position, with every change of the segment.

The event and the change of the archive's manifest are committed together. Each event has a hash of the whole manifest,
so the newest event authenticates the list of segments, and through it every file of the archive. Nothing can disappear
from the archive without an event.
"""

from __future__ import annotations

import enum
from typing import ClassVar

import msgspec

from engine.aggregates.decider import Command, Decider, Event

KIND = "segment"


class SegmentChange(enum.Enum):
    """What happened to a segment.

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
    """Record a change of the segment with the positions `first` to `last`.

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
    def key(self) -> str:
        return str(self.first)


class SegmentRecorded(Event, frozen=True, kw_only=True):
    """Fields as in RecordSegment."""

    NAME: ClassVar[str] = "segment.recorded"
    last: int
    change: SegmentChange
    manifest: str
    removed: int = 0


class SegmentState(msgspec.Struct, frozen=True, kw_only=True):
    """One segment, and how many events all its changes have removed."""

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
