"""The build cache: its records, their sizes, and their removal (`docker builder prune`, `buildx du`, and the engine's
own clean-up every ten minutes).

Owns three kinds of records: results of steps, build contexts, cache mounts. A removal is in the log before it happens.
Parts that no longer belong to a result are discarded, after a prune and after a step that ran again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio

from engine.aggregates.builder.cache import DiscardResults
from engine.aggregates.decider import Cause
from engine.builder.session.source_cache import KeptSources
from engine.config.builder import BuilderConfig
from engine.drivers.interfaces.build_trees import BuildTrees, is_layer
from engine.operations.context import EngineContext
from engine.planning.builder.cache_policy import CACHE_MOUNT, LOCAL, Prune, Record, chosen, policy_of, without
from engine.projections.steps import KeptStep

log = logging.getLogger("ishmael.build")
ID_LENGTH = 25
"""The length of ids for clients, as in BuildKit."""
CLEANING = Cause(actor="reactor:build", correlation="clean-up")
InUse = Callable[[], Iterable[str]]
"""Returns the parts, and the names of cache mounts, that builds currently use."""


class BuildCache:
    def __init__(
        self,
        context: EngineContext,
        trees: BuildTrees,
        sources: KeptSources,
        in_use: InUse,
        config: BuilderConfig,
    ) -> None:
        self._context = context
        self._trees = trees
        self._sources = sources
        self._in_use = in_use
        self._config = config
        self._sizes: dict[str, int] = {}
        """Sizes of parts, which never change."""
        self._pruning = trio.Lock()

    async def records(self) -> tuple[Record, ...]:
        """Return all records: steps, then contexts, then cache mounts, each oldest first."""
        steps, used = self._context.views.steps, frozenset(self._in_use())
        kept = [one for one in steps.all() if one.step.parts]
        contexts = self._sources.used_at.keys()
        await self._measure({part for one in kept for part in one.step.parts} | contexts)
        found = [self._of_step(one, used, shared=steps.is_in_an_image(one.step.key)) for one in kept]
        found += [
            Record(
                id=part[:ID_LENGTH], kind=LOCAL, description="build context", size=self._sizes.get(part, 0),
                used_at=used_at, created_at=used_at, in_use=part in used,
            )
            for part, used_at in self._sources.used_at.items()
        ]  # fmt: skip
        found += [
            Record(
                id=mount.id[:ID_LENGTH], kind=CACHE_MOUNT, description=f"cached mount {mount.name}", size=mount.size,
                used_at=mount.used_at, created_at=mount.created_at, in_use=mount.name in used,
            )
            for mount in await self._trees.cache_mounts()
        ]  # fmt: skip
        return tuple(found)

    def _of_step(self, kept: KeptStep, used: frozenset[str], *, shared: bool) -> Record:
        step = kept.step
        below = [part for tree in step.outputs for part in tree if part not in step.parts]
        return Record(
            id=step.parts[0][:ID_LENGTH],
            description=step.name,
            created_at=kept.created_at,
            used_at=kept.used_at,
            uses=kept.uses,
            size=sum(self._sizes.get(part, 0) for part in step.parts),
            in_use=not used.isdisjoint(step.parts),
            shared=shared,
            parents=tuple(part[:ID_LENGTH] for part in below[-1:] if not is_layer(part)),
        )

    async def _measure(self, parts: set[str]) -> None:
        self._sizes = {part: size for part, size in self._sizes.items() if part in parts}
        self._sizes |= await self._trees.usages(sorted(parts - self._sizes.keys()))

    async def prune(self, wanted: Prune, cause: Cause) -> tuple[Record, ...]:
        """Remove the records that `wanted` selects, and return them. Raises Rejected(INVALID) for an unknown filter."""
        async with self._pruning:
            records = await self.records()
            gone = chosen(records, wanted, await self._trees.disk(), self._context.clock.now_ns())
            await self._discard(gone, "a prune of the cache of builds", cause)
            return gone

    async def clean_up(self) -> None:
        """Keep the cache within its policy."""
        async with self._pruning:
            disk = await self._trees.disk()
            records = await self.records()
            for rule in policy_of(self._config, disk):
                gone = chosen(records, rule, disk, self._context.clock.now_ns())
                await self._discard(gone, "the cache of builds is kept within its bounds", CLEANING)
                records = tuple(without(records, gone))
            await self.sweep()

    async def _discard(self, gone: Iterable[Record], why: str, cause: Cause) -> None:
        ids = {record.id for record in gone}
        if not ids:
            return
        used = set(self._in_use())  # again, because measuring has taken time
        steps = [
            one.step for one in self._context.views.steps.all() if one.step.parts and used.isdisjoint(one.step.parts)
        ]
        parts = tuple(part for step in steps if step.parts[0][:ID_LENGTH] in ids for part in step.parts)
        if parts:
            discard = DiscardResults(at=self._context.clock.now_ns(), why=why, parts=parts)
            await self._context.application.execute(discard, cause=cause)
        for mount in await self._trees.cache_mounts():
            if mount.id[:ID_LENGTH] in ids and mount.name not in self._in_use():
                await self._trees.discard_cache(mount.name)
        await self._sources.forget(part for part in self._sources.used_at if part[:ID_LENGTH] in ids)
        await self.sweep()

    async def sweep(self) -> None:
        """Discard the parts that belong to no result and that no build uses. First append the event. Then, without a
        checkpoint in between, determine the parts in use and discard the others, so that no build can start to use a
        part that is about to be removed."""
        there = await self._trees.snapshots()
        outdated = self._context.views.steps.outdated(lambda part: is_layer(part) or part in self._sources.used_at)
        if outdated:
            why = "the step below it was run again"
            discard = DiscardResults(at=self._context.clock.now_ns(), why=why, parts=outdated)
            await self._context.application.execute(discard, cause=CLEANING)
        kept = [one.step for one in self._context.views.steps.all() if one.step.parts]  # a merge keeps nothing
        wanted = {part for step in kept for tree in (step.parts, *step.outputs) for part in tree}
        wanted |= self._sources.used_at.keys() | set(self._in_use())
        for part in there:
            if part not in wanted:
                await self._trees.discard(part)
