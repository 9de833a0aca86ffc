"""The messages between nodes of a cluster: frames with a length of four bytes, and msgpack.

Owns the messages and their limits. The first frame of a connection defines its purpose. Frames of unknown nodes are
small. `send` and `receive` have no deadline; their callers set one. Does not know how a response is decided.

| first frame | sender | then |
|---|---|---|
| `RootRequest` | a node that wants to join, without a certificate | `RootReply` |
| `JoinRequest` | the same, on a connection that it has verified | `JoinReply` or `Refusal` |
| `RaftHello` | a manager | lists of Raft's messages, one way |
| `CallsHello` | a manager | `Call` one way, `CallReply` the other, in any order |
| `SessionHello` | each node, to the leader | `Report` one way, `SessionMessage`, `ReportAck` or `Refusal` back |
| `RelayHello` | a follower, to the leader | the frames of another node's session |
| `TasksHello` | each node, to any manager | assignments one way, reports of tasks the other (task_frames.py) |
| `LogsRequest`, `ExecRequest` | a manager | nothing |
| `LogsHello` | a node, to the manager that wants its logs | `LogLines` one way, receipts the other |
| `ExecHello` | a node, to the manager that wants to reach its task | a request of the API, in a tunnel (tunnel.py) |
"""

import enum
import math
from collections.abc import Mapping
from typing import Annotated, override

import msgspec
import trio

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.cluster import Availability, NodeDescription, NodeID, SwarmID
from engine.aggregates.values.swarm.data_path import PathFault
from engine.aggregates.values.swarm.service import TaskID
from engine.drivers.interfaces.logs import LogQuery
from engine.drivers.interfaces.peers import PeerGone as PeerGone
from engine.lib.errors import DriverError, ErrorKind
from engine.raft.core.messages import AnyMessage, PeerID

UNAUTHENTICATED_BYTES_MAX = 64 << 10
FRAME_BYTES_MAX = 64 << 20
"""A group of events is one frame. The largest ones contain a config of 1 MB for each of several concurrent calls."""
WORKER_BYTES_MAX = 1 << 20
HEARTBEAT_S = 5.0
"""The default time between two reports of a node."""
OLD_HISTORY = (
    "this node belongs to an earlier state of the swarm: another manager has forced a new cluster. "
    "Leave the swarm and join it again"
)
REMOVED = "node {} is not part of this swarm: it was removed"
TOO_OLD = "this node's engine is too old for the swarm, which has version {}: upgrade it"
HEADER_BYTES = 4
READ_BYTES = 64 << 10


class RootRequest(msgspec.Struct, frozen=True, array_like=True, tag="AskRoot"):
    """Requests the cluster's root certificate."""


class RootReply(msgspec.Struct, frozen=True, array_like=True, tag="RootIs"):
    """The swarm's root certificate, PEM."""

    certificate: str


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag="AskToJoin"):
    """Asks for admission to the swarm.

    Attributes:
        request: A certificate signing request, PEM.
        cannot_listen: Why the node's port is not free, which a manager needs; "" if it is.
        protocol: The newest version of a swarm that the node knows.
    """

    token: str
    request: bytes
    addresses: NodeAddresses
    availability: Availability
    cannot_listen: str = ""
    protocol: int = 1

    @override
    def __repr__(self) -> str:
        return "JoinRequest(***)"


class ManagerKeys(msgspec.Struct, frozen=True, array_like=True):
    """The data that makes a node a manager.

    Attributes:
        peer: The node's Raft id.
        values: The key for encrypted values in the swarm's log.
        unlock_key: The key with which it must lock its keys; empty unless managers are locked.
    """

    peer: PeerID
    values: bytes
    unlock_key: bytes = b""

    @override
    def __repr__(self) -> str:
        return "ManagerKeys(***)"


class JoinReply(msgspec.Struct, frozen=True, array_like=True, tag="Joined"):
    """Admits a node.

    Attributes:
        roots: The certificates to trust, PEM.
        managers: The managers' addresses.
        manager: None for a worker.
        history: See `SwarmState.history`.
    """

    cluster_id: SwarmID
    node_id: NodeID
    certificate: bytes
    roots: tuple[str, ...]
    managers: tuple[str, ...]
    manager: ManagerKeys | None
    history: str


class RaftHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens a connection for Raft's messages.

    Attributes:
        history: See `SwarmState.history`.
        address: Where the sender can be reached.
        managers: The addresses of all members, for a receiver whose log does not have them yet.
    """

    sender: PeerID
    to: PeerID
    history: str
    address: str
    managers: tuple[tuple[PeerID, str], ...] = ()


class CallsHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens a connection for calls. For `history`, see `SwarmState.history`."""

    history: str


