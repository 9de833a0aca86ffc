"""Records the beginning and the failure of an image transfer, such as a pull (engine/aggregates/image/transfer.py).

The caller records a success itself, together with its other events. What a failed pull has downloaded is kept for the
next attempt; leases.py determines how long.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.catalog import TRANSFER
from engine.aggregates.decider import Cause
from engine.aggregates.image.transfer import CANCELLED, BeginTransfer, LeaseContent, ReportTransferFailed
from engine.aggregates.values.ids import ChainID, Digest
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind, most_relevant_error
from engine.lib.printable import without_url_secrets
from engine.reactors.image.content.holds import Holds
from engine.reactors.image.content.leases import superseded

NAME = "images"
LEASE_KEPT_NS = 24 * 3600 * 1_000_000_000
"""How long the content of a failed pull is kept, as with containerd's leases."""


class Transfer:
    """A pull, push, load or import of an image that is in progress. Record its events with the attribute `cause`."""

    def __init__(self, store: StateStore, transfer_id: str, cause: Cause) -> None:
        self._store = store
        self.transfer_id = transfer_id
        self.cause = cause

    async def lease(self, holds: Holds, blobs: Iterable[Digest] = (), layers: Iterable[ChainID] = ()) -> None:
        """Reserve blobs and layers for this transfer in the event log, which protects them from garbage collection.

        This waits for a deletion in progress, which may delete them. So call this first, and only then check whether
        they exist or fetch them.
        """
        command = LeaseContent(transfer_id=self.transfer_id, blobs=tuple(blobs), layers=tuple(layers))
        async with holds.lock:
            await self._store.log.execute(command, cause=self.cause)


@asynccontextmanager
async def recorded_transfer(
    store: StateStore, kind: str, reference: str, cause: Cause, *, keep_on_failure: bool = True
) -> AsyncIterator[Transfer]:
    """Record the beginning of an image transfer, such as a pull, and record its failure if the block raises.

    If the block raises an exception group, only its most relevant exception is raised again. Blobs and layers reserved
    with `Transfer.lease` are kept for a retry after a crash. With `keep_on_failure`, they are also kept after an error,
    unless the disk is full.
    """
    transfer_id = store.entropy.hex_id()
    begin = BeginTransfer(transfer_id=transfer_id, at=store.clock.now_ns(), kind=kind, reference=reference)
    with trio.CancelScope(shield=True):  # a cancellation does not undo the intent, which then needs its outcome
        begun = await store.log.execute(begin, cause=cause)
    transfer_cause = Cause(actor=f"reactor:{NAME}", correlation=cause.correlation, causation=f"@{begun.position}")
    try:
        yield Transfer(store, transfer_id, transfer_cause)
    except BaseException as error:
        failure = most_relevant_error(error)
        message = CANCELLED if isinstance(failure, trio.Cancelled) else without_url_secrets(str(failure))
        with trio.CancelScope(shield=True):
            is_disk_full = isinstance(failure, DriverError) and failure.kind is ErrorKind.DISK_FULL
            kept_until = 0 if is_disk_full or not keep_on_failure else store.clock.now_ns() + LEASE_KEPT_NS
            failed = ReportTransferFailed(
                transfer_id=transfer_id, error=message or type(failure).__name__, kept_until=kept_until
            )
            leases = store.log.state(TRANSFER, transfer_id).blobs
            older = superseded(store, kind, reference) if leases and keep_on_failure else ()
            await store.record_outcome(failed, *older, cause=transfer_cause)
        if failure is error or isinstance(failure, trio.Cancelled):
            raise
        raise failure from error
