"""Protects new blobs and layers until they belong to an image, and deletes those that end up in no image.

A pull knows its digests in advance, and reserves them in the event log. Loads, imports, commits, builds and pushes do
not know them. They add each blob and layer to an in-memory `Hold` before they look it up or create it. So the hold
lists everything that a failure or a cancellation can leave behind.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from engine.drivers.interfaces.storage import BlobStore, LayerStore
from engine.eventlog.store import StateStore
from engine.reactors.image.content.discards import Discarder
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.leases import needed


class StagingArea:
    """Protects the blobs and layers that an operation creates, and afterwards deletes those that nothing uses."""

    def __init__(
        self, store: StateStore, blobs: BlobStore, layers: LayerStore, holds: Holds, discarder: Discarder
    ) -> None:
        self._store = store
        self._blobs = blobs
        self._layers = layers
        self._holds = holds
        self._discarder = discarder

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Hold]:
        """Yield a `Hold`, which protects the blobs and layers added to it from garbage collection during the block.

        After the block, those of them that nothing else needs are deleted.
        """
        async with self._holds.hold() as hold:
            try:
                yield hold
            finally:
                with trio.CancelScope(shield=True):
                    await self._discard_unused(hold)

    async def _discard_unused(self, hold: Hold) -> None:
        if not hold.keys:
            return
        async with self._holds.lock:
            used_blobs, used_layers = needed(self._store)
            blobs = [
                digest
                for digest in dict.fromkeys(hold.blobs)
                if digest not in used_blobs
                and not self._holds.spare_blob(digest, besides=hold)
                and await self._blobs.has(digest)
            ]
            layers = [
                chain_id
                for chain_id in reversed(dict.fromkeys(hold.layers))
                if chain_id not in used_layers
                and not self._holds.spare_layer(chain_id, besides=hold)
                and await self._layers.lookup(chain_id) is not None
            ]
            await self._discarder.discard("it was received, but no image was created from it", blobs, layers)
