"""The leader's side of the nodes' sessions: it records their heartbeats, and sends them their roles and certificates.

Session messages are computed from the log, so each leader sends the same ones. agent/session.py is the other side.
"""

import contextlib
import logging
import math
from collections.abc import Callable

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.node import (
    LEFT,
    NO_ASSIGNMENTS,
    PROBLEMS,
    SILENT,
    STOPPED,
    MoveNode,
    NodeState,
    NodeStatus,
    ReportNodeDown,
    ReportNodeReady,
)
from engine.aggregates.swarm.task import ReportTaskWithdrawn
from engine.aggregates.values.swarm.cluster import NodeDescription, NodeID
from engine.aggregates.values.swarm.service import TaskID
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, Rejected, ungrouped
from engine.lib.printable import printable
from engine.planning.swarm.membership import is_address
from engine.planning.swarm.node_claims import NAME_LENGTH_MAX, presentable, without_foreign_identities
from engine.planning.swarm.orchestration.enforcer import is_mass_failure
from engine.planning.swarm.orchestration.withdrawals import withdrawn_tasks
from engine.raft.peers.frames import (
    HEARTBEAT_S,
    REMOVED,
    REPORT,
    Exclusion,
    HealthReport,
    Refusal,
    Report,
    ReportAck,
    SessionMessage,
)
from engine.raft.peers.rate_limit import RateLimit
from engine.raft.peers.secure import SecureStream
from engine.swarm.agent.condition import ASSIGNMENTS_S, NodeCondition
from engine.swarm.manager.authority import CertificateAuthority
from engine.swarm.manager.leader.attention import Attention
from engine.swarm.manager.leader.leadership import Leadership
from engine.swarm.manager.leader.node_health import CHECK_S, NodeHealth
from engine.swarm.manager.replica import Replica

logger = logging.getLogger("ishmael.swarm")
MISSED_MAX = 3
"""After this many periods without a heartbeat, a node is down, as in swarmkit.

A broken connection proves nothing: the live migration of a virtual machine breaks it too.
"""
SEARCH_FACTOR = 2
"""A node has this many times as long for its first heartbeat in a term, as in swarmkit.

It stays with the former leader until that fails to answer. New nodes and unreachable managers get no more time.
"""
GATHER_S_PER_NODE = 0.0002
"""The messages of all nodes are computed after each change of one, so a large swarm does that less often."""
BATCHES = 5
"""Nodes report at this many moments of each period, because waking up costs more than a heartbeat."""
REPORT_BYTES_MAX = 16 << 10
BURST, REFILL_S = 30, 10.0
"""A node may cause this many events and certificates at once, and then one in this time: all managers keep them."""
WATCH_S = 1.0
GATHER_S = 0.05
"""The least time between two checks of the tasks that nodes have withdrawn."""
PERIOD_S_MIN = 0.1


