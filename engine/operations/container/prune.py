"""`docker container prune`."""

import itertools
from collections.abc import Sequence

import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.eventlog.store import StateStore
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.disk_usage import Sizes
from engine.operations.dry_runs import DryRuns
from engine.operations.filters import Filters
from engine.operations.prune import (
    BATCH_SIZE,
    PROTECTED,
    PRUNE_FILTERS,
    PruneFilter,
    deleter_of,
    is_dry_run,
    is_selected_by_name,
    record_prune,
    remove_together,
    single_prune,
)
from engine.planning.claims import Deleter
from engine.reactors.retention import RetentionPolicy


class ContainerPruner:
    """Removes stopped containers, except those that the engine is going to start."""

    def __init__(
        self,
        store: StateStore,
        containers: ContainerOperations,
        retention: RetentionPolicy,
        sizes: Sizes,
        dry_runs: DryRuns,
    ) -> None:
        self._store = store
        self._containers = containers
        self._retention = retention
        self._sizes = sizes
        self._dry_runs = dry_runs
        self._prune_lock = trio.Lock()

    async def prune(self, filters: Filters, cause: Cause) -> tuple[list[str], int]:
        """Remove the stopped containers that match the filters, except those that are protected or still needed.

        A dry run removes nothing, and returns what would be removed.

        Returns:
            The ids of the removed containers, and the bytes freed by deleting their read-write layers. Layers that are
            kept for `docker undo` are not counted.
        """
        with single_prune(self._prune_lock):
            selection = PruneFilter(filters.validate(PRUNE_FILTERS | {PROTECTED}), self._store.clock.now_ns())
            dry_run = is_dry_run(filters)
            removed: list[str] = []
            reclaimed_bytes = 0
            selected = (
                state
                for state in self._store.views.containers.newest_first()
                if is_selected_by_name(filters, state.name)
                and selection.matches(state.created_at, self._store.unsealed_if_possible(state).config.labels)
            )
            for batch in itertools.batched(selected, BATCH_SIZE, strict=False):
                await trio.lowlevel.checkpoint()  # A dry run may not wait for anything else.
                freed = await self._prune_batch(batch, deleter_of(filters), cause, dry_run=dry_run)
                removed += freed
                reclaimed_bytes += sum(freed.values())
            if dry_run:
                self._dry_runs.note(cause, removed)
            else:
                await self._retention.free_space()
                await record_prune(self._store, "container", reclaimed_bytes, cause)
            return removed, reclaimed_bytes

    async def _prune_batch(
        self, states: Sequence[ContainerState], deleter: Deleter, cause: Cause, *, dry_run: bool
    ) -> dict[str, int]:
        """Remove the containers that nothing needs, and return the freed bytes by their ids."""
        claims = self._store.claims
        unneeded = [state for state in states if claims.allow(deleter, (ObjectKind.CONTAINER, state.container_id))]
        sizes = await self._sizes.writable_layers(
            [state for state in unneeded if not await self._containers.would_keep_files(state, cause)]
        )

        async def remove(state: ContainerState) -> None:
            check = claims.guard(deleter, (ObjectKind.CONTAINER, state.container_id))
            await self._containers.remove(state, cause, force=False, volumes=False, prune_check=check)

        removed = unneeded if dry_run else await remove_together(unneeded, remove)
        return {state.container_id: sizes.get(state.container_id, 0) for state in removed}
