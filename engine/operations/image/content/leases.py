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
from engine.aggregates.image.transfer import ReleaseLease, TransferState, TransferStatus
from engine.aggregates.values.ids import ChainID, Digest
from engine.operations.context import EngineContext


def transfers(context: EngineContext) -> Iterator[TransferState]:
    """Yield the transfers that are open or keep content."""
    for transfer_id in context.application.live(TRANSFER):
        yield context.application.state(TRANSFER, transfer_id)


def interrupted(context: EngineContext) -> tuple[TransferState, ...]:
    return tuple(state for state in transfers(context) if state.status is TransferStatus.INTERRUPTED)


def superseded(context: EngineContext, kind: str, reference: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that release earlier leases of a reference, for the end of a later transfer."""
    reason = f"a later {kind} of {reference} has ended"
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=reason)
        for state in interrupted(context)
        if (state.kind, state.reference) == (kind, reference)
    )


def needless(context: EngineContext, kind: str) -> tuple[ReleaseLease, ...]:
    """Return the commands that release leases whose layers now belong to images."""
    stored = {chain_id for state in context.views.images for chain_id in state.chain}
    return tuple(
        ReleaseLease(transfer_id=state.transfer_id, reason=f"a later {kind} has brought what it kept")
        for state in interrupted(context)
        if state.kind == kind and state.layers <= stored
    )


async def release(context: EngineContext, reason: str, cause: Cause, *, until_ns: int | None = None) -> int:
    """Release all leases, or those that expire by `until_ns`, and return their number. Nothing is discarded yet."""
    expired = [state for state in interrupted(context) if until_ns is None or state.kept_until <= until_ns]
    if expired:
        commands = [ReleaseLease(transfer_id=state.transfer_id, reason=reason) for state in expired]
        await context.application.execute(*commands, cause=cause)
    return len(expired)


def kept(context: EngineContext, without: Collection[str] = ()) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers of removed images that can be restored, ignoring the records with these ids."""
    images = [record.held_image for record in context.views.kept if record.held_image and record.kept_id not in without]
    return (
        frozenset(digest for image in images for digest in image.blobs),
        frozenset(chain_id for image in images for chain_id in image.chain),
    )


def needed(context: EngineContext, given_up: Collection[str] = ()) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that must stay on the disk: those that are `used`, and those that are `kept`."""
    used_blobs, used_layers = used(context)
    kept_blobs, kept_layers = kept(context, given_up)
    return used_blobs | kept_blobs, used_layers | kept_layers


def used(context: EngineContext, without: str = "") -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that images, containers and leases need, ignoring the image with the id `without`."""
    images = (image for image in context.views.images if image.image_id != without)
    return content.used(images, context.views.containers, transfers(context))
