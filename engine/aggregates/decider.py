"""The common structure of all aggregates: pure functions, listed in a `Decider`.

Owns: the `Decider` record, the base classes of commands and events, and the error that a rule raises.
Does not know: storage, clocks, drivers, HTTP, or how ids are generated.

A decider is `decide(state, command) -> events` and `evolve(state, event) -> state`. Both are plain functions without
I/O; time, ids and randomness come in as fields of the command. The application (engine/eventlog/write/application.py)
loads the folded state of a stream, calls `decide`, and appends the returned events.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any, ClassVar, Generic, TypeVar

import msgspec

S = TypeVar("S")


class Retention(enum.Enum):
    """How long the archive keeps an event: `PERMANENT` always; `LOW` events, such as probes and execs, are
    removed."""

    PERMANENT = "permanent"
    LOW = "low"


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A fact that happened, in the past tense. `NAME` is the stored name and never changes. `SCHEMA` is the version of
    its fields; engine/eventlog/upcasters.py has an upcaster for each older version."""

    NAME: ClassVar[str]
    SCHEMA: ClassVar[int] = 1
    RETENTION: ClassVar[Retention] = Retention.PERMANENT


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A request to change one aggregate (`StartContainer`), or an outcome that a reactor observed (`ReportStarted`).
    Handled by exactly one stream.

    BEGINS: the stream's key was generated for this command, so the stream has no earlier events to load.
    """

    BEGINS: ClassVar[bool] = False

    @property
    def key(self) -> str:
        """The id part of this command's stream (`container:<key>`)."""
        raise NotImplementedError


class Decider(msgspec.Struct, Generic[S], frozen=True, kw_only=True):
    """One aggregate: its name (the prefix of its streams), its functions, and the commands and events that they accept.

    terminal: whether the stream has ended, so that caches may drop its state. endings: events that always make the
    state terminal, so that the events before them need not be folded.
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
    """Who caused an event and why; recorded with every event of a transaction.

    actor: `uid=0 gid=0 pid=412 user=root exe=/usr/bin/docker` of a socket peer, `tls:<CN>`, `reactor:<name>`, or
    `signal:<name>`.
    correlation: the API request, or the start of the engine, that led to the event, directly or not.
    causation: the position (`@412`) of the event, or the command, that led to it directly.
    """

    actor: str
    correlation: str
    causation: str = ""


class Recorded(msgspec.Struct, frozen=True, kw_only=True):
    """An event with its envelope, as read from the log. `position`: in the log, from 1, without gaps. `version`: in the
    stream, from 1. `time_ns`: UTC nanoseconds when it was appended."""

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
