"""An exec: an additional process in a running container.

Its events have low retention, because programs run many. The command line is encrypted, because
arguments often contain passwords.
"""

import enum
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event, Retention
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.lib.errors import Reason, Rejected

KEPT_NS = 300_000_000_000
"""An exec can be inspected for at least this long after its end. Source: moby's execCommandGC."""


class ExecCommand(Command, frozen=True, kw_only=True):
    exec_id: ExecID

    @property
    @override
    def key(self) -> str:
        return self.exec_id


class ExecSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a `docker exec`. The command line and the environment are stored apart, encrypted."""

    user: str = ""
    working_dir: str = ""
    privileged: bool = False
    tty: bool = False
    attach_stdin: bool = False
    attach_stdout: bool = False
    attach_stderr: bool = False
    detach_keys: str = ""
    height: int = 0
    width: int = 0


class CreateExec(ExecCommand, frozen=True, kw_only=True):
    """Create an exec.

    Attributes:
        secret: The encrypted JSON object `{"Cmd": [...], "Env": [...]}`.
        entrypoint: The program's name, for display.
        run: The number of the container's current start. The exec cannot be started after a restart.
    """

    BEGINS: ClassVar[bool] = True
    at: int
    container_id: ContainerID
    spec: ExecSpec
    secret: EncryptedValue
    entrypoint: str
    run: int = 0


class StartExec(ExecCommand, frozen=True, kw_only=True):
    at: int
    detach: bool
    tty: bool
    height: int = 0
    width: int = 0


class ReportExecStarted(ExecCommand, frozen=True, kw_only=True):
    at: int
    pid: int


class KillExec(ExecCommand, frozen=True, kw_only=True):
    """Kill a running exec and the processes that it has started."""


class ReportExecExited(ExecCommand, frozen=True, kw_only=True):
    """Report that an exec has ended.

    The exit code is 126 or 127 if its command could not be started. It is 255 if the exec was lost with its supervisor
    while the engine ran, and 137 if a restarted engine finds neither the exec's process nor its exit.
    """

    at: int
    exit_code: int
    error: str = ""


class RemoveExec(ExecCommand, frozen=True, kw_only=True):
    """Removes an exec that has ended or whose container is gone."""


class ExecCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "exec.created"
    RETENTION: ClassVar[Retention] = Retention.LOW
    at: int
    container_id: ContainerID
    spec: ExecSpec
    secret: EncryptedValue
    entrypoint: str
    run: int = 0


class ExecStartRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "exec.start_requested"
    RETENTION: ClassVar[Retention] = Retention.LOW
    at: int
    detach: bool = False
    height: int = 0
    width: int = 0


class ExecStarted(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "exec.started"
    RETENTION: ClassVar[Retention] = Retention.LOW
    at: int
    pid: int


class ExecKillRequested(Event, frozen=True, kw_only=True):
    """The engine is about to kill an exec and all its descendant processes.

    Either a client has asked for that, or the exec's client has disconnected and a label of the container asks for it.
    """

    NAME: ClassVar[str] = "exec.kill_requested"
    RETENTION: ClassVar[Retention] = Retention.LOW


class ExecExited(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "exec.exited"
    RETENTION: ClassVar[Retention] = Retention.LOW
    at: int
    exit_code: int
    error: str = ""


class ExecRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "exec.removed"
    RETENTION: ClassVar[Retention] = Retention.LOW


ExecEvent = ExecCreated | ExecStartRequested | ExecStarted | ExecKillRequested | ExecExited | ExecRemoved


class ExecStatus(enum.Enum):
    ABSENT = "absent"
    CREATED = "created"
    STARTING = "starting"
    RUNNING = "running"
    EXITED = "exited"
    REMOVED = "removed"


TRANSITIONS: dict[tuple[ExecStatus, type[Event]], tuple[ExecStatus, str]] = {
    (ExecStatus.ABSENT, ExecCreated): (ExecStatus.CREATED, "user"),
    (ExecStatus.CREATED, ExecStartRequested): (ExecStatus.STARTING, "user"),
    (ExecStatus.STARTING, ExecStarted): (ExecStatus.RUNNING, "exec reactor"),
    (ExecStatus.STARTING, ExecExited): (ExecStatus.EXITED, "exec reactor"),
    (ExecStatus.RUNNING, ExecKillRequested): (ExecStatus.RUNNING, "user"),
    (ExecStatus.RUNNING, ExecExited): (ExecStatus.EXITED, "supervisor"),
    (ExecStatus.CREATED, ExecRemoved): (ExecStatus.REMOVED, "exec reactor"),
    (ExecStatus.EXITED, ExecRemoved): (ExecStatus.REMOVED, "exec reactor"),
    # Retention has removed the earlier events, which were in an older file of the archive.
    (ExecStatus.ABSENT, ExecRemoved): (ExecStatus.REMOVED, "exec reactor"),
}


class ExecState(msgspec.Struct, frozen=True, kw_only=True):
    exec_id: ExecID
    status: ExecStatus = ExecStatus.ABSENT
    container_id: ContainerID = ContainerID("")
    spec: ExecSpec = ExecSpec()
    secret: EncryptedValue | None = None
    entrypoint: str = ""
    run: int = 0
    created_at: int = 0
    detach: bool = False
    height: int = 0
    width: int = 0
    pid: int = 0
    started_at: int = 0
    is_killed: bool = False
    finished_at: int = 0
    exit_code: int = 0
    error: str = ""

    @property
    def settled(self) -> bool:
        """Whether the exec is past its start: it is running, has exited, or was removed."""
        return self.status in (ExecStatus.RUNNING, ExecStatus.EXITED, ExecStatus.REMOVED)

    def is_of_run(self, run: int) -> bool:
        """Return whether the exec was created during this run of its container.

        Older logs did not record the run. An exec from such a log matches every run.
        """
        return self.run in (0, run)


def initial(key: str) -> ExecState:
    return ExecState(exec_id=ExecID(key))


def evolve(state: ExecState, event: ExecEvent) -> ExecState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    status = row[0]
    match event:
        case ExecCreated():
            return replace(
                state,
                status=status,
                container_id=event.container_id,
                spec=event.spec,
                secret=event.secret,
                entrypoint=event.entrypoint,
                run=event.run,
                created_at=event.at,
            )
        case ExecStartRequested():
            return replace(state, status=status, detach=event.detach, height=event.height, width=event.width)
        case ExecStarted():
            return replace(state, status=status, pid=event.pid, started_at=event.at)
        case ExecKillRequested():
            return replace(state, is_killed=True)
        case ExecExited():
            return replace(state, status=status, exit_code=event.exit_code, error=event.error, finished_at=event.at)
        case ExecRemoved():
            return replace(state, status=status)
        case _:
            assert_never(event)


ExecCommands = CreateExec | StartExec | ReportExecStarted | KillExec | ReportExecExited | RemoveExec


def decide(state: ExecState, command: ExecCommands) -> tuple[Event, ...]:
    match command:
        case CreateExec():
            assert state.status is ExecStatus.ABSENT, "exec ids are drawn at random"
            return (
                ExecCreated(
                    at=command.at,
                    container_id=command.container_id,
                    spec=command.spec,
                    secret=command.secret,
                    entrypoint=command.entrypoint,
                    run=command.run,
                ),
            )
        case StartExec():
            return _start(state, command)
        case ReportExecStarted():
            waiting = state.status is ExecStatus.STARTING
            return (ExecStarted(at=command.at, pid=command.pid),) if waiting else ()
        case KillExec():
            if state.status is not ExecStatus.RUNNING:
                raise Rejected(Reason.CONFLICT, f"exec {state.exec_id} is not running")
            return () if state.is_killed else (ExecKillRequested(),)
        case ReportExecExited():
            if state.status not in (ExecStatus.STARTING, ExecStatus.RUNNING):
                return ()
            return (ExecExited(at=command.at, exit_code=command.exit_code, error=command.error),)
        case RemoveExec():
            ended = state.status in (ExecStatus.CREATED, ExecStatus.EXITED)
            return (ExecRemoved(),) if ended else ()
        case _:
            assert_never(command)


def _start(state: ExecState, command: StartExec) -> tuple[Event, ...]:
    match state.status:
        case ExecStatus.CREATED:
            return (
                ExecStartRequested(at=command.at, detach=command.detach, height=command.height, width=command.width),
            )
        case ExecStatus.RUNNING | ExecStatus.STARTING:
            raise Rejected(Reason.CONFLICT, f"exec command {state.exec_id} is already running")
        case ExecStatus.EXITED:
            raise Rejected(Reason.CONFLICT, f"exec command {state.exec_id} has already run")
        case _:
            raise Rejected(Reason.NOT_FOUND, f"No such exec instance: {state.exec_id}")


DECIDER: Decider[ExecState] = Decider(
    name="exec",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is ExecStatus.REMOVED,
    commands=ExecCommands.__args__,
    events=ExecEvent.__args__,
    endings=(ExecRemoved,),
)
