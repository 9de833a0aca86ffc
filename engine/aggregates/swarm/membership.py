"""This node's membership in a swarm: one stream in the node's own log, for all swarms that it joins.

When the engine restarts, it learns here whether it must open a swarm's log, and which of that log's events were already
forwarded to clients of `/events`.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event, Retention
from engine.aggregates.values.ids import ExecID
from engine.aggregates.values.swarm.cluster import ForkPoint, NodeID, SwarmID
from engine.aggregates.values.swarm.service import TaskID
from engine.lib.errors import Reason, Rejected

SELF = "self"
"""The key of the only stream."""

ALREADY_JOINED = (
    'This node is already part of a swarm. Use "docker swarm leave" to leave this swarm and join another one.'
)
NOT_JOINED = "This node is not part of a swarm"


class AddressRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A node's listen, advertise and data path addresses, as given to `docker swarm init` or `join`.

    Each is an IP address or the name of an interface, or "" if not given. `listen` and `advertise` may have a port.
    """

    listen: str = ""
    advertise: str = ""
    data_path: str = ""


class NodeAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses of a node.

    Attributes:
        listen: The `host:port` on which it listens as a manager.
        advertise: The `host:port` to which other nodes connect.
        local: The host's own IP address.
        data_path: The IP address for container traffic between nodes; "" means the advertised one.
        requested: The addresses as the user gave them, from which these were derived; None in a log that did not record
            it.
        has_data_path: Whether `data_path` was an address of one of the host's interfaces when it was chosen. It need
            not be: it can be the address of a router in front of the host.
    """

    listen: str
    advertise: str
    local: str
    data_path: str = ""
    requested: AddressRequest | None = None
    has_data_path: bool = False


class MembershipCommand(Command, frozen=True, kw_only=True):
    @property
    @override
    def key(self) -> str:
        return SELF


class ReportJoined(MembershipCommand, frozen=True, kw_only=True):
    """This node has created or joined a swarm.

    Attributes:
        peer: The node's Raft id; 0 for a worker.
        managers: The addresses to connect to.
        history: The name of the current branch of the swarm's log. Each `--force-new-cluster` begins a new branch.
    """

    at: int
    cluster_id: SwarmID
    node_id: NodeID
    peer: int
    addresses: NodeAddresses
    managers: tuple[str, ...] = ()
    history: str = ""


class ReportRole(MembershipCommand, frozen=True, kw_only=True):
    """Report that this node has become a manager or a worker.

    `peer` is its Raft id as a manager, or 0 for a worker. `history` names the current branch of the swarm's log, which
    changes with each `--force-new-cluster`.
    """

    at: int
    peer: int
    history: str = ""


class ReportManagers(MembershipCommand, frozen=True, kw_only=True):
    """The current addresses of the managers."""

    managers: tuple[str, ...]


class ReportAddresses(MembershipCommand, frozen=True, kw_only=True):
    """This host has other addresses now."""

    addresses: NodeAddresses


class ForkCluster(MembershipCommand, frozen=True, kw_only=True):
    """Make this node the only manager, continuing from its own copy of the swarm's log (`--force-new-cluster`).

    Attributes:
        peer: A new Raft id for this node. The old id cannot be kept: in the part of the log that is discarded, workers
            may have learned that it was retired.
    """

    at: int
    peer: int
    history: str
    addresses: NodeAddresses


class ReportLogForked(MembershipCommand, frozen=True, kw_only=True):
    """Report that `--force-new-cluster` was applied to the swarm's log, so this node is the only Raft member."""

    point: ForkPoint


class ReportQuorum(MembershipCommand, frozen=True, kw_only=True):
    """Report that this manager has had no leader since `lost_at`; 0 means that it has a leader again."""

    lost_at: int


class ReportRecovery(MembershipCommand, frozen=True, kw_only=True):
    """Report that this manager's copy of the swarm's log lacks entries that it once had, or has caught up again.

    That happens, for example, when its disk is restored from a backup.
    """

    recovering: bool


