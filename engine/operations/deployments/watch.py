"""Watches containers for the verdicts of their deployments, and drops the deployments that are no longer kept."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER, DEPLOYMENT, KEPT
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.compose import one_off_scope
from engine.config.daemon import DaemonConfig
from engine.eventlog.pump import next_event
from engine.eventlog.store import StateStore, follow_log
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.backoff import RETRY_S_MAX
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.lib.errors import Rejected
from engine.operations.deployments.history import OBSERVER, DeploymentHistory
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.rollback.observations import stamps_of, stamps_of_container, stamps_of_history
from engine.planning.rollback.targets import drops, expiry_of

OBSERVE_DELAY_S = 0.1
TIDY_DELAY_S = 1.0
"""Both delays collect the events of one command."""


class DeploymentWatch:
    """Keeps the histories of deployments up to date.

    Args:
        responders: Called in turn with the scope after each observation. Each may return a moment for the next one.
    """

    def __init__(
        self,
        store: StateStore,
        config: DaemonConfig,
        history: DeploymentHistory,
        snapshots: SnapshotOperations,
        responders: Sequence[Callable[[str], Awaitable[int | None]]],
    ) -> None:
        self._store = store
        self._config = config
        self._history = history
        self._snapshots = snapshots
        self._responders = responders
        self._changed: dict[str, trio.Event] = {}
        self._tidy_due = trio.Event()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Observe all projects, then follow the log from `after`."""
        self._history.timeline.trust(self._stamps())
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            for state in filter(self._history.is_tracked, self._store.views.containers):
                self._wake(tasks, state.scope)
            run_forever(nursery, "limits of deployments", partial(self._tidy_forever, tasks))
            task_status.started()
            if not self._store.views.deployments:  # No event of a container matters before the first deployment.
                after = (await next_event(self._store.pump, after, DEPLOYMENT.name)).position - 1
            topics = (CONTAINER.name, DEPLOYMENT.name, KEPT.name)
            await follow_log(self._store, "deployments", after, *topics, handle=partial(self._handle, tasks))

    def _handle(self, tasks: KeyedTasks, recorded: Recorded) -> None:
        views = self._store.views
        timeline = self._history.timeline
        if recorded.kind == DEPLOYMENT.name:
            if history := views.deployments.get(recorded.key):
                timeline.note(stamps_of_history(history))
            self._tidy_due.set()
            self._wake(tasks, recorded.key)
        elif views.deployments and recorded.kind == KEPT.name:
            if record := views.kept.get(recorded.key):
                timeline.note([record.at])
            self._tidy_due.set()
        elif views.deployments:
            state = self._store.container(recorded.key)
            if views.deployments.get(scope := one_off_scope(state.config.labels) or state.scope):
                timeline.note(stamps_of_container(state))
                self._tidy_due.set()
                self._wake(tasks, scope)

    def _stamps(self) -> Iterator[int]:
        for history in self._store.views.deployments:
            yield from stamps_of(history, self._store.views)

    def _wake(self, tasks: KeyedTasks, scope: str) -> None:
        self._changed.setdefault(scope, trio.Event()).set()
        tasks.start(scope, partial(self._watch, scope), lambda: scope in self._changed)

    async def _watch(self, scope: str) -> None:
        """Observe a project after each change, until time alone can change nothing."""
        due_at: int | None = 0  # At once, also if this task is repeated after an error.
        while due_at is not None or self._changed[scope].is_set():
            if due_at is not None:
                with trio.move_on_after(max(0, due_at - self._history.timeline.now()) / SECOND_NS):
                    await self._changed[scope].wait()
            await trio.sleep(OBSERVE_DELAY_S)
            self._changed[scope] = trio.Event()
            times = [await step(scope) for step in (self._history.observe, *self._responders)]
            due_at = min(filter(None, times), default=None)
        del self._changed[scope]

    async def _wait(self, event: trio.Event, until_ns: int | None) -> None:
        timeout_s = math.inf if until_ns is None else (until_ns - self._store.clock.now_ns()) / SECOND_NS
        with trio.move_on_after(max(0.0, timeout_s)):
            await event.wait()

    async def _tidy_forever(self, tasks: KeyedTasks) -> None:
        views = self._store.views
        while True:
            await trio.sleep(TIDY_DELAY_S)
            self._tidy_due = trio.Event()
            now_ns = self._store.steady_clock.now_ns()
            if await log_failure(partial(self._tidy, tasks, now_ns), "cannot remove snapshots"):
                ends = (expiry_of(history, views, self._config) for history in views.deployments)
                times = (*ends, *(state.expires_at for state in views.snapshots))
                next_ns = min((at for at in times if at is not None and at > now_ns), default=math.inf)
                with trio.move_on_after((next_ns - now_ns) / SECOND_NS):
                    await self._tidy_due.wait()
            else:
                await trio.sleep(RETRY_S_MAX)

    async def _tidy(self, tasks: KeyedTasks, now_ns: int) -> None:
        """Have the deployments of vanished projects dropped, and remove the automatic snapshots that none needs."""
        views = self._store.views
        self._history.timeline.retain(self._stamps())
        for history in views.deployments:
            if drops(history, views, self._config, now_ns):
                self._wake(tasks, history.scope)
        needed = {name for history in views.deployments for each in history.deployments for name in each.snapshots}
        needed.update(name for s in views.snapshots if s.held for name in (s.reference, s.spec.source))
        in_use = {history.rollback.keep_as for history in views.deployments if history.rollback}
        unused = (s for s in views.snapshots.all_ready() if s.reference not in needed and s.name not in in_use)
        try:
            await self._snapshots.remove([s for s in unused if s.expires_at and s.expires_at <= now_ns], OBSERVER)
        except Rejected:  # A user has just removed one of them.
            self._tidy_due.set()
