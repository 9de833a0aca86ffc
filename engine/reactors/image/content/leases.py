"""Leases: content of failed or interrupted pulls that is kept for the next attempt.

A lease is a fold of its transfer's events. This module decides when it ends. That is an event
(`transfer.lease_released`) before anything is discarded: a later transfer of the same reference has ended, a prune
releases it, or it has expired.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from engine.aggregates.catalog import TRANSFER
from engine.aggregates.decider import Cause
from engine.aggregates.image import content
from engine.aggregates.image.image import ImageState
from engine.aggregates.image.transfer import ReleaseLease, TransferState, TransferStatus
from engine.aggregates.values.ids import ChainID, Digest
from engine.eventlog.store import StateStore


def transfers(store: StateStore) -> Iterator[TransferState]:
    """Yield the transfers that are open or keep content."""
    for transfer_id in store.log.live(TRANSFER):
        yield store.log.state(TRANSFER, transfer_id)


def interrupted(store: StateStore) -> tuple[TransferState, ...]:
    return tuple(state for state in transfers(store) if state.status is TransferStatus.INTERRUPTED)


def superseded(store: StateStore, kind: str, reference: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that release earlier leases of a reference, for the end of a later transfer."""
    reason = f"a later {kind} of {reference} has ended"
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=reason)
        for state in interrupted(store)
        if (state.kind, state.reference) == (kind, reference)
    )


def needless(store: StateStore, kind: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that release leases whose layers now belong to images."""
    stored = store.views.images.layers.keys()
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=f"a later {kind} has fetched the content that it kept")
        for state in interrupted(store)
        if state.kind == kind and state.layers <= stored
    )


async def release(store: StateStore, reason: str, cause: Cause, *, until_ns: int | None = None) -> int:
    """Release all leases, or those that expire by `until_ns`, and return their number. Nothing is discarded yet."""
    expired = [state for state in interrupted(store) if until_ns is None or state.kept_until <= until_ns]
    if expired:
        commands = [ReleaseLease(transfer_id=state.transfer_id, reason=reason) for state in expired]
        await store.log.execute(*commands, cause=cause)
    return len(expired)


def needed(store: StateStore, given_up: Collection[str] = ()) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that must stay on the disk: those that are `used`, and those that undo keeps.

    The records of removed images with the ids `given_up` are ignored.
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
    """Return the blobs and layers that images, containers and leases need."""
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