class ReportLogRewound(MembershipCommand, frozen=True, kw_only=True):
    """Report that the swarm's only manager has lost the events after `position` in the swarm's log.

    Its copy of the log was reset to an older state, and no other node has those events.
    """

    position: int


class ReportDiskRecovered(MembershipCommand, frozen=True, kw_only=True):
    full_at: int


class LeaveSwarm(MembershipCommand, frozen=True, kw_only=True):
    at: int


class ReportSwarmChange(MembershipCommand, frozen=True, kw_only=True):
    """Forward an event of the swarm to clients of `/events`.

    Attributes:
        position: The event's position in the swarm's log. Reporting it again has no effect.
        report: A message for people if the event is an automatic rollback of a service and this node is the leader;
            otherwise "".
    """

    position: int
    type: str
    action: str
    actor_id: str
    attributes: Mapping[str, str]
    report: str = ""


class ReportTaskExec(MembershipCommand, frozen=True, kw_only=True):
    """Report that a task's node has created an exec for a client of this manager."""

    exec_id: ExecID
    task_id: TaskID
    node_id: NodeID


class MembershipJoined(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.joined"
    at: int
    cluster_id: SwarmID
    node_id: NodeID
    addresses: NodeAddresses
    peer: int = 0
    managers: tuple[str, ...] = ()
    history: str = ""


class MembershipRoleChanged(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.role_changed"
    at: int
    peer: int = 0
    history: str = ""


class MembershipManagersChanged(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.managers_changed"
    RETENTION: ClassVar[Retention] = Retention.LOW
    managers: tuple[str, ...] = ()


class MembershipMoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.moved"
    addresses: NodeAddresses


class MembershipForked(Event, frozen=True, kw_only=True):
    """This node becomes the only manager, after `--force-new-cluster` or the restore of a swarm from a backup.

    Its copy of the swarm's log continues under the new name `history`. It no longer talks to managers that have the log
    under its previous name.

    Attributes:
        pending: The change still has to be applied to the swarm's log, which `membership.log_forked` will confirm.
            False in older logs, which did not record this.
        peer: The manager's new Raft id; 0 if it kept the old one.
    """

    NAME: ClassVar[str] = "membership.forked"
    at: int
    history: str
    addresses: NodeAddresses
    pending: bool = False
    peer: int = 0


class MembershipLogForked(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.log_forked"
    point: ForkPoint


class MembershipQuorumChanged(Event, frozen=True, kw_only=True):
    """This manager has lost contact with the swarm's leader, or has a leader again if `regained` is set.

    In both cases, `lost_at` is the time of the loss.
    """

    NAME: ClassVar[str] = "membership.quorum_changed"
    lost_at: int
    regained: bool = False


class MembershipRecoveryChanged(Event, frozen=True, kw_only=True):
    """This manager has begun or finished recovering Raft log entries that it had acknowledged and then lost.

    In a swarm with three or more managers, it does not vote in elections while `recovering` is true.
    """

    NAME: ClassVar[str] = "membership.recovery_changed"
    recovering: bool


class MembershipLogRewound(Event, frozen=True, kw_only=True):
    """The only manager's copy of the swarm's log was reset to an older state, and continues after `position`."""

    NAME: ClassVar[str] = "membership.log_rewound"
    position: int


class MembershipDiskRecovered(Event, frozen=True, kw_only=True):
    """This node's disk was full since `full_at`, and has free space again.

    The full disk is recorded only now, because writing an event can fail while the disk is full.
    """

    NAME: ClassVar[str] = "membership.disk_recovered"
    full_at: int


class MembershipLeft(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "membership.left"
    at: int


class ClusterChanged(Event, frozen=True, kw_only=True):
    """An object of the swarm, such as a service, has changed. `/events` shows this with the scope `swarm`.

    Attributes:
        report: A message for people if the change is an automatic rollback of a service. Only the leader records it, so
            that it is sent once.
    """

    NAME: ClassVar[str] = "membership.cluster_changed"
    RETENTION: ClassVar[Retention] = Retention.LOW
    position: int
    type: str
    action: str
    actor_id: str
    attributes: Mapping[str, str] = {}
    report: str = ""


class MembershipExecForwarded(Event, frozen=True, kw_only=True):
    """A client of this manager has created an exec in a task. The log of the task's node has the command."""

    NAME: ClassVar[str] = "membership.exec_forwarded"
    exec_id: ExecID
    task_id: TaskID
    node_id: NodeID


MembershipEvent = (
    MembershipJoined
    | MembershipRoleChanged
    | MembershipManagersChanged
    | MembershipMoved
    | MembershipForked
    | MembershipLogForked
    | MembershipQuorumChanged
    | MembershipRecoveryChanged
    | MembershipLogRewound
    | MembershipDiskRecovered
    | MembershipLeft
    | ClusterChanged
    | MembershipExecForwarded
)


class MembershipStatus(enum.Enum):
    NONE = "none"
    JOINED = "joined"


TRANSITIONS: dict[tuple[MembershipStatus, type[Event]], tuple[MembershipStatus, str]] = {
    (MembershipStatus.NONE, MembershipJoined): (MembershipStatus.JOINED, "user"),
    (MembershipStatus.JOINED, MembershipRoleChanged): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipManagersChanged): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipMoved): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipForked): (MembershipStatus.JOINED, "user"),
    (MembershipStatus.JOINED, MembershipLogForked): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipQuorumChanged): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipRecoveryChanged): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipLogRewound): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipDiskRecovered): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, ClusterChanged): (MembershipStatus.JOINED, "cluster reactor"),
    (MembershipStatus.JOINED, MembershipExecForwarded): (MembershipStatus.JOINED, "user"),
    (MembershipStatus.JOINED, MembershipLeft): (MembershipStatus.NONE, "user"),
}


