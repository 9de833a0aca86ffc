"""Lists and removes the records of the build cache: `docker builder prune`, `buildx du`, and garbage collection.

There are four kinds of records: results of steps, images, build contexts, and cache mounts. A removal is in the log
before it happens. Snapshots that no longer belong to a result are discarded after a prune, and after a step that ran
again.
"""

from collections.abc import Callable, Iterable

import trio
from msgspec.structs import replace

from engine.aggregates.builder.cache import DiscardResults
from engine.aggregates.decider import Cause
from engine.builder.cache.images import CachedImages
from engine.builder.session.source_cache import SourceCache
from engine.config.builder import BuilderConfig
from engine.drivers.interfaces.build_trees import BuildTrees, is_layer
from engine.eventlog.store import StateStore
from engine.planning.builder.cache_policy import (
    CACHE_MOUNT,
    ID_LENGTH,
    LOCAL,
    Prune,
    Record,
    chosen,
    policy_of,
    without,
)
from engine.projections.steps import KeptStep
from engine.reactors.retention import RetentionPolicy

CLEANING = Cause(actor="reactor:build", correlation="clean-up")
InUse = Callable[[], Iterable[str]]
"""Returns the snapshots, and the names of cache mounts, that builds currently use."""


class BuildCache:
    """The records of the build cache, with their sizes."""

    def __init__(
        self,
        store: StateStore,
        trees: BuildTrees,
        source_cache: SourceCache,
        images: CachedImages,
        in_use: InUse,
        config: BuilderConfig,
        retention: RetentionPolicy,
    ) -> None:
        self.retention = retention
        self._store = store
        self._trees = trees
        self._source_cache = source_cache
        self._images = images
        self._in_use = in_use
        self._config = config
        self._sizes: dict[str, int] = {}
        """Sizes of snapshots, which never change."""
        self._pruning = trio.Lock()

    async def records(self) -> tuple[Record, ...]:
        """Return all records: steps, images, contexts and cache mounts, each oldest first.

        The files that a step has lent to a layer count for that layer, because they stay as long as it does.
        """
        lent = set((await self._images.borrowed_layers()).values())
        steps = self._store.views.steps
        in_use = frozenset(self._in_use())
        entries = [entry for entry in steps.all() if entry.step.parts]
        contexts = self._source_cache.used_at.keys()
        await self._measure({snapshot for entry in entries for snapshot in entry.step.parts} | contexts)
        in_images = steps.snapshots_in_images()
        records = [
            self._step_record(entry, in_use, lent, shared=not in_images.isdisjoint(entry.step.parts))
            for entry in entries
        ]
        shared = (entry.step for entry, record in zip(entries, records, strict=True) if record.shared)
        records += self._images.records({snapshot for step in shared for tree in step.outputs for snapshot in tree})
        records += [
            Record(
                id=snapshot[:ID_LENGTH], kind=LOCAL, description="build context", size=self._sizes.get(snapshot, 0),
                used_at=used_at, created_at=used_at, in_use=snapshot in in_use,
            )
            for snapshot, used_at in self._source_cache.used_at.items()
        ]  # fmt: skip
        records += [
            Record(
                id=mount.id[:ID_LENGTH], kind=CACHE_MOUNT, description=f"cached mount {mount.name}", size=mount.size,
                used_at=mount.used_at, created_at=mount.created_at, in_use=mount.name in in_use,
            )
            for mount in await self._trees.cache_mounts()
        ]  # fmt: skip
        return tuple(records)

    def _step_record(self, entry: KeptStep, in_use: frozenset[str], lent: set[str], *, shared: bool) -> Record:
        step = entry.step
        below = [snapshot for tree in step.outputs for snapshot in tree if snapshot not in step.parts]
        return Record(
            id=step.parts[0][:ID_LENGTH],
            description=step.name,
            created_at=entry.created_at,
            used_at=entry.used_at,
            uses=entry.uses,
            size=sum(self._sizes.get(snapshot, 0) for snapshot in step.parts if snapshot not in lent),
            in_use=not in_use.isdisjoint(step.parts),
            shared=shared,
            parents=tuple(snapshot[:ID_LENGTH] for snapshot in below[-1:] if not is_layer(snapshot)),
        )

    async def _measure(self, snapshots: set[str]) -> None:
        self._sizes = {snapshot: size for snapshot, size in self._sizes.items() if snapshot in snapshots}
        self._sizes |= await self._trees.usages(sorted(snapshots - self._sizes.keys()))

    async def prune(self, selection: Prune, cause: Cause) -> tuple[Record, ...]:
        """Remove the selected records, and return them with the bytes that each has freed.

        Raises:
            Rejected: INVALID for an unknown filter.
        """
        async with self._pruning:
            records = await self.records()
            removed = chosen(records, selection, await self._trees.disk(), self._store.clock.now_ns())
            removed = await self._with_freed_sizes(removed)
            if not selection.dry_run:
                await self._discard(removed, "the build cache was pruned", cause)
            return removed

    async def _with_freed_sizes(self, removed: tuple[Record, ...]) -> tuple[Record, ...]:
        """Leave out of the size of each image what the images and steps that stay have too."""
        ids = {record.id for record in removed}
        steps = (entry.step for entry in self._store.views.steps.all() if entry.step.parts)
        staying = {snapshot for step in steps if step.parts[0][:ID_LENGTH] not in ids for snapshot in step.parts}
        lenders = await self._images.borrowed_layers()
        sizes = self._images.freed_by(ids, (layer for layer, snapshot in lenders.items() if snapshot in staying))
        return tuple(replace(record, size=sizes.get(record.id, record.size)) for record in removed)

    async def clean_up(self) -> None:
        """Keep the cache within its policy."""
        async with self._pruning:
            disk = await self._trees.disk()
            records = await self.records()
            for rule in policy_of(self._config, disk):
                removed = chosen(records, rule, disk, self._store.clock.now_ns())
                await self._discard(removed, "the build cache exceeded its limits", CLEANING)
                records = tuple(without(records, removed))
            await self.sweep()

    async def _discard(self, records: Iterable[Record], why: str, cause: Cause) -> None:
        ids = {record.id for record in records}
        if not ids:
            return
        in_use = set(self._in_use())  # again, because measuring has taken time
        steps = [
            entry.step
            for entry in self._store.views.steps.all()
            if entry.step.parts and in_use.isdisjoint(entry.step.parts)
        ]
        snapshots = tuple(snapshot for step in steps if step.parts[0][:ID_LENGTH] in ids for snapshot in step.parts)
        if snapshots:
            discard = DiscardResults(at=self._store.clock.now_ns(), why=why, parts=snapshots)
            await self._store.log.execute(discard, cause=cause)
        for mount in await self._trees.cache_mounts():
            if mount.id[:ID_LENGTH] in ids and mount.name not in self._in_use():
                await self._trees.discard_cache(mount.name)
        await self._source_cache.forget(
            snapshot for snapshot in self._source_cache.used_at if snapshot[:ID_LENGTH] in ids
        )
        await self.sweep()
        await self._images.remove(ids, cause)

    async def sweep(self) -> None:
        """Discard the snapshots that belong to no result and that no build uses.

        First the event is appended. Then, without a checkpoint in between, the snapshots in use are determined and the
        others discarded, so that no build can start to use one that is about to be removed.
        """
        existing = await self._trees.snapshots()
        outdated = self._store.views.steps.outdated(
            lambda snapshot: is_layer(snapshot) or snapshot in self._source_cache.used_at, self._in_use()
        )
        if outdated:
            why = "another run of this step, or of one that it depends on, has taken its place"
            discard = DiscardResults(at=self._store.clock.now_ns(), why=why, parts=outdated)
            await self._store.log.execute(discard, cause=CLEANING)
        steps = [entry.step for entry in self._store.views.steps.all() if entry.step.parts]  # a merge keeps nothing
        needed = {snapshot for step in steps for tree in (step.parts, *step.outputs) for snapshot in tree}
        needed |= self._source_cache.used_at.keys() | set(self._in_use())
        for snapshot in existing:
            if snapshot not in needed:
                await self._trees.discard(snapshot)
