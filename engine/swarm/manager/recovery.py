"""Notices that a manager's log has gone back in time, or has lost its quorum.

Both are recorded in the node's own log, because the swarm's log cannot be trusted or written then.
"""

import logging

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF, ReportLogRewound, ReportQuorum, ReportRecovery
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog
from engine.swarm.manager.high_water_mark import Applied, HighWaterMark

NO_QUORUM_S = 5.0
MARK_S = 0.5
"""The least time between two writes of the high-water mark."""
RECOVERING = (
    "this manager's copy of the swarm's log is older than what it has acknowledged. It does not vote until a leader has"
    " brought it up to date. If no other manager has a newer copy, run `docker swarm init --force-new-cluster`"
)

logger = logging.getLogger("ishmael.swarm")


class LogMonitor:
    """Compares the swarm's log with its high-water mark, and records recoveries and times without a leader."""

    def __init__(self, store: StateStore, log: ClusterLog, views: SwarmViews, mark: HighWaterMark) -> None:
        self._store = store
        self._log = log
        self._views = views
        self._mark = mark
        self._last_warning = ""

    async def detect_rewind(self) -> None:
        """Find out whether the log has gone back in time. Must be called before Raft's first step.

        The only manager of a swarm continues with what it has, because nobody has more.
        """
        raft = self._log.node
        mark = self._mark.applied
        membership = self._store.log.state(MEMBERSHIP, SELF)
        applied = max(membership.forwarded_position, mark.position)
        position = raft.last_position
        raft.assume_applied(applied, members=mark.managers, was_recovering=membership.recovering)
        if position < applied and mark.managers <= 1 and raft.configuration.voters == (self._log.id,):
            logger.warning("the swarm's log was rewound: its events after number %d are lost", position)
            await self._store.report_with_retry("cluster", "recovery", ReportLogRewound(position=position))
            await self._mark.save(Applied(position, managers=1))

    async def track_mark(self) -> None:
        """Raise the mark as the log grows, until cancelled."""
        while True:
            await log_grows(self._log.application.pump, self._mark.applied.position)
            await self.raise_mark()
            await trio.sleep(MARK_S)

    async def raise_mark(self) -> None:
        """Save the log's position. A mark that cannot be written, as on a full disk, stays lower and is still true."""
        position = self._log.application.position
        try:
            if position > self._mark.applied.position:
                await self._mark.save(Applied(position, sum(1 for node in self._views.nodes if node.peer)))
        except DriverError as error:
            if error.message != self._last_warning:
                logger.warning("%s", error.message)
            self._last_warning = error.message

    async def record_quorum(self) -> None:
        """Record when a time without a leader begins and ends, until cancelled."""
        while True:
            since = self._store.clock.now_ns()
            with trio.move_on_after(NO_QUORUM_S):
                while self._log.leader is None:
                    await self._log.node.changed.wait()
            is_lost = self._log.leader is None
            await self._store.report_with_retry("cluster", "quorum", ReportQuorum(lost_at=since if is_lost else 0))
            while (self._log.leader is None) == is_lost:
                await self._log.node.changed.wait()

    async def record_recovery(self) -> None:
        """Record while the log lacks acknowledged entries, so that a restart does not forget it. Until cancelled."""
        is_recovering = self._store.log.state(MEMBERSHIP, SELF).recovering
        while True:
            while self._log.node.recovering == is_recovering:
                await self._log.node.changed.wait()
            is_recovering = not is_recovering
            logger.warning(RECOVERING if is_recovering else "this manager's log is complete again")
            await self._store.report_with_retry("cluster", "recovery", ReportRecovery(recovering=is_recovering))
