"""The leader's loop over the planners of services (engine/planning/swarm)."""

import logging
import math
from collections.abc import Callable

import trio

from engine.aggregates.decider import Cause
from engine.eventlog.pump import log_grows
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.orchestration.orchestrator import Orchestrator
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog

RETRY_S = 1.0
logger = logging.getLogger("ishmael.swarm")


async def orchestrate(log: ClusterLog, views: SwarmViews, now_ns: Callable[[], int], term: int) -> None:
    """Plan after each event and at each deadline, until cancelled.

    Nothing is appended once the term is over. A service whose plan fails does not hold up the others.
    """
    orchestrator = Orchestrator(views, led_since=views.stopwatch.now_ns())
    bulkhead = Bulkhead("orchestrator")
    while True:
        after = log.application.position
        failed: set[str] = set()
        planning_s = 0.0
        for stream, planner in orchestrator.round():
            failed.add(stream)
            with bulkhead.contain():
                began = trio.current_time()
                commands = planner(now_ns())
                planning_s += trio.current_time() - began
                try:
                    if commands:
                        cause = Cause(actor="reactor:orchestrator", correlation=stream)
                        await log.execute(*commands, cause=cause, term=term)
                    failed.remove(stream)
                except (Rejected, DriverError) as error:  # such as a user's update that came first
                    logger.debug("%s is planned again: %s", stream, error.message)
            await trio.lowlevel.checkpoint()
        # Reports gather meanwhile, and planning takes at most half the time.
        await trio.sleep(min(planning_s, RETRY_S))
        due_s = max(0, orchestrator.due_at - views.stopwatch.now_ns()) / 1e9 if orchestrator.due_at else math.inf
        with trio.move_on_after(min(due_s, RETRY_S) if failed else due_s):
            await log_grows(log.application.pump, after)
