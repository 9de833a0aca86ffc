"""Authorizes and routes the connections of other nodes. engine/raft/peers/server.py has read their first frame."""

import msgspec
import trio

from engine.aggregates.catalog import NODE
from engine.drivers.interfaces.peers import PeerGone
from engine.lib.errors import DriverError, ErrorKind, Rejected
from engine.planning.swarm.membership import JOIN_S
from engine.raft.core.messages import PeerID
from engine.raft.peers.certificates import Identity
from engine.raft.peers.frames import (
    CALL,
    OLD_HISTORY,
    RAFT_MESSAGES,
    REMOVED,
    TOO_OLD,
    WORKER_BYTES_MAX,
    Call,
    CallReply,
    CallsHello,
    ExcludedError,
    Exclusion,
    ExecHello,
    ExecRequest,
    FirstFrame,
    JoinRequest,
    LogsHello,
    LogsRequest,
    RaftHello,
    RelayHello,
    RootRequest,
    SessionHello,
    TasksHello,
)
from engine.raft.peers.secure import SecureStream
from engine.swarm.manager.admission import Admission
from engine.swarm.manager.leader.sessions import NodeSessions
from engine.swarm.manager.replica import Replica
from engine.swarm.manager.session_relay import SessionRelay
from engine.swarm.manager.task_server import TaskServer

CALLS_MAX = 256
"""The maximal number of concurrent calls of one manager. Further calls wait."""


def _forbidden(message: str) -> DriverError:
    return DriverError("answer another node", message, kind=ErrorKind.FORBIDDEN)


class PeerRequests:
    """Serves each connection according to its first frame. Implements `engine.raft.peers.server.Handler`."""

    def __init__(self, replica: Replica, admission: Admission, sessions: NodeSessions, tasks: TaskServer) -> None:
        self._replica = replica
        self._log = replica.log
        self._history = replica.membership.history
        self._admission = admission
        self._sessions = sessions
        self._tasks = tasks
        self._relay = SessionRelay(replica.directory.dial)
        self._incoming: dict[PeerID, trio.CancelScope] = {}

    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        """Serve a connection until it ends. Raises PeerGone, and DriverError if the request is refused."""
        try:
            await self._handle(first, connection)
        except Rejected as rejected:
            raise _forbidden(rejected.message) from rejected

    async def _handle(self, first: FirstFrame, connection: SecureStream) -> None:
        if not isinstance(first, RaftHello | CallsHello):  # A former manager still has a manager's certificate.
            connection.frames.bytes_max = min(connection.frames.bytes_max, WORKER_BYTES_MAX)
        match first:
            case RootRequest():
                await connection.frames.send(self._admission.root())
            case JoinRequest():
                with trio.move_on_after(JOIN_S):
                    await connection.frames.send(await self._admission.join(first, connection.remote))
            case RaftHello():
                member = self._check_member(connection.identity)
                if member.peer and first.history == self._history:
                    await self._replica.detect_split(member.peer, connection.remote)
                self._check_manager(connection.identity, first.history, first.sender)
                if first.to != self._log.id:
                    name = self._replica.directory.name_of(self._log.id)
                    raise _forbidden(f"{name} has taken this manager's address")
                await self._receive_raft_messages(first, connection)
            case CallsHello():
                self._check_manager(connection.identity, first.history)
                await self._answer_calls(first, connection)
            case TasksHello() | LogsHello() | ExecHello():
                await self._tasks.serve(first, connection.frames, self._check_member(connection.identity).node_id)
            case LogsRequest() | ExecRequest():
                self._check_manager(connection.identity, first.history)
                self._tasks.dispatcher.pass_on(first)
            case SessionHello():
                await self._serve_session(first, connection)
            case RelayHello():
                self._check_manager(connection.identity, first.history)
                await self._sessions.serve(connection._replace(remote=first.remote), first.node_id)

    async def _serve_session(self, hello: SessionHello, connection: SecureStream) -> None:
        node_id = self._check_member(connection.identity).node_id
        if hello.history is not None:
            self._check_history(hello.history)
        views = self._replica.views
        if views.swarm is not None and hello.protocol < views.protocol:
            raise _forbidden(TOO_OLD.format(views.protocol))
        leader = self._log.leader
        address = self._replica.leader_address
        if leader is not None and leader != self._log.id and address in hello.unreachable:
            relay_hello = RelayHello(self._history, node_id, connection.remote)
            if await self._relay.serve(connection.frames, relay_hello, leader, address):
                return
        await self._sessions.serve(connection, node_id)

    async def _receive_raft_messages(self, hello: RaftHello, connection: SecureStream) -> None:
        """Run until the connection ends, or the same manager opens another one, because it may have restarted."""
        raft = self._log.node
        self._replica.directory.learn_addresses(hello)
        if previous := self._incoming.get(hello.sender):
            previous.cancel()
        with trio.CancelScope() as scope:
            self._incoming[hello.sender] = scope
            try:
                raft.lost(hello.sender)
                while True:
                    messages = await connection.frames.receive(RAFT_MESSAGES)
                    self._check_manager(connection.identity, hello.history, hello.sender)
                    for message in messages:
                        if (message.sender, message.to) == (hello.sender, self._log.id):
                            raft.receive(message)
            except PeerGone:
                raft.hung_up(hello.sender)
                raise
            finally:
                if self._incoming.get(hello.sender) is scope:
                    del self._incoming[hello.sender]
                    raft.lost(hello.sender)

    async def _answer_calls(self, hello: CallsHello, connection: SecureStream) -> None:
        """Execute another manager's commands concurrently, so that they are committed together."""
        send_lock = trio.Lock()
        slots = trio.Semaphore(CALLS_MAX)

        async def answer(call: Call) -> None:
            try:
                reply = await self._log.answer(call.request)
            except (msgspec.MsgspecError, ValueError, RecursionError) as error:
                raise _forbidden(f"the command cannot be read: {error}") from error
            async with send_lock:
                await connection.frames.send(CallReply(call.number, reply))
            slots.release()

        async with trio.open_nursery() as nursery:
            while True:
                await slots.acquire()
                call = await connection.frames.receive(CALL)
                self._check_manager(connection.identity, hello.history)
                nursery.start_soon(answer, call)

    # -- authorization: each check raises DriverError ------------------------------------------------------------------

    def _check_member(self, identity: Identity | None) -> Identity:
        if identity is None:
            raise _forbidden("this request needs the certificate of a node of this swarm")
        if identity.cluster_id != self._replica.membership.cluster_id:
            raise _forbidden("this certificate belongs to another swarm")
        if identity.node_id in self._replica.member_history.removed_nodes:
            raise ExcludedError(Exclusion.REMOVED, REMOVED.format(identity.node_id))
        return identity

    def _check_manager(self, identity: Identity | None, history: str, sender: PeerID | None = None) -> None:
        """Check the log as well as the certificate, which a demoted manager keeps for a while.

        Only for Raft's messages, which have a `sender`, does a follower believe the certificate of a member that its
        log does not have yet: that may be the leader, from which it must learn of it.
        """
        member = self._check_member(identity)
        self._check_history(history)
        node = self._log.application.state(NODE, member.node_id)
        certified_peer = member.peer if sender is not None and not self._log.node.may_decide else 0
        peers = {node.peer, certified_peer} - {0, *node.former_peers}
        if not peers or (sender is not None and sender not in peers):
            raise _forbidden(f"node {member.node_id} is not a manager of this swarm")

    def _check_history(self, history: str) -> None:
        if history != self._history:
            raise ExcludedError(Exclusion.OLD_HISTORY, OLD_HISTORY)
