"""Frees disk space when less than the setting `keep-free` is left.

It deletes data such as the build cache and rotated log files, in the order in which `FreeingStep` lists them.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import trio

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import ImageStatus, RemoveImage
from engine.aggregates.kept import DiscardKept, KeptState, ObjectKind
from engine.aggregates.system.disk import REACTOR, DiscardOutput, FreeingStep, ReportFreed
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.protection import is_protected
from engine.config.disk import DiskConfig, limit_bytes
from engine.drivers.interfaces.storage import DiskSpace
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Rejected
from engine.operations.disk.watch import DiskWatch
from engine.planning import disk as plans
from engine.planning.claims import Deleter
from engine.planning.image.names import change_names
from engine.planning.undo import limits
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.kept_files import KeptFileReactor

logger = logging.getLogger("ishmael.disk")
STEP_S_MAX = 60.0
RETRY_S = 10.0
REFILLED_STEPS = frozenset((FreeingStep.BUILD_CACHE, FreeingStep.ROTATED_OUTPUT))
"""These steps may find a little every time. So after one has freed less than was missing, the later ones get a turn."""
STEP_FOLDERS = {
    FreeingStep.BUILD_CACHE: (DataFolder.BUILDS,),
    FreeingStep.ROTATED_OUTPUT: (DataFolder.CONTAINERS,),
    FreeingStep.UNUSED_IMAGES: (DataFolder.CONTENT, DataFolder.LAYERS),
}
"""Where a step frees space. It is left out if that is on other disks."""


class Freed(NamedTuple):
    """What one clean-up step has deleted: the number of objects, and their total size in bytes (0 if unknown)."""

    objects: int = 0
    size: int = 0


Step = Callable[[int, Cause], Awaitable[Freed]]
"""Takes the bytes that are missing, and deletes about that much if it can."""


class BuildCache(Protocol):
    """The builder's cache (engine/builder/loader.py)."""

    async def free_space(self, needed_bytes: int, cause: Cause) -> Sequence[int]:
        """Delete unused cache records that add up to about `needed_bytes`, and return the size of each in bytes."""
        ...