class MembershipState(msgspec.Struct, frozen=True, kw_only=True):
    """This node's place in its swarm, if it has one.

    Attributes:
        peer: The node's Raft id; 0 for a worker.
        forwarded_position: The position in the swarm's log up to which events were forwarded to clients.
        recovering: Whether its copy of the swarm's log lacks entries that it had acknowledged.
        must_fork: Whether a `--force-new-cluster` is recorded here, but not yet applied to the swarm's log.
        fork: The place in the swarm's log at which the last `--force-new-cluster` was applied.
    """

    status: MembershipStatus = MembershipStatus.NONE
    cluster_id: SwarmID = SwarmID("")
    node_id: NodeID = NodeID("")
    peer: int = 0
    addresses: NodeAddresses = NodeAddresses(listen="", advertise="", local="")
    managers: tuple[str, ...] = ()
    history: str = ""
    forwarded_position: int = msgspec.field(default=0, name="told")
    quorum_lost_at: int = 0
    recovering: bool = False
    must_fork: bool = False
    fork: ForkPoint = ForkPoint()

    @property
    def joined(self) -> bool:
        return self.status is MembershipStatus.JOINED


def evolve(state: MembershipState, event: MembershipEvent) -> MembershipState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    match event:
        case MembershipJoined():
            return MembershipState(
                status=row[0],
                cluster_id=event.cluster_id,
                node_id=event.node_id,
                peer=event.peer,
                addresses=event.addresses,
                managers=event.managers,
                history=event.history,
            )
        case MembershipForked():
            state = replace(state, peer=event.peer or state.peer, history=event.history, addresses=event.addresses)
            return replace(state, forwarded_position=0, must_fork=event.pending)
        case MembershipMoved():
            return replace(state, addresses=event.addresses)
        case MembershipLogForked():
            return replace(state, must_fork=False, fork=event.point)
        case MembershipRoleChanged():
            state = replace(state, forwarded_position=0, quorum_lost_at=0, recovering=False)
            return replace(state, peer=event.peer, history=event.history or state.history)
        case MembershipManagersChanged():
            return replace(state, managers=event.managers)
        case ClusterChanged():
            return replace(state, forwarded_position=event.position)
        case MembershipQuorumChanged():
            return replace(state, quorum_lost_at=0 if event.regained else event.lost_at)
        case MembershipRecoveryChanged():
            return replace(state, recovering=event.recovering)
        case MembershipLogRewound():
            return replace(state, forwarded_position=min(state.forwarded_position, event.position))
        case MembershipDiskRecovered() | MembershipExecForwarded():
            return state
        case MembershipLeft():
            return MembershipState()
        case _:
            assert_never(event)


