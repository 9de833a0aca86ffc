"""Selects events for `replay log`.

An object's events are those of its own stream and those that contain its id: its address, its name, and the processes
that ran in it.
"""

from __future__ import annotations

import fnmatch  # noqa: TID251 - the user's own pattern, on the names of events
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from replay.log.reader import LogReader, UnknownEvent, name_of, streams_of
from replay.output.brief import is_notable

SAME_REQUEST = 100


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """All given conditions must hold. stream: one object. actor: a part of the actor's text. name: a shell pattern for
    the stored name (`container.*`). first, last: positions, inclusive; last=None is the end. brief: only notable
    events."""

    stream: str = ""
    actor: str = ""
    correlation: str = ""
    name: str = ""
    brief: bool = False
    first: int = 1
    last: int | None = None

    def matches(self, recorded: Recorded) -> bool:
        return (
            (not self.actor or self.actor in recorded.cause.actor)
            and (not self.correlation or recorded.cause.correlation == self.correlation)
            and (not self.name or fnmatch.fnmatchcase(name_of(recorded.event), self.name))
            and (not self.brief or is_notable(recorded))
            and (not self.stream or concerns(recorded, self.stream))
        )


def concerns(recorded: Recorded, stream: str) -> bool:
    """Return whether an event is of a stream or contains its key."""
    if recorded.stream in streams_of(stream):
        return True
    kind, _, key = stream.partition(":")
    if kind == "volume":
        # A volume's key is a user's word, which may occur anywhere.
        return False
    event = recorded.event
    stored = event.payload if isinstance(event, UnknownEvent) else event
    return key.encode() in msgspec.msgpack.encode(stored)


def timeline(reader: LogReader, wanted: Filter, *, limit: int = 0) -> Iterator[Recorded]:
    """Yield matching events in order, or the last `limit` of them."""
    last = reader.head if wanted.last is None else wanted.last
    if wanted.stream.startswith("container:"):
        # Nothing mentions a container before it is created, but for the events of the same request.
        created = next(reader.history(wanted.stream), None)
        wanted = replace(wanted, first=max(wanted.first, (created.position if created else 1) - SAME_REQUEST))
    if not limit:
        events = reader.events(after=wanted.first - 1, upto=last, mentioning=wanted.stream)
        yield from (recorded for recorded in events if wanted.matches(recorded))
        return
    newest: list[Recorded] = []
    for recorded in reader.newest_first(upto=last):
        if recorded.position < wanted.first or len(newest) == limit:
            break
        if wanted.matches(recorded):
            newest.append(recorded)
    yield from reversed(newest)
