"""Selects events for `replay log`.

An object's events are those of its own stream and those that contain its id: its address, its name, and the processes
that ran in it.
"""

import fnmatch  # noqa: TID251 - the user's own pattern, on the names of events
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from replay.log.reader import LogReader, UnknownEvent, name_of, streams_of
from replay.output.brief import is_notable

REQUEST_EVENTS_MAX = 100
"""The most events that a request records before the creation of its container."""


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """Conditions that select events. An event must meet all of them, and a field at its default matches every event.

    Attributes:
        stream: The stream of the object that the events must concern.
        actor: Text that must occur as whole words in the event's actor, such as `carol`.
        correlation: The correlation id that the events must have. All events that result from one request share that
            id.
        name: A shell pattern for the event's type name, such as `container.*`.
        brief: Leave out the engine's bookkeeping, as the short form of `replay log` does.
        first: The first position.
        last: The last position; None for the end.
    """

    stream: str = ""
    actor: str = ""
    correlation: str = ""
    name: str = ""
    brief: bool = False
    first: int = 1
    last: int | None = None

    def matches(self, recorded: Recorded) -> bool:
        return (
            (not self.actor or _has_words(recorded.cause.actor, self.actor))
            and (not self.correlation or recorded.cause.correlation == self.correlation)
            and (not self.name or fnmatch.fnmatchcase(name_of(recorded.event), self.name))
            and (not self.brief or is_notable(recorded))
            and (not self.stream or concerns(recorded, self.stream))
        )


def _has_words(text: str, words: str) -> bool:
    """Return whether a text has these words. `uid=1500` is not found in `uid=15001`."""
    return f" {_spaced(words)} " in f" {_spaced(text)} "


def _spaced(text: str) -> str:
    return " ".join("".join(character if character.isalnum() else " " for character in text).split())


def concerns(recorded: Recorded, stream: str) -> bool:
    """Return whether an event is about the object whose event stream is `stream`.

    That is so if the event is in the object's stream or, except for volumes, if its data contains the object's id.
    """
    if recorded.stream in streams_of(stream):
        return True
    kind, _, key = stream.partition(":")
    if kind == "volume":
        # A volume's key is a user's word, which may occur anywhere.
        return False
    event = recorded.event
    stored = event.payload if isinstance(event, UnknownEvent) else event
    return key.encode() in msgspec.msgpack.encode(stored)


def timeline(reader: LogReader, event_filter: Filter, *, limit: int = 0) -> Iterator[Recorded]:
    """Yield matching events in order, or the last `limit` of them."""
    last = reader.head if event_filter.last is None else event_filter.last
    if event_filter.stream.startswith("container:"):
        # Nothing mentions a container before it is created, but for the events of the same request.
        created = next(reader.history(event_filter.stream), None)
        event_filter = replace(
            event_filter, first=max(event_filter.first, (created.position if created else 1) - REQUEST_EVENTS_MAX)
        )
    if not limit:
        events = reader.events(after=event_filter.first - 1, upto=last, mentioning=event_filter.stream)
        yield from (recorded for recorded in events if event_filter.matches(recorded))
        return
    newest: list[Recorded] = []
    for recorded in reader.newest_first(upto=last):
        if recorded.position < event_filter.first or len(newest) == limit:
            break
        if event_filter.matches(recorded):
            newest.append(recorded)
    yield from reversed(newest)