MembershipCommands = (
    ReportJoined
    | ReportRole
    | ReportManagers
    | ReportAddresses
    | ForkCluster
    | ReportLogForked
    | ReportQuorum
    | ReportRecovery
    | ReportLogRewound
    | ReportDiskRecovered
    | LeaveSwarm
    | ReportSwarmChange
    | ReportTaskExec
)


def decide(state: MembershipState, command: MembershipCommands) -> tuple[Event, ...]:
    if isinstance(command, ReportJoined):
        return _join(state, command)
    if not state.joined:
        if isinstance(command, LeaveSwarm | ReportTaskExec):
            raise Rejected(Reason.UNAVAILABLE, NOT_JOINED)
        return ()
    match command:
        case ReportRole():
            changed = MembershipRoleChanged(at=command.at, peer=command.peer, history=command.history)
            return (changed,) if state.peer != command.peer else ()
        case ReportManagers(managers=managers):
            return (MembershipManagersChanged(managers=managers),) if managers != state.managers else ()
        case ReportAddresses(addresses=addresses):
            return (MembershipMoved(addresses=addresses),) if addresses != state.addresses else ()
        case ForkCluster(at=at, peer=peer, history=history, addresses=addresses):
            return (MembershipForked(at=at, peer=peer, history=history, addresses=addresses, pending=True),)
        case ReportLogForked():
            return (MembershipLogForked(point=command.point),) if state.must_fork else ()
        case ReportQuorum(lost_at=lost_at):
            quorum = MembershipQuorumChanged(lost_at=lost_at or state.quorum_lost_at, regained=not lost_at)
            return (quorum,) if bool(lost_at) != bool(state.quorum_lost_at) else ()
        case ReportRecovery(recovering=recovering):
            return (MembershipRecoveryChanged(recovering=recovering),) if recovering != state.recovering else ()
        case ReportLogRewound():
            return (MembershipLogRewound(position=command.position),)
        case ReportDiskRecovered():
            return (MembershipDiskRecovered(full_at=command.full_at),)
        case ReportTaskExec(exec_id=exec_id, task_id=task_id, node_id=node_id):
            return (MembershipExecForwarded(exec_id=exec_id, task_id=task_id, node_id=node_id),)
        case LeaveSwarm():
            return (MembershipLeft(at=command.at),)
        case ReportSwarmChange():
            if command.position <= state.forwarded_position:
                return ()
            return (
                ClusterChanged(
                    position=command.position,
                    type=command.type,
                    action=command.action,
                    actor_id=command.actor_id,
                    attributes=command.attributes,
                    report=command.report,
                ),
            )
        case _:
            assert_never(command)


def _join(state: MembershipState, command: ReportJoined) -> tuple[Event, ...]:
    if state.joined:
        raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
    return (
        MembershipJoined(
            at=command.at,
            cluster_id=command.cluster_id,
            node_id=command.node_id,
            peer=command.peer,
            addresses=command.addresses,
            managers=command.managers,
            history=command.history,
        ),
    )


DECIDER: Decider[MembershipState] = Decider(
    name="membership",
    initial=lambda key: MembershipState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.joined,
    commands=MembershipCommands.__args__,
    events=MembershipEvent.__args__,
    endings=(MembershipLeft,),
)
