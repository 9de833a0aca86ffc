"""Records the text about each update and each failed `docker upgrade`, for webhooks and `docker why`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import HistoryState, ReportUpgrade, TellOutcome
from engine.aggregates.values.labels import OnFailedUpdate
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError, Rejected
from engine.operations.deployments.history import OBSERVER, DeploymentHistory
from engine.planning.rollback.summary import next_report

DELAY_NS = 15 * SECOND_NS
"""How long an outcome waits for the end of a `docker upgrade`, so that both are one text."""
HEARTBEAT_S = 1.0
KILLED_AFTER_S = 5.0
"""The connection of a run also ends when the engine does, and then this time does not pass."""
KILLED = "It was killed before it had a verdict."


class UpdateReporter:
    """Tells the outcomes of the projects that have the label or use `docker upgrade`, and with `tells_all` of any."""

    def __init__(self, store: StateStore, history: DeploymentHistory, *, tells_all: bool) -> None:
        self._store = store
        self._history = history
        self._tells_all = tells_all
        self._due_at: dict[str, int] = {}
        self._runs: dict[str, Cause] = {}
        """By scope, the request of the `docker upgrade` that has not reported its end yet."""
        self._lost = trio.open_memory_channel[tuple[str, Cause]](100)

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Record the runs that were killed."""
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "killed upgrades", self._report_lost_runs)
            task_status.started()

    async def tell_when_due(self, scope: str) -> int | None:
        """Record a project's news once it is `DELAY_NS` old. If it is too early, return the moment to ask again."""
        now = self._history.now()
        history = self._history.state(scope)
        if not self._is_told(history) or next_report(history, self._store.views, now) is None:
            self._due_at.pop(scope, None)
            return None
        if now.at < (due_at := self._due_at.setdefault(scope, now.at + DELAY_NS)):
            return due_at
        await self._tell(scope)
        return None

    async def follow_run(self, name: str, cause: Cause) -> AsyncGenerator[bytes, None]:
        """Yield a line each second until a `docker upgrade` has ended. If its client goes first, it was killed."""
        scope = f"project/{name}"
        self._runs[scope] = cause
        try:
            while self._runs.get(scope) is cause:
                yield b"\n"
                await trio.sleep(HEARTBEAT_S)
        finally:
            if self._runs.get(scope) is cause:
                try:
                    self._lost[0].send_nowait((scope, cause))
                except trio.WouldBlock:
                    del self._runs[scope]

    async def end_run(self, command: ReportUpgrade, cause: Cause) -> None:
        """Record the end of a run of `docker upgrade`, and its text."""
        if not command.findings.is_dry_run:
            self._runs.pop(command.scope, None)
        await self._store.log.execute(command, cause=cause)
        await self._tell(command.scope)

    async def _report_lost_runs(self) -> None:
        async for scope, cause in self._lost[1]:
            await trio.sleep(KILLED_AFTER_S)
            if self._runs.get(scope) is cause:
                with suppress(Rejected, DriverError):  # The project has no deployment, or the disk is full.
                    await self.end_run(ReportUpgrade(scope=scope, at=self._store.clock.now_ns(), failure=KILLED), cause)

    def _is_told(self, history: HistoryState) -> bool:
        if not history.deployments:
            return False
        is_labelled = history.attempted.current.on_failure is not OnFailedUpdate.NONE
        return self._tells_all or is_labelled or bool(history.report.lines)

    async def _tell(self, scope: str) -> None:
        views = self._store.views
        async with self._history.locks.hold(scope):
            self._due_at.pop(scope, None)
            unmarked = [mount.advice for mount in await self._history.unmarked(views.containers.of_scope(scope))]
            history = self._history.state(scope)
            if history.deployments and (report := next_report(history, views, self._history.now(), unmarked)):
                await self._store.log.execute(TellOutcome(scope=scope, report=report), cause=OBSERVER)
