"""The leader's side of the nodes' sessions: which nodes respond, and their orders.

Owns heartbeats and orders. Orders are computed from the cluster's log, so each leader sends the same ones. Does not
know: how connections are opened, and which nodes become managers (leader.py).
"""

from __future__ import annotations

import contextlib
import logging
import math
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.node import (
    LEFT,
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
from engine.errors import DriverError, Rejected, ungrouped
from engine.peers.frames import HEARTBEAT_S, REMOVED, REPORT, Exclusion, Refusal, Report, ReportAck, SessionMessage
from engine.peers.rate_limit import RateLimit
from engine.peers.secure import SecureStream
from engine.planning.swarm.membership import is_address
from engine.planning.swarm.node_claims import NAME_LENGTH_MAX, presentable, without_foreign_identities
from engine.planning.swarm.orchestration.withdrawals import withdrawn_tasks
from engine.printable import printable
from engine.reactors.swarm.manager.node_health import NodeHealth

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

logger = logging.getLogger("ishmael.swarm")
MISSED_MAX = 3
"""After this many periods without a heartbeat, a node is down, as in swarmkit. A broken connection proves nothing: the
live migration of a virtual machine breaks it too."""
GATHER_S_PER_NODE = 0.0002
"""The orders of all nodes are computed after each change of one, so a large cluster does that less often."""
BATCHES = 5
"""Nodes are told to report at this many moments of each period, because waking up costs more than a heartbeat."""
REPORT_BYTES_MAX = 16 << 10
BURST, REFILL_S = 30, 10.0
"""A node may cause this many events and certificates at once, and then one in this time: all managers keep them."""
WATCH_S = 1.0
GATHER_S = 0.05
"""Between two looks at the tasks that nodes have withdrawn."""
PERIOD_S_MIN = 0.1


class Sessions:
    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._open: dict[_Session, None] = {}
        self._ids: tuple[int, dict[str, str]] = 0, {}
        self._heard: dict[NodeID, float] = {}
        self._known: dict[NodeID, tuple[str, ...]] = {}
        """By node, the managers that it has reported to know."""
        self._withdrawn: dict[NodeID, frozenset[TaskID] | None] = {}
        self.health = NodeHealth()
        self._last_warning = ""
        self._impostors: set[NodeID] = set()
        self._allowance = RateLimit(BURST, REFILL_S)
        """A report that exceeds it is dropped, and the node's next heartbeat says the same again."""

    @property
    def period_s(self) -> float:
        state = self._manager.views.cluster
        wanted = state.spec.heartbeat_period_ns if state is not None else 0
        return max(wanted / 1e9 or HEARTBEAT_S, PERIOD_S_MIN)

    # -- one node's session --------------------------------------------------------------------------------------------

    async def serve(self, connection: SecureStream, node_id: NodeID) -> None:
        """Run until the node leaves, or this manager is no longer the leader. Raises PeerGone."""
        manager, frames = self._manager, connection.frames
        # A replaced leader that does not know it yet would give old orders, such as the role before a promotion.
        if not (manager.log.node.may_decide and await manager.refresh() and manager.log.node.may_decide):
            await frames.send(Refusal("this manager does not lead the swarm", leader=manager.leader_address))
            return
        if manager.views.nodes.get(node_id) is None:
            await frames.send(Refusal(REMOVED.format(node_id), exclusion=Exclusion.REMOVED))
            return
        frames.bytes_max = REPORT_BYTES_MAX
        with ungrouped():
            async with trio.open_nursery() as nursery:
                session = _Session(self, node_id, connection, nursery)
                self._open[session] = None
                try:
                    session.update()
                    while not await session.take(await frames.receive(REPORT)):
                        pass
                finally:
                    del self._open[session]
                session.end()

    async def certificate_for(self, node_id: NodeID, request: bytes) -> bytes:
        """Return b"" if none can be signed now. The node stays ready, and asks again."""
        try:
            return await self._manager.authority.renew(node_id, request) if self._allowance.spend(node_id) else b""
        except DriverError as error:
            if error.message != self._last_warning:
                logger.warning("the certificate of node %s is not renewed yet: %s", node_id, error.message)
            self._last_warning = error.message
            return b""

    def receipt(self, node_id: NodeID) -> ReportAck:
        """Return the answer to a heartbeat."""
        period_s = self.period_s
        next_s = period_s - trio.current_time() % (period_s / BATCHES)
        return ReportAck(next_s, self._manager.knows_of_fork, self.health.down_peers(node_id))

    def orders(self, node_id: NodeID) -> SessionMessage | None:
        """Return None for a node that is no longer part of the cluster."""
        manager = self._manager
        state, node = manager.cluster, manager.views.nodes.get(node_id)
        if node is None:
            return None
        return SessionMessage(
            roots=state.trusted,
            managers=tuple(self._manager_ids()),
            manager_ids=self._manager_ids(),
            manager=manager.keys_for(node.peer),
            period_s=self.period_s,
            history=manager.history,
            retired=manager.retired,
            unreachable=node.unreachable,
            conditions=node.conditions,
        )

    def _manager_ids(self) -> dict[str, str]:
        """Return them by address, in order. Computed once for all sessions."""
        nodes = self._manager.views.nodes
        if self._ids[0] != nodes.revision:
            self._ids = nodes.revision, dict(sorted((each.manager_address, each.id) for each in nodes if each.peer))
        return self._ids[1]

    async def take(self, node_id: NodeID, report: Report, remote: str) -> bool:
        """Record a heartbeat that came from the IP address `remote`. Return whether the session is over."""
        self._heard[node_id] = trio.current_time()
        self._known[node_id] = tuple(each for each in self._manager_ids() if each in report.managers)
        self._withdrawn[node_id] = None if report.withdrawn is None else frozenset(report.withdrawn)
        self.health.take(node_id, None if report.leaving else report.health, self.period_s)
        if report.withdrawn:
            self._manager.agent.condition.withdrawals.notify()
        at = self._manager.now_ns()
        if not self._manager.log.node.may_decide:
            return True
        if report.leaving:
            await self._execute(ReportNodeDown(node_id=node_id, at=at, message=LEFT if report.has_left else STOPPED))
            return True
        node = self._manager.views.nodes.get(node_id)
        if node is None:
            return False
        has_moved = report.advertise != node.manager_address and is_address(report.advertise)
        if has_moved and self._allowance.spend(node_id):
            await self._execute(MoveNode(node_id=node_id, at=at, address=report.advertise))
        if report.problem not in PROBLEMS:
            await self._record_ready(node, report, remote)
        elif node.message != report.problem and self._allowance.spend(node_id):
            await self._execute(ReportNodeDown(node_id=node_id, at=at, message=report.problem))
        return False

    async def _record_ready(self, node: NodeState, report: Report, remote: str) -> None:
        """As in swarmkit, a worker's address is that of its connection, because `node.ip` places tasks by it."""
        description = presentable(report.description)
        address = printable(report.address[:NAME_LENGTH_MAX]) if node.peer else remote
        if description != node.description:
            description = self._own_identities(node, description)
        is_known = (node.status, node.description, node.address) == (NodeStatus.READY, description, address)
        if not is_known and self._allowance.spend(node.id):
            at = self._manager.now_ns()
            await self._execute(ReportNodeReady(node_id=node.id, at=at, description=description, address=address))

    def _own_identities(self, node: NodeState, claimed: NodeDescription) -> NodeDescription:
        others = (other for other in self._manager.views.nodes if other.id != node.id)
        description = without_foreign_identities(claimed, others)
        if description != claimed and node.id not in self._impostors:
            self._impostors.add(node.id)
            logger.warning("node %s reports the WireGuard key or the CSI id of another node, which keeps it", node.id)
        return description

    async def _execute(self, *commands: Command) -> None:
        """If a report cannot be recorded now, the next heartbeat repeats it."""
        with contextlib.suppress(Rejected, DriverError):
            await self._manager.duties.execute(*commands, correlation="session")

    # -- all of them ---------------------------------------------------------------------------------------------------

    async def until_others_are_known(self) -> None:
        """Wait until each worker has stored the address of another manager, for three periods at most. Of those that
        are down, only one that may be restarting counts."""
        manager, recently = self._manager, trio.current_time() - MISSED_MAX * self.period_s

        def counts(node: NodeState) -> bool:
            restarts = node.message == STOPPED and self._heard.get(node.id, recently) > recently
            return not node.peer and (node.status is NodeStatus.READY or restarts)

        with trio.move_on_after(MISSED_MAX * self.period_s):
            while True:
                others = {node.manager_address for node in manager.views.nodes if node.peer not in (0, manager.log.id)}
                workers = filter(counts, manager.views.nodes)
                if all(others.intersection(self._known.get(node.id, ())) for node in workers):
                    return
                await trio.sleep(PERIOD_S_MIN)

    async def follow(self) -> None:
        """While this manager is the leader, send orders when they change. All sessions end with the call."""
        try:
            while True:
                after = self._manager.log.application.position
                for session in self._open:
                    session.update()
                await self._manager.next_event(after)
                await trio.sleep(GATHER_S_PER_NODE * len(self._open))
        finally:
            for session in self._open:
                session.end()

    async def release_drained(self) -> None:
        """While this manager is the leader, record each task that all nodes have taken out of their load balancers."""
        manager, own = self._manager, self._manager.agent.condition
        while True:
            changed, began = own.withdrawals.next, trio.current_time()
            confirmations = {**self._withdrawn, manager.node_id: own.withdrawn}
            at = manager.now_ns()
            if task_ids := withdrawn_tasks(manager.views, confirmations):
                await self._execute(*(ReportTaskWithdrawn(task_id=task_id, at=at) for task_id in task_ids))
            # A node that has not confirmed may go down meanwhile.
            with trio.move_on_after(WATCH_S if any(confirmations.values()) else math.inf):
                await changed.wait()
            await trio.sleep_until(began + GATHER_S)

    async def watch(self) -> None:
        """While this manager is the leader, report nodes that do not respond. After a change of leader, each has three
        periods, and so has a node that joins. The same holds after this manager was paused, and could hear nobody."""
        began, period_s = trio.current_time(), self.period_s
        met = {node.id: began for node in self._manager.views.nodes}
        checked_at = began
        while True:
            await trio.sleep(min(period_s, WATCH_S))
            was_paused = trio.current_time() - checked_at > WATCH_S + period_s
            checked_at = trio.current_time()
            if was_paused or period_s != self.period_s:
                began, period_s = trio.current_time(), self.period_s
            oldest = trio.current_time() - MISSED_MAX * self.period_s
            for node in tuple(self._manager.views.nodes):
                since = max(began, met.setdefault(node.id, trio.current_time()), self._heard.get(node.id, 0.0))
                if node.id != self._manager.node_id and since < oldest:
                    await self._report_down(node)

    async def _report_down(self, node: NodeState) -> None:
        if not node.is_silent:
            at = self._manager.now_ns()
            await self._execute(ReportNodeDown(node_id=node.id, at=at, message=SILENT))


class _Session:
    """One node's session. A leader has thousands, so only its receiver has a task all the time."""

    def __init__(self, sessions: Sessions, node_id: NodeID, connection: SecureStream, nursery: trio.Nursery) -> None:
        self._sessions = sessions
        self._node_id = node_id
        self._frames = connection.frames
        self._remote = connection.remote
        self._nursery = nursery
        self._given: SessionMessage | None = None
        self._certificate = b""
        self._request = b""
        self._is_sending = self._is_renewing = False
        self._was_updated = False
        """During a send. Computing the orders after every heartbeat would cost too much."""

    def end(self) -> None:
        self._nursery.cancel_scope.cancel()

    async def take(self, report: Report) -> bool:
        """Answer a heartbeat. Return whether the session is over."""
        self._request = report.request
        if report.request and not self._is_renewing:
            self._is_renewing = True
            self._nursery.start_soon(self._renew)
        if not (self._is_sending or report.leaving):  # Orders are an answer too.
            self._is_sending = True
            await self._frames.send(self._sessions.receipt(self._node_id))
            self._is_sending = False
            if self._was_updated:
                self.update()
        return await self._sessions.take(self._node_id, report, self._remote)

    async def _renew(self) -> None:
        """Sign beside the heartbeats, because an external CA may be slow."""
        while request := self._request:
            self._request = b""
            self._certificate = await self._sessions.certificate_for(self._node_id, request)
            self.update()
        self._is_renewing = False

    def update(self) -> None:
        """Begin to send the node's orders if they have changed. A sender that is at work looks again itself."""
        self._was_updated = self._is_sending
        if not self._is_sending and self._has_news():
            self._is_sending = True
            self._nursery.start_soon(self._send_orders)

    def _has_news(self) -> bool:
        return bool(self._certificate) or self._given is None or self._given != self._sessions.orders(self._node_id)

    async def _send_orders(self) -> None:
        while self._has_news():
            self._given = self._sessions.orders(self._node_id)
            if self._given is None:
                await self._frames.send(Refusal(f"node {self._node_id} was removed from the swarm"))
                self.end()
                return
            certificate, self._certificate = self._certificate, b""
            await self._frames.send(replace(self._given, certificate=certificate))
        self._is_sending = False
