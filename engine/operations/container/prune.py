"""`docker container prune`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import trio

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ContainerID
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
    is_dry_run,
    passes_protection,
    record_prune,
    single_prune,
)


class ContainerPruner:
    """Removes stopped containers, except those that the engine is going to start.

    Args:
        awaits_start_at_boot: Returns whether this engine has yet to apply a container's restart policy.
    """

    def __init__(
        self,
        store: StateStore,
        containers: ContainerOperations,
        sizes: Sizes,
        dry_runs: DryRuns,
        awaits_start_at_boot: Callable[[ContainerID], bool],
    ) -> None:
        self._store = store
        self._containers = containers
        self._sizes = sizes
        self._dry_runs = dry_runs
        self._awaits_start_at_boot = awaits_start_at_boot
        self._prune_lock = trio.Lock()
        self._spared: Counter[ContainerID] = Counter()

    @contextmanager
    def sparing(self, container_ids: Iterable[ContainerID]) -> Iterator[None]:
        """Keep prunes away from containers that an operation stops only as one of its steps."""
        counts = Counter(container_ids)
        self._spared += counts
        try:
            yield
        finally:
            self._spared -= counts

    async def prune(self, filters: Filters, cause: Cause) -> tuple[list[str], int]:
        """Remove all stopped containers that match the filters.

        Returns:
            The ids of the removed containers, and the bytes in their read-write layers.
        """
        with single_prune(self._prune_lock):
            selection = PruneFilter(filters.validate(PRUNE_FILTERS | {PROTECTED}), self._store.clock.now_ns())
            dry_run = is_dry_run(filters)
            removed: list[str] = []
            reclaimed_bytes = 0
            for state in self._store.views.containers.newest_first():
                is_idle = state.status in (Status.CREATED, Status.EXITED)
                if not (is_idle and selection.matches(state.created_at, state.config.labels)):
                    continue
                if not passes_protection(filters, state.name, is_protected=state.is_protected):
                    continue
                if self._store.views.kept.is_restoring(state.container_id):
                    continue  # An undo starts it when its dependencies are ready.
                if self._awaits_start_at_boot(state.container_id):
                    continue  # On a slow host, the API answers before all have had their turn.
                if state.container_id in self._spared:
                    continue
                size = await self._sizes.writable_layer(state)
                try:
                    if not dry_run:
                        await self._containers.remove(state, cause, force=False, volumes=False, by_prune=True)
                except Rejected:
                    continue  # it was started or removed meanwhile
                removed.append(state.container_id)
                reclaimed_bytes += size
            if dry_run:
                self._dry_runs.note(cause, removed)
            else:
                await record_prune(self._store, "container", reclaimed_bytes, cause)
            return removed, reclaimed_bytes