class NodeSessions:
    """The sessions of all other nodes.

    Args:
        local_condition: The condition of the leader's own node, which has no session.
    """

    def __init__(
        self,
        replica: Replica,
        leadership: Leadership,
        authority: CertificateAuthority,
        local_condition: NodeCondition,
        clock: Clock,
    ) -> None:
        self._replica = replica
        self._log = replica.log
        self._views = replica.views
        self._node_id = replica.membership.node_id
        self._leadership = leadership
        self._authority = authority
        self._local_condition = local_condition
        self._clock = clock
        self._health = NodeHealth()
        self._attention = Attention()
        self._open: dict[_Session, None] = {}
        self._cached_manager_ids: dict[str, str] = {}
        self._cached_revision = 0
        self._heard_at: dict[NodeID, float] = {}
        self._known_managers: dict[NodeID, tuple[str, ...]] = {}
        """By node, the addresses of the managers that it has stored."""
        self._withdrawn: dict[NodeID, frozenset[TaskID]] = {}
        self._last_warning = ""
        self._impostors: set[NodeID] = set()
        self._allowance = RateLimit(BURST, REFILL_S)
        """A report that exceeds it is dropped, and the node's next heartbeat says the same again."""

    @property
    def period_s(self) -> float:
        """The time between two heartbeats."""
        swarm = self._views.swarm
        period_ns = swarm.spec.heartbeat_period_ns if swarm is not None else 0
        return max(period_ns / 1e9 or HEARTBEAT_S, PERIOD_S_MIN)

    @property
    def is_overloaded(self) -> bool:
        """Whether this manager leads, and is too late to count missed heartbeats."""
        return self._log.node.may_decide and self._attention.is_stuck

    # -- one node's session --------------------------------------------------------------------------------------------

    async def serve(self, connection: SecureStream, node_id: NodeID) -> None:
        """Run until the node leaves, or this manager is no longer the leader. Raises PeerGone."""
        frames = connection.frames
        # A replaced leader that does not know it yet would send stale messages, such as the role before a promotion.
        if not (self._log.node.may_decide and await self._replica.refresh() and self._log.node.may_decide):
            await frames.send(Refusal("this manager is not the swarm's leader", leader=self._replica.leader_address))
            return
        if self._views.nodes.get(node_id) is None:
            await frames.send(Refusal(REMOVED.format(node_id), exclusion=Exclusion.REMOVED))
            return
        frames.bytes_max = REPORT_BYTES_MAX
        with ungrouped():
            async with trio.open_nursery() as nursery:
                session = _Session(self, node_id, connection, nursery)
                self._open[session] = None
                try:
                    session.update()
                    while not await session.handle(await frames.receive(REPORT)):
                        pass
                finally:
                    del self._open[session]
                session.end()

    async def certificate_for(self, node_id: NodeID, request: bytes) -> bytes:
        """Return a renewed certificate, or b"" if none can be signed now. The node stays ready, and asks again."""
        try:
            return await self._authority.renew(node_id, request) if self._allowance.spend(node_id) else b""
        except DriverError as error:
            if error.message != self._last_warning:
                logger.warning("the certificate of node %s is not renewed yet: %s", node_id, error.message)
            self._last_warning = error.message
            return b""

    def heartbeat_reply(self, node_id: NodeID, report: Report) -> ReportAck:
        period_s = self.period_s
        next_s = period_s - trio.current_time() % (period_s / BATCHES)
        down_peers = self._health.down_peers(node_id)
        return ReportAck(next_s, self._replica.has_forked_voter, down_peers, report.sent_at, self._clock.now_ns())

    def message_for(self, node_id: NodeID) -> SessionMessage | None:
        """Return what a node has to know now, or None if it is no longer part of the swarm."""
        swarm = self._replica.swarm
        node = self._views.nodes.get(node_id)
        if node is None:
            return None
        return SessionMessage(
            roots=swarm.trusted,
            managers=tuple(self._manager_ids()),
            manager_ids=self._manager_ids(),
            manager=self._authority.manager_keys(node.peer),
            period_s=self.period_s,
            history=self._replica.membership.history,
            retired=self._replica.retired_peers,
            unreachable=node.unreachable,
            conditions=node.conditions,
        )

    def _manager_ids(self) -> dict[str, str]:
        """Return the managers' node ids by address, in order. Computed once for all sessions."""
        nodes = self._views.nodes
        if self._cached_revision != nodes.revision:
            self._cached_manager_ids = dict(sorted((node.manager_address, node.id) for node in nodes if node.peer))
            self._cached_revision = nodes.revision
        return self._cached_manager_ids

    async def record_heartbeat(self, node_id: NodeID, report: Report, remote: str) -> bool:
        """Record a heartbeat that came from the IP address `remote`. Return whether the session is over."""
        self._heard_at[node_id] = trio.current_time()
        self._known_managers[node_id] = tuple(address for address in self._manager_ids() if address in report.managers)
        self._withdrawn[node_id] = frozenset(report.withdrawn)
        self._health.note_heartbeat(node_id, None if report.leaving else report.health, self.period_s)
        self._health.note_sender(node_id, remote, self.period_s)
        if report.withdrawn:
            self._local_condition.withdrawals.notify()
        at = self._clock.now_ns()
        if not self._log.node.may_decide:
            return True
        if report.leaving:
            await self._execute(ReportNodeDown(node_id=node_id, at=at, message=LEFT if report.has_left else STOPPED))
            return True
        node = self._views.nodes.get(node_id)
        if node is None:
            return False
        has_moved = report.advertise != node.manager_address and is_address(report.advertise)
        if has_moved and self._allowance.spend(node_id):
            await self._execute(MoveNode(node_id=node_id, at=at, address=report.advertise))
        if report.problem == NO_ASSIGNMENTS and self._attention.attentive_s < ASSIGNMENTS_S:
            return False  # It may be this manager that was too slow to serve them.
        if report.problem not in PROBLEMS:
            if report.has_routes or not self._views.awaits_routes(node):
                await self._record_ready(node, report, remote)
        elif node.message != report.problem and self._allowance.spend(node_id):
            await self._execute(ReportNodeDown(node_id=node_id, at=at, message=report.problem))
        return False

    async def _record_ready(self, node: NodeState, report: Report, remote: str) -> None:
        """As in swarmkit, a worker's address is that of its connection, because `node.ip` places tasks by it."""
        description = presentable(report.description)
        address = printable(report.address[:NAME_LENGTH_MAX]) if node.peer else remote
        if description != node.description:
            description = self._drop_foreign_identities(node, description)
        is_recorded = (node.status, node.description, node.address) == (NodeStatus.READY, description, address)
        if not is_recorded and self._allowance.spend(node.id):
            at = self._clock.now_ns()
            await self._execute(ReportNodeReady(node_id=node.id, at=at, description=description, address=address))

    def _drop_foreign_identities(self, node: NodeState, claimed: NodeDescription) -> NodeDescription:
        others = (other for other in self._views.nodes if other.id != node.id)
        description = without_foreign_identities(claimed, others)
        if description != claimed and node.id not in self._impostors:
            self._impostors.add(node.id)
            logger.warning(
                "node %s reports the WireGuard key or the CSI id of another node; the duplicate is ignored", node.id
            )
        return description

    async def _execute(self, *commands: Command) -> None:
        with contextlib.suppress(Rejected, DriverError):  # The next heartbeat repeats the report.
            await self._leadership.execute(*commands, correlation="session")

    async def wait_until_workers_know_other_managers(self) -> None:
        """Wait until each worker has stored the address of another manager, for three periods at most.

        A worker that is down counts only if it may be restarting.
        """
        recently = trio.current_time() - MISSED_MAX * self.period_s

        def is_awaited(node: NodeState) -> bool:
            is_restarting = node.message == STOPPED and self._heard_at.get(node.id, recently) > recently
            return not node.peer and (node.status is NodeStatus.READY or is_restarting)

        with trio.move_on_after(MISSED_MAX * self.period_s):
            while True:
                others = {node.manager_address for node in self._views.nodes if node.peer not in (0, self._log.id)}
                workers = filter(is_awaited, self._views.nodes)
                if all(others.intersection(self._known_managers.get(node.id, ())) for node in workers):
                    return
                await trio.sleep(PERIOD_S_MIN)

    # -- loops that run until the term ends ----------------------------------------------------------------------------

    async def send_updates(self) -> None:
        """Send each node its message when that changes. All sessions end with this call."""
        try:
            while True:
                position = self._log.application.position
                for session in self._open:
                    session.update()
                await self._replica.wait_for_node_event(position)
                await trio.sleep(GATHER_S_PER_NODE * len(self._open))
        finally:
            for session in self._open:
                session.end()

    async def release_drained(self) -> None:
        """Record each task that all nodes have taken out of their load balancers."""
        local = self._local_condition
        while True:
            changed = local.withdrawals.next
            began = trio.current_time()
            confirmations = {**self._withdrawn, self._node_id: local.withdrawn}
            at = self._clock.now_ns()
            if task_ids := withdrawn_tasks(self._views, confirmations):
                await self._execute(*(ReportTaskWithdrawn(task_id=task_id, at=at) for task_id in task_ids))
            # A node that has not confirmed may go down meanwhile.
            with trio.move_on_after(WATCH_S if any(confirmations.values()) else math.inf):
                await changed.wait()
            await trio.sleep_until(began + GATHER_S)

    async def watch_health(self, local_health: Callable[[], HealthReport]) -> None:
        """Record the conditions of all nodes. `local_health` stands in for the heartbeats of the leader's node."""

        def report_local() -> None:
            self._health.note_heartbeat(self._node_id, local_health(), CHECK_S)
            self._local_condition.down_peers = self._health.down_peers(self._node_id)

        await self._health.run(self._views, self._log.node, report_local, self._clock.now_ns, self._leadership.execute)

    async def watch_heartbeats(self) -> None:
        """Report nodes as down when they miss their heartbeats.

        Only the time counts in which this manager could hear them. The count begins anew in each term.
        """
        self._attention = Attention()
        began = trio.current_time()
        period_s = self.period_s
        silent_s: dict[NodeID, float] = {}
        while True:
            counted_s = await self._attention.tick(min(period_s, WATCH_S))
            if period_s != self.period_s:
                period_s = self.period_s
                silent_s = {}
            now = trio.current_time()
            silent_s = {
                node.id: min(max(0.0, silent_s.get(node.id, 0.0) + counted_s), now - self._heard_at.get(node.id, 0.0))
                for node in self._views.nodes
                if node.id != self._node_id and not node.is_silent
            }
            missed = {node_id: seconds / period_s for node_id, seconds in silent_s.items()}
            for node in self._views.nodes:
                may_search = node.status is not NodeStatus.UNKNOWN and not node.unreachable
                if may_search and node.id in missed and self._heard_at.get(node.id, -math.inf) < began:
                    missed[node.id] /= SEARCH_FACTOR
            # Nodes that have failed together are due within one period. If they are many, they are reported together,
            # because the planners would evict the first ones at once.
            suspects = sum(periods > MISSED_MAX - 1 for periods in missed.values())
            limit = MISSED_MAX + 1 if is_mass_failure(suspects, len(missed) + 1) else MISSED_MAX
            if max(missed.values(), default=0) > limit:
                at = self._clock.now_ns()
                due = (node_id for node_id, periods in missed.items() if periods > MISSED_MAX)
                await self._execute(*(ReportNodeDown(node_id=node_id, at=at, message=SILENT) for node_id in due))


