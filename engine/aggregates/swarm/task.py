"""A task: one attempt to run a container of a service on a node. Stored in the swarm's log.

The leader sets a task's desired phase, with a reason, and the task's node reports the phase that it has actually
reached. Both phases only move forward, so a task is never restarted: a new task replaces it.

There is one exception. When a node becomes unreachable, the leader marks its running tasks for shutdown, but does not
tell the node yet. Such a shutdown is called *provisional*, and the leader can cancel it if the node comes back in time.
For the tasks of jobs, and tasks with a cluster volume, the shutdown is final at once.
"""

import enum
import hashlib
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.swarm.cluster import ID_LENGTH, NodeID, refused
from engine.aggregates.values.swarm.service import NetworkAddresses, PortConfig, ServiceID, TaskID

ABOUT_NODE = "its node"
"""The prefix of every reason to end a task that is caused by the task's node."""


class Phase(enum.Enum):
    """The phases of a swarm task, which Docker calls `TaskState`, from the earliest to the latest.

    The leader can set only READY, RUNNING, SHUTDOWN or REMOVE as a task's desired phase.
    """

    PENDING = "pending"
    ASSIGNED = "assigned"
    PREPARING = "preparing"
    READY = "ready"
    STARTING = "starting"
    RUNNING = "running"
    COMPLETE = "complete"
    SHUTDOWN = "shutdown"
    FAILED = "failed"
    REJECTED = "rejected"
    REMOVE = "remove"
    ORPHANED = "orphaned"

    def __init__(self, _value: str) -> None:
        self.rank: int = len(type(self).__members__)

    @property
    def is_end(self) -> bool:
        return self.rank > Phase.RUNNING.rank


class Observation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last reported status of a swarm task, such as its phase, its exit code and any error.

    Attributes:
        ports: The ports that the task publishes on its own node.
    """

    phase: Phase
    error: str = ""
    has_container: bool = False
    pid: int = 0
    exit_code: int = 0
    ports: tuple[PortConfig, ...] = ()
    is_unhealthy: bool = False
    """The task still runs, but is being stopped because its health check has failed."""
    ipv6_ports: tuple[str, ...] = ()
    """The target ports of the routing mesh on which the task answers IPv6, as `80/tcp`.

    Only additions are recorded, so that a task cannot fill the log.
    """

    def follows(self, earlier: Observation) -> bool:
        progress, earlier_progress = (
            (observation.phase.rank, observation.is_unhealthy, len(observation.ipv6_ports))
            for observation in (self, earlier)
        )
        return progress > earlier_progress


class TaskOrigin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a task was made, and what it inherits from the one that it replaces.

    Attributes:
        not_before: When it may start.
        attempts: How often the restart policy has replaced this replica's task. The count starts again when a task is
            replaced for another reason, such as an update or a lost node.
        attempted_at: The times of those restarts within the policy's window, if it has a window and `max_attempts`.
        failures: The node and the time of each recent failure of this replica's earlier tasks.
        crashes: How many of its predecessors in a row have ended soon after their start.
        rebalances: The task that it replaces may keep serving until this one runs, although it is up to date.
    """

    reason: str = ""
    replaces: TaskID = TaskID("")
    by_update: bool = False
    not_before: int = 0
    attempts: int = 0
    attempted_at: tuple[int, ...] = ()
    failures: tuple[tuple[NodeID, int], ...] = ()
    crashes: int = 0
    rebalances: bool = False


