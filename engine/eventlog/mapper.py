"""Converts between `Recorded` and the stored events of `eventsourcing`.

The library's own mapper stores module paths as topics and cannot create slotted objects. This one uses codec.py: stable
names, and msgpack that is decoded straight into the event's class.
"""

from collections.abc import Iterable
from typing import override

from eventsourcing.domain import DomainEventProtocol
from eventsourcing.persistence import JSONTranscoder, Mapper, Notification, StoredEvent

from engine.aggregates.decider import Recorded
from engine.eventlog.archive.segment import Row
from engine.eventlog.codec import EventCodec

Stored = StoredEvent
"""An event in the library's form: stream, version, topic and bytes."""

NO_POSITION = 0
"""The position of an event that was selected by its stream. Only notifications have positions."""


class EventMapper(Mapper[str]):
    """The library's mapper for the engine's events."""

    def __init__(self, codec: EventCodec) -> None:
        # The base class requires a transcoder. The codec replaces it, because decoding depends on the topic.
        super().__init__(JSONTranscoder())
        self.codec = codec

    @override
    def to_stored_event(self, domain_event: DomainEventProtocol[str]) -> StoredEvent:
        assert isinstance(domain_event, Recorded)
        topic, state = self.codec.encode(domain_event.time_ns, domain_event.cause, domain_event.event)
        return StoredEvent(domain_event.stream, domain_event.version, topic, state)

    @override
    def to_domain_event(self, stored_event: StoredEvent) -> Recorded:
        """Decode a stored event or a notification.

        Raises:
            LogError: The event is unknown or damaged.
        """
        time_ns, cause, event = self.codec.decode(stored_event.topic, stored_event.state)
        return Recorded(
            position=stored_event.id if isinstance(stored_event, Notification) else NO_POSITION,
            stream=str(stored_event.originator_id),
            version=stored_event.originator_version,
            time_ns=time_ns,
            cause=cause,
            event=event,
        )


def to_notifications(rows: Iterable[Row]) -> list[Notification]:
    """Convert rows of a segment or of the table to the library's form."""
    return [Notification(stream, version, topic, state, position) for position, stream, version, topic, state in rows]