class _Session:
    """One node's session. A leader has thousands, so only its receiver has a task all the time."""

    def __init__(
        self, sessions: NodeSessions, node_id: NodeID, connection: SecureStream, nursery: trio.Nursery
    ) -> None:
        self._sessions = sessions
        self._node_id = node_id
        self._frames = connection.frames
        self._remote = connection.remote
        self._nursery = nursery
        self._last_sent: SessionMessage | None = None
        self._certificate = b""
        self._signing_request = b""
        self._is_sending = False
        self._is_renewing = False
        self._was_updated = False
        """Whether `update` was called during a send. Computing the message after every heartbeat costs too much."""

    def end(self) -> None:
        self._nursery.cancel_scope.cancel()

    async def handle(self, report: Report) -> bool:
        """Answer a heartbeat. Return whether the session is over."""
        self._signing_request = report.request
        if report.request and not self._is_renewing:
            self._is_renewing = True
            self._nursery.start_soon(self._renew)
        if not (self._is_sending or report.leaving):  # A session message is an answer too.
            self._is_sending = True
            await self._frames.send(self._sessions.heartbeat_reply(self._node_id, report))
            self._is_sending = False
            if self._was_updated:
                self.update()
        return await self._sessions.record_heartbeat(self._node_id, report, self._remote)

    async def _renew(self) -> None:
        """Sign in a separate task, because an external CA may be slow."""
        while request := self._signing_request:
            self._signing_request = b""
            self._certificate = await self._sessions.certificate_for(self._node_id, request)
            self.update()
        self._is_renewing = False

    def update(self) -> None:
        """Begin to send the node's message if it has changed. A running sender checks again by itself."""
        self._was_updated = self._is_sending
        if not self._is_sending and self._is_outdated():
            self._is_sending = True
            self._nursery.start_soon(self._send_messages)

    def _is_outdated(self) -> bool:
        if self._certificate or self._last_sent is None:
            return True
        return self._last_sent != self._sessions.message_for(self._node_id)

    async def _send_messages(self) -> None:
        while self._is_outdated():
            self._last_sent = self._sessions.message_for(self._node_id)
            if self._last_sent is None:
                await self._frames.send(Refusal(f"node {self._node_id} was removed from the swarm"))
                self.end()
                return
            certificate, self._certificate = self._certificate, b""
            await self._frames.send(replace(self._last_sent, certificate=certificate))
        self._is_sending = False
