"""A manager: this node's side of the cluster's log, while it takes part.

Owns: the log and its projections, the port for other nodes, and the tasks of each manager: updating its own certificate
and the encryption of its keys according to the log, reporting changes to clients, and leading after an election. Does
not know: how this node joins and leaves the cluster (service.py), and changes by users (settings.py).
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Cause, Command, Decider
from engine.aggregates.swarm.catalog import CLUSTER_DECIDERS
from engine.aggregates.swarm.cluster import ClusterState, EndRootRotation
from engine.aggregates.swarm.membership import SELF, MembershipState, ReportLogRewound, ReportQuorum, ReportRecovery
from engine.aggregates.swarm.node import (
    STOPPED,
    STRANDED,
    MoveNode,
    NodeState,
    NodeStatus,
    ReportNodeDown,
    ReportNodeReady,
)
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import ClusterSpec, NodeDescription, NodeID
from engine.concurrency.bulkhead import run_forever
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.errors import DriverError, ErrorKind, Reason, Rejected
from engine.eventlog.cluster_keys import ValueCipher
from engine.eventlog.pump import log_grows
from engine.eventlog.write.application import Committed
from engine.operations.context import EngineContext
from engine.peers.connections import PeerConnections
from engine.peers.frames import OLD_HISTORY, REMOVED, ManagerKeys, PeerGone, RaftHello, SessionMessage
from engine.peers.secure import SecureStream
from engine.peers.server import PeerServer
from engine.planning.swarm.membership import PORT, PREPARING, split_address
from engine.projections.swarm.raft_members import MemberHistory
from engine.projections.swarm.views import ClusterViews
from engine.raft.cluster_log import NO_LEADER, ClusterLog, Member
from engine.raft.core.messages import PeerID
from engine.raft.node import NotLeaderError
from engine.raft.snapshots import Compaction
from engine.reactors.swarm import ids
from engine.reactors.swarm.agent.session import Agent
from engine.reactors.swarm.identity import NodeIdentity
from engine.reactors.swarm.manager.authority import Authority
from engine.reactors.swarm.manager.event_forwarder import SwarmEventForwarder
from engine.reactors.swarm.manager.high_water_mark import Applied, HighWaterMark
from engine.reactors.swarm.manager.leader import LeaderDuties
from engine.reactors.swarm.manager.peer_requests import PeerRequests
from engine.reactors.swarm.manager.rules import SwarmRules
from engine.reactors.swarm.manager.sessions import Sessions
from engine.reactors.swarm.manager.settings import Settings
from engine.reactors.swarm.manager.task_access import ManagerServices

S = TypeVar("S")
READ_S = 2.0
"""How long a read waits until a majority confirms that it is current. Afterwards this manager's own state is
returned."""
STARTUP_S = 8.0
"""How long after its start a manager returns no unconfirmed state. It asks the others in that time, and so learns
whether it was removed while it was away."""
RENEWAL_CHECK_S = 30.0
LEADERLESS_S = 2.0
NO_QUORUM_S = 5.0
MANAGERS_MAX = 256
GOODBYE_S = 0.5
MARK_S = 0.5
"""The least time between two writes of the high-water mark."""
LEFT_BEHIND = "this manager does not receive the swarm's log: {}. Use another manager meanwhile"
RECOVERING = (
    "this manager's copy of the swarm's log is older than what it has acknowledged. It does not vote until a leader has"
    " brought it up to date. If no other manager has a newer copy, run `docker swarm init --force-new-cluster`"
)
SPLIT = (
    "the swarm has a manager at {} that this manager's log does not know: this one's disk was put back to an earlier"
    " state, and the swarm has gone on without it. Leave the swarm and join it again. To keep this manager's state"
    " instead, run `docker swarm init --force-new-cluster`"
)
SPLIT_S = 10.0
"""How long that is reported after the other manager's last attempt to connect."""

logger = logging.getLogger("ishmael.swarm")


