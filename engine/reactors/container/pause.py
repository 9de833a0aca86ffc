"""Pause and unpause: freezes containers according to the log, and reports errors."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.container import commands as c
from engine.aggregates.decider import Command
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import Runtime
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.container import plan as effects

NAME = "lifecycle"
Operation = Callable[[str], Awaitable[None]]


class PauseHandler:
    """Performs the `Freeze` and `Thaw` effects, one at a time for each container."""

    def __init__(self, store: StateStore, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._in_progress: dict[str, trio.Event] = {}

    async def wait_until_idle(self, container_id: str) -> None:
        """Wait until no pause or unpause of the container is in progress.

        A start calls this first. A restarted container reuses its cgroup, so a late pause could otherwise freeze the
        new process.
        """
        while (finished := self._in_progress.get(container_id)) is not None:
            await finished.wait()

    async def freeze(self, effect: effects.Freeze, correlation: str) -> None:
        success = c.ReportPaused(container_id=effect.container_id, at=self._store.clock.now_ns())
        await self._apply(self._runtime.freeze, self._runtime.thaw, effect, correlation, success)

    async def thaw(self, effect: effects.Thaw, correlation: str) -> None:
        success = c.ReportUnpaused(container_id=effect.container_id, at=self._store.clock.now_ns())
        await self._apply(self._runtime.thaw, self._runtime.freeze, effect, correlation, success)

    async def thaw_killed(self, container_id: ContainerID, run: int) -> None:
        """Thaw a killed container, because a frozen process handles no signals (cgroup v1).

        It is no error if the container has already ended.
        """
        async with self._exclusive(container_id):
            if self._store.container(container_id).run != run:
                return
            try:
                await self._runtime.thaw(container_id)
            except DriverError as error:
                if error.kind is not ErrorKind.CONFLICT:
                    raise

    async def _apply(
        self,
        operation: Operation,
        undo: Operation,
        effect: effects.Freeze | effects.Thaw,
        correlation: str,
        success: Command,
    ) -> None:
        """Freeze or thaw, and report the outcome. `undo` follows a failure, which may have changed some processes."""
        report = success
        async with self._exclusive(effect.container_id):
            if self._store.container(effect.container_id).run != effect.run:
                return
            try:
                await operation(effect.container_id)
            except DriverError as error:
                if error.kind is not ErrorKind.CONFLICT:  # a conflict means that it has ended, and its exit follows
                    await undo(effect.container_id)
                report = c.ReportFreezeFailed(container_id=effect.container_id, error=error.message)
        await self._store.report(NAME, correlation, report)

    @asynccontextmanager
    async def _exclusive(self, container_id: str) -> AsyncIterator[None]:
        await self.wait_until_idle(container_id)
        self._in_progress[container_id] = trio.Event()
        try:
            yield
        finally:
            self._in_progress.pop(container_id).set()
