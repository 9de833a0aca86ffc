"""The rules for removing events from the archive. Pure.

A rule looks at one segment. It never changes the result of a fold over the remaining events. It removes either events
that change no state (`noted`), or a whole stream from its first to its last event, if the ids of its kind are random
and so are never used again. The last event of a continuing stream is kept, because it has the stream's version.

Execs are the exception, because the last event of one, its removal, comes minutes after its exit, and often in a later
segment. An exec goes when it has exited, and the removal goes when its own segment is thinned. In between, a fold lacks
an exec that has exited.

Does not know: files, when a segment is old.
"""

import enum
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.container.exec import ExecCreated, ExecExited, ExecRemoved
from engine.aggregates.decider import Decider, Retention
from engine.eventlog.archive.segment import Commit, Row
from engine.eventlog.codec import EventCodec, LogError, topic_of


class Level(enum.IntEnum):
    """How much was removed from a segment.

    Attributes:
        EVERYTHING: Nothing was removed.
        LOW: Events with low retention were removed.
        LIVES: Also all events of removed containers, networks and transfers were removed.
    """

    EVERYTHING = 0
    LOW = 1
    LIVES = 2


MORTAL = frozenset({"container", "exec", "kept", "network", "refusal", "transfer"})
"""Kinds with random ids: an ended stream continues only with an event that needs none of the earlier ones."""


def removable_positions(
    rows: Sequence[Row], deciders: Iterable[Decider[Any]], level: Level, live_before: Container[str]
) -> set[int]:
    """Return the positions that a level removes from a segment with these rows.

    `live_before` has the streams that exist before the segment, according to the events that remain.
    """
    if level is Level.EVERYTHING:
        return set()
    by_kind = {decider.name: decider for decider in deciders}
    low_topics = {topic_of(event) for decider in by_kind.values() for event in decider.events if _is_low(event)}
    codec = EventCodec(event for decider in by_kind.values() for event in decider.events)
    streams: dict[str, list[Row]] = {}
    for row in rows:
        streams.setdefault(row[1], []).append(row)
    removable: set[int] = set()
    for stream, stream_rows in streams.items():
        ended = _begins_and_ends(stream, stream_rows, by_kind, codec)
        all_low = all(row[3] in low_topics for row in stream_rows)
        if (ended and (all_low or level is Level.LIVES)) or _is_finished_exec(stream_rows, live_before):
            removable.update(row[0] for row in stream_rows)
        elif not all_low:
            removable.update(row[0] for row in stream_rows[:-1] if row[3] in low_topics and _changes_nothing(row))
    return removable


def without(commits: Iterable[Commit], removed: Collection[int]) -> Iterable[Commit]:
    """Yield the commits without the removed rows. Their leaves are unchanged."""
    for commit in commits:
        rows = [row for row in commit.rows if row[0] not in removed]
        yield commit if len(rows) == len(commit.rows) else commit._replace(rows=rows)


def _is_low(event: type[msgspec.Struct]) -> bool:
    return getattr(event, "RETENTION", Retention.PERMANENT) is Retention.LOW


def _changes_nothing(row: Row) -> bool:
    return row[3].partition("@")[0].endswith(".noted")


def _is_finished_exec(rows: Sequence[Row], live_before: Container[str]) -> bool:
    """Whether these are an exec's events from its creation to its exit, or the removal of one that has no others."""
    topics = (rows[0][3], rows[-1][3])
    if topics == (topic_of(ExecRemoved), topic_of(ExecRemoved)):
        return rows[0][1] not in live_before
    return topics == (topic_of(ExecCreated), topic_of(ExecExited))


def _begins_and_ends(stream: str, rows: Sequence[Row], deciders: Mapping[str, Decider[Any]], codec: EventCodec) -> bool:
    """Whether the stream begins and ends in this segment."""
    kind, _, key = stream.partition(":")
    decider = deciders.get(kind)
    if decider is None or kind not in MORTAL or rows[0][2] != 1 or rows[-1][2] != len(rows):
        return False
    state = decider.initial(key)
    try:
        for row in rows:
            state = decider.evolve(state, codec.decode(row[3], row[4])[2])
    except LogError:
        return False  # An event from a newer engine, which this version must not remove.
    return bool(decider.terminal(state))
