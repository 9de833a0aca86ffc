"""A manager's side of `docker swarm join`. Source of the messages about tokens: swarmkit ca/server.go."""

import hmac

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import AddManager
from engine.aggregates.swarm.node import AdmitNode
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeSpec, Role
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.planning.swarm.membership import is_address
from engine.raft.cluster_log import NO_LEADER
from engine.raft.peers.frames import TOO_OLD, JoinReply, JoinRequest, Refusal, RootReply
from engine.raft.peers.rate_limit import RateLimit
from engine.swarm.ids import new_node_id, new_peer
from engine.swarm.manager.authority import CertificateAuthority
from engine.swarm.manager.replica import Replica

HOST_JOINS, HOST_JOIN_S = 30, 60.0
"""A token admits this many nodes from one address at once, and then one in this time."""
TOKEN_JOINS, TOKEN_JOIN_S = 1000, 5.0
"""A token admits this many nodes from all addresses together at once, and then one in this time."""
NODES_MAX = 10_000
TOO_MANY_JOINS = (
    "too many nodes have joined with this token: try again later, or replace it with `docker swarm join-token --rotate`"
)
NO_TOKEN = "A valid join token is necessary to join this cluster"  # noqa: S105 - a message, not a token


class Admission:
    """Answers the two requests of a node that has no certificate yet."""

    def __init__(self, store: StateStore, replica: Replica, authority: CertificateAuthority) -> None:
        self._store = store
        self._replica = replica
        self._authority = authority
        self._joins_by_host = RateLimit(HOST_JOINS, HOST_JOIN_S)
        self._joins_by_token = RateLimit(TOKEN_JOINS, TOKEN_JOIN_S)

    def root(self) -> RootReply | Refusal:
        certificate = self._authority.root_certificate
        return RootReply(certificate) if certificate else Refusal("this manager is not ready yet")

    async def join(self, request: JoinRequest, remote: str) -> JoinReply | Refusal:
        """Check the token of the node at the IP address `remote`, and add it to the swarm."""
        if not await self._replica.refresh():  # The token may have been rotated.
            return Refusal(NO_LEADER)
        swarm = self._replica.swarm
        assert swarm.worker_token is not None
        assert swarm.manager_token is not None
        tokens = {Role.WORKER: swarm.worker_token, Role.MANAGER: swarm.manager_token}
        presented = request.token.encode(errors="replace")
        decrypt = self._authority.cipher.decrypt
        role = next((role for role, token in tokens.items() if hmac.compare_digest(decrypt(token), presented)), None)
        if role is None:
            return Refusal(NO_TOKEN, code="InvalidArgument")
        if request.protocol < self._replica.views.protocol:
            return Refusal(TOO_OLD.format(self._replica.views.protocol), code="FailedPrecondition")
        if not is_address(request.addresses.advertise):
            return Refusal("the advertised address must be an IP address with a port", code="InvalidArgument")
        if role is Role.MANAGER and request.cannot_listen:
            return Refusal(request.cannot_listen, code="Unknown")
        if role is Role.WORKER and len(self._replica.views.nodes) >= NODES_MAX:
            return Refusal(f"the swarm has {NODES_MAX} nodes: remove some with `docker node rm`", code="Unknown")
        if not self._count_join(tokens[role], remote):
            return Refusal(TOO_MANY_JOINS, code="ResourceExhausted")
        return await self._admit(request, role, swarm.trusted)

    async def _admit(self, request: JoinRequest, role: Role, roots: tuple[str, ...]) -> JoinReply | Refusal:
        membership = self._replica.membership
        node_id = new_node_id(self._store.entropy)
        peer = new_peer(self._store.entropy) if role is Role.MANAGER else 0
        admit = AdmitNode(
            node_id=node_id,
            at=self._store.clock.now_ns(),
            spec=NodeSpec(role=role, availability=request.availability),
            peer=peer,
            manager_address=request.addresses.advertise,
        )
        commands: tuple[Command, ...] = (admit,)
        if peer:
            commands = (AddManager(cluster_id=membership.cluster_id, node_id=node_id), admit)
        try:
            certificate = await self._authority.sign(node_id, peer, request.request)
            await self._replica.execute(*commands, cause=Cause(actor=f"node:{node_id}", correlation="join"))
        except Rejected as error:
            return Refusal(error.message, code="InvalidArgument")
        return JoinReply(
            cluster_id=membership.cluster_id,
            node_id=node_id,
            certificate=certificate,
            roots=roots,
            managers=tuple(sorted(node.manager_address for node in self._replica.views.nodes if node.peer)),
            manager=self._authority.manager_keys(peer),
            history=membership.history,
        )

    def _count_join(self, token: EncryptedValue, remote: str) -> bool:
        """Return whether a token may admit another node now.

        A rotated token has a new allowance, so the thief of the old one cannot keep other nodes out.
        """
        if not (self._joins_by_host.allows((token.box, remote)) and self._joins_by_token.spend(token.box)):
            return False
        return self._joins_by_host.spend((token.box, remote))
