"""The leader's record of the nodes' conditions: what their hosts report, broken paths, clones, lag and stuck tasks."""

import contextlib
import itertools
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import NamedTuple

import trio

from engine.aggregates.swarm.node import NodeState, NodeStatus, ReportNodeConditions
from engine.aggregates.values.condition import Condition, same_conditions
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.data_path import PATH_FAULTS_MAX, PathFault
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.node_conditions import (
    identity_condition,
    is_stuck,
    lag_condition,
    path_condition,
    path_peer,
    reportable,
    stuck_condition,
)
from engine.projections.swarm.views import SwarmViews
from engine.raft.core.messages import PeerID
from engine.raft.node import Node as RaftNode
from engine.raft.peers.frames import HealthReport
from engine.raft.peers.rate_limit import RateLimit

CHECK_S = 1.0
CONFIRM_S = 10.0
"""A failed probe counts when both nodes have been punctual for this long while the probes went on failing."""
LATE_S = 2.0
"""A node whose heartbeat is later than this may have been frozen, or have restarted."""
LAG_CHECKS = 10
"""A manager lags if it lacks an entry that was committed this many checks ago."""
STUCK_CHECKS = 10
"""All tasks are looked at once in this many checks."""
CLONE_PERIODS = 3
"""A node has a clone if its heartbeats return to an address that they have left within this many periods."""
BURST, REFILL_S = 10, 30.0
"""A node may cause this many events at once, and then one in this time."""


class _LastReport(NamedTuple):
    """A node's last health report.

    Attributes:
        alive_since: The beginning of its present run of punctual heartbeats, in which it has not reported being late.
        faults: When each fault was first reported.
    """

    heard_at: float
    alive_since: float
    conditions: tuple[Condition, ...]
    faults: Mapping[PathFault, float]


class _Senders(NamedTuple):
    """The last two IP addresses from which a node's heartbeats came.

    Attributes:
        until: The time up to which `previous` counts as recent.
        take_turns: Whether `current` was recent when it replaced `previous`.
    """

    current: str = ""
    previous: str = ""
    until: float = -math.inf
    take_turns: bool = False


class NodeHealth:
    """Collects the health reports of heartbeats, and derives each node's conditions from them."""

    def __init__(self) -> None:
        self._reports: dict[NodeID, _LastReport] = {}
        self._senders: dict[NodeID, _Senders] = {}
        self._running_nodes: Mapping[int, NodeState] = {}
        """The nodes whose tasks run, by number."""
        self._allowance = RateLimit(BURST, REFILL_S)

    def note_heartbeat(self, node_id: NodeID, report: HealthReport | None, period_s: float) -> None:
        """Store the health report of a heartbeat.

        Args:
            node_id: The sender of the heartbeat.
            report: None if the node stops, and so answers no more probes.
            period_s: The time between two heartbeats.
        """
        last = self._reports.pop(node_id, None)
        now = trio.current_time()
        if report is None:
            return
        if last is None or report.was_late or now - last.heard_at > period_s + LATE_S:
            last = _LastReport(now, now, (), {})
        faults = {fault: last.faults.get(fault, now) for fault in report.path_faults[:PATH_FAULTS_MAX]}
        self._reports[node_id] = _LastReport(now, last.alive_since, reportable(report.conditions), faults)

    def note_sender(self, node_id: NodeID, address: str, period_s: float) -> None:
        """Store the IP address from which a heartbeat came. `period_s` is the time between two heartbeats."""
        last = self._senders.get(node_id, _Senders())
        if address != last.current:
            now = trio.current_time()
            has_returned = address == last.previous and now < last.until
            self._senders[node_id] = _Senders(address, last.current, now + CLONE_PERIODS * period_s, has_returned)

    def down_peers(self, node_id: NodeID) -> tuple[int, ...]:
        """Return the numbers of the nodes that a node need not keep probing, because they are down."""
        report = self._reports.get(node_id)
        if report is None or not self._running_nodes:
            return ()
        return tuple(fault.peer for fault in report.faults if fault.peer not in self._running_nodes)

    async def run(
        self,
        views: SwarmViews,
        raft: RaftNode,
        report_local: Callable[[], None],
        now_ns: Callable[[], int],
        execute: Callable[..., Awaitable[None]],
    ) -> None:
        """Record the changes of conditions, while this manager is the leader.

        Args:
            views: The views of the swarm's log.
            raft: Knows how far each follower is.
            report_local: Calls `note_heartbeat` for the leader's node, which sends no heartbeats.
            now_ns: The wall clock.
            execute: Commits commands to the swarm's log.
        """
        self._reports.clear()
        self._senders.clear()
        committed: deque[int] = deque([0], maxlen=LAG_CHECKS + 1)
        with_stuck_tasks: set[NodeID] = set()
        for check in itertools.count():
            await trio.sleep(CHECK_S)
            report_local()
            at = now_ns()
            committed.append(raft.committed)
            self._running_nodes = {node.number: node for node in views.nodes if node.number and node.runs_tasks}
            if check % STUCK_CHECKS == 0:
                with_stuck_tasks = {task.node_id for task in views.tasks if is_stuck(task, views.stopwatch)}
            down = {node.name for node in views.nodes if node.status is NodeStatus.DOWN}
            commands = []
            for node in views.nodes:
                if node.status is not NodeStatus.READY or node.id not in self._reports:
                    continue
                conditions = [*self._reports[node.id].conditions, *self._path_conditions(node)]
                # Nothing shows whether the path to a node that is down has been repaired.
                conditions += (condition for condition in node.conditions if path_peer(condition) in down)
                senders = self._senders.get(node.id, _Senders())
                if senders.take_turns and trio.current_time() < senders.until:
                    conditions.append(identity_condition(node.name, (senders.current, senders.previous)))
                if _lags(node, raft, committed[0]):
                    conditions.append(lag_condition(node.name, round(LAG_CHECKS * CHECK_S)))
                if node.id in with_stuck_tasks:
                    conditions.append(stuck_condition(node.name))
                if not same_conditions(conditions, node.conditions) and self._allowance.spend(node.id):
                    commands.append(ReportNodeConditions(node_id=node.id, at=at, conditions=tuple(conditions)))
            if commands:
                with contextlib.suppress(Rejected, DriverError):  # The next check tries again.
                    await execute(*commands)

    def _path_conditions(self, node: NodeState) -> Iterator[Condition]:
        report = self._reports[node.id]
        for fault, reported_at in report.faults.items():
            if (peer := self._running_nodes.get(fault.peer)) is None:
                continue
            condition = path_condition(fault, node.name, peer.name)
            if condition in node.conditions:  # A new leader does not confirm it again.
                yield condition
            elif peer_report := self._reports.get(peer.id):
                both_alive_s = min(report.heard_at, peer_report.heard_at) - max(reported_at, peer_report.alive_since)
                if both_alive_s >= CONFIRM_S:
                    yield condition


def _lags(node: NodeState, raft: RaftNode, committed_earlier: int) -> bool:
    if node.peer in (0, raft.leader) or node.unreachable:
        return False
    follower = raft.follower(PeerID(node.peer))
    return follower.answers and follower.match < committed_earlier
