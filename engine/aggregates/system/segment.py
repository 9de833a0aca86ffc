"""Segments of the archive: one stream for each, by its first position, with every change of the segment.

The event and the change of the archive's manifest are committed together. Each event has a hash of the whole manifest,
so the newest event authenticates the list of segments, and through it every file of the archive. Nothing can disappear
from the archive without an event. Small aggregate in one module.
"""

from __future__ import annotations

import enum
from typing import ClassVar

import msgspec

from engine.aggregates.decider import Command, Decider, Event

KIND = "segment"


class SegmentChange(enum.Enum):
    """`FOUND`: sealed before changes were recorded; events missing now were already missing then. `RESTATED`: only the
    state snapshot of the segment was written again."""

    SEALED = "sealed"
    THINNED = "thinned"
    RESTATED = "restated"
    FOUND = "found"


class RecordSegment(Command, frozen=True, kw_only=True):
    """first, last: positions of the segment. removed: how many events this change removed (`FOUND`: how many were
    missing). manifest: SHA-256 of the list of segments after the change, hexadecimal."""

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
    """removed: the number of missing events, over all changes."""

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
