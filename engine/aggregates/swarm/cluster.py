"""A swarm: its spec, root certificate, join tokens and list of managers. Stored in the swarm's log.

It has no final event: when the last manager leaves, the log is deleted. Its stream, events and commands are called
"cluster", as in swarmkit.
"""

from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import (
    DEFAULT_DATA_PATH_PORT,
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    NodeID,
    RootCertificate,
    SwarmID,
    SwarmSpec,
    check_version,
    refused,
)

LAST_MANAGER = "attempting to demote the last manager of the swarm"


class ClusterCommand(Command, frozen=True, kw_only=True):
    cluster_id: SwarmID

    @property
    @override
    def key(self) -> str:
        return self.cluster_id


class CreateCluster(ClusterCommand, frozen=True, kw_only=True):
    """Create a swarm with one manager. The caller has already generated and encrypted the tokens and unlock key."""

    BEGINS: ClassVar[bool] = True
    at: int
    spec: SwarmSpec
    root: RootCertificate
    worker_token: EncryptedValue
    manager_token: EncryptedValue
    unlock_key: EncryptedValue | None
    pools: tuple[str, ...]
    subnet_size: int
    data_path_port: int
    manager: NodeID
    tunnel_version: int = 4


class UpdateCluster(ClusterCommand, frozen=True, kw_only=True):
    """Change a swarm's settings, and optionally replace its join tokens, unlock key or root certificate.

    Attributes:
        version: The version that the client has read.
        worker_token: The new join token for workers; None keeps the old one. `manager_token` works the same way.
        unlock_key: Used if autolock needs a key and there is none, or if `rotates_unlock_key` is set.
        next_root: Starts a rotation of the root certificate.
    """

    at: int
    version: int
    spec: SwarmSpec
    worker_token: EncryptedValue | None
    manager_token: EncryptedValue | None
    unlock_key: EncryptedValue
    rotates_unlock_key: bool
    next_root: RootCertificate | None = None


class EndRootRotation(ClusterCommand, frozen=True, kw_only=True):
    """Finish replacing the swarm's root certificate, because all nodes have certificates signed by the new one.

    Attributes:
        certificate: The next root's certificate, as PEM. The new tokens contain its digest.
    """

    at: int
    certificate: str
    worker_token: EncryptedValue
    manager_token: EncryptedValue


class ReportLeader(ClusterCommand, frozen=True, kw_only=True):
    """Report that the manager `node_id` was elected as the swarm's leader in the Raft term `term`."""

    term: int
    node_id: NodeID


class ReportForked(ClusterCommand, frozen=True, kw_only=True):
    """Report that `swarm init --force-new-cluster` or `ishmaeld restore-swarm` has made one manager the only one.

    That manager continues the swarm's log from its own copy. This branch of the log is called a history.

    Attributes:
        history: The name of the new branch.
        position: The position of the last event before the new branch. `ForkPoint` explains `seal` and
            `uncertain_from`.
        lost: The nodes that are no longer managers.
    """

    at: int
    history: str
    position: int
    seal: str = ""
    uncertain_from: int = 0
    lost: tuple[NodeID, ...]


class RaiseProtocol(ClusterCommand, frozen=True, kw_only=True):
    """Raise the swarm's protocol version to one that all nodes support. Does nothing unless it is higher."""

    protocol: int


class AddManager(ClusterCommand, frozen=True, kw_only=True):
    node_id: NodeID


class DropManager(ClusterCommand, frozen=True, kw_only=True):
    """Take a node off the list of managers. Refused for the last one."""

    node_id: NodeID


class ClusterCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster.created"
    at: int
    spec: SwarmSpec
    root: RootCertificate
    worker_token: EncryptedValue
    manager_token: EncryptedValue
    unlock_key: EncryptedValue | None = None
    pools: tuple[str, ...] = DEFAULT_POOLS
    subnet_size: int = DEFAULT_SUBNET_SIZE
    data_path_port: int = DEFAULT_DATA_PATH_PORT
    tunnel_version: int = 4


class ClusterUpdated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster.updated"
    at: int
    spec: SwarmSpec


class ClusterTokensRotated(Event, frozen=True, kw_only=True):
    """Join tokens were replaced. A token that is None is unchanged."""

    NAME: ClassVar[str] = "cluster.tokens_rotated"
    worker_token: EncryptedValue | None = None
    manager_token: EncryptedValue | None = None


