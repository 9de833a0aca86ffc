"""Protects new blobs and layers until they belong to an image, and discards those that end up in none.

A pull knows its digests in advance and leases them. Loads, imports, commits, builds and pushes do not, so they use a
hold. Each blob and layer is added to the hold before it is looked up or created. So the hold lists everything that a
failure or a cancellation can leave behind.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from engine.drivers.interfaces.storage import BlobStore, LayerStore
from engine.eventlog.store import StateStore
from engine.reactors.image.content.discards import Discarder
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.leases import needed


class StagingArea:
    """Hands out holds for new content, and cleans up after them."""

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
        """Yield a hold for new content. After the block, the content that no image uses is discarded."""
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
