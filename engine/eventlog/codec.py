"""The stored form of an event: a stable name with a version, and msgpack bytes. Pure.

Converts an event and its envelope to (topic, state) and back; upcasters convert older versions. Stored names do not
depend on module paths. Does not know: where rows are stored, who writes them.
"""

from collections.abc import Iterable
from types import GenericAlias
from typing import Any

import msgspec

from engine.aggregates.decider import Cause, Event
from engine.eventlog.upcasters import UPCASTERS, Upcasters


class LogError(Exception):
    """The log has data that this engine cannot read, or that is inconsistent. The engine must not continue with it."""


class UnknownEventError(LogError):
    """No event class has this stored name or version: a newer engine wrote it, or it is damaged."""


def topic_of(event_type: type[Event]) -> str:
    """Return the stored name: `container.started@1`."""
    return f"{event_type.NAME}@{event_type.SCHEMA}"


def split_topic(topic: str) -> tuple[str, int]:
    """Return (name, schema version). Raises UnknownEventError if the text is not a topic."""
    name, separator, version = topic.rpartition("@")
    if not separator or not version.isdecimal():
        raise UnknownEventError(f"{topic!r} is not the name of an event")
    return name, int(version)


class EventCodec:
    """Encodes and decodes the given events. Thread-safe."""

    def __init__(self, events: Iterable[type[Event]], upcasters: Upcasters = UPCASTERS) -> None:
        self._encoder = msgspec.msgpack.Encoder()
        self._types: dict[str, type[Event]] = {}
        for event_type in events:
            registered = self._types.setdefault(event_type.NAME, event_type)
            if registered is not event_type:
                raise ValueError(f"{registered!r} and {event_type!r} are both stored as {event_type.NAME!r}")
        self._topics = {event_type: topic_of(event_type) for event_type in self._types.values()}
        self._current = {topic: event_type for event_type, topic in self._topics.items()}
        self._decoders: dict[str, msgspec.msgpack.Decoder[tuple[int, str, str, str, Event]]] = {}
        """Made at first use. Each decodes envelope and event in one pass, without a dict in between."""
        self._upcasters = upcasters

    def type_of(self, topic: str) -> type[Event]:
        """Return the event class of a topic of any version. Raises UnknownEventError."""
        name, version = split_topic(topic)
        event_type = self._types.get(name)
        if event_type is None or version > event_type.SCHEMA:
            raise UnknownEventError(f"the log contains {topic!r}, which this version of the engine does not know")
        return event_type

    def encode(self, time_ns: int, cause: Cause, event: Event) -> tuple[str, bytes]:
        """Return (topic, state). Raises KeyError for an event class that no decider lists, which is a bug."""
        envelope = (time_ns, cause.actor, cause.correlation, cause.causation, event)
        return self._topics[type(event)], self._encoder.encode(envelope)

    def decode(self, topic: str, state: bytes) -> tuple[int, Cause, Event]:
        """Return (time_ns, cause, event). Raises LogError."""
        decoder = self._decoders.get(topic)
        if decoder is None and topic in self._current:
            envelope = GenericAlias(tuple, (int, str, str, str, self._current[topic]))
            decoder = self._decoders[topic] = msgspec.msgpack.Decoder(envelope)
        try:
            if decoder is not None:
                time_ns, actor, correlation, causation, event = decoder.decode(state)
            else:
                time_ns, actor, correlation, causation, event = self._upcast(topic, state)
        except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
            raise LogError(f"a stored {topic!r} cannot be read: {error}") from error
        return time_ns, Cause(actor=actor, correlation=correlation, causation=causation), event

    def decode_plain(self, topic: str, state: bytes) -> tuple[int, Cause, dict[str, Any]]:
        """Like `decode`, but return the event's fields as stored, for tools that display unknown events."""
        try:
            time_ns, actor, correlation, causation, payload = msgspec.msgpack.decode(state)
            cause = msgspec.convert({"actor": actor, "correlation": correlation, "causation": causation}, Cause)
        except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
            raise LogError(f"a stored {topic!r} cannot be read: {error}") from error
        return time_ns, cause, payload

    def _upcast(self, topic: str, state: bytes) -> tuple[int, str, str, str, Event]:
        event_type = self.type_of(topic)
        name, version = split_topic(topic)
        time_ns, actor, correlation, causation, payload = msgspec.msgpack.decode(state)
        while version < event_type.SCHEMA:
            upcaster = self._upcasters.get((name, version))
            if upcaster is None:
                raise UnknownEventError(f"no upcaster converts {name!r} from version {version}")
            payload = upcaster(payload)
            version = version + 1
        return time_ns, actor, correlation, causation, msgspec.convert(payload, event_type)