class Manager:
    """Use inside `async with manager.running():`. take_orders: called with the leader's orders for this node. found:
    create a new cluster."""

    def __init__(
        self,
        context: EngineContext,
        directory: Path,
        membership: MembershipState,
        identity: NodeIdentity,
        describe: Callable[[], NodeDescription],
        take_orders: Callable[[SessionMessage], Awaitable[None]],
        *,
        found: bool = False,
    ) -> None:
        self.node_id = membership.node_id
        self.cluster_id = membership.cluster_id
        self.history = membership.history
        self.fork = membership.fork
        self.addresses = membership.addresses
        self.identity = identity
        self.views = ClusterViews.empty()
        self._context = context
        self._describe = describe
        self._found = found
        self._mark = HighWaterMark(directory.parent, membership.peer)
        self._mark_warning = ""
        self._started_at = trio.current_time()
        self._identity_pause = trio.CancelScope()
        self._members_ever = MemberHistory()
        self._retired: tuple[int, tuple[int, ...]] = -1, ()
        self._unknown_manager = "", -math.inf
        """The address of a manager that this leader's log should have and has not, and when it last connected."""
        self._learned: dict[PeerID, str] = {}
        self._moves: dict[tuple[PeerID, str], str] = {}
        """By manager and its address in the log, the address that it has named itself."""
        self.connections = PeerConnections(self)
        self.rules = SwarmRules(self.views, self.can_vote_now)
        self.log = ClusterLog(
            directory,
            Member(
                id=PeerID(membership.peer),
                transport=self.connections,
                calls=self.connections,
                draw=context.entropy.below,
                bootstrap=found,
                compaction=self._compaction,
                rules=self.rules,
            ),
            deciders=CLUSTER_DECIDERS,
            clock=context.clock,
            projections=(*self.views.all(), self._members_ever),
        )
        self.authority = Authority(self, context.drivers.peers)
        self.settings = Settings(self)
        self.sessions = Sessions(self)
        self.services = ManagerServices(context, self)
        self.duties = LeaderDuties(self)
        self.agent = Agent(context, identity, self.addresses.local, describe, self._find_leader, take_orders)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Manager]:
        """Take part in the cluster during the block; afterwards another manager becomes the leader. Raises DriverError
        if the log or the port cannot be used."""
        await self._mark.load()
        listener = await self._context.drivers.peers.listen(*split_address(self.addresses.listen, PORT))
        server = PeerServer(lambda: self.identity.credentials, PeerRequests(self))
        async with contextlib.aclosing(listener), trio.open_nursery() as network:
            await network.start(self.connections.run)
            async with self.log.running(), trio.open_nursery() as serving:
                await self._compare_with_mark()
                serving.start_soon(server.run, listener)
                news = SwarmEventForwarder(self._context, self.log, self._news_begin)
                async with trio.open_nursery() as nursery:
                    run_forever(nursery, "cluster news", news.run)
                    run_forever(nursery, "node identity", self._keep_identity)
                    run_forever(nursery, "quorum", self._record_quorum)
                    run_forever(nursery, "recovery", self._record_recovery)
                    run_forever(nursery, "high-water mark", self._keep_mark)
                    run_forever(nursery, "leader", self.duties.run)
                    run_forever(nursery, "session with the leader", self.agent.run)
                    self.services.start(nursery)
                    yield self
                    nursery.cancel_scope.cancel()
                await self._say_goodbye()
                await self.log.retire()
                await self._raise_mark()
                serving.cancel_scope.cancel()
            network.cancel_scope.cancel()

    async def _compare_with_mark(self) -> None:
        """Find out, before Raft's first step, whether the log has gone back in time. The only manager goes on with
        what it has, because nobody has more."""
        node, mark = self.log.node, self._mark.applied
        own = self._context.application.state(MEMBERSHIP, SELF)
        applied, position = max(own.told, mark.position), node.last_position
        node.assume_applied(applied, members=mark.managers, was_recovering=own.recovering)
        if position < applied and mark.managers <= 1 and node.configuration.voters == (self.log.id,):
            logger.warning("the swarm's log has gone back in time: its events after number %d are lost", position)
            await self._context.report_with_retry("cluster", "recovery", ReportLogRewound(position=position))
            await self._mark.save(Applied(position, managers=1))

    async def _keep_mark(self) -> None:
        while True:
            await log_grows(self.log.application.pump, self._mark.applied.position)
            await self._raise_mark()
            await trio.sleep(MARK_S)

    async def _raise_mark(self) -> None:
        """A mark that cannot be written, as on a full disk, stays lower and is still true."""
        position = self.log.application.position
        try:
            if position > self._mark.applied.position:
                await self._mark.save(Applied(position, sum(1 for node in self.views.nodes if node.peer)))
        except DriverError as error:
            if error.message != self._mark_warning:
                logger.warning("%s", error.message)
            self._mark_warning = error.message

    async def _say_goodbye(self) -> None:
        """Inform the others that this node stops, because a leader has no session that would do it."""
        if self.log.node.may_decide and len(self.log.node.configuration.voters) > 1:
            stopped = ReportNodeDown(node_id=self.node_id, at=self.now_ns(), message=STOPPED)
            with trio.move_on_after(GOODBYE_S), contextlib.suppress(DriverError, Rejected):
                await self.execute(stopped, cause=_cause("node"))

    async def _record_quorum(self) -> None:
        """Record times without a leader in this node's own log, because the cluster's cannot be written then."""
        while True:
            since = self.now_ns()
            with trio.move_on_after(NO_QUORUM_S):
                while self.log.leader is None:
                    await self.log.node.changed.wait()
            lost = self.log.leader is None
            await self._context.report_with_retry("cluster", "quorum", ReportQuorum(lost_at=since if lost else 0))
            while (self.log.leader is None) == lost:
                await self.log.node.changed.wait()

    async def _record_recovery(self) -> None:
        """Record in this node's own log when the cluster's has lost entries, so that a restart does not forget it."""
        recorded = self._context.application.state(MEMBERSHIP, SELF).recovering
        while True:
            while self.log.node.recovering == recorded:
                await self.log.node.changed.wait()
            recorded = not recorded
            logger.warning(RECOVERING if recorded else "this manager's log is complete again")
            await self._context.report_with_retry("cluster", "recovery", ReportRecovery(recovering=recorded))

    def _compaction(self) -> Compaction:
        spec = self.views.cluster.spec if self.views.cluster is not None else ClusterSpec()
        events = spec.snapshot_interval or ClusterSpec().snapshot_interval
        return Compaction(segment_events=events, kept_entries=spec.slow_follower_entries)

    async def _news_begin(self) -> int:
        """A new manager does not report what happened before it came."""
        if self._found:
            return 0
        await self.prepared()
        return self.log.application.position

    # -- for the API ---------------------------------------------------------------------------------------------------

    async def execute(self, *commands: Command, cause: Cause) -> Committed:
        """See `ClusterLog.execute`. A manager that cannot write refuses at once: it would not learn the outcome. So
        does one that the swarm has gone on without, because the change would be lost."""
        if self.log.node.disk_trouble or self._split:
            raise DriverError("change the swarm", self.trouble, kind=ErrorKind.UNAVAILABLE)
        return await self.log.execute(*commands, cause=cause)

    async def refresh(self) -> bool:
        """Update the projections to everything that is committed anywhere. Without a majority they do not change, and
        reads still work; then return False."""
        with trio.move_on_after(READ_S):
            await self.log.read_index()
            return True
        return False

    async def refresh_for_client(self) -> bool:
        """Like `refresh`, but try again while this manager has only just started and knows of no `exclusion`."""
        while not await self.refresh():
            if self.exclusion or trio.current_time() >= self._started_at + STARTUP_S:
                return False
        return True

    async def until(self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S:
        """See `Pump.until`."""
        return await self.log.application.pump.until(decider, key, predicate)

    def read_logs(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """See `LogBroker.read`."""
        return self.services.logs.read(service_id, task_id, query, nursery)

    @property
    def sealer(self) -> ValueCipher:
        assert self.identity.sealer is not None, "a manager has the key of values"
        return self.identity.sealer

    def seal(self, value: bytes) -> EncryptedValue:
        return self.sealer.encrypt(value)

    def open(self, sealed: EncryptedValue) -> bytes:
        """Raises DriverError."""
        return self.sealer.decrypt(sealed)

    @property
    def cluster(self) -> ClusterState:
        """Raises Rejected while this manager does not have the cluster's log yet."""
        state = self.views.cluster
        if state is None or state.root is None:
            raise Rejected(Reason.UNAVAILABLE, PREPARING)
        return state

    @property
    def is_prepared(self) -> bool:
        """Whether this manager has the log and may vote."""
        state = self.views.cluster
        known = state is not None and state.history == self.history
        return known and self.log.id in self.log.node.configuration.voters

    async def prepared(self) -> None:
        """Return when it is prepared."""
        while not self.is_prepared:
            async with trio.open_nursery() as nursery:
                changed = self.log.node.changed
                nursery.start_soon(_cancel_after, changed.wait, nursery.cancel_scope)
                await self.next_event(self.log.application.position)
                nursery.cancel_scope.cancel()

    def is_leader(self, node: NodeState) -> bool:
        return bool(node.peer) and node.peer == self.log.leader

    def is_reachable(self, node: NodeState) -> bool:
        """Whether the leader's entries arrive at a manager. The log says so, and all managers therefore agree. Without
        a leader the log is not updated, and this manager's own connections count."""
        if self.log.leader is None:
            return node.id == self.node_id or (self.connections.is_connected(PeerID(node.peer)) and not node.is_silent)
        return self.is_leader(node) or not (node.unreachable or node.is_silent)

    def can_vote_now(self, node: NodeState) -> bool:
        """Like `is_reachable`, for decisions about the majority: the leader does not wait until the log has a loss."""
        is_own_follower = self.log.leader == self.log.id and node.id != self.node_id
        return self.is_reachable(node) and (not is_own_follower or self.connections.is_connected(PeerID(node.peer)))

    @property
    def exclusion(self) -> str:
        """Why the swarm is known to go on without this manager, whose state is therefore wrong; "" if it is not."""
        if self.agent.removed:
            return REMOVED.format(self.node_id)
        if self.agent.ousted and self.log.leader is None:
            return OLD_HISTORY
        return LEFT_BEHIND.format(self.agent.unreachable) if self.agent.unreachable else ""

    @property
    def trouble(self) -> str:
        """A problem for users; "" if there is none."""
        if self.log.node.disk_trouble:
            return f"this manager cannot write its log, and takes no part until it can: {self.log.node.disk_trouble}"
        if exclusion := self._split or self.exclusion:
            return exclusion
        if self.log.node.recovering:
            return RECOVERING
        if self.log.leader is None:
            return NO_LEADER
        forked = self.knows_of_fork if self.log.leader == self.log.id else self.agent.forked
        return OLD_HISTORY if forked else self._problem

    @property
    def _split(self) -> str:
        address, seen_at = self._unknown_manager
        return SPLIT.format(address) if trio.current_time() - seen_at < SPLIT_S else ""

    async def note_manager(self, peer: int, address: str) -> None:
        """A node with a manager's certificate of this history has connected. A leader that a majority confirms has all
        committed events, and so knows every such number, unless its disk went back in time."""
        if peer in self._members_ever.peers or not (self.log.node.may_decide and await self.refresh()):
            return
        if peer not in self._members_ever.peers:
            if not self._split:
                logger.error("%s", SPLIT.format(address))
            self._unknown_manager = address, trio.current_time()

    @property
    def knows_of_fork(self) -> bool:
        """On the leader: whether a voter has gone on alone, although the others are a majority without it."""
        return not self.connections.forked.isdisjoint(self.log.node.configuration.voters)

    # -- for the other parts of a manager ------------------------------------------------------------------------------

    def now_ns(self) -> int:
        return self._context.clock.now_ns()

    def random(self, size: int) -> bytes:
        return self._context.entropy.token(size)

    def new_peer(self) -> PeerID:
        """Return an unused number for a member."""
        return PeerID(ids.new_peer(self._context.entropy))

    @property
    def retired(self) -> tuple[int, ...]:
        """The numbers of former managers."""
        nodes = self.views.nodes
        if self._retired[0] != nodes.revision:  # every session asks after every change
            self._retired = nodes.revision, tuple(sorted(self._members_ever.peers - {node.peer for node in nodes}))
        return self._retired[1]

    def keys_for(self, peer: int) -> ManagerKeys | None:
        """Return what makes a node the manager with this number; None for 0."""
        return ManagerKeys(PeerID(peer), self.identity.keys.values, self._unlock_key) if peer else None

    @property
    def _unlock_key(self) -> bytes:
        encrypted = self.cluster.unlock_key
        return self.open(encrypted) if encrypted is not None else b""

    def new_node_id(self) -> NodeID:
        return ids.new_node_id(self._context.entropy)

    @property
    def cluster_root(self) -> str:
        """The certificate in join tokens, PEM; "" while there is no log."""
        state = self.views.cluster
        return state.root.trust.certificate if state is not None and state.root is not None else ""

    @property
    def leader_address(self) -> str:
        """ "" if there is no leader."""
        return next((node.manager_address for node in self.views.nodes if self.is_leader(node)), "")

    async def next_event(self, after: int) -> None:
        """Return when the cluster or one of its nodes has changed after a position."""
        await log_grows(self.log.application.pump, after, "cluster", "node")

    # -- the directory of other managers (peers/connections.py) --------------------------------------------------------

    async def dial(self, peer: PeerID) -> SecureStream:
        node = next((node for node in self.views.nodes if node.peer == peer), None)
        if node is not None:
            # The old part of a log that is catching up may have an address from before `--force-new-cluster`.
            address = node.manager_address if self.is_prepared else self._learned.get(peer, node.manager_address)
            return await self.identity.dial(self._moves.get((peer, node.manager_address), address), node.id)
        if peer not in self._learned:
            raise PeerGone("its address is not known")
        return await self.identity.dial(self._learned[peer])

    def learn_addresses(self, addresses: dict[PeerID, str]) -> None:
        """Store the addresses that another manager has named: a new manager has no log yet that contains them."""
        self._learned = dict([*self._learned.items(), *addresses.items()][-MANAGERS_MAX:])

    def learn_move(self, peer: PeerID, address: str) -> None:
        """Use the address that a manager names for itself until the log has it, which may need that manager's vote."""
        self._moves = {key: moved for key, moved in self._moves.items() if key[0] != peer}
        for node in self.views.nodes:
            if node.peer == peer and node.manager_address != address:
                self._moves[peer, node.manager_address] = address

    def name_of(self, peer: PeerID) -> str:
        """Return a manager's host name; its address or number while the log does not have it."""
        node = next((node for node in self.views.nodes if node.peer == peer), None)
        return (node.name or node.manager_address) if node is not None else self._learned.get(peer, str(peer))

    def hello(self, peer: PeerID) -> RaftHello:
        managers = tuple((PeerID(node.peer), node.manager_address) for node in self.views.nodes if node.peer)
        return RaftHello(self.log.id, peer, self.history, self.addresses.advertise, managers)

    def lost(self, peer: PeerID) -> None:
        self.log.node.lost(peer)

    async def _find_leader(self) -> Sequence[str]:
        """For this node's session: waits while it is the leader itself. The other managers follow the leader in the
        list, because one that was demoted hears of no further election."""
        while self.log.leader in (None, self.log.id):
            with trio.move_on_after(LEADERLESS_S) as waiting:
                await self.log.node.changed.wait()
            if waiting.cancelled_caught and self.log.leader is None:
                break
        known = {each.manager_address for each in self.views.nodes if each.peer}
        known.update(self._context.application.state(MEMBERSHIP, SELF).managers)
        return sorted(known - {self.addresses.advertise}, key=lambda address: (address != self.leader_address, address))

    # -- this node in the log ------------------------------------------------------------------------------------------

    def describe_again(self) -> None:
        """Report this node's description now."""
        self.agent.report_now()
        self._identity_pause.cancel()

    def readiness(self) -> ReportNodeReady:
        description = replace(self._describe(), trust=self.identity.trust)
        return ReportNodeReady(
            node_id=self.node_id, at=self.now_ns(), description=description, address=self.addresses.local
        )

    async def _keep_identity(self) -> None:
        """Apply the log's data about roots, locks and nodes, until cancelled."""
        while True:
            after, self._identity_pause = self.log.application.position, trio.move_on_after(RENEWAL_CHECK_S)
            with contextlib.suppress(Rejected):  # there is no log yet
                await self.settle_identity()
            with self._identity_pause:
                await self.next_event(after)

    async def settle_identity(self) -> None:
        """Update the key file according to the log. The leader renews its own certificate; others get theirs from it.
        Idempotent. Raises Rejected and DriverError."""
        own = self.views.nodes.get(self.node_id)
        if own is None or own.peer != self.log.id:
            return  # the log is catching up, and has only older keys so far
        await self.identity.lock_with(self._unlock_key)
        if self.log.node.may_decide:
            with contextlib.suppress(NotLeaderError):
                await self._order_itself(own)

    async def _order_itself(self, own: NodeState) -> None:
        """Do for the leader what a session does for other nodes. Raises NotLeaderError when its term is over."""
        identity, term = self.identity, self.log.node.term
        await identity.take(self.cluster.trusted, retired=self.retired)
        if identity.is_due:
            try:
                certificate = await self.authority.renew(self.node_id, identity.renewal_request())
                await identity.take(identity.keys.roots, certificate)
            except DriverError as error:
                logger.warning("this node's certificate is not renewed yet: %s", error.message)
        if reports := self._own_reports(own):
            await self.log.execute(*reports, cause=_cause("node"), term=term)
        await self._end_root_rotation(term)

    def _own_reports(self, own: NodeState) -> list[Command]:
        """Return what the log lacks about the leader's own node."""
        reports: list[Command] = []
        if own.manager_address != self.addresses.advertise:
            reports.append(MoveNode(node_id=own.id, at=self.now_ns(), address=self.addresses.advertise))
        ready = self.readiness()
        if self._problem and self._problem != own.message:
            reports.append(ReportNodeDown(node_id=own.id, at=ready.at, message=self._problem))
        is_known = (own.status, own.description, own.address) == (NodeStatus.READY, ready.description, ready.address)
        if not (self._problem or is_known):
            reports.append(ready)
        return reports

    @property
    def _problem(self) -> str:
        """Why this node cannot work. In a swarm of one node, nobody uses its address."""
        problem = self.agent.condition.problem
        return "" if problem == STRANDED and len(self.views.nodes) == 1 else problem

    async def _end_root_rotation(self, term: int) -> None:
        """When each node has a certificate of the next root, remove the old one."""
        state = self.cluster
        root = state.next_root
        if root is None or any(node.description.trust != root.trust for node in self.views.nodes):
            return
        end = EndRootRotation(
            cluster_id=state.id,
            at=self.now_ns(),
            certificate=root.trust.certificate,
            worker_token=self.settings.new_token(root),
            manager_token=self.settings.new_token(root),
        )
        await self.log.execute(end, cause=_cause("root rotation"), term=term)


async def _cancel_after(wait: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
    await wait()
    scope.cancel()


def _cause(duty: str) -> Cause:
    return Cause(actor="reactor:cluster", correlation=duty)
