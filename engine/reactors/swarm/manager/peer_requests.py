"""Requests of other nodes to a manager, and their permissions (engine/peers/server.py reads their first frame).

Source of the messages about tokens: swarmkit ca/server.go.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING

import msgspec
import trio

from engine.aggregates.catalog import NODE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import AddManager
from engine.aggregates.swarm.node import AdmitNode, NodeStatus
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeSpec, Role
from engine.errors import DriverError, ErrorKind, Rejected
from engine.peers.certificates import Identity
from engine.peers.frames import (
    CALL,
    OLD_HISTORY,
    RAFT_MESSAGES,
    REMOVED,
    WORKER_BYTES_MAX,
    Call,
    CallReply,
    CallsHello,
    ExcludedError,
    Exclusion,
    FirstFrame,
    JoinReply,
    JoinRequest,
    LogsHello,
    LogsRequest,
    PeerGone,
    RaftHello,
    Refusal,
    RelayHello,
    RootReply,
    RootRequest,
    SessionHello,
    TasksHello,
)
from engine.peers.rate_limit import RateLimit
from engine.peers.secure import SecureStream
from engine.planning.swarm.membership import JOIN_S, is_address
from engine.raft.cluster_log import NO_LEADER
from engine.raft.core.messages import PeerID
from engine.reactors.swarm.manager.session_relay import SessionRelay

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

CALLS_MAX = 256
"""The maximal number of concurrent calls of one manager. Further calls wait."""
HOST_JOINS, HOST_JOIN_S = 30, 60.0
"""A token admits this many nodes from one address at once, and then one in this time."""
TOKEN_JOINS, TOKEN_JOIN_S = 1000, 5.0
"""The same from all addresses together."""
NODES_MAX = 10_000
TOO_MANY_JOINS = (
    "too many nodes have joined with this token: try again later, or replace it with `docker swarm join-token --rotate`"
)
NO_TOKEN = "A valid join token is necessary to join this cluster"  # noqa: S105 - words, not a token


def forbidden(words: str) -> DriverError:
    return DriverError("answer another node", words, kind=ErrorKind.FORBIDDEN)


class PeerRequests:
    """Implements `Handler` for connections."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._incoming: dict[PeerID, trio.CancelScope] = {}
        self._relay = SessionRelay(manager.dial)
        self._joins_by_host = RateLimit(HOST_JOINS, HOST_JOIN_S)
        self._joins_by_token = RateLimit(TOKEN_JOINS, TOKEN_JOIN_S)

    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        """Raises PeerGone, and DriverError for refused requests."""
        try:
            await self._handle(first, connection)
        except Rejected as rejected:
            raise forbidden(rejected.message) from rejected

    async def _handle(self, first: FirstFrame, connection: SecureStream) -> None:
        if not isinstance(first, RaftHello | CallsHello):  # a former manager still has a manager's certificate
            connection.frames.bytes_max = min(connection.frames.bytes_max, WORKER_BYTES_MAX)
        match first:
            case RootRequest():
                root = self._manager.cluster_root
                await connection.frames.send(RootReply(root) if root else Refusal("this manager is being prepared"))
            case JoinRequest():
                with trio.move_on_after(JOIN_S):
                    await connection.frames.send(await self._join(first, connection.remote))
            case RaftHello():
                member = self._check_member(connection.identity)
                if member.peer and first.history == self._manager.history:
                    await self._manager.note_manager(member.peer, connection.remote)
                self._check_manager(connection.identity, first.history, first.sender)
                if first.to != self._manager.log.id:
                    raise forbidden(f"{self._manager.name_of(self._manager.log.id)} has taken this manager's address")
                await self._receive(first, connection)
            case CallsHello():
                self._check_manager(connection.identity, first.history)
                await self._answer_calls(first, connection)
            case TasksHello() | LogsHello():
                await self._manager.services.serve(
                    first, connection.frames, self._check_member(connection.identity).node_id
                )
            case LogsRequest():
                self._check_manager(connection.identity, first.history)
                self._manager.services.dispatcher.ask_for_logs(first)
            case SessionHello():
                await self._serve_session(first, connection)
            case RelayHello():
                self._check_manager(connection.identity, first.history)
                await self._manager.sessions.serve(connection._replace(remote=first.remote), first.node_id)

    async def _serve_session(self, hello: SessionHello, connection: SecureStream) -> None:
        manager, node_id = self._manager, self._check_member(connection.identity).node_id
        if hello.history is not None:
            self._check_history(hello.history)
        leader, address = manager.log.leader, manager.leader_address
        if leader is not None and leader != manager.log.id and address in hello.unreachable:
            relayed = RelayHello(manager.history, node_id, connection.remote)
            if await self._relay.serve(connection.frames, relayed, leader, address):
                return
        await manager.sessions.serve(connection, node_id)

    async def _receive(self, hello: RaftHello, connection: SecureStream) -> None:
        """Receive Raft's messages until the connection ends, or until the same manager opens another one, because it
        may have restarted."""
        manager = self._manager
        named = (*hello.managers, (hello.sender, hello.address))
        manager.learn_addresses({peer: address for peer, address in named if is_address(address)})
        if is_address(hello.address):
            manager.learn_move(hello.sender, hello.address)
        earlier = self._incoming.get(hello.sender)
        if earlier is not None:
            earlier.cancel()
        with trio.CancelScope() as scope:
            self._incoming[hello.sender] = scope
            try:
                manager.log.node.lost(hello.sender)
                while True:
                    messages = await connection.frames.receive(RAFT_MESSAGES)
                    self._check_manager(connection.identity, hello.history, hello.sender)
                    for message in messages:
                        if (message.sender, message.to) == (hello.sender, manager.log.id):
                            manager.log.node.receive(message)
            except PeerGone:
                manager.log.node.hung_up(hello.sender)
                raise
            finally:
                if self._incoming.get(hello.sender) is scope:
                    del self._incoming[hello.sender]
                    manager.log.node.lost(hello.sender)

    async def _answer_calls(self, hello: CallsHello, connection: SecureStream) -> None:
        """Execute another manager's commands concurrently, so that they are committed together."""
        frames, sending, room = connection.frames, trio.Lock(), trio.Semaphore(CALLS_MAX)

        async def answer(call: Call) -> None:
            try:
                reply = await self._manager.log.answer(call.request)
            except (msgspec.MsgspecError, ValueError, RecursionError) as error:
                raise forbidden(f"the command can not be read: {error}") from error
            async with sending:
                await frames.send(CallReply(call.number, reply))
            room.release()

        async with trio.open_nursery() as nursery:
            while True:
                await room.acquire()
                call = await frames.receive(CALL)
                self._check_manager(connection.identity, hello.history)
                nursery.start_soon(answer, call)

    async def _join(self, asked: JoinRequest, remote: str) -> JoinReply | Refusal:
        manager = self._manager
        if not await manager.refresh():  # the token may have been rotated
            return Refusal(NO_LEADER)
        state = manager.cluster
        assert state.worker_token is not None
        assert state.manager_token is not None
        tokens = {Role.WORKER: state.worker_token, Role.MANAGER: state.manager_token}
        given = asked.token.encode(errors="replace")
        role = next((role for role, token in tokens.items() if hmac.compare_digest(manager.open(token), given)), None)
        if role is None:
            return Refusal(NO_TOKEN, code="InvalidArgument")
        if not is_address(asked.addresses.advertise):
            return Refusal("the advertised address must be an IP address with a port", code="InvalidArgument")
        if role is Role.MANAGER and asked.cannot_listen:
            return Refusal(asked.cannot_listen, code="Unknown")
        if role is Role.WORKER and len(manager.views.nodes) >= NODES_MAX:
            return Refusal(f"the swarm has {NODES_MAX} nodes: remove some with `docker node rm`", code="Unknown")
        if not self._count_join(tokens[role], remote):
            return Refusal(TOO_MANY_JOINS, code="ResourceExhausted")
        node_id, at = manager.new_node_id(), manager.now_ns()
        peer = manager.new_peer() if role is Role.MANAGER else PeerID(0)
        admit = AdmitNode(
            node_id=node_id,
            at=at,
            spec=NodeSpec(role=role, availability=asked.availability),
            peer=peer,
            manager_address=asked.addresses.advertise,
        )
        commands: tuple[Command, ...] = (admit,)
        if peer:
            commands = (AddManager(cluster_id=manager.cluster_id, node_id=node_id), admit)
        try:
            certificate = await manager.authority.sign(node_id, peer, asked.request)
            await manager.execute(*commands, cause=Cause(actor=f"node:{node_id}", correlation="join"))
        except Rejected as error:
            return Refusal(error.message, code="InvalidArgument")
        return JoinReply(
            cluster_id=manager.cluster_id,
            node_id=node_id,
            certificate=certificate,
            roots=state.trusted,
            managers=tuple(sorted(node.manager_address for node in manager.views.nodes if node.peer)),
            manager=manager.keys_for(peer),
            history=manager.history,
        )

    def _count_join(self, token: EncryptedValue, remote: str) -> bool:
        """Return whether a token may admit another node now. A rotated token begins anew, so the thief of the old one
        cannot keep other nodes out."""
        if not (self._joins_by_host.allows((token.box, remote)) and self._joins_by_token.spend(token.box)):
            return False
        return self._joins_by_host.spend((token.box, remote))

    # -- who may ask ---------------------------------------------------------------------------------------------------

    def _check_member(self, identity: Identity | None) -> Identity:
        """Raises DriverError."""
        if identity is None:
            raise forbidden("this request needs the certificate of a node of this swarm")
        if identity.cluster_id != self._manager.cluster_id:
            raise forbidden("this certificate is of another swarm")
        if self._manager.log.application.state(NODE, identity.node_id).status is NodeStatus.REMOVED:
            raise ExcludedError(Exclusion.REMOVED, REMOVED.format(identity.node_id))
        return identity

    def _check_manager(self, identity: Identity | None, history: str, sender: PeerID | None = None) -> None:
        """Check the certificate and the log's data about the manager, because a demoted one keeps its certificate for a
        while. Only for Raft's messages, a follower believes the certificate of a member that its log does not have
        yet: that may be the leader, from which it must learn of it. Raises DriverError."""
        member = self._check_member(identity)
        node_id = member.node_id
        self._check_history(history)
        state = self._manager.log.application.state(NODE, node_id)
        believed = member.peer if sender is not None and not self._manager.log.node.may_decide else 0
        peers = {state.peer, believed} - {0, *state.former_peers}
        if not peers or (sender is not None and sender not in peers):
            raise forbidden(f"node {node_id} is no manager of this swarm")

    def _check_history(self, history: str) -> None:
        """Raises DriverError."""
        if history != self._manager.history:
            raise ExcludedError(Exclusion.OLD_HISTORY, OLD_HISTORY)
