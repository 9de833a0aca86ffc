"""The version of the log's format: one stream, with an event for each time that an engine has migrated the log.

The version is in the log itself, so it goes with a backup. engine/migrations/ has the steps between the versions.
"""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event

KEY = "log"


class RecordLogVersion(Command, frozen=True, kw_only=True):
    """Record that the log has a later version now. The migration's own commands follow in the same transaction."""

    version: int

    @property
    @override
    def key(self) -> str:
        return KEY


class LogMigrated(Event, frozen=True, kw_only=True):
    """The log has this version of its format now. An engine that knows only earlier versions does not write to it."""

    NAME: ClassVar[str] = "format.migrated"
    version: int


class LogFormat(msgspec.Struct, frozen=True, kw_only=True):
    version: int = 0


def decide(state: LogFormat, command: RecordLogVersion) -> tuple[Event, ...]:
    return (LogMigrated(version=command.version),) if command.version > state.version else ()


def evolve(_state: LogFormat, event: LogMigrated) -> LogFormat:
    return LogFormat(version=event.version)


DECIDER: Decider[LogFormat] = Decider(
    name="format",
    initial=lambda _key: LogFormat(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.version,
    commands=(RecordLogVersion,),
    events=(LogMigrated,),
)