class VolumeAttachment(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster volume that a task has got for one of its mounts.

    Attributes:
        source: A volume's name, or `group:` and a group.
    """

    id: str
    source: str
    target: str
    read_only: bool


Claims = Mapping[str, int]
"""The resources that a task reserves on its node: `cpu` (billionths), `memory` (bytes), `port:80/tcp`, and generic
resources as `resource:SSD` or, for a named one, `resource:GPU=uuid`.
"""


def container_of(task_id: str) -> ContainerID:
    """Return the id of a task's container, which is derived from the task's id.

    A node can therefore look in its own log to see whether it has ever run the task.
    """
    return ContainerID(hashlib.sha256(f"task:{task_id}".encode()).hexdigest())


class TaskCommand(Command, frozen=True, kw_only=True):
    task_id: TaskID
    at: int

    @property
    @override
    def key(self) -> str:
        return self.task_id


class CreateTask(TaskCommand, frozen=True, kw_only=True):
    """Create a swarm task. `TaskState` explains the fields.

    The same transaction must contain the service's `BeginPlan`, which guards against creating the task twice.
    """

    BEGINS: ClassVar[bool] = True
    service_id: ServiceID
    serial: int
    revision: int
    slot: str
    desired: Phase
    origin: TaskOrigin


class AssignTask(TaskCommand, frozen=True, kw_only=True):
    node_id: NodeID
    claims: Claims
    addresses: NetworkAddresses
    volumes: tuple[VolumeAttachment, ...] = ()


class WantTask(TaskCommand, frozen=True, kw_only=True):
    """Set the phase that a swarm task should reach, such as RUNNING or SHUTDOWN. `TaskState` explains the fields.

    Does nothing if this phase or a later one is desired already. The exception is a shutdown that can still be
    cancelled (`provisional`): repeating it without `provisional` makes it final.
    """

    desired: Phase
    reason: str
    given_up: int = 0
    provisional: bool = False


class ReinstateTask(TaskCommand, frozen=True, kw_only=True):
    """Cancel the shutdown of a task whose node was unreachable and has come back.

    Does nothing unless the shutdown is still `provisional`, which means that the node has not been told about it.
    """


class ReportTaskWithdrawn(TaskCommand, frozen=True, kw_only=True):
    """Report that the ready nodes have taken a task out of their load balancers, so that it can be stopped.

    Does nothing unless the task is waiting for that (`TaskState.is_draining`).
    """


class ReportTask(TaskCommand, frozen=True, kw_only=True):
    """Record the observed status of a swarm task, such as its phase and exit code.

    Does nothing if the task has ended, or if the report is for another node, is a repeat, or is out of date.

    Attributes:
        node_id: "" if the task has no node yet.
    """

    node_id: NodeID
    seen: Observation


class RemoveTask(TaskCommand, frozen=True, kw_only=True):
    pass


class TaskCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.created"
    at: int
    service_id: ServiceID
    serial: int
    revision: int
    slot: str
    desired: Phase
    origin: TaskOrigin


class TaskAssigned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.assigned"
    at: int
    node_id: NodeID
    claims: Mapping[str, int] = {}
    addresses: Mapping[str, tuple[str, ...]] = {}
    volumes: tuple[VolumeAttachment, ...] = ()


class TaskWanted(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.wanted"
    at: int
    desired: Phase
    reason: str
    given_up: int = 0
    provisional: bool = False


class TaskReinstated(Event, frozen=True, kw_only=True):
    """The shutdown of a task is cancelled, and the task keeps running.

    The leader had marked it for shutdown because its node was unreachable. The node came back before a replacement task
    was assigned to a node.
    """

    NAME: ClassVar[str] = "task.reinstated"
    at: int


class TaskWithdrawn(Event, frozen=True, kw_only=True):
    """The ready nodes have taken the task out of their load balancers, so it may be stopped."""

    NAME: ClassVar[str] = "task.withdrawn"
    at: int


class TaskReported(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.reported"
    at: int
    seen: Observation


class TaskEnded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.ended"
    at: int
    seen: Observation


class TaskRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "task.removed"
    at: int


TaskEvent = (
    TaskCreated | TaskAssigned | TaskWanted | TaskReinstated | TaskWithdrawn | TaskReported | TaskEnded | TaskRemoved
)


class TaskStatus(enum.Enum):
    ABSENT = "absent"
    PENDING = "pending"
    ASSIGNED = "assigned"
    ENDED = "ended"
    REMOVED = "removed"


_T = TaskStatus
TRANSITIONS: dict[tuple[TaskStatus, type[Event]], tuple[TaskStatus, str]] = {
    (_T.ABSENT, TaskCreated): (_T.PENDING, "leader"),
    (_T.PENDING, TaskReported): (_T.PENDING, "scheduler"),
    (_T.PENDING, TaskWanted): (_T.PENDING, "leader"),
    (_T.PENDING, TaskAssigned): (_T.ASSIGNED, "scheduler"),
    (_T.PENDING, TaskEnded): (_T.ENDED, "leader"),
    (_T.ASSIGNED, TaskReported): (_T.ASSIGNED, "node"),
    (_T.ASSIGNED, TaskWanted): (_T.ASSIGNED, "leader"),
    (_T.ASSIGNED, TaskReinstated): (_T.ASSIGNED, "leader"),
    (_T.ASSIGNED, TaskWithdrawn): (_T.ASSIGNED, "leader"),
    (_T.ASSIGNED, TaskEnded): (_T.ENDED, "node, or the leader for a lost one"),
    (_T.ENDED, TaskWanted): (_T.ENDED, "leader"),
    (_T.ENDED, TaskRemoved): (_T.REMOVED, "reaper"),
}


class TaskState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task of a service.

    Attributes:
        serial: The task's number among the tasks of its service.
        revision: The service's version when it was made.
        slot: The position in the service that the task fills: the number of a replica or of a job's completion, or a
            node's id in the global modes.
        given_up: If the restart policy decided not to replace this task, the service's version at that time; otherwise
            0.
        running_at: When it was first seen running; 0 for never.
        provisional: The task was shut down because its node was lost. The node is not told until the leader has decided
            whether the node may keep the task.
    """

    id: TaskID
    status: TaskStatus = TaskStatus.ABSENT
    service_id: ServiceID = ServiceID("")
    serial: int = 0
    revision: int = 0
    slot: str = ""
    origin: TaskOrigin = TaskOrigin()
    desired: Phase = Phase.READY
    given_up: int = 0
    node_id: NodeID = NodeID("")
    claims: Mapping[str, int] = {}
    addresses: Mapping[str, tuple[str, ...]] = {}
    volumes: tuple[VolumeAttachment, ...] = ()
    seen: Observation = Observation(phase=Phase.PENDING)
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    seen_at: int = 0
    running_at: int = 0
    is_withdrawn: bool = False
    provisional: bool = False

    @property
    def is_wanted(self) -> bool:
        return not self.desired.is_end

    @property
    def is_running(self) -> bool:
        return self.seen.phase is Phase.RUNNING

    @property
    def serves(self) -> bool:
        """Whether load balancers may send the service's connections to this task.

        They may if the task is running, is not unhealthy, and is not meant to stop.
        """
        return self.is_wanted and self.is_running and not self.seen.is_unhealthy

    @property
    def is_draining(self) -> bool:
        """Whether the task is to be stopped, but some node may still send new connections to it."""
        return self.is_running and not (self.is_wanted or self.provisional or self.is_withdrawn)

    @property
    def has_ended(self) -> bool:
        return self.status is TaskStatus.ENDED

    @property
    def occupies(self) -> bool:
        """Whether the task is assigned to a node and has not ended, so its resources and addresses are reserved."""
        return self.status is TaskStatus.ASSIGNED

    @property
    def delay_ns(self) -> int:
        """The time between the task's creation and its earliest start."""
        return max(0, self.origin.not_before - self.created_at)

    @property
    def slot_number(self) -> int:
        """The number of the task's replica or job completion, which Docker calls `Slot`; 0 in the global modes."""
        return int(self.slot) if len(self.slot) < ID_LENGTH else 0

    def name_in(self, service_name: str) -> str:
        """Return the task's name in a service, such as `web.1.<id>`. Its container has the same name."""
        return f"{service_name}.{self.slot}.{self.id}"


def evolve(state: TaskState, event: TaskEvent) -> TaskState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0], version=state.version + 1, updated_at=event.at)
    match event:
        case TaskCreated():
            return replace(
                state,
                service_id=event.service_id,
                serial=event.serial,
                revision=event.revision,
                slot=event.slot,
                desired=event.desired,
                origin=event.origin,
                created_at=event.at,
                seen_at=event.at,
            )
        case TaskAssigned():
            state = replace(state, node_id=event.node_id, claims=event.claims, addresses=event.addresses)
            return replace(state, volumes=event.volumes, seen=Observation(phase=Phase.ASSIGNED), seen_at=event.at)
        case TaskWanted():
            return replace(state, desired=event.desired, given_up=event.given_up, provisional=event.provisional)
        case TaskWithdrawn():
            return replace(state, is_withdrawn=True)
        case TaskReinstated():
            return replace(state, desired=Phase.RUNNING, provisional=False)
        case TaskReported() | TaskEnded():
            running_at = state.running_at or (event.at if event.seen.phase is Phase.RUNNING else 0)
            return replace(state, seen=event.seen, seen_at=event.at, running_at=running_at)
        case TaskRemoved():
            return state
        case _:
            assert_never(event)


