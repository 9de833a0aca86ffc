"""What all prune requests share: the filters `until`, `label` and `label!`, a lock, and the event.

Source: moby daemon/prune.go (getUntilFromPruneFilters, matchLabels, errPruneRunning).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.system.prune import ReportPruned
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.errors import Reason, Rejected
from engine.gocompat import timestamps

PRUNE_FILTERS = frozenset({"until", "label", "label!"})


@contextmanager
def alone(lock: trio.Lock) -> Iterator[None]:
    """Hold the lock of a prune. Raises Rejected(CONFLICT) if another prune has it."""
    try:
        lock.acquire_nowait()
    except trio.WouldBlock:
        raise Rejected(Reason.CONFLICT, "a prune operation is already running") from None
    try:
        yield
    finally:
        lock.release()


async def record_prune(context: ApiContext, kind: str, reclaimed_bytes: int, cause: Cause) -> None:
    """Record the event `prune`, even if nothing was removed, as in moby."""
    await context.application.execute(ReportPruned(kind=kind, reclaimed_bytes=reclaimed_bytes), cause=cause)


def prune_until(filters: Filters, now_ns: int) -> int | None:
    """Return the time before which an object must have been created to be removed; None for no limit. Raises
    Rejected(INVALID)."""
    values = filters.get("until")
    if len(values) > 1:
        raise Rejected(Reason.INVALID, "more than one until filter specified")
    return timestamps.timestamp_ns(values[0], now_ns=now_ns) if values else None


def prune_label_match(filters: Filters, labels: Mapping[str, str] | None) -> bool:
    """Whether the labels match all of `label`, and not all of `label!`."""
    if not filters.labels("label", labels):
        return False
    return "label!" not in filters or not filters.labels("label!", labels)
