"""The common structure of all aggregates: commands, events, and the pure functions of a `Decider`.

A decider is `decide(state, command) -> events` and `evolve(state, event) -> state`. Both are plain functions without
I/O; time, ids and randomness come in as fields of the command. The application (engine/eventlog/write/application.py)
loads the folded state of a stream, calls `decide`, and appends the returned events.
"""

import enum
from collections.abc import Callable
from typing import Any, ClassVar

import msgspec


class Retention(enum.Enum):
    """How long the archive keeps an event: `PERMANENT` ones always, `LOW` ones (probes, execs) for a limited time."""

    PERMANENT = "permanent"
    LOW = "low"


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A fact that has happened, named in the past tense.

    Attributes:
        NAME: The stored name, which never changes.
        SCHEMA: The version of the event's fields. engine/eventlog/upcasters.py converts records of older versions.
        PROTOCOL: The lowest protocol version that a swarm must have before this event may be written to its log
            (values/swarm/cluster.py).
    """

    NAME: ClassVar[str]
    SCHEMA: ClassVar[int] = 1
    PROTOCOL: ClassVar[int] = 2
    RETENTION: ClassVar[Retention] = Retention.PERMANENT


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A request to change one stream (`StartContainer`), or an outcome that a reactor observed (`ReportStarted`).

    Attributes:
        BEGINS: The stream's key was generated for this command, so there are no earlier events to load.
    """

    BEGINS: ClassVar[bool] = False

    @property
    def key(self) -> str:
        """The id of the object that this command changes, such as `4f5e...` for the stream `container:4f5e...`."""
        raise NotImplementedError


class Decider[S](msgspec.Struct, frozen=True, kw_only=True):
    """The rules for one kind of object: which events a command produces, and how events change the state.

    Attributes:
        name: The prefix of its streams.
        initial: Returns the state of a stream without events, from its key.
        decide: Returns the events of a command, or raises Rejected.
        evolve: Returns the state after an event.
        terminal: Returns whether a stream has ended, so that caches may drop its state.
        endings: The event types that always end a stream. To load a state, the events before one can be skipped.
    """

    name: str
    initial: Callable[[str], S]
    decide: Callable[[S, Any], tuple[Event, ...]]
    evolve: Callable[[S, Any], S]
    terminal: Callable[[S], bool]
    commands: tuple[type[Command], ...]
    events: tuple[type[Event], ...]
    endings: tuple[type[Event], ...] = ()

    def stream(self, key: str) -> str:
        return f"{self.name}:{key}"


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    """Who caused an event, and why. It is recorded with every event of a transaction.

    Attributes:
        actor: The text of an `Actor` (values/actor.py), such as `tls:carol`. Read its parts with `parse_actor`.
        correlation: Groups the events that have the same origin, such as one API request, an engine start or a
            background job.
        causation: The immediate cause, such as an earlier event (`@412`) or an API request's method and path, or "".
    """

    actor: str
    correlation: str
    causation: str = ""


class Recorded(msgspec.Struct, frozen=True, kw_only=True):
    """An event as read from the log, together with its metadata, such as its position and time.

    Attributes:
        position: The event's position in the log, from 1, without gaps.
        stream: `<aggregate>:<key>`.
        version: The event's number in its stream, from 1.
        time_ns: When it was appended, in UTC nanoseconds.
    """

    position: int
    stream: str
    version: int
    time_ns: int
    cause: Cause
    event: Event

    @property
    def kind(self) -> str:
        """The aggregate's name: `container` of `container:4f5e...`."""
        return self.stream.partition(":")[0]

    @property
    def key(self) -> str:
        """The id within the aggregate: `4f5e...` of `container:4f5e...`."""
        return self.stream.partition(":")[2]

    @property
    def originator_id(self) -> str:
        """An alias of `stream`. The library `eventsourcing` expects this attribute on an event."""
        return self.stream

    @property
    def originator_version(self) -> int:
        """An alias of `version`. The library `eventsourcing` expects this attribute on an event."""
        return self.version
