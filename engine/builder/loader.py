"""The small part of the builder that every engine loads. The rest is imported by the first request that needs it.

It recovers at the engine's start, receives the exits of steps, and triggers the cache's garbage collection.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from engine.aggregates.builder.build import ReportBuildFailed
from engine.aggregates.builder.cache import DiscardResults
from engine.aggregates.catalog import BUILD
from engine.aggregates.decider import Cause
from engine.builder.drivers import BuildDrivers
from engine.builder.solver.processes import StepProcesses
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.build_trees import is_layer
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.planning.builder.cache_policy import Prune
from engine.planning.disk import images_of_build_cache
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.retention import RetentionPolicy

if TYPE_CHECKING:
    from engine.builder.facade import Builder

NAME = "build"
GC_INTERVAL_S = 600.0

LoadBuilder = Callable[[], "type[Builder]"]
"""Imports the builder, which takes long enough to be called in a thread."""


class BuilderLoader:
    """Creates the `Builder` at first use.

    Call `recover` at the engine's start, then start `run` in the root nursery. Pass the exits of processes that belong
    to no container to `processes.ended`.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: BuildDrivers,
        config: DaemonConfig,
        images: ImageReactor,
        processes: StepProcesses,
        retention: RetentionPolicy,
        load_builder: LoadBuilder,
    ) -> None:
        self._load_builder = load_builder
        self._store = store
        self._images = images
        self._drivers = drivers
        self._config = config
        self._tasks = processes.tasks
        self._retention = retention
        self._builder: Builder | None = None
        self.processes = processes
        self.span_readers: list[Callable[[bytes], None]] = []
        """Get the OpenTelemetry spans that clients of builds send."""

    async def recover(self) -> None:
        """Record interrupted builds as cancelled, and discard what their steps were writing.

        Results of finished steps are kept, so the same build continues from there.
        """
        for build_id in self._store.log.live(BUILD):
            failed = ReportBuildFailed(
                build_id=build_id,
                at=self._store.clock.now_ns(),
                error="interrupted by a restart of the engine",
                cancelled=True,
            )
            await self._store.report(NAME, "start-up", failed)
        if outdated := self._store.views.steps.outdated(is_layer):
            why = "the files that it was built on were replaced, or came from a build context"
            discard = DiscardResults(at=self._store.clock.now_ns(), why=why, parts=outdated)
            # A full disk must not prevent the start. The next sweep records it then.
            await log_failure(lambda: self._store.report(NAME, "start-up", discard), "cannot drop outdated results")
        for snapshot in await self._drivers.trees.recover():
            if self._store.views.steps.of_part(snapshot) is None:
                await self._drivers.trees.discard(snapshot)

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Provide the nursery for steps and clean-ups until cancelled.

        `after` is not used, because builds do not follow the log.
        """
        async with trio.open_nursery() as nursery:
            self._tasks.begin(nursery)
            run_forever(nursery, "build cache", self._collect_garbage_periodically)
            task_status.started()

    async def load(self) -> Builder:
        """Return the builder, which the first call imports and creates. Raises DriverError."""
        await self._drivers.trees.recover()  # The cache's disk may have arrived since the start.
        if self._builder is None:
            builder_class = await trio.to_thread.run_sync(self._load_builder)
            if self._builder is None:  # another request may have been faster
                self._builder = builder_class(
                    self._store,
                    self._drivers,
                    self._config,
                    self._images,
                    self.processes,
                    self._retention,
                    self.span_readers,
                )
        return self._builder

    async def free_space(self, needed_bytes: int, cause: Cause) -> list[int]:
        """Delete unused records of the cache of about this size, and return the size of each in bytes."""
        if not await self.has_cache():
            return []
        builder = await self.load()
        records = await builder.cached()
        if all(record.in_use or not record.size for record in records):
            return []
        allowed_bytes = max(1, sum(record.size for record in records) - needed_bytes)
        removed = await builder.prune(Prune(all=True, max_used=allowed_bytes, is_space_short=True), cause)
        # A build may have begun to use one meanwhile.
        remaining = {record.id for record in await builder.cached()} if removed else set()
        return [record.size for record in removed if record.id not in remaining]

    async def has_cache(self) -> bool:
        """Whether any build may have left something. Raises DriverError."""
        views = self._store.views
        return bool(
            self._builder
            or views.steps.all()
            or images_of_build_cache(views)
            or await self._drivers.trees.cache_mounts()
        )

    async def _collect_garbage_periodically(self) -> None:
        while True:
            await trio.sleep(GC_INTERVAL_S)
            await log_failure(self._collect_garbage, "cannot clean up the build cache")

    async def _collect_garbage(self) -> None:
        if await self.has_cache():
            await (await self.load()).collect_garbage()
