"""Enforces `--security-opt timeout`: stops a container whose run has lasted that long."""

import logging
from functools import partial

import trio

from engine.aggregates.container.commands import StopTimedOut
from engine.aggregates.container.events import ContainerStarted
from engine.aggregates.container.state import ContainerState, stop_deadline
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.security import time_limit_ns
from engine.eventlog.store import StateStore, follow_log
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.reactors.container.start_stop import StopOptions, stop_signal, stop_timeout_s
from engine.reactors.settings import LiveSettings

logger = logging.getLogger("ishmael.containers")
NAME = "time limits"


class TimeLimits:
    """Stops each container when its run reaches the time limit.

    Time is measured with the monotonic clock. The wall clock is used only for the part of a run that lies before this
    engine's start.
    """

    def __init__(self, store: StateStore, settings: LiveSettings) -> None:
        self._store = store
        self._settings = settings

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Enforce the time limits of running containers, and of those started after log position `after`, forever."""
        store = self._store
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            for state in store.views.containers:
                self._watch(tasks, state, elapsed_ns=max(0, store.clock.now_ns() - state.started_at))
            task_status.started()

            def handle(recorded: Recorded) -> None:
                self._watch(tasks, store.container(recorded.key), elapsed_ns=0)

            await follow_log(store, NAME, after, ContainerStarted.NAME, handle=handle)

    def _watch(self, tasks: KeyedTasks, started: ContainerState, *, elapsed_ns: int) -> None:
        if started.alive and (limit_ns := time_limit_ns(started.host)):
            deadline = trio.current_time() + (limit_ns - elapsed_ns) / SECOND_NS
            stop = partial(self._stop_at, started, deadline)
            tasks.start((started.container_id, started.run), stop, partial(self._still_runs, started))

    def _still_runs(self, started: ContainerState) -> bool:
        state = self._store.container(started.container_id)
        return state.alive and state.run == started.run

    async def _stop_at(self, started: ContainerState, deadline: float) -> None:
        store = self._store
        with trio.move_on_at(deadline):
            while self._still_runs(started):
                await store.until_container_changes(store.container(started.container_id))
            return
        now_ns = store.clock.now_ns()
        stop = StopTimedOut(
            container_id=started.container_id,
            run=started.run,
            at=now_ns,
            signal=stop_signal(started, StopOptions()),
            deadline=stop_deadline(now_ns, stop_timeout_s(started, self._settings.config.default_stop_timeout_s)),
        )
        if (await store.report(NAME, f"timeout:{started.container_id}:{started.run}", stop)).recorded:
            logger.warning("container %s is stopped because it has reached its time limit", started.name)