class ClusterUnlockKeyChanged(Event, frozen=True, kw_only=True):
    """The unlock key was replaced, or removed (None) because managers are no longer locked."""

    NAME: ClassVar[str] = "cluster.unlock_key_changed"
    unlock_key: EncryptedValue | None = None


class ClusterRootRotationBegan(Event, frozen=True, kw_only=True):
    """The swarm has begun to replace its root certificate.

    From now on the new root signs the nodes' certificates, and nodes trust both roots. If an earlier replacement was
    still in progress, it is abandoned.
    """

    NAME: ClassVar[str] = "cluster.root_rotation_began"
    at: int
    root: RootCertificate


class ClusterRootRotated(Event, frozen=True, kw_only=True):
    """The swarm has finished replacing its root certificate. Nodes no longer trust the old one."""

    NAME: ClassVar[str] = "cluster.root_rotated"
    at: int
    worker_token: EncryptedValue
    manager_token: EncryptedValue


class ClusterLed(Event, frozen=True, kw_only=True):
    """The manager `node_id` was elected as the swarm's leader in the Raft term `term`."""

    NAME: ClassVar[str] = "cluster.led"
    term: int
    node_id: NodeID


class ClusterForked(Event, frozen=True, kw_only=True):
    """`docker swarm init --force-new-cluster` or `ishmaeld restore-swarm` has made one manager the only one.

    Its copy of the swarm's log continues under the new name `history`. Managers that still have the log under its
    previous name are refused from now on.
    """

    NAME: ClassVar[str] = "cluster.forked"
    at: int
    history: str
    position: int
    seal: str = ""
    uncertain_from: int = 0
    lost: tuple[NodeID, ...] = ()


class ClusterProtocolRaised(Event, frozen=True, kw_only=True):
    """The swarm's protocol version was raised. From now on, nodes that do not support this version are refused."""

    NAME: ClassVar[str] = "cluster.protocol_raised"
    protocol: int


class ClusterManagerAdded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster.manager_added"
    node_id: NodeID


