"""The leader's duties: it changes the consensus's members according to the managers in the log, and watches nodes.

All duties run in one nursery, which ends with this manager's leadership. Each derives the next step from the state
of the log, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import math
from functools import partial
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import ReportForked, ReportLeader
from engine.aggregates.swarm.node import NodeState, ReportManager, ReportNodeDown, ReportReplication, UpdateNode
from engine.aggregates.values.swarm.cluster import Role
from engine.concurrency.bulkhead import run_forever
from engine.errors import DriverError, Rejected
from engine.raft.core.messages import PeerID
from engine.reactors.swarm.manager.node_health import CHECK_S
from engine.reactors.swarm.manager.orchestration import orchestrate

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager


class Step(enum.IntEnum):
    """The result of a check of the managers, by increasing urgency of the next check."""

    NOTHING = 0
    WAITS = 1
    CATCHES_UP = 2
    CHANGED = 3


LOOK_AGAIN_S = {Step.NOTHING: math.inf, Step.WAITS: 1.0, Step.CATCHES_UP: 0.1, Step.CHANGED: 0.0}
"""The time until the next check if no event comes before."""
REPLICATION_CHECK_S = 1.0
UNREACHABLE_S = 5.0
"""A manager that has neither been up to date nor made progress for this long is unreachable."""

logger = logging.getLogger("ishmael.swarm")


class LeaderDuties:
    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self.term = 0
        self._announced = 0, 0
        """The term and the version of this node for whose demotion the workers have had time."""

    async def run(self) -> None:
        """Run until cancelled: start the duties whenever this manager becomes the leader, and stop them when it no
        longer is."""
        node = self._manager.log.node
        while True:
            while not node.may_decide:
                await node.changed.wait()
            self.term = node.term
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._begin, nursery, name="duties")
                while node.may_decide and node.term == self.term:
                    await node.changed.wait()
                nursery.cancel_scope.cancel()

    async def execute(self, *commands: Command, correlation: str = "leader") -> None:
        """Execute commands only if this manager still leads in the term of these duties: a replaced leader must not act
        through its successor. Raises Rejected, and DriverError (NotLeaderError if the term is over)."""
        cause = Cause(actor="reactor:cluster", correlation=correlation)
        await self._manager.log.execute(*commands, cause=cause, term=self.term)

    async def _begin(self, nursery: trio.Nursery) -> None:
        if self._manager.views.cluster is None:  # the cluster is being created
            await self._manager.next_event(0)
        nursery.start_soon(self._keep_members, name="members")
        nursery.start_soon(self._manager.sessions.watch, name="heartbeats")
        run_forever(nursery, "replication", self._watch_replication)
        run_forever(nursery, "conditions of nodes", self._watch_health)
        run_forever(nursery, "draining tasks", self._manager.sessions.release_drained)
        run_forever(nursery, "cluster volumes", self._manager.services.volumes.run)
        run_forever(nursery, "network plugins", self._manager.services.call_network_plugins)
        run_forever(nursery, "orders", self._manager.sessions.follow)
        manager = self._manager
        run_forever(
            nursery, "orchestrator", partial(orchestrate, manager.log, manager.views, manager.now_ns, self.term)
        )

    async def _watch_health(self) -> None:
        manager, health = self._manager, self._manager.sessions.health

        def report_own() -> None:
            health.take(manager.node_id, manager.agent.health(), CHECK_S)
            manager.agent.condition.down_peers = health.down_peers(manager.node_id)

        await health.run(manager.views, manager.log.node, report_own, manager.now_ns, self.execute)

    async def _watch_replication(self) -> None:
        """Record in the log which managers the entries do not reach, so that all managers show the same."""
        manager = self._manager
        matches: dict[int, int] = {}
        worked_at: dict[int, float] = {}
        while True:
            for node in [node for node in manager.views.nodes if node.peer]:
                follower, now = manager.log.node.follower(PeerID(node.peer)), trio.current_time()
                has_advanced = follower.match > matches.get(node.peer, follower.match)
                matches[node.peer] = follower.match
                if node.peer == manager.log.id or has_advanced or (follower.answers and follower.is_current):
                    worked_at[node.peer] = now
                    await self._report_replication(node, "")
                elif now - worked_at.setdefault(node.peer, now) >= UNREACHABLE_S:
                    silent = f"it does not answer the leader at {node.manager_address}"
                    await self._report_replication(node, "its log falls behind" if follower.answers else silent)
            await trio.sleep(REPLICATION_CHECK_S)

    async def _report_replication(self, node: NodeState, unreachable: str) -> None:
        if unreachable == node.unreachable:
            return
        with contextlib.suppress(Rejected, DriverError):  # The next check tries again.
            await self.execute(ReportReplication(node_id=node.id, at=self._manager.now_ns(), unreachable=unreachable))
            if unreachable:
                logger.warning("manager %s is unreachable: %s", node.name or node.id, unreachable)

    async def _settle_fork(self) -> None:
        """After `--force-new-cluster`, record it in the log, and make the lost managers workers that are down."""
        manager, state = self._manager, self._manager.cluster
        others = [node for node in manager.views.nodes if node.peer and node.id != manager.node_id]
        at, address = manager.now_ns(), manager.addresses.advertise
        commands: list[Command] = [
            ReportForked(
                cluster_id=state.id,
                at=at,
                history=manager.history,
                position=manager.fork.position,
                seal=manager.fork.seal,
                uncertain_from=manager.fork.uncertain_from,
                lost=tuple(node.id for node in others),
            ),
            ReportManager(node_id=manager.node_id, at=at, peer=manager.log.id, address=address),
        ]
        for node in others:
            spec = replace(node.spec, role=Role.WORKER)
            commands += [
                UpdateNode(node_id=node.id, at=at, version=node.version, spec=spec),
                ReportManager(node_id=node.id, at=at, peer=0, address=node.manager_address),
                ReportNodeDown(node_id=node.id, at=at, message="lost when one manager went on alone"),
            ]
        await self.execute(*commands)

    async def _keep_members(self) -> None:
        """Make one change at a time. Check again after each event of the cluster, and while a new manager catches
        up."""
        manager = self._manager
        while True:
            after = manager.log.application.position
            try:
                step = await self._step()
            except (Rejected, DriverError):
                # The leader has changed, or the log cannot be written: the next check shows which
                step = Step.WAITS
            with trio.move_on_after(LOOK_AGAIN_S[step]):
                await manager.next_event(after)

    async def _step(self) -> Step:
        """Raises Rejected and DriverError."""
        log, state = self._manager.log, self._manager.cluster
        if state.term < self.term:
            await self.execute(ReportLeader(cluster_id=state.id, term=self.term, node_id=self._manager.node_id))
        if state.history != self._manager.history:
            # If the leader's log has another history than its node, the leader is a survivor that continues alone.
            await self._settle_fork()
            await self._manager.settle_identity()
        # This node comes last, because a leader that becomes a worker hands over its duties.
        nodes = sorted(self._manager.views.nodes, key=lambda node: node.id == self._manager.node_id)
        steps = [await self._settle_manager(node) for node in nodes]
        # No command leaves a member without a node. If a damaged log has one, it must not count for the majority.
        strangers = set(log.node.configuration.members) - {node.peer for node in self._manager.views.nodes}
        if strangers and nodes:
            await log.remove(min(strangers))
            return Step.CHANGED
        return max(steps, default=Step.NOTHING)

    async def _settle_manager(self, node: NodeState) -> Step:
        """Make one change that brings a node's Raft membership closer to its role."""
        log, peer = self._manager.log, PeerID(node.peer)
        configuration = log.node.configuration
        if node.spec.role is Role.MANAGER:
            if not node.peer:
                await self._report(node, self._manager.new_peer())
            elif peer not in configuration.members:
                await log.add_learner(peer)
            elif peer not in configuration.learners:
                return Step.NOTHING
            elif not log.node.caught_up(peer):
                return Step.CATCHES_UP if self._manager.connections.is_connected(peer) else Step.WAITS
            else:
                await log.promote(peer)
        elif not node.peer:
            return Step.NOTHING
        elif peer == log.id and self._announced != (self.term, node.version):
            await self._manager.sessions.until_others_are_known()
            self._announced = self.term, node.version
        elif peer in configuration.members:
            await log.remove(peer)
        else:
            await self._report(node, PeerID(0))
        return Step.CHANGED

    async def _report(self, node: NodeState, peer: PeerID) -> None:
        report = ReportManager(node_id=node.id, at=self._manager.now_ns(), peer=peer, address=node.manager_address)
        await self.execute(report)
