"""Manages leases, which keep the blobs and layers of a failed or interrupted pull for the next attempt.

A lease is part of the transfer's state in the event log. It ends when a later transfer makes it unnecessary (see
`superseded` and `needless`), when a prune runs, or when it expires. The end is recorded (`transfer.lease_released`)
before any file is deleted.
"""

from collections.abc import Collection, Iterator

from engine.aggregates.catalog import TRANSFER
from engine.aggregates.decider import Cause
from engine.aggregates.image import content
from engine.aggregates.image.image import ImageState
from engine.aggregates.image.transfer import ReleaseLease, TransferState, TransferStatus
from engine.aggregates.values.ids import ChainID, Digest
from engine.eventlog.store import StateStore


def transfers(store: StateStore) -> Iterator[TransferState]:
    """Yield the image transfers, such as pulls, that are running, or that failed and keep files for a retry."""
    for transfer_id in store.log.live(TRANSFER):
        yield store.log.state(TRANSFER, transfer_id)


def interrupted(store: StateStore) -> tuple[TransferState, ...]:
    return tuple(state for state in transfers(store) if state.status is TransferStatus.INTERRUPTED)


def superseded(store: StateStore, kind: str, reference: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that stop keeping the files of earlier failed transfers of the same kind and reference.

    Commit them when a new transfer ends. For example, a finished pull of `alpine` makes the partial downloads of an
    earlier failed pull of `alpine` unnecessary.
    """
    reason = f"a later {kind} of {reference} has ended"
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=reason)
        for state in interrupted(store)
        if (state.kind, state.reference) == (kind, reference)
    )


def needless(store: StateStore, kind: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that stop keeping the files of failed transfers whose layers all belong to images by now.

    Only transfers of this `kind`, such as "load", are considered.
    """
    stored = store.views.images.layers.keys()
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=f"a later {kind} has fetched the content that it kept")
        for state in interrupted(store)
        if state.kind == kind and state.layers <= stored
    )


async def release(store: StateStore, reason: str, cause: Cause, *, until_ns: int | None = None) -> int:
    """Stop keeping the files of failed image transfers for a retry, and return the number of these transfers.

    With `until_ns`, this affects only transfers whose lease expires by that time. The files themselves are deleted by
    the next garbage collection.
    """
    expired = [state for state in interrupted(store) if until_ns is None or state.kept_until <= until_ns]
    if expired:
        commands = [ReleaseLease(transfer_id=state.transfer_id, reason=reason) for state in expired]
        await store.log.execute(*commands, cause=cause)
    return len(expired)


def needed(store: StateStore, given_up: Collection[str] = ()) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that garbage collection must not delete.

    They belong to images, containers, running or failed transfers, or removed objects that `docker undo` can restore.
    `given_up` has the ids of undo records whose images no longer count.
    """
    kept = store.views.kept
    kept_blobs = kept.blobs.copy()
    kept_layers = kept.layers.copy()
    for record in filter(None, map(kept.get, set(given_up))):
        if (image := record.held_image) is not None:
            kept_blobs.move(image.blobs, ())
            kept_layers.move(image.chain, ())
    used_blobs, used_layers = used(store)
    return used_blobs.union(kept_blobs), used_layers.union(kept_layers)


def used(store: StateStore) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that belong to images, to containers, or to running or failed image transfers."""
    views = store.views
    blobs, layers = content.used((), (), transfers(store))
    return blobs.union(views.images.blobs), layers.union(views.images.layers, views.containers.layers)


def used_only_by(store: StateStore, image: ImageState) -> tuple[list[Digest], list[ChainID]]:
    """Return the blobs and layers, topmost first, that nothing but this existing image needs."""
    images = store.views.images
    containers = store.views.containers
    leased_blobs, leased_layers = content.used((), (), transfers(store))
    return (
        [digest for digest in sorted(image.blobs) if images.blobs[digest] == 1 and digest not in leased_blobs],
        [
            chain_id
            for chain_id in reversed(image.chain)
            if images.layers[chain_id] == 1 and chain_id not in containers.layers and chain_id not in leased_layers
        ],
    )
