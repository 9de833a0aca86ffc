"""Restarts unhealthy containers that are configured for that. planning/container/unhealthy.py decides when.

A container with `--network container:NAME` loses its network when that other container exits, unless that one uses
the host's network. This module records the loss, and then treats the container like an unhealthy one.

The time of a restart is computed from recorded states alone, so a pending restart survives a crash of the engine.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.automatic import can_lose_network
from engine.aggregates.container.events import (
    ContainerHealthReported,
    ContainerNetworkLost,
    ContainerStarted,
    ContainerUnpaused,
)
from engine.aggregates.container.state import ContainerState, stop_deadline
from engine.aggregates.decider import Recorded
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore, follow_log
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.concurrency.waiting import Notifier, until_first
from engine.planning.container.start_order import DependencyGraph, for_the_record, has_dependencies
from engine.planning.container.unhealthy import RestartPlan, needs_restart, plan_restart
from engine.reactors.container.health import HealthReactor
from engine.reactors.container.start_stop import StopOptions, stop_signal, stop_timeout_s
from engine.reactors.settings import LiveSettings

logger = logging.getLogger("ishmael.containers")
NAME = "unhealthy"


class UnhealthyReactor:
    """Restarts unhealthy containers that are configured for that, unless they recover before the restart is due."""

    def __init__(self, store: StateStore, settings: LiveSettings, health: HealthReactor) -> None:
        self._store = store
        self._settings = settings
        self._health = health
        self._graph = DependencyGraph(())
        self._starts = Notifier()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            run_forever(nursery, "unhealthy containers", partial(self._watch_all, tasks))
            task_status.started()

            def handle(recorded: Recorded) -> None:
                if isinstance(recorded.event, ContainerStarted):
                    self._starts.notify()
                self._watch(tasks, ContainerID(recorded.key))

            topics = (
                ContainerHealthReported.NAME,
                ContainerUnpaused.NAME,
                ContainerStarted.NAME,
                ContainerNetworkLost.NAME,
            )
            await follow_log(self._store, NAME, after, *topics, handle=handle)

    def _needs_restart(self, container_id: ContainerID) -> bool:
        return needs_restart(self._store.container(container_id), self._settings.config.on_unhealthy)

    async def _watch_all(self, tasks: KeyedTasks) -> None:
        """Look at all containers now, and after each reload."""
        while True:
            for state in self._store.views.containers:
                with Bulkhead(NAME).contain():
                    self._watch(tasks, state.container_id)
            await self._settings.reloads.next.wait()

    def _watch(self, tasks: KeyedTasks, container_id: ContainerID) -> None:
        if self._needs_restart(container_id):
            tasks.start(container_id, partial(self._follow, container_id), partial(self._needs_restart, container_id))
        can_lose = partial(self._can_lose_network, container_id)
        if can_lose():
            tasks.start((container_id, "network"), partial(self._follow_network, container_id), can_lose)

    def _can_lose_network(self, container_id: ContainerID) -> bool:
        return can_lose_network(self._store.container(container_id))

    async def _follow_network(self, container_id: ContainerID) -> None:
        """Wait until the container's run or that of its network's owner has ended. Only the latter is recorded."""
        store = self._store
        state = store.container(container_id)
        shared = state.shared_network
        assert shared is not None, "it can lose its network"
        await until_first(
            partial(self._until_run_ends, container_id, state.run),
            partial(self._until_run_ends, shared.owner_id, shared.run),
        )
        lost = c.ReportNetworkLost(container_id=container_id, run=state.run, at=store.clock.now_ns())
        await store.report(NAME, _correlation(state), lost)

    async def _until_run_ends(self, container_id: ContainerID, run: int) -> None:
        await self._store.pump.until(CONTAINER, container_id, lambda state: state.run != run or not state.alive)

    async def _follow(self, container_id: ContainerID) -> None:
        store = self._store
        recorded: RestartPlan | None = None
        deadline = math.inf
        while self._needs_restart(container_id):
            state = store.container(container_id)
            if has_dependencies(state):
                self._graph.update(store.views.containers)
            plan = plan_restart(state, self._graph)
            if plan != recorded:
                # On trio's clock, and at most the delay, because the host's clock may be changed.
                left_ns = min(plan.due_at - store.clock.now_ns(), plan.delay_ns)
                deadline = math.inf if plan.blockers else trio.current_time() + left_ns / SECOND_NS
            if trio.current_time() >= deadline:
                await self._restart(state)
                return
            if plan != recorded:
                recorded = plan
                await self._record_deferral(state, plan)
                continue
            changes: list[Callable[[], Awaitable[None]]] = [partial(store.until_container_changes, state)]
            if plan.blockers and (blocker_id := plan.blockers[0].container_id):
                changes.append(partial(store.until_container_changes, store.container(blocker_id)))
            elif plan.blockers:  # It was removed, and `docker undo` may bring it back.
                changes.append(self._starts.next.wait)
            with trio.move_on_at(deadline):
                await until_first(*changes)

    async def _record_deferral(self, state: ContainerState, plan: RestartPlan) -> None:
        defer = c.DeferUnhealthyRestart(
            container_id=state.container_id,
            run=state.run,
            dependencies=for_the_record(plan.blockers),
            due_at=plan.due_at,
        )
        await self._store.report(NAME, _correlation(state), defer)

    async def _restart(self, state: ContainerState) -> None:
        await self._health.record_streak(state.container_id)  # `docker why` shows the probe that led to the restart.
        now_ns = self._store.clock.now_ns()
        restart = c.RestartUnhealthy(
            container_id=state.container_id,
            run=state.run,
            at=now_ns,
            signal=stop_signal(state, StopOptions()),
            deadline=stop_deadline(now_ns, stop_timeout_s(state, self._settings.config.default_stop_timeout_s)),
        )
        if (await self._store.report(NAME, _correlation(state), restart)).recorded:
            reason = "has lost its network" if state.network_lost_at else "is unhealthy"
            logger.warning("container %s is restarted because it %s", state.name, reason)


def _correlation(state: ContainerState) -> str:
    return f"unhealthy:{state.container_id}:{state.run}"
