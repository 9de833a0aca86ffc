"""A node of a swarm: its spec, its own description, and whether it is reachable. Stored in the swarm's log.

The list of managers is stored in the swarm's stream as well (cluster.py), because the rule that the last manager must
stay concerns all nodes. Both change in one transaction.
"""

import enum
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.condition import Condition, same_conditions
from engine.aggregates.values.swarm.cluster import NodeDescription, NodeID, NodeSpec, Role, check_version, refused
from engine.lib.errors import Rejected

STOPPED = "the node has stopped"
LEFT = "the node has left the swarm"
SILENT = "heartbeat failure"
"""Reasons why a node is down."""
NO_ASSIGNMENTS = "it reaches no manager that can tell it its tasks"
STRANDED = "its host no longer has the address that it advertises"
DISK_FULL = "it cannot write to its disk: no space left on device"
CANNOT_START = "it cannot start containers; `docker info` on the node says why"
PROBLEMS = frozenset((NO_ASSIGNMENTS, STRANDED, DISK_FULL, CANNOT_START))
"""Further reasons, which a node reports itself: it sends heartbeats, but cannot work."""


class NodeCommand(Command, frozen=True, kw_only=True):
    node_id: NodeID

    @property
    @override
    def key(self) -> str:
        return self.node_id


class AdmitNode(NodeCommand, frozen=True, kw_only=True):
    """Add a node that has presented a join token, or has created the swarm.

    `peer` is its Raft id if it is a manager, and 0 for a worker.
    """

    BEGINS: ClassVar[bool] = True
    at: int
    spec: NodeSpec
    peer: int = 0
    manager_address: str = ""


class UpdateNode(NodeCommand, frozen=True, kw_only=True):
    at: int
    version: int
    spec: NodeSpec


class ReportNodeReady(NodeCommand, frozen=True, kw_only=True):
    """A node is reachable at the IP address `address`, and can work."""

    at: int
    description: NodeDescription
    address: str


class ReportNodeDown(NodeCommand, frozen=True, kw_only=True):
    """Report that a node is down.

    `message` says why: it sends no heartbeats, has stopped, has left the swarm, or cannot work, as with a full disk.
    """

    at: int
    message: str


class ReportManager(NodeCommand, frozen=True, kw_only=True):
    """Report that a node became a manager with the Raft id `peer`, or stopped being one if `peer` is 0."""

    at: int
    peer: int
    address: str = ""


class MoveNode(NodeCommand, frozen=True, kw_only=True):
    """Record that a node advertises a new `host:port`. If it is a manager, the other managers connect to it there."""

    at: int
    address: str


class ReportReplication(NodeCommand, frozen=True, kw_only=True):
    """Report whether the leader can replicate the Raft log to this manager.

    `unreachable` says why it cannot. An empty string means that replication works again.
    """

    at: int
    unreachable: str


class ReportNodeConditions(NodeCommand, frozen=True, kw_only=True):
    """Replace a ready node's list of current problems. This command does not mark the node as down."""

    at: int
    conditions: tuple[Condition, ...]


class NumberNode(NodeCommand, frozen=True, kw_only=True):
    """Give a node a unique number, unless it has one. Its MAC address in the routing mesh is derived from it."""

    at: int
    number: int


class RemoveNode(NodeCommand, frozen=True, kw_only=True):
    """Remove a node; with `force` even if it is ready. A manager must be demoted first."""

    at: int
    force: bool