class Call(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Commands for the leader (engine/raft/cluster_log.py). `number` identifies the call on its connection."""

    number: int
    request: bytes


class CallReply(msgspec.Struct, frozen=True, array_like=True, tag="Answer"):
    """The reply to the `Call` with the same number."""

    number: int
    reply: bytes


class SessionHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens a node's session. The sender is identified by its certificate.

    Attributes:
        history: The history id of the node's log, if it is a manager.
        unreachable: The addresses at which its last attempts have failed. A follower relays the session if the leader's
            is among them.
        protocol: The newest version of a swarm that the node knows.
    """

    history: str | None = None
    unreachable: tuple[str, ...] = ()
    protocol: int = 1


class RelayHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens a session that a follower relays for a node that it has authenticated, with the IP address `remote`."""

    history: str
    node_id: NodeID
    remote: str


class Relayed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The first frame of a session that a follower passes on to the leader at this address."""

    leader: str


class TasksHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Asks for the sender's assignments."""


class LogsRequest(msgspec.Struct, frozen=True, array_like=True, tag="LogsWanted"):
    """Asks nodes to send the logs of a service, or of one task, to the manager at the address."""

    subscription: str
    address: str
    service_id: str
    task_id: str
    query: LogQuery
    nodes: tuple[NodeID, ...] = ()
    history: str = ""
    resume: Mapping[str, str] = {}
    """For each task of which lines have arrived before, the time of the last one."""


class LogsHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens the connection on which a node answers a `LogsRequest`."""

    subscription: str


class ExecRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Asks a node to connect to the manager at the address, and to serve a request about a task's container.

    Attributes:
        actor: The manager and its client, for the node's log.
    """

    key: str
    address: str
    task_id: TaskID
    actor: str
    nodes: tuple[NodeID, ...] = ()
    history: str = ""


class ExecHello(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Opens the connection on which a node answers an `ExecRequest`."""

    key: str


NodeRequest = LogsRequest | ExecRequest
AgentHello = TasksHello | LogsHello | ExecHello


class ReportAck(msgspec.Struct, frozen=True, array_like=True, tag="Heard"):
    """The reply to a report if the session message is unchanged.

    Without it a node could not detect a frozen leader, whose kernel still accepts reports.

    Attributes:
        next_s: The next report is due after this time, if that is less than a period.
        forked: Whether one of the leader's managers has continued alone.
    """

    next_s: Annotated[float, msgspec.Meta(ge=0)] = math.inf
    forked: bool = False
    down_peers: tuple[int, ...] = ()
    """The numbers of the nodes that are down, among those whose probes fail at this one."""
    sent_at: int = 0
    """The report's `sent_at`."""
    answered_at: int = 0
    """The leader's wall clock, in ns; 0 from a leader of version 1."""


class HealthReport(msgspec.Struct, frozen=True, array_like=True):
    """The part of a heartbeat that says what is wrong with the node's host, and which of its probes fail."""

    conditions: tuple[Condition, ...] = ()
    path_faults: tuple[PathFault, ...] = ()
    was_late: bool = False
    """Whether the node has recently been too slow to send and answer probes in time."""


class Report(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A node's heartbeat.

    Attributes:
        request: A request for a new certificate; empty if none is needed.
        leaving: Whether the node is shutting down in order.
    """

    description: NodeDescription
    address: str
    request: bytes = b""
    leaving: bool = False
    has_left: bool = False
    """With `leaving`: the node has left the cluster, so its tasks need not wait for its return."""
    managers: tuple[str, ...] = ()
    """The addresses that the node has on its disk."""
    problem: str = ""
    """Why the node cannot work: one of `engine.aggregates.swarm.node.PROBLEMS`, or ""."""
    advertise: str = ""
    """The `host:port` at which the node is reached as a manager."""
    withdrawn: tuple[TaskID, ...] = ()
    """The draining tasks that are out of the node's load balancers."""
    health: HealthReport = HealthReport()
    sent_at: int = 0
    """The node's wall clock, in ns."""
    has_routes: bool = True
    """False from the node's start until it has applied assignments to its kernel."""


class SessionMessage(msgspec.Struct, frozen=True, array_like=True, tag="Orders"):
    """The leader's data for a node, sent after each change.

    Attributes:
        manager: None for a worker.
        certificate: The reply to the last request.
        period_s: The time between two reports.
        history: See `SwarmState.history`.
    """

    roots: tuple[str, ...]
    managers: tuple[str, ...]
    manager: ManagerKeys | None
    certificate: bytes = b""
    period_s: float = HEARTBEAT_S
    history: str = ""
    retired: tuple[int, ...] = ()
    """The numbers of former managers."""
    manager_ids: dict[str, str] = {}
    """The managers' node ids, by the addresses in `managers`."""
    unreachable: str = ""
    """Why the leader's entries do not arrive at this manager; "" if they do."""
    conditions: tuple[Condition, ...] = ()
    """This node's conditions in the swarm's log."""


class Exclusion(enum.Enum):
    """Why a manager refuses everything that a node asks."""

    REMOVED = "removed"
    OLD_HISTORY = "old history"


class ExcludedError(DriverError):
    """A node is refused because the swarm goes on without it. Raised on both sides of the connection."""

    def __init__(self, exclusion: Exclusion, message: str) -> None:
        super().__init__("take part in the swarm", message, kind=ErrorKind.FORBIDDEN)
        self.exclusion = exclusion

    @override
    def again(self) -> ExcludedError:
        return ExcludedError(self.exclusion, self.message)


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag="Refused"):
    """Refuses a request or ends a connection.

    Attributes:
        leader: The address to ask instead; "" if there is none.
        code: gRPC's status name, which Docker's users see in front of the message.
    """

    message: str
    leader: str = ""
    code: str = "Unavailable"
    exclusion: Exclusion | None = None

    def as_error(self) -> DriverError:
        """Return the error that the receiver raises."""
        return PeerGone(self.message) if self.exclusion is None else ExcludedError(self.exclusion, self.message)


FirstFrame = RootRequest | JoinRequest | RaftHello | CallsHello | SessionHello | RelayHello | AgentHello | NodeRequest
FIRST_FRAME: msgspec.msgpack.Decoder[FirstFrame] = msgspec.msgpack.Decoder(FirstFrame)
ROOT_REPLY: msgspec.msgpack.Decoder[RootReply | Refusal] = msgspec.msgpack.Decoder(RootReply | Refusal)
REFUSAL: msgspec.msgpack.Decoder[Refusal] = msgspec.msgpack.Decoder(Refusal)
JOIN_REPLY: msgspec.msgpack.Decoder[JoinReply | Refusal] = msgspec.msgpack.Decoder(JoinReply | Refusal)
CALL: msgspec.msgpack.Decoder[Call] = msgspec.msgpack.Decoder(Call)
CALL_REPLY: msgspec.msgpack.Decoder[CallReply | Refusal] = msgspec.msgpack.Decoder(CallReply | Refusal)
REPORT: msgspec.msgpack.Decoder[Report] = msgspec.msgpack.Decoder(Report)
SESSION_MESSAGE: msgspec.msgpack.Decoder[SessionMessage | ReportAck | Relayed | Refusal] = msgspec.msgpack.Decoder(
    SessionMessage | ReportAck | Relayed | Refusal
)
RAFT_MESSAGES: msgspec.msgpack.Decoder[list[AnyMessage]] = msgspec.msgpack.Decoder(list[AnyMessage])


class Frames:
    """One connection. One task may send while another receives."""

    def __init__(self, stream: trio.abc.Stream, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._stream = stream
        self._buffer = bytearray()
        self.bytes_max = bytes_max

    async def send(self, message: object) -> None:
        """Send one message.

        Raises:
            PeerGone: The connection has failed.
        """
        data = msgspec.msgpack.encode(message)
        with _translated():
            await self._stream.send_all(len(data).to_bytes(HEADER_BYTES, "big") + data)

    async def receive[T](self, decoder: msgspec.msgpack.Decoder[T]) -> T:
        """Return the next message. A cancelled call loses nothing.

        Raises:
            PeerGone: The connection has ended, or the message is too long, invalid, or not one of the decoder's.
        """
        if self._buffer:  # It came with the last one. A thousand small ones at once would hold up the loop.
            await trio.lowlevel.checkpoint()
        await self._fill(HEADER_BYTES)
        length = int.from_bytes(self._buffer[:HEADER_BYTES], "big")
        if length > self.bytes_max:
            raise PeerGone(f"a message of {length} bytes is longer than {self.bytes_max}")
        await self._fill(HEADER_BYTES + length)
        data = bytes(self._buffer[HEADER_BYTES : HEADER_BYTES + length])
        del self._buffer[: HEADER_BYTES + length]
        try:
            return decoder.decode(data)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise PeerGone(f"a message cannot be read: {error}") from error

    async def _fill(self, size: int) -> None:
        while len(self._buffer) < size:
            with _translated():
                data = await self._stream.receive_some(READ_BYTES)
            if not data:
                raise PeerGone("the connection was closed")
            self._buffer += data

    async def aclose(self) -> None:
        """Close immediately, without a message to the other side, whose next read fails."""
        await trio.aclose_forcefully(self._stream)


class _translated:  # noqa: N801 - used like a function
    """Converts errors of a connection to PeerGone."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if isinstance(error, trio.BrokenResourceError | trio.ClosedResourceError | OSError):
            cause = error.__cause__ or error
            raise PeerGone(f"the connection has failed: {cause}", _errno(error)) from error


def _errno(error: BaseException | None) -> int:
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return (error.errno or 0) if error is not None else 0