TaskCommands = CreateTask | AssignTask | WantTask | ReinstateTask | ReportTaskWithdrawn | ReportTask | RemoveTask


def decide(state: TaskState, command: TaskCommands) -> tuple[Event, ...]:
    at = command.at
    if (state.status is TaskStatus.ABSENT) != isinstance(command, CreateTask) or state.status is TaskStatus.REMOVED:
        return ()
    match command:
        case CreateTask():
            return (
                TaskCreated(
                    at=at,
                    service_id=command.service_id,
                    serial=command.serial,
                    revision=command.revision,
                    slot=command.slot,
                    desired=command.desired,
                    origin=command.origin,
                ),
            )
        case AssignTask():
            if state.status is not TaskStatus.PENDING:
                raise refused("FailedPrecondition", f"task {state.id} is not waiting for a node")
            return (
                TaskAssigned(
                    at=at,
                    node_id=command.node_id,
                    claims=command.claims,
                    addresses=command.addresses,
                    volumes=command.volumes,
                ),
            )
        case WantTask():
            return _want(state, command)
        case ReportTaskWithdrawn():
            return (TaskWithdrawn(at=at),) if state.is_draining else ()
        case ReinstateTask():
            return (TaskReinstated(at=at),) if state.provisional and state.occupies else ()
        case ReportTask(seen=seen):
            is_new = seen.follows(state.seen) if state.node_id else seen != state.seen
            if state.has_ended or command.node_id != state.node_id or not is_new:
                return ()
            return (TaskEnded(at=at, seen=seen) if seen.phase.is_end else TaskReported(at=at, seen=seen),)
        case RemoveTask():
            return (TaskRemoved(at=at),) if state.has_ended else ()
        case _:
            assert_never(command)


def _want(state: TaskState, command: WantTask) -> tuple[Event, ...]:
    confirms = state.provisional and not command.provisional and command.desired is state.desired
    if command.desired.rank <= state.desired.rank and not confirms:
        return ()
    event = TaskWanted(
        at=command.at,
        desired=command.desired,
        reason=command.reason,
        given_up=command.given_up,
        provisional=command.provisional,
    )
    return (event,)


DECIDER: Decider[TaskState] = Decider(
    name="task",
    initial=lambda key: TaskState(id=TaskID(key)),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is TaskStatus.REMOVED,
    commands=TaskCommands.__args__,
    events=TaskEvent.__args__,
    endings=(TaskRemoved,),
)