class ClusterManagerDropped(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster.manager_dropped"
    node_id: NodeID


ClusterEvent = (
    ClusterCreated
    | ClusterUpdated
    | ClusterTokensRotated
    | ClusterUnlockKeyChanged
    | ClusterRootRotationBegan
    | ClusterRootRotated
    | ClusterLed
    | ClusterForked
    | ClusterProtocolRaised
    | ClusterManagerAdded
    | ClusterManagerDropped
)


class SwarmState(msgspec.Struct, frozen=True, kw_only=True):
    """A swarm's settings and credentials.

    Attributes:
        version: Counts the changes by users.
        root: None before the swarm is created.
        next_root: Set during a rotation.
        managers: The nodes that should be managers.
        history: The name of the log's current branch. Each `--force-new-cluster` or `ishmaeld restore-swarm` begins a
            branch with a new name. It is "" if that has never happened.
        term: The term in which the current leader was elected.
        protocol: The swarm's protocol version. It is raised when all nodes support a higher one, and never lowered.
    """

    id: SwarmID
    created_at: int = 0
    updated_at: int = 0
    version: int = 0
    spec: SwarmSpec = SwarmSpec()
    root: RootCertificate | None = None
    next_root: RootCertificate | None = None
    worker_token: EncryptedValue | None = None
    manager_token: EncryptedValue | None = None
    unlock_key: EncryptedValue | None = None
    pools: tuple[str, ...] = ()
    subnet_size: int = 0
    data_path_port: int = 0
    tunnel_version: int = 4
    """The IP version between the nodes, set by the first node's data path address. A VXLAN device has only one."""
    managers: frozenset[NodeID] = frozenset()
    history: str = ""
    term: int = 0
    leader: NodeID = NodeID("")
    protocol: int = 1

    @property
    def signing_root(self) -> RootCertificate | None:
        """The root certificate that signs the nodes' certificates. During a rotation, this is the new root."""
        return self.next_root or self.root

    @property
    def trusted(self) -> tuple[str, ...]:
        """The root certificates that nodes trust (PEM), the signing one first."""
        return tuple(dict.fromkeys(root.trust.certificate for root in (self.next_root, self.root) if root is not None))


def evolve(state: SwarmState, event: ClusterEvent) -> SwarmState:
    match event:
        case ClusterCreated():
            return SwarmState(
                id=state.id,
                created_at=event.at,
                updated_at=event.at,
                version=1,
                spec=event.spec,
                root=event.root,
                worker_token=event.worker_token,
                manager_token=event.manager_token,
                unlock_key=event.unlock_key,
                pools=event.pools,
                subnet_size=event.subnet_size,
                data_path_port=event.data_path_port,
                tunnel_version=event.tunnel_version,
            )
        case ClusterUpdated():
            return replace(state, updated_at=event.at, version=state.version + 1, spec=event.spec)
        case ClusterTokensRotated():
            return replace(
                state,
                worker_token=event.worker_token or state.worker_token,
                manager_token=event.manager_token or state.manager_token,
            )
        case ClusterUnlockKeyChanged():
            return replace(state, unlock_key=event.unlock_key)
        case ClusterRootRotationBegan():
            return replace(state, updated_at=event.at, next_root=event.root)
        case ClusterRootRotated():
            return replace(
                state,
                updated_at=event.at,
                root=state.next_root,
                next_root=None,
                worker_token=event.worker_token,
                manager_token=event.manager_token,
            )
        case ClusterLed():
            return replace(state, term=event.term, leader=event.node_id)
        case ClusterForked():
            return replace(state, history=event.history, managers=state.managers - frozenset(event.lost))
        case ClusterProtocolRaised():
            return replace(state, protocol=event.protocol)
        case ClusterManagerAdded():
            return replace(state, managers=state.managers | {event.node_id})
        case ClusterManagerDropped():
            return replace(state, managers=state.managers - {event.node_id})
        case _:
            assert_never(event)


ClusterCommands = (
    CreateCluster
    | UpdateCluster
    | EndRootRotation
    | ReportLeader
    | ReportForked
    | RaiseProtocol
    | AddManager
    | DropManager
)


def decide(state: SwarmState, command: ClusterCommands) -> tuple[Event, ...]:
    match command:
        case CreateCluster():
            return _create(command)
        case UpdateCluster():
            return _update(state, command)
        case EndRootRotation():
            if state.next_root is None or state.next_root.trust.certificate != command.certificate:
                return ()
            worker_token = command.worker_token
            manager_token = command.manager_token
            return (ClusterRootRotated(at=command.at, worker_token=worker_token, manager_token=manager_token),)
        case ReportLeader(term=term, node_id=node_id):
            return (ClusterLed(term=term, node_id=node_id),) if term > state.term else ()
        case ReportForked():
            if state.history == command.history:
                return ()
            forked = ClusterForked(
                at=command.at,
                history=command.history,
                position=command.position,
                seal=command.seal,
                uncertain_from=command.uncertain_from,
                lost=command.lost,
            )
            return (forked,)
        case RaiseProtocol(protocol=protocol):
            return (ClusterProtocolRaised(protocol=protocol),) if protocol > state.protocol else ()
        case AddManager(node_id=node_id):
            return () if node_id in state.managers else (ClusterManagerAdded(node_id=node_id),)
        case DropManager(node_id=node_id):
            if node_id not in state.managers:
                return ()
            if len(state.managers) == 1:
                raise refused("FailedPrecondition", LAST_MANAGER)
            return (ClusterManagerDropped(node_id=node_id),)
        case _:
            assert_never(command)


def _create(command: CreateCluster) -> tuple[Event, ...]:
    command.spec.check()
    created = ClusterCreated(
        at=command.at,
        spec=command.spec,
        root=command.root,
        worker_token=command.worker_token,
        manager_token=command.manager_token,
        unlock_key=command.unlock_key if command.spec.autolock else None,
        pools=command.pools,
        subnet_size=command.subnet_size,
        data_path_port=command.data_path_port,
        tunnel_version=command.tunnel_version,
    )
    return (created, ClusterManagerAdded(node_id=command.manager))


def _update(state: SwarmState, command: UpdateCluster) -> tuple[Event, ...]:
    command.spec.check()
    check_version(state.version, command.version)
    events: list[Event] = [ClusterUpdated(at=command.at, spec=command.spec)]
    if command.worker_token is not None or command.manager_token is not None:
        events.append(ClusterTokensRotated(worker_token=command.worker_token, manager_token=command.manager_token))
    if not command.spec.autolock:
        if state.unlock_key is not None:
            events.append(ClusterUnlockKeyChanged())
    elif state.unlock_key is None or command.rotates_unlock_key:
        events.append(ClusterUnlockKeyChanged(unlock_key=command.unlock_key))
    if command.next_root is not None:
        events.append(ClusterRootRotationBegan(at=command.at, root=command.next_root))
    return tuple(events)


DECIDER: Decider[SwarmState] = Decider(
    name="cluster",
    initial=lambda key: SwarmState(id=SwarmID(key)),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: False,
    commands=ClusterCommands.__args__,
    events=ClusterEvent.__args__,
)
