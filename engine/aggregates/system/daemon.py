"""The engine itself: one stream, with starts and stops of the engine, boots of its host, and configuration reloads.

The engine takes its configuration from the file and the flags, never from the log: `daemon.reloaded` only records the
result. Small aggregate in one module.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, assert_never

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event

SAME_LOSS_NS = 10 * 10**9


class DaemonCommand(Command, frozen=True, kw_only=True):
    engine_id: str

    @property
    def key(self) -> str:
        return self.engine_id


class ReportReloaded(DaemonCommand, frozen=True, kw_only=True):
    """attributes: the values of all reloadable options, in Docker's words."""

    attributes: Mapping[str, str]


class ReportDaemonStarted(DaemonCommand, frozen=True, kw_only=True):
    """boot_id: the kernel's, "" if unknown. seen_at: when the previous engine was last known to run (ns), 0 for
    never."""

    at: int
    version: str
    boot_id: str
    seen_at: int = 0
    host_name: str = ""


class ReportDaemonStopped(DaemonCommand, frozen=True, kw_only=True):
    at: int


class ReportRecovered(DaemonCommand, frozen=True, kw_only=True):
    """The outcome for the containers that were running when the previous engine ended."""

    adopted: int
    lost: int


class ReportSupervisorLost(DaemonCommand, frozen=True, kw_only=True):
    """Reported once for each container that was lost with the supervisor. One loss appends one event."""

    at: int


class DiskUser(msgspec.Struct, frozen=True, kw_only=True):
    """Something that takes space. what: for people, `the log of container web`. size: in bytes."""

    what: str
    size: int


class ReportDiskFilled(DaemonCommand, frozen=True, kw_only=True):
    at: int
    free_bytes: int
    largest: tuple[DiskUser, ...]


class DiskFilled(Event, frozen=True, kw_only=True):
    """The disk of the data root is full, or nearly. largest: the containers and volumes that take most."""

    NAME: ClassVar[str] = "daemon.disk_filled"
    at: int
    free_bytes: int
    largest: tuple[DiskUser, ...] = ()


class DaemonReloaded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "daemon.reloaded"
    attributes: Mapping[str, str]


class DaemonStarted(Event, frozen=True, kw_only=True):
    """upgraded_from: the previous engine's version, if it differs. crashed: the previous engine did not shut down
    cleanly. rebooted: the host has booted since then. seen_at: when the previous engine was last known to run (ns)."""

    NAME: ClassVar[str] = "daemon.started"
    at: int
    version: str
    boot_id: str = ""
    seen_at: int = 0
    upgraded_from: str = ""
    crashed: bool = False
    rebooted: bool = False
    host_name: str = ""


class DaemonStopped(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "daemon.stopped"
    at: int


class DaemonRecovered(Event, frozen=True, kw_only=True):
    """adopted: containers that kept running without an engine. lost: containers that ended without a recorded exit."""

    NAME: ClassVar[str] = "daemon.recovered"
    adopted: int = 0
    lost: int = 0


class SupervisorLost(Event, frozen=True, kw_only=True):
    """The supervisor, the parent of all containers, has died, and the containers' exit codes are lost."""

    NAME: ClassVar[str] = "daemon.supervisor_lost"
    at: int


class DaemonState(msgspec.Struct, frozen=True, kw_only=True):
    """reloads: their number. attributes: the result of the last reload. version: "" before the first recorded start."""

    engine_id: str
    reloads: int = 0
    attributes: Mapping[str, str] = {}
    version: str = ""
    boot_id: str = ""
    runs: bool = False
    supervisor_lost_at: int = 0


DaemonEvent = DaemonReloaded | DaemonStarted | DaemonStopped | DaemonRecovered | SupervisorLost | DiskFilled
AnyCommand = (
    ReportReloaded
    | ReportDaemonStarted
    | ReportDaemonStopped
    | ReportRecovered
    | ReportSupervisorLost
    | ReportDiskFilled
)


def evolve(state: DaemonState, event: DaemonEvent) -> DaemonState:
    match event:
        case DaemonReloaded():
            return replace(state, reloads=state.reloads + 1, attributes=event.attributes)
        case DaemonStarted():
            return replace(state, version=event.version, boot_id=event.boot_id, runs=True)
        case DaemonStopped():
            return replace(state, runs=False)
        case DaemonRecovered() | DiskFilled():
            return state
        case SupervisorLost():
            return replace(state, supervisor_lost_at=event.at)
        case _:
            assert_never(event)


def decide(state: DaemonState, command: AnyCommand) -> tuple[Event, ...]:
    match command:
        case ReportReloaded():
            return (DaemonReloaded(attributes=command.attributes),)
        case ReportDaemonStarted():
            return (_started(state, command),)
        case ReportDaemonStopped():
            return (DaemonStopped(at=command.at),) if state.runs else ()
        case ReportRecovered():
            found = command.adopted or command.lost
            return (DaemonRecovered(adopted=command.adopted, lost=command.lost),) if found else ()
        case ReportDiskFilled():
            return (DiskFilled(at=command.at, free_bytes=command.free_bytes, largest=command.largest),)
        case ReportSupervisorLost():
            again = command.at - state.supervisor_lost_at < SAME_LOSS_NS
            return () if again else (SupervisorLost(at=command.at),)
        case _:
            assert_never(command)


def _started(state: DaemonState, command: ReportDaemonStarted) -> DaemonStarted:
    return DaemonStarted(
        at=command.at,
        version=command.version,
        boot_id=command.boot_id,
        seen_at=command.seen_at,
        host_name=command.host_name,
        upgraded_from=state.version if state.version != command.version else "",
        crashed=state.runs,
        rebooted=bool(state.boot_id and command.boot_id) and state.boot_id != command.boot_id,
    )


DECIDER: Decider[DaemonState] = Decider(
    name="daemon",
    initial=lambda key: DaemonState(engine_id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=AnyCommand.__args__,
    events=DaemonEvent.__args__,
)
