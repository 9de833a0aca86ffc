"""What every engine has of the builder. The rest is imported by the first request that needs it.

Owns the recovery at a start, the exits of steps, and the timer of the cache's clean-up.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from engine.aggregates.builder.build import ReportBuildFailed
from engine.aggregates.builder.cache import DiscardResults
from engine.aggregates.catalog import BUILD
from engine.builder.solver.processes import StepProcesses
from engine.builder.solver.step_networks import FindGuests
from engine.concurrency.bulkhead import run_forever
from engine.concurrency.keyed_tasks import KeyedTasks, log_failure, retry_until_done
from engine.drivers.interfaces.build_trees import is_layer
from engine.operations.container.networking.sandbox import ContainerNetwork
from engine.operations.context import EngineContext
from engine.operations.image.manager import ImageManager

if TYPE_CHECKING:
    from engine.builder.facade import Builder

NAME = "build"
CLEAN_EVERY_S = 600.0

LoadBuilder = Callable[[], "type[Builder]"]
"""Imports the builder, which takes long enough to be called in a thread."""


class BuilderLoader:
    """Call `recover` at the start, then start `run` in the root nursery. `processes.ended` must be called with the
    exits of steps."""

    def __init__(
        self,
        context: EngineContext,
        images: ImageManager,
        network: ContainerNetwork,
        guests: FindGuests,
        load_builder: LoadBuilder,
    ) -> None:
        self._load_builder = load_builder
        self._context = context
        self._images = images
        self._trees = context.drivers.build_trees
        self._builder: Builder | None = None
        self.processes = StepProcesses(context, self._later, network, guests)

    async def recover(self) -> None:
        """Record interrupted builds as cancelled, and discard what their steps were writing. Results of finished
        steps are kept, so the same build continues from there."""
        for build_id in self._context.application.live(BUILD):
            failed = ReportBuildFailed(
                build_id=build_id,
                at=self._context.clock.now_ns(),
                error="interrupted by a restart of the engine",
                cancelled=True,
            )
            await self._context.report(NAME, "start-up", failed)
        if outdated := self._context.views.steps.outdated(is_layer):
            why = "the files below it were replaced, or were those of a build context"
            discard = DiscardResults(at=self._context.clock.now_ns(), why=why, parts=outdated)
            # A full disk must not prevent the start. The next sweep records it then.
            await log_failure(lambda: self._context.report(NAME, "start-up", discard), "outdated results stay listed")
        for part in await self._trees.recover():
            if self._context.views.steps.of_part(part) is None:
                await self._trees.discard(part)

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the steps that several builds share, until cancelled. after: not used, because builds do not follow the
        log."""
        async with trio.open_nursery() as self._nursery:
            self._tasks = KeyedTasks(self._nursery)
            run_forever(self._nursery, "build cache", self._keep_clean)
            task_status.started()

    async def load(self) -> Builder:
        """Return the builder itself."""
        if self._builder is None:
            builder_class = await trio.to_thread.run_sync(self._load_builder)
            if self._builder is None:  # another request may have been faster
                self._builder = builder_class(self._context, self._images, self.processes, self._nursery, self._later)
        return self._builder

    async def has_cache(self) -> bool:
        """Whether any build may have left something. Raises DriverError."""
        return bool(self._builder or self._context.views.steps.all() or await self._trees.cache_mounts())

    async def _keep_clean(self) -> None:
        while True:
            await trio.sleep(CLEAN_EVERY_S)
            await log_failure(self._clean_up, "the cache of builds was not cleaned up")

    async def _clean_up(self) -> None:
        if await self.has_cache():
            await (await self.load()).collect_garbage()

    def _later(self, key: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run a clean-up after a build, and repeat it until it succeeds."""

        async def until_done() -> None:
            await retry_until_done(work, "cannot clean up after a build")

        # `wanted`: a sweep that is asked for while one runs must follow it, because that one may have looked too early
        self._tasks.begin(key, until_done, wanted=lambda: True)
