"""`docker container prune`."""

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.disk_usage import Sizes
from engine.operations.dry_runs import DryRuns
from engine.operations.filters import Filters
from engine.operations.prune import (
    PROTECTED,
    PRUNE_FILTERS,
    PruneFilter,
    deleter_of,
    is_dry_run,
    is_selected_by_name,
    record_prune,
    single_prune,
)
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
            for state in self._store.views.containers.newest_first():
                labels = self._store.unsealed_if_possible(state).config.labels
                if not (selection.matches(state.created_at, labels) and is_selected_by_name(filters, state.name)):
                    continue
                await trio.lowlevel.checkpoint()  # A dry run may not wait for anything else.
                check = self._store.claims.guard(deleter_of(filters), (ObjectKind.CONTAINER, state.container_id))
                try:
                    check()
                    is_kept = await self._containers.would_keep_files(state, cause)
                    size = 0 if is_kept else await self._sizes.writable_layer(state)
                    if not dry_run:
                        await self._containers.remove(state, cause, force=False, volumes=False, prune_check=check)
                except Rejected:
                    continue  # It is needed, or was removed meanwhile.
                removed.append(state.container_id)
                reclaimed_bytes += size
            if dry_run:
                self._dry_runs.note(cause, removed)
            else:
                await self._retention.free_space()
                await record_prune(self._store, "container", reclaimed_bytes, cause)
            return removed, reclaimed_bytes
