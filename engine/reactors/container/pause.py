"""Pause and unpause: freezes containers according to the log, and reports errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.container import commands as c
from engine.aggregates.decider import Command
from engine.aggregates.values.ids import ContainerID
from engine.errors import DriverError, ErrorKind
from engine.operations.context import EngineContext
from engine.reactors.container import plan as effects

NAME = "lifecycle"
Verb = Callable[[str], Awaitable[None]]


class PauseHandler:
    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._runtime = context.drivers.runtime
        self._turning: dict[str, trio.Event] = {}

    async def over(self, container_id: str) -> None:
        """Wait until no freeze or thaw of the container is in progress. One that was meant for an ended run must not
        affect the next run, because both use the same cgroup."""
        while (turning := self._turning.get(container_id)) is not None:
            await turning.wait()

    async def freeze(self, effect: effects.Freeze, correlation: str) -> None:
        done = c.ReportPaused(container_id=effect.container_id, at=self._context.clock.now_ns())
        await self._turn(self._runtime.freeze, self._runtime.thaw, effect, correlation, done)

    async def thaw(self, effect: effects.Thaw, correlation: str) -> None:
        done = c.ReportUnpaused(container_id=effect.container_id, at=self._context.clock.now_ns())
        await self._turn(self._runtime.thaw, self._runtime.freeze, effect, correlation, done)

    async def let_die(self, container_id: ContainerID, run: int) -> None:
        """Thaw a killed container, because a frozen process handles no signals (cgroup v1). If it has already ended,
        its exit follows."""
        async with self._alone(container_id):
            if self._context.container(container_id).run != run:
                return
            try:
                await self._runtime.thaw(container_id)
            except DriverError as error:
                if error.kind is not ErrorKind.CONFLICT:
                    raise

    async def _turn(
        self, verb: Verb, back: Verb, effect: effects.Freeze | effects.Thaw, correlation: str, done: Command
    ) -> None:
        """back: undoes the effect of a failed operation, which may have changed some or all of the processes."""
        report = done
        async with self._alone(effect.container_id):
            if self._context.container(effect.container_id).run != effect.run:
                return
            try:
                await verb(effect.container_id)
            except DriverError as error:
                if error.kind is not ErrorKind.CONFLICT:  # a conflict means that it has ended, and its exit follows
                    await back(effect.container_id)
                report = c.ReportFreezeFailed(container_id=effect.container_id, error=error.message)
        await self._context.report(NAME, correlation, report)

    @asynccontextmanager
    async def _alone(self, container_id: str) -> AsyncIterator[None]:
        await self.over(container_id)
        self._turning[container_id] = trio.Event()
        try:
            yield
        finally:
            self._turning.pop(container_id).set()
