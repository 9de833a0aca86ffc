"""What all prune operations share: their filters, a lock, removal in batches, and the event.

Source: moby daemon/prune.go (getUntilFromPruneFilters, matchLabels, errPruneRunning).
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.system.prune import ReportPruned
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.gocompat import timestamps
from engine.operations.filters import Filters
from engine.planning.claims import Deleter

PRUNE_FILTERS = frozenset({"until", "label", "label!", "dry-run"})
BATCH_SIZE = 32
"""How many objects a prune removes at a time."""
PROTECTED = "protected"
"""A filter for containers and volumes: only those with these names go, even if a label protects them."""


class PruneFilter:
    """Selects objects by their age and their labels.

    Raises:
        Rejected: `until` is invalid, or has several values.
    """

    def __init__(self, filters: Filters, now_ns: int) -> None:
        until = filters.get("until")
        if len(until) > 1:
            raise Rejected(Reason.INVALID, "more than one until filter specified")
        self._filters = filters
        self._until_ns = timestamps.timestamp_ns(until[0], now_ns=now_ns) if until else None

    def matches(self, created_at: int, labels: Mapping[str, str] | None) -> bool:
        is_old_enough = self._until_ns is None or created_at <= self._until_ns
        return is_old_enough and matches_label_filters(self._filters, labels)


def is_dry_run(filters: Filters) -> bool:
    """Return whether a prune only lists what it would remove. Raises Rejected for an invalid value."""
    if "dry-run" in filters and not filters.get("dry-run"):
        raise filters.invalid("dry-run")
    return filters.boolean("dry-run", default=False)


def deleter_of(filters: Filters) -> Deleter:
    """Return the `Deleter` for a prune of containers or volumes, which decides what the prune may delete.

    With the filter `protected`, the prune may also delete objects that a label protects.
    """
    return Deleter.PRUNE_OF_PROTECTED if PROTECTED in filters else Deleter.PRUNE


def is_selected_by_name(filters: Filters, name: str) -> bool:
    return PROTECTED not in filters or name in filters.get(PROTECTED)


def matches_label_filters(filters: Filters, labels: Mapping[str, str] | None) -> bool:
    """Return whether an object's labels pass the filters `label` and `label!`.

    They must match every value of `label`. They fail if they also match every value of `label!`.
    """
    if not filters.labels("label", labels):
        return False
    return "label!" not in filters or not filters.labels("label!", labels)


@contextmanager
def single_prune(lock: trio.Lock) -> Iterator[None]:
    """Hold `lock` during the block, so that prunes of one kind of object never overlap. This does not wait.

    Raises:
        Rejected: Another prune holds the lock.
    """
    try:
        lock.acquire_nowait()
    except trio.WouldBlock:
        raise Rejected(Reason.CONFLICT, "a prune operation is already running") from None
    try:
        yield
    finally:
        lock.release()


async def remove_together[T](objects: Iterable[T], remove: Callable[[T], Awaitable[None]]) -> list[T]:
    """Remove a batch of objects concurrently, so that their events share the commits of the log.

    Returns:
        The objects that were removed, in the given order. One stays if `remove` raises Rejected, for example because
        another request has used or removed it meanwhile.

    Raises:
        DriverError: The first failure, after the other removals have ended.
    """
    batch = list(objects)
    removed: set[int] = set()
    errors: list[DriverError] = []

    async def remove_one(index: int) -> None:
        try:
            await remove(batch[index])
        except Rejected:
            return
        except DriverError as error:
            errors.append(error)
        else:
            removed.add(index)

    async with trio.open_nursery() as nursery:
        for index in range(len(batch)):
            nursery.start_soon(remove_one, index, name="prune")
    if errors:
        raise errors[0]
    return [batch[index] for index in sorted(removed)]


async def record_prune(store: StateStore, kind: str, reclaimed_bytes: int, cause: Cause) -> None:
    """Record the event `prune`, even if nothing was removed, as in moby."""
    await store.log.execute(ReportPruned(kind=kind, reclaimed_bytes=reclaimed_bytes), cause=cause)
