"""The engine itself: one stream, with starts and stops of the engine, boots of its host, and configuration reloads.

The engine takes its configuration from the file and the flags, never from the log: `daemon.reloaded` only records the
result.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event

SURVIVORS_ACTOR = "reactor:survivors"
"""Stops the containers that a starting engine finds running although live-restore is off."""
TEARDOWN_ACTOR = "reactor:teardown"
"""The actor of the stops that `ishmaeld teardown` requests."""

SAME_LOSS_NS = 10 * 10**9


class DaemonCommand(Command, frozen=True, kw_only=True):
    engine_id: str

    @property
    @override
    def key(self) -> str:
        return self.engine_id


class ReportReloaded(DaemonCommand, frozen=True, kw_only=True):
    """The configuration was reloaded. `attributes` has all reloadable options, under Docker's names."""

    attributes: Mapping[str, str]


class ReportDaemonStarted(DaemonCommand, frozen=True, kw_only=True):
    """An engine has started.

    Attributes:
        boot_id: The kernel's boot id; "" if unknown.
        seen_at: When the previous engine was last known to run, in ns; 0 for never.
    """

    at: int
    version: str
    boot_id: str
    seen_at: int = 0
    host_name: str = ""


class ReportDaemonStopped(DaemonCommand, frozen=True, kw_only=True):
    at: int


class ReportRecovered(DaemonCommand, frozen=True, kw_only=True):
    """Report, after an engine start, what became of the containers that were running before.

    `adopted` counts those that kept running. `lost` counts those that ended without a recorded exit.
    """

    adopted: int
    lost: int


class ReportSupervisorLost(DaemonCommand, frozen=True, kw_only=True):
    """Report that the supervisor, the parent process of all containers, has died.

    The engine sends this report once for each affected container. Reports within ten seconds (`SAME_LOSS_NS`) of the
    recorded one append no further event.
    """

    at: int


class ReplaceSupervisor(DaemonCommand, frozen=True, kw_only=True):
    """Replace the supervisor, the parent process of all containers, with a new one.

    The engine stops all containers, ends the supervisor, and starts the containers again. Does nothing if a replacement
    is already in progress.
    """

    at: int


class ReportSupervisorReplacement(DaemonCommand, frozen=True, kw_only=True):
    at: int
    survivors: tuple[str, ...]


class DiskUser(msgspec.Struct, frozen=True, kw_only=True):
    """Something that takes up disk space. `what` describes it (`the log of container web`), and `size` is in bytes."""

    what: str
    size: int


class ReportDiskFilled(DaemonCommand, frozen=True, kw_only=True):
    at: int
    free_bytes: int
    largest: tuple[DiskUser, ...]


class DiskFilled(Event, frozen=True, kw_only=True):
    """The disk with the engine's data is full, or nearly full. `largest` lists what takes up the most space."""

    NAME: ClassVar[str] = "daemon.disk_filled"
    at: int
    free_bytes: int
    largest: tuple[DiskUser, ...] = ()


class DaemonReloaded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "daemon.reloaded"
    attributes: Mapping[str, str]


class DaemonStarted(Event, frozen=True, kw_only=True):
    """An engine has started.

    Attributes:
        seen_at: When the previous engine was last known to run, in ns.
        upgraded_from: The previous engine's version, if it differs.
        crashed: The previous engine did not shut down cleanly.
        rebooted: The host has booted since then.
    """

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
    """After its start, the engine has checked the containers that were running when it last stopped.

    Attributes:
        adopted: How many containers kept running without an engine.
        lost: How many ended without a recorded exit.
    """

    NAME: ClassVar[str] = "daemon.recovered"
    adopted: int = 0
    lost: int = 0


class SupervisorLost(Event, frozen=True, kw_only=True):
    """The supervisor, the parent of all containers, has died, and the containers' exit codes are lost."""

    NAME: ClassVar[str] = "daemon.supervisor_lost"
    at: int


class SupervisorReplacementRequested(Event, frozen=True, kw_only=True):
    """`ishmaeld finish-upgrade` has asked for a restart of all containers under a new supervisor."""

    NAME: ClassVar[str] = "daemon.replacement_requested"
    at: int


class SupervisorReplacementEnded(Event, frozen=True, kw_only=True):
    """The attempt to replace the supervisor, the parent process of all containers, has ended.

    `survivors` names the containers that could not be stopped. The old supervisor has exited only if there are none.
    """

    NAME: ClassVar[str] = "daemon.replacement_ended"
    at: int
    survivors: tuple[str, ...] = ()


class DaemonState(msgspec.Struct, frozen=True, kw_only=True):
    """The engine's last start and reload. `version` is "" before the first start."""

    engine_id: str
    reloads: int = 0
    attributes: Mapping[str, str] = {}
    version: str = ""
    boot_id: str = ""
    runs: bool = False
    supervisor_lost_at: int = 0
    is_replacing_supervisor: bool = False


DaemonEvent = (
    DaemonReloaded
    | DaemonStarted
    | DaemonStopped
    | DaemonRecovered
    | SupervisorLost
    | SupervisorReplacementRequested
    | SupervisorReplacementEnded
    | DiskFilled
)
AnyCommand = (
    ReportReloaded
    | ReportDaemonStarted
    | ReportDaemonStopped
    | ReportRecovered
    | ReportSupervisorLost
    | ReplaceSupervisor
    | ReportSupervisorReplacement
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
        case SupervisorReplacementRequested():
            return replace(state, is_replacing_supervisor=True)
        case SupervisorReplacementEnded():
            return replace(state, is_replacing_supervisor=False)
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
            had_containers = command.adopted or command.lost
            return (DaemonRecovered(adopted=command.adopted, lost=command.lost),) if had_containers else ()
        case ReportDiskFilled():
            return (DiskFilled(at=command.at, free_bytes=command.free_bytes, largest=command.largest),)
        case ReportSupervisorLost():
            is_same_loss = command.at - state.supervisor_lost_at < SAME_LOSS_NS
            return () if is_same_loss else (SupervisorLost(at=command.at),)
        case ReplaceSupervisor():
            return () if state.is_replacing_supervisor else (SupervisorReplacementRequested(at=command.at),)
        case ReportSupervisorReplacement():
            ended = SupervisorReplacementEnded(at=command.at, survivors=command.survivors)
            return (ended,) if state.is_replacing_supervisor else ()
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