class SpaceReclaimer:
    """Deletes dispensable data, such as the build cache, when less space is free than the setting `keep-free`.

    Attributes:
        is_exhausted: Space is short, and the last pass has found nothing more to free.
    """

    def __init__(
        self,
        store: StateStore,
        config: DiskConfig,
        watch: DiskWatch,
        kept_files: KeptFileReactor,
        storage: ContainerStorage,
        builds: BuildCache,
        images: ImageReactor,
    ) -> None:
        self._store = store
        self._config = config
        self._watch = watch
        self._kept_files = kept_files
        self._storage = storage
        self._builds = builds
        self._images = images
        self._steps: Mapping[FreeingStep, Step] = {
            FreeingStep.KEPT_LAYERS: partial(self._discard_kept, only_replaceable=True),
            FreeingStep.BUILD_CACHE: self._prune_build_cache,
            FreeingStep.ROTATED_OUTPUT: self._discard_rotated_output,
            FreeingStep.UNUSED_IMAGES: self._collect_images,
            FreeingStep.KEPT_FILES: partial(self._discard_kept, only_replaceable=False),
        }
        self.is_exhausted = False

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Free space whenever it is short, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._config.keep_free:
                run_forever(nursery, "freeing of disk space", self._reclaim_forever)
            task_status.started()

    async def _reclaim_forever(self) -> None:
        retry_at = retry_below_bytes = 0.0
        while True:
            disk = await self._watch.next_reading()
            if not plans.is_short(self._config.keep_free, disk):
                self.is_exhausted = False
            elif not self.is_exhausted or trio.current_time() >= retry_at or disk.free < retry_below_bytes:
                disk = await self._reclaim()
                self.is_exhausted = plans.is_short(self._config.keep_free, disk)
                retry_at = trio.current_time() + RETRY_S
                retry_below_bytes = disk.free * plans.SHRUNK_SHARE

    async def _reclaim(self) -> DiskSpace:
        """Take the first step that frees something, until enough is free or no step does. Return the disk then."""
        cause = Cause(actor=f"reactor:{REACTOR}", correlation=f"disk-{self._store.entropy.hex_id()[:12]}")
        disk = await self._kept_files.delete_leftovers()
        steps = list(FreeingStep)
        drained: set[FreeingStep] = set()
        while steps and (needed_bytes := plans.missing_bytes(self._config.keep_free, disk)):
            step = steps.pop(0)
            if step is FreeingStep.KEPT_FILES and not plans.is_short(self._config.keep_free, disk):
                break  # What undo cannot get back is not given up for the headroom alone.
            freed = await self._take(step, needed_bytes, cause)
            if freed is not None and not freed.objects:
                continue
            # A step that has failed or taken too long may have deleted much, too.
            before, disk = disk, await self._kept_files.empty_trash()
            if freed is not None:
                disk = await self._report_and_settle(step, freed, before, disk, cause)
            elif disk.free <= before.free:
                continue
            if step not in REFILLED_STEPS:
                drained.clear()
            elif freed is not None and freed.size < needed_bytes:
                drained.add(step)
            steps = [other for other in FreeingStep if other not in drained]
        return disk

    async def _report_and_settle(
        self, step: FreeingStep, freed: Freed, before: DiskSpace, disk: DiskSpace, cause: Cause
    ) -> DiskSpace:
        """Record what a step has freed, and return the disk once the file system shows that space."""
        report = ReportFreed(
            step=step,
            count=freed.objects,
            freed_bytes=freed.size or max(0, disk.free - before.free),
            free_bytes=before.free,
            keep_free_bytes=limit_bytes(self._config.keep_free, disk.total),
        )
        await self._record(report, cause)
        with trio.move_on_after(plans.SETTLE_S_MAX):
            while plans.is_space_pending(before, disk, freed.size):
                disk = await self._watch.next_reading()
        return disk

    async def _take(self, step: FreeingStep, needed_bytes: int, cause: Cause) -> Freed | None:
        """Take one step. Return None if it fails, because the later ones must still get their turn."""
        try:
            with trio.fail_after(STEP_S_MAX):
                if step in STEP_FOLDERS and await self._is_elsewhere(STEP_FOLDERS[step]):
                    return Freed()
                return await self._steps[step](needed_bytes, cause)
        except (DriverError, Rejected) as error:
            logger.warning("cannot free space (%s): %s", step.value, error.message)
        except trio.TooSlowError:
            logger.warning("cannot free space (%s): it takes more than %g s", step.value, STEP_S_MAX)
        return None

    async def _is_elsewhere(self, folders: Sequence[DataFolder]) -> bool:
        """Return whether none of the folders is on the disk of the data root."""
        return all([(await self._kept_files.disk(folder)).file_system for folder in folders])

    async def _record(self, command: Command, cause: Cause) -> None:
        """Append an event if the log has room. Space is freed either way."""
        execute = partial(self._store.log.execute, command, cause=cause)
        await log_failure(execute, "cannot record that space is freed")

    # -- steps ---------------------------------------------------------------------------------------------------------

    async def _discard_kept(self, needed_bytes: int, _cause: Cause, *, only_replaceable: bool) -> Freed:
        views = self._store.views
        records = await self._discardable()
        sizes = limits.sizes_of(views.kept.listed(), views.images)
        candidates = [
            record for record in limits.eviction_order(records) if limits.is_replaceable(record) or not only_replaceable
        ]
        # The next step deletes the images of these containers, which may make further losses unnecessary.
        holders = plans.holders_of_cached_images(views, self._store.claims, candidates, needed_bytes)
        chosen = holders or limits.freeing(candidates, sizes, needed_bytes)
        await self._discard(chosen)
        return Freed(len(chosen), sum(sizes.get(record.kept_id, 0) for record in chosen))

    async def _discardable(self) -> list[KeptState]:
        """Return the records of undo whose files are on the disk of the data root, and may be deleted for space."""
        disks = await self._kept_files.disks()
        return limits.on_file_system(self._store.claims.discardable(Deleter.UNDO_SPACE), disks, "")

    async def _discard(self, records: Sequence[KeptState]) -> None:
        if records:
            reason = f"less than {self._config.keep_free} of the disk was free"
            await self._kept_files.discard_files(
                [DiscardKept(kept_id=record.kept_id, reason=reason) for record in records]
            )

    async def _prune_build_cache(self, needed_bytes: int, cause: Cause) -> Freed:
        """Delete build cache. If none is unused, give up removed containers without files of their own to get some."""
        sizes = await self._builds.free_space(needed_bytes, cause)
        if not sizes:
            empty = [record for record in await self._discardable() if record.is_empty]
            if holders := plans.holders_of_cached_images(self._store.views, self._store.claims, empty, needed_bytes):
                await self._discard(holders)
                sizes = await self._builds.free_space(needed_bytes, cause)
        return Freed(len(sizes), sum(sizes))

    async def _discard_rotated_output(self, needed_bytes: int, cause: Cause) -> Freed:
        states = {s.container_id: s for s in self._store.views.containers if not is_protected(s.config.labels)}
        counts = plans.rotated_to_discard(await self._storage.output_files(states.values()), needed_bytes)
        if counts:
            await self._record(DiscardOutput(containers=tuple(counts)), cause)
        sizes: list[int] = []
        for container_id, count in counts.items():
            sizes += await self._storage.discard_rotated_output(states[container_id], count)
        return Freed(len(sizes), sum(sizes))

    async def _collect_images(self, needed_bytes: int, cause: Cause) -> Freed:
        if not self._config.images_unused_for:
            return Freed()
        store = self._store
        holds = self._images.holds
        # With these locks, no image gets a name or a holder between the choice and the commit.
        async with self._images.registrar.names_lock, holds.lock:
            now_ns = store.clock.now_ns()
            collectable = plans.collectable_images(
                store.views, store.claims, now_ns - self._config.images_unused_for_ns
            )
            chosen = plans.images_to_collect(store.views, collectable, needed_bytes)
            if not chosen:
                return Freed()
            images, uses = store.views.images, store.views.image_uses
            image_ids = [state.image_id for state, _ in chosen]
            names = dict.fromkeys(name for image_id in image_ids for name in images.names_of(image_id).all)
            deletions = [
                RemoveImage(image_id=image_id, at=now_ns, unused_ns=now_ns - uses.get(image_id).used_at)
                for image_id in image_ids
            ]
            commands = change_names(images, names, now_ns, deletions=deletions)
            check = store.claims.guard(Deleter.CACHE, *((ObjectKind.IMAGE, image_id) for image_id in image_ids))
            with trio.CancelScope(shield=True):  # The next holder of the locks must see this commit.
                try:
                    await store.log.execute(*commands, cause=cause, check=check)
                except Rejected:
                    return Freed()
        for state, _ in chosen:
            await store.pump.outcome(IMAGE, state.image_id, lambda now: now.status is not ImageStatus.REMOVING)
        return Freed(len(chosen), sum(size for _, size in chosen))