class NodeAdmitted(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.admitted"
    at: int
    spec: NodeSpec
    peer: int = 0
    manager_address: str = ""


class NodeUpdated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.updated"
    at: int
    spec: NodeSpec


class NodeReady(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.ready"
    at: int
    description: NodeDescription
    address: str


class NodeWentDown(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.went_down"
    at: int
    message: str


class NodeManagerChanged(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.manager_changed"
    at: int
    peer: int = 0
    address: str = ""


class NodeMoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.moved"
    at: int
    address: str


class NodeReplicationChanged(Event, frozen=True, kw_only=True):
    """Replication of the Raft log from the leader to this manager has stopped or resumed.

    `unreachable` says why it has stopped. An empty string means that it works again.
    """

    NAME: ClassVar[str] = "node.replication_changed"
    at: int
    unreachable: str = ""


class NodeConditionsChanged(Event, frozen=True, kw_only=True):
    """The list of what is wrong with a node has changed. `conditions` is the whole new list."""

    NAME: ClassVar[str] = "node.conditions_changed"
    at: int
    conditions: tuple[Condition, ...] = ()


class NodeNumbered(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.numbered"
    at: int
    number: int


class NodeRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "node.removed"
    at: int


NodeEvent = (
    NodeAdmitted
    | NodeUpdated
    | NodeReady
    | NodeWentDown
    | NodeManagerChanged
    | NodeMoved
    | NodeReplicationChanged
    | NodeConditionsChanged
    | NodeNumbered
    | NodeRemoved
)


class NodeStatus(enum.Enum):
    """The state of a node, as Docker names it."""

    ABSENT = "absent"
    UNKNOWN = "unknown"
    READY = "ready"
    DOWN = "down"
    REMOVED = "removed"


TRANSITIONS: dict[tuple[NodeStatus, type[Event]], tuple[NodeStatus, str]] = {
    (NodeStatus.ABSENT, NodeAdmitted): (NodeStatus.UNKNOWN, "joining node"),
    (NodeStatus.UNKNOWN, NodeReady): (NodeStatus.READY, "node"),
    (NodeStatus.READY, NodeReady): (NodeStatus.READY, "node"),
    (NodeStatus.DOWN, NodeReady): (NodeStatus.READY, "node"),
    (NodeStatus.UNKNOWN, NodeWentDown): (NodeStatus.DOWN, "leader"),
    (NodeStatus.READY, NodeWentDown): (NodeStatus.DOWN, "leader"),
    (NodeStatus.DOWN, NodeWentDown): (NodeStatus.DOWN, "leader"),
    (NodeStatus.UNKNOWN, NodeRemoved): (NodeStatus.REMOVED, "user"),
    (NodeStatus.READY, NodeRemoved): (NodeStatus.REMOVED, "user"),
    (NodeStatus.DOWN, NodeRemoved): (NodeStatus.REMOVED, "user"),
}
LIVING = frozenset({NodeStatus.UNKNOWN, NodeStatus.READY, NodeStatus.DOWN})
UNMOVED: dict[type[Event], frozenset[enum.Enum]] = {
    NodeUpdated: LIVING,
    NodeManagerChanged: LIVING,
    NodeMoved: LIVING,
    NodeReplicationChanged: LIVING,
    NodeConditionsChanged: LIVING,
    NodeNumbered: LIVING,
}


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """A node of the swarm.

    Attributes:
        version: Counts the changes by users.
        peer: The node's Raft id; 0 for a worker.
        former_peers: The Raft ids that it had as a manager before.
        message: Why it is down.
    """

    id: NodeID
    status: NodeStatus = NodeStatus.ABSENT
    created_at: int = 0
    updated_at: int = 0
    version: int = 0
    spec: NodeSpec = NodeSpec(role=Role.WORKER)
    peer: int = 0
    former_peers: tuple[int, ...] = ()
    manager_address: str = ""
    description: NodeDescription = NodeDescription()
    address: str = ""
    message: str = ""
    down_at: int = 0
    last_down_reason: str = ""
    """The `message` at `down_at`, which stays when the node is back."""
    number: int = 0
    """The node's number in the routing mesh; 0 until the swarm has a service."""
    unreachable: str = ""
    """Why the leader's entries do not arrive at this manager; "" if they do."""
    conditions: tuple[Condition, ...] = ()
    """The problems that the node last reported while it was ready. They stay recorded when it goes down."""

    @property
    def warnings(self) -> str:
        """The problems that the node last reported, as one text, each followed by advice on how to fix it."""
        return " ".join(f"{condition.cause}. {condition.remedy}" for condition in self.conditions)

    @property
    def runs_tasks(self) -> bool:
        """Whether tasks that were last reported as running on this node are assumed to be still running.

        This is false for a node that is down, unless it is down only because its disk is full or it cannot start
        containers. Neither of these stops existing processes.
        """
        return self.status is not NodeStatus.DOWN or self.message in (DISK_FULL, CANNOT_START)

    @property
    def is_silent(self) -> bool:
        """Whether the node is down and sends no heartbeats."""
        return self.status is NodeStatus.DOWN and self.message not in PROBLEMS

    @property
    def name(self) -> str:
        return self.spec.name or self.description.hostname


def evolve(state: NodeState, event: NodeEvent) -> NodeState:
    status = state.status
    if type(event) not in UNMOVED:
        row = TRANSITIONS.get((state.status, type(event)))
        assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
        status = row[0]
    updated = replace(state, status=status, updated_at=event.at)
    match event:
        case NodeAdmitted():
            peer = event.peer
            address = event.manager_address
            return replace(updated, created_at=event.at, version=1, spec=event.spec, peer=peer, manager_address=address)
        case NodeUpdated():
            return replace(updated, version=state.version + 1, spec=event.spec)
        case NodeReady():
            return replace(updated, description=event.description, address=event.address, message="")
        case NodeWentDown():
            reason = event.message
            # Its conditions stay: nothing says that they have ended.
            return replace(updated, message=reason, last_down_reason=reason, down_at=event.at)
        case NodeNumbered():
            return replace(updated, number=event.number)
        case NodeManagerChanged():
            former = state.former_peers if state.peer in (0, event.peer) else (*state.former_peers, state.peer)
            updated = replace(updated, unreachable=state.unreachable if event.peer == state.peer else "")
            return replace(updated, peer=event.peer, former_peers=former, manager_address=event.address)
        case NodeMoved():
            return replace(updated, manager_address=event.address)
        case NodeReplicationChanged():
            return replace(updated, unreachable=event.unreachable)
        case NodeConditionsChanged():
            return replace(updated, conditions=event.conditions)
        case NodeRemoved():
            return updated
        case _:
            assert_never(event)


NodeCommands = (
    AdmitNode
    | UpdateNode
    | ReportNodeReady
    | ReportNodeDown
    | ReportManager
    | MoveNode
    | ReportReplication
    | ReportNodeConditions
    | NumberNode
    | RemoveNode
)


def decide(state: NodeState, command: NodeCommands) -> tuple[Event, ...]:
    if isinstance(command, AdmitNode):
        peer = command.peer
        address = command.manager_address
        return (NodeAdmitted(at=command.at, spec=command.spec, peer=peer, manager_address=address),)
    if state.status not in LIVING:
        raise missing(state.id)
    match command:
        case UpdateNode():
            check_version(state.version, command.version)
            return (NodeUpdated(at=command.at, spec=command.spec),)
        case ReportNodeReady():
            same = (state.description, state.address) == (command.description, command.address)
            if state.status is NodeStatus.READY and same:
                return ()
            return (NodeReady(at=command.at, description=command.description, address=command.address),)
        case ReportNodeDown():
            if command.message == state.message or (state.is_silent and command.message not in PROBLEMS):
                return ()
            return (NodeWentDown(at=command.at, message=command.message),)
        case ReportManager():
            if (state.peer, state.manager_address) == (command.peer, command.address):
                return ()
            return (NodeManagerChanged(at=command.at, peer=command.peer, address=command.address),)
        case MoveNode():
            return (
                (NodeMoved(at=command.at, address=command.address),) if command.address != state.manager_address else ()
            )
        case ReportReplication():
            if not state.peer or state.unreachable == command.unreachable:
                return ()
            return (NodeReplicationChanged(at=command.at, unreachable=command.unreachable),)
        case ReportNodeConditions():
            if state.status is not NodeStatus.READY or same_conditions(state.conditions, command.conditions):
                return ()
            return (NodeConditionsChanged(at=command.at, conditions=command.conditions),)
        case NumberNode():
            return () if state.number else (NodeNumbered(at=command.at, number=command.number),)
        case RemoveNode():
            return _remove(state, command)
        case _:
            assert_never(command)


def _remove(state: NodeState, command: RemoveNode) -> tuple[Event, ...]:
    if state.spec.role is Role.MANAGER or state.peer:
        message = (
            f"node {state.id} is a cluster manager and is a member of the raft cluster. "
            "It must be demoted to worker before removal"
        )
        raise refused("FailedPrecondition", message)
    if not command.force and state.status is NodeStatus.READY:
        raise refused("FailedPrecondition", f"node {state.id} is not down and can't be removed")
    return (NodeRemoved(at=command.at),)


def missing(name: str) -> Rejected:
    return refused("NotFound", f"node {name} not found")


DECIDER: Decider[NodeState] = Decider(
    name="node",
    initial=lambda key: NodeState(id=NodeID(key)),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is NodeStatus.REMOVED,
    commands=NodeCommands.__args__,
    events=NodeEvent.__args__,
    endings=(NodeRemoved,),
)
