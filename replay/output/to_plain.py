"""Converts states and events to plain values for JSON, and times to text. Encrypted values become `<sealed>`."""

import base64
import enum
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from engine.aggregates.decider import Event, Recorded
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import short
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat import regexp
from engine.lib.gocompat.rfc3339 import fixed_time_of
from replay.log.reader import UnknownEvent, name_of

SEALED = "<sealed>"
_ID = regexp.compile(r"\b[0-9a-f]{64}\b")
_SEALED_FIELDS = {"owner", "box"}


def plain(value: Any) -> Any:
    """Convert a state or an event to dictionaries, lists and scalars that JSON can represent.

    Structs become dictionaries with the field names that the log uses. Sets are sorted, bytes become base64, and
    encrypted values are masked.
    """
    match value:
        case EncryptedValue():
            return SEALED
        case msgspec.Struct():
            fields = zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True)
            return {stored: plain(getattr(value, name)) for name, stored in fields}
        case enum.Enum():
            return value.value
        case bytes():
            return base64.b64encode(value).decode()
        case Mapping():
            if value.keys() == _SEALED_FIELDS and isinstance(value["box"], bytes):
                return SEALED
            return {str(plain(key)): plain(item) for key, item in value.items()}
        case set() | frozenset():
            return sorted((plain(item) for item in value), key=str)
        case tuple() | list():
            return [plain(item) for item in value]
        case _:
            return value


def payload(event: Event) -> dict[str, Any]:
    """Return an event's fields as a dictionary for JSON. Empty fields are left out if the event's type is known."""
    if isinstance(event, UnknownEvent):
        return dict(plain(event.payload))
    return {key: item for key, item in plain(event).items() if item not in (None, "", [], {})}


def record(recorded: Recorded) -> dict[str, Any]:
    """Return an event with its metadata, for `--json`."""
    return {
        "position": recorded.position,
        "time": fixed_time_of(recorded.time_ns),
        "stream": recorded.stream,
        "version": recorded.version,
        "name": name_of(recorded.event),
        "actor": recorded.cause.actor,
        "correlation": recorded.cause.correlation,
        "causation": recorded.cause.causation,
        "data": payload(recorded.event),
    }


def without_defaults(value: Any) -> Any:
    """Return a copy of JSON-like data without the dictionary entries that are None, empty, False or 0, at any depth."""
    if isinstance(value, dict):
        lean = {key: without_defaults(item) for key, item in value.items()}
        return {key: item for key, item in lean.items() if item not in (None, "", [], {}, False) and item != 0}
    if isinstance(value, list):
        return [without_defaults(item) for item in value]
    return value


def clock_time(time_ns: int) -> str:
    """Return the time in the user's zone, to the millisecond: `2026-11-23 19:13:50.001`."""
    seconds, fraction = divmod(time_ns, SECOND_NS)
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone():%Y-%m-%d %H:%M:%S}.{fraction // 1_000_000:03d}"


def with_short_ids(text: str) -> str:
    """Shorten each id of 64 digits to its first twelve."""
    return text if len(text) < 64 else _ID.sub(lambda match: short(match[0]), text)
