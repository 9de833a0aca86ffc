"""The messages between the engine, the supervisor and the copier.

The engine sends `(sequence, verb, arguments)`, and the supervisor replies `(sequence, ok, value)`, where the value is
an `ErrorReply` if `ok` is false. A `Notification` is sent as the value of a reply with the sequence 0.

A change here or in plans.py needs a new `wire.PROTOCOL_VERSION`, unless it adds something that an older receiver
ignores or refuses and a newer one can do without. The frames above and the requests `hello`, `leave` and `shutdown`
never change, so that an engine can recognize a supervisor of any version.

The supervisor imports this module only under TYPE_CHECKING, because it does not load `typing`.
"""

from dataclasses import dataclass
from typing import Literal, NotRequired, TypedDict

from .plans import CheckpointPlan, ContainerPlan, ExecPlan, ExitRecord, ExternalRuntimePlan, GroupPlan, StreamPlan

NoArguments = dict[str, object]


class ErrorReply(TypedDict):
    """Why a request failed. `errno` and `exit_code` are 0 if they are unknown."""

    message: str
    errno: int
    exit_code: int


class HelloReply(TypedDict):
    """The supervisor's identity.

    Attributes:
        protocol: The supervisor's `wire.PROTOCOL_VERSION`.
        copier: The copier's pid; 0 while there is none.
        spare: Nothing would be lost if it ended now.
        extensions: The supervisor's `wire.EXTENSIONS`.
        build: Identifies its code (drivers/linux/builds.py). A supervisor without it is too old to be taken over.
    """

    protocol: int
    pid: int
    copier: int
    spare: bool
    extensions: NotRequired[tuple[str, ...]]
    build: NotRequired[str]


class StartRequest(TypedDict):
    """The start of a container by the native runtime.

    The descriptors come in this order, each only if there is one: the gate (runtime/gate.py), a detached mount with
    the sources of bind mounts, the network namespace, and the connection to the log server.
    """

    plan: ContainerPlan
    has_gate: bool
    has_sources: bool


class ConfirmRequest(TypedDict):
    """The question whether a pid still belongs to a container's first process."""

    container_id: str
    pid: int


class ProcessRef(TypedDict):
    """A process. `exec_id` is "" for a container's first one."""

    container_id: str
    exec_id: str


class SignalRequest(ProcessRef):
    """A signal for a process."""

    number: int


class ResizeRequest(ProcessRef):
    """The new size of a process's terminal, in characters."""

    height: int
    width: int


class RunRef(ProcessRef):
    """A process in one run of its container."""

    run: int


class ForgetRequest(RunRef):
    """An exit that is in the log. `group` is the container's cgroup, in case an earlier supervisor created it."""

    group: GroupPlan | None


class AttachRequest(RunRef):
    """A client to attach, whose socket is the only descriptor. See `Streams.attach` for the fields."""

    stdin: bool
    stdout: bool
    stderr: bool
    multiplexed: bool
    detach_keys: bytes
    early_input: bytes
    pauses: NotRequired[bool]


class RunningProcess(RunRef):
    """A process whose program runs.

    Attributes:
        ooms: The number of OOM kills in this run.
        group: The path of its cgroup below every root; "" if it has none of its own.
    """

    pid: int
    ooms: int
    group: str


class ListReply(TypedDict):
    """All that the supervisor holds.

    Attributes:
        starting: The number of containers whose program does not run yet.
        usages: The fields of `Usage` for the exits, by container, exec and run.
    """

    running: list[RunningProcess]
    exits: list[ExitRecord]
    starting: int
    usages: dict[tuple[str, str, int], dict[str, int]]


class OomRecord(TypedDict):
    """The number of OOM kills in a container's run so far."""

    container_id: str
    run: int
    count: int


@dataclass(frozen=True)
class Verb[Arguments, Reply]:
    """The name of a request, with the types of its arguments and its reply. server/server.py has the handlers."""

    name: str


HELLO = Verb[NoArguments, HelloReply]("hello")
LEAVE = Verb[NoArguments, None]("leave")
SHUTDOWN = Verb[NoArguments, None]("shutdown")
LIST = Verb[NoArguments, ListReply]("list")
START = Verb[StartRequest, int]("start")
START_EXTERNAL = Verb[ExternalRuntimePlan, int]("start_external")
EXECUTE = Verb[ExecPlan, int]("execute")
CHECKPOINT = Verb[CheckpointPlan, str | None]("checkpoint")
FORK_PLACEHOLDER = Verb[NoArguments, int]("fork_placeholder")
KILL_PLACEHOLDER = Verb[int, None]("kill_placeholder")
CONFIRM = Verb[ConfirmRequest, None]("confirm")
SIGNAL = Verb[SignalRequest, bool]("signal")
FORGET = Verb[ForgetRequest, None]("forget")
ATTACH = Verb[AttachRequest, int]("attach")
CANCEL_ATTACHMENT = Verb[int, None]("cancel_attachment")
RESIZE = Verb[ResizeRequest, None]("resize")
WAIT_DRAINED = Verb[RunRef, None]("wait_drained")
KEEP_LISTENERS = Verb[NoArguments, None]("keep_listeners")
"""Its descriptors replace those that the supervisor keeps open for the next engine."""
RETURN_LISTENERS = Verb[NoArguments, None]("return_listeners")
"""The reply has those descriptors."""

Notification = (
    tuple[Literal["exit"], ExitRecord, dict[str, int]]  # the fields of `Usage`
    | tuple[Literal["oom"], OomRecord]
    | tuple[Literal["output_dropped"], str]  # container id
    | tuple[Literal["stream_end"], int, str, int]  # attachment id, reason, run
)
"""What the supervisor sends to an engine unasked."""

ToCopier = (
    tuple[Literal["open"], str, str, int, StreamPlan]  # container id, exec id, run
    | tuple[Literal["exited"], str, str, int]  # container id, exec id, run
    | tuple[Literal["abort"], str, str]  # container id, exec id
    | tuple[Literal["attach"], int, AttachRequest]  # attachment id
    | tuple[Literal["cancel"], int]  # attachment id
    | tuple[Literal["close"], bytes]  # the last message for the client whose socket is passed
    | tuple[Literal["hold", "release"]]
    | tuple[Literal["log_reply"], str, str, int, str, str]  # container id, exec id, run, action, error
)
"""What the supervisor sends to its copier. The copier is a fork of it, so the two always have the same version."""

FromCopier = (
    tuple[Literal["drained", "stdin_closed"], str, str, int]  # container id, exec id, run
    | tuple[Literal["output_dropped"], str]  # container id
    | tuple[Literal["parked"], int]  # attachment id
    | tuple[Literal["end"], int, str, int]  # attachment id, reason, run
    | tuple[Literal["log_request"], str, str, int, str]  # container id, exec id, run, action (logs/privileged.py)
    | tuple[Literal["idle"], int]  # the number of messages received
)
"""What the copier sends to its supervisor."""
