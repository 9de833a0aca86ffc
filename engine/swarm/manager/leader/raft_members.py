"""The leader keeps Raft's members equal to the managers in the log, and records which of them it cannot reach."""

import contextlib
import enum
import logging
import math
from collections.abc import Awaitable, Callable

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.cluster import RaiseProtocol, ReportForked, ReportLeader
from engine.aggregates.swarm.node import NodeState, ReportManager, ReportNodeDown, ReportReplication, UpdateNode
from engine.aggregates.values.swarm.cluster import Role
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.raft.core.messages import PeerID
from engine.swarm.ids import new_peer
from engine.swarm.manager.leader.leadership import Leadership
from engine.swarm.manager.leader.sessions import NodeSessions
from engine.swarm.manager.replica import Replica


class _Progress(enum.IntEnum):
    """The result of a check of the managers, by increasing urgency of the next check."""

    SETTLED = 0
    WAITING = 1
    CATCHING_UP = 2
    CHANGED = 3


_RECHECK_S = {_Progress.SETTLED: math.inf, _Progress.WAITING: 1.0, _Progress.CATCHING_UP: 0.1, _Progress.CHANGED: 0.0}
"""The time until the next check if no event comes before."""
REPLICATION_CHECK_S = 1.0
UNREACHABLE_S = 5.0
"""A manager that has neither been up to date nor made progress for this long is unreachable."""

logger = logging.getLogger("ishmael.swarm")


class RaftMembers:
    """Adds, promotes and removes Raft's members, one change at a time.

    Args:
        on_forked: Called when a `--force-new-cluster` has been recorded in the swarm's log.
    """

    def __init__(
        self,
        store: StateStore,
        replica: Replica,
        leadership: Leadership,
        sessions: NodeSessions,
        on_forked: Callable[[], Awaitable[None]],
    ) -> None:
        self._clock = store.clock
        self._entropy = store.entropy
        self._replica = replica
        self._log = replica.log
        self._views = replica.views
        self._leadership = leadership
        self._sessions = sessions
        self._on_forked = on_forked
        self._announced_demotion = 0, 0
        """The term and this node's version for which the workers have had time to learn of other managers."""

    async def reconcile(self) -> None:
        """Check the members after each change of a node, and while a new manager catches up. Until cancelled."""
        while True:
            position = self._log.application.position
            try:
                progress = await self._reconcile_once()
            except Rejected, DriverError:
                # The leader has changed, or the log cannot be written: the next check shows which.
                progress = _Progress.WAITING
            with trio.move_on_after(_RECHECK_S[progress]):
                await self._replica.wait_for_node_event(position)

    async def _reconcile_once(self) -> _Progress:
        swarm = self._replica.swarm
        membership = self._replica.membership
        term = self._leadership.term
        if swarm.term < term:
            await self._leadership.execute(ReportLeader(cluster_id=swarm.id, term=term, node_id=membership.node_id))
        if swarm.history != membership.history:  # This manager has forced a new cluster.
            await self._record_fork()
            await self._on_forked()
        if swarm.protocol < self._views.protocol:
            await self._leadership.execute(RaiseProtocol(cluster_id=swarm.id, protocol=self._views.protocol))
        # This node comes last, because a leader that becomes a worker hands over its duties.
        nodes = sorted(self._views.nodes, key=lambda node: node.id == membership.node_id)
        results = [await self._reconcile_node(node) for node in nodes]
        # No command leaves a member without a node. If a damaged log has one, it must not count for the majority.
        orphans = set(self._log.node.configuration.members) - {node.peer for node in self._views.nodes}
        if orphans and nodes:
            await self._log.remove(min(orphans))
            return _Progress.CHANGED
        return max(results, default=_Progress.SETTLED)

    async def _reconcile_node(self, node: NodeState) -> _Progress:
        """Make one change that brings a node's Raft membership closer to its role."""
        log = self._log
        peer = PeerID(node.peer)
        configuration = log.node.configuration
        if node.spec.role is Role.MANAGER:
            if not node.peer:
                await self._record_peer(node, new_peer(self._entropy))
            elif peer not in configuration.members:
                await log.add_learner(peer)
            elif peer not in configuration.learners:
                return _Progress.SETTLED
            elif not log.node.caught_up(peer):
                return _Progress.CATCHING_UP if self._replica.connections.is_connected(peer) else _Progress.WAITING
            else:
                await log.promote(peer)
        elif not node.peer:
            return _Progress.SETTLED
        elif peer == log.id and self._announced_demotion != (self._leadership.term, node.version):
            await self._sessions.wait_until_workers_know_other_managers()
            self._announced_demotion = self._leadership.term, node.version
        elif peer in configuration.members:
            await log.remove(peer)
        else:
            await self._record_peer(node, 0)
        return _Progress.CHANGED

    async def _record_peer(self, node: NodeState, peer: int) -> None:
        report = ReportManager(node_id=node.id, at=self._clock.now_ns(), peer=peer, address=node.manager_address)
        await self._leadership.execute(report)

    async def _record_fork(self) -> None:
        """Record a `--force-new-cluster`, and turn the lost managers into workers that are down."""
        membership = self._replica.membership
        lost = [node for node in self._views.nodes if node.peer and node.id != membership.node_id]
        at = self._clock.now_ns()
        commands: list[Command] = [
            ReportForked(
                cluster_id=self._replica.swarm.id,
                at=at,
                history=membership.history,
                position=membership.fork.position,
                seal=membership.fork.seal,
                uncertain_from=membership.fork.uncertain_from,
                lost=tuple(node.id for node in lost),
            ),
            ReportManager(node_id=membership.node_id, at=at, peer=self._log.id, address=membership.addresses.advertise),
        ]
        for node in lost:
            spec = replace(node.spec, role=Role.WORKER)
            commands += [
                UpdateNode(node_id=node.id, at=at, version=node.version, spec=spec),
                ReportManager(node_id=node.id, at=at, peer=0, address=node.manager_address),
                ReportNodeDown(node_id=node.id, at=at, message="lost when another manager forced a new cluster"),
            ]
        await self._leadership.execute(*commands)

    async def watch_replication(self) -> None:
        """Record which managers the entries do not reach, so that all managers show the same. Until cancelled."""
        last_match: dict[int, int] = {}
        healthy_at: dict[int, float] = {}
        while True:
            for node in [node for node in self._views.nodes if node.peer]:
                follower = self._log.node.follower(PeerID(node.peer))
                now = trio.current_time()
                has_advanced = follower.match > last_match.get(node.peer, follower.match)
                last_match[node.peer] = follower.match
                if node.peer == self._log.id or has_advanced or (follower.answers and follower.is_current):
                    healthy_at[node.peer] = now
                    await self._record_replication(node, "")
                elif now - healthy_at.setdefault(node.peer, now) >= UNREACHABLE_S:
                    silent = f"it does not answer the leader at {node.manager_address}"
                    await self._record_replication(node, "its log is lagging" if follower.answers else silent)
            await trio.sleep(REPLICATION_CHECK_S)

    async def _record_replication(self, node: NodeState, error: str) -> None:
        if error == node.unreachable:
            return
        with contextlib.suppress(Rejected, DriverError):  # The next check tries again.
            await self._leadership.execute(
                ReportReplication(node_id=node.id, at=self._clock.now_ns(), unreachable=error)
            )
            if error:
                logger.warning("manager %s is unreachable: %s", node.name or node.id, error)
