"""`replay blame`: finds the event that set each field of an object. Only that object's events are replayed."""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from engine.aggregates.decider import Decider, Recorded
from replay.history.diff import fields_between
from replay.log.reader import UnknownEvent
from replay.output.people import is_person
from replay.output.to_plain import plain


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an object after one of its events.

    Attributes:
        state: The state as dictionaries, lists and scalars, as for JSON.
    """

    recorded: Recorded
    state: dict[str, Any]


class Blamed(msgspec.Struct, frozen=True, kw_only=True):
    """A field, its value, and the event that set it.

    Attributes:
        actor: Who requested the change, even if the engine appended the event on their behalf.
    """

    path: str
    value: Any
    recorded: Recorded
    actor: str


def versions_of(decider: Decider[Any], history: Iterable[Recorded]) -> Iterator[Version]:
    """Replay one object's events, and yield its state after each. An event of an unknown type changes nothing."""
    state: Any = None
    for recorded in history:
        if state is None:
            state = decider.initial(recorded.key)
        if not isinstance(recorded.event, UnknownEvent):
            state = decider.evolve(state, recorded.event)
        yield Version(recorded=recorded, state=plain(state))


def blame(versions: Iterable[Version], field: str = "") -> list[Blamed]:
    """Return each non-empty field of an object with the event that last changed it, sorted by the field's path.

    `field` limits the result to one path, such as `host.memory`, and the fields below it. An event that changes the
    length of a list counts as having set the whole list.
    """
    before: dict[str, Any] = {}
    blamed: dict[str, tuple[Recorded, str]] = {}
    people: dict[str, str] = {}
    """The latest person of each correlation: the engine records a request's outcome, and clients can share a trace."""
    for version in versions:
        cause = version.recorded.cause
        if is_person(cause.actor):
            people[cause.correlation] = cause.actor
        for change in fields_between(before, version.state):
            for path in [path for path in blamed if path.startswith(f"{change.path}.")]:
                del blamed[path]  # the earlier fields below it are gone
            for path, _ in _leaves(change.path, change.after):
                blamed[path] = (version.recorded, people.get(cause.correlation, cause.actor))
        before = version.state
    fields = []
    for path, value in _leaves("", before):
        if path in blamed and value not in (None, "", [], {}) and _is_below(path, field):
            recorded, actor = blamed[path]
            fields.append(Blamed(path=path, value=value, recorded=recorded, actor=actor))
    return fields


def _leaves(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield places without a map, and lists of plain values as a whole."""
    if isinstance(value, dict) and value:
        for key, item in sorted(value.items()):
            yield from _leaves(f"{path}.{key}" if path else key, item)
    elif isinstance(value, list) and any(isinstance(item, dict | list) for item in value):
        for index, item in enumerate(value):
            yield from _leaves(f"{path}.{index}", item)
    else:
        yield path, value


def _is_below(path: str, field: str) -> bool:
    path, field = path.lower(), field.lower()  # Docker's own names, such as host.Memory, have capitals.
    return not field or path == field or path.startswith(f"{field}.")
