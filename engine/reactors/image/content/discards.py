"""Deletes unused image blobs and layers by moving them to the engine's trash directory.

The deletion is normally recorded in the event log first. If the disk is too full for that, the files are deleted first
and the event is written afterwards.
"""

import logging
from collections.abc import Awaitable, Sequence

from engine.aggregates.image.content import DiscardContent
from engine.aggregates.values.ids import ChainID, Digest
from engine.drivers.interfaces.storage import BlobStore, LayerStore
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.reactors.image.content.transfers import NAME

logger = logging.getLogger("ishmael.images")


class Discarder:
    """Discards blobs and layers. The caller must hold `Holds.lock`, and must have checked that they are unused."""

    def __init__(self, store: StateStore, blobs: BlobStore, layers: LayerStore) -> None:
        self._store = store
        self._blobs = blobs
        self._layers = layers

    async def discard(self, why: str, blobs: Sequence[Digest], layers: Sequence[ChainID] = ()) -> int:
        """Delete blobs and layers, record the reason `why` in the event log, and return how many were deleted.

        One that cannot be deleted is left for the next garbage collection.
        """
        if not (blobs or layers):
            return 0
        decision = DiscardContent(why=why, blobs=tuple(blobs), layers=tuple(layers))
        is_recorded = await self._record(decision)
        count = 0
        for chain_id in layers:
            count += await _succeeds(self._layers.discard_layer(chain_id))
        for digest in blobs:
            count += await _succeeds(self._blobs.discard(digest))
        if not is_recorded and not await self._record(decision):
            logger.warning("%d blobs and layers were discarded, but this is not recorded in the log: %s", count, why)
        return count

    async def discard_partial(self, blobs: Sequence[Digest]) -> None:
        """Delete leftover partial downloads of blobs that are now stored completely.

        No data is lost, so no event is recorded.
        """
        for digest in blobs:
            await _succeeds(self._blobs.discard_partial(digest))

    async def _record(self, decision: DiscardContent) -> bool:
        try:
            await self._store.report(NAME, "collection", decision)
        except DriverError:
            return False
        return True


async def _succeeds(discarding: Awaitable[None]) -> bool:
    try:
        await discarding
    except DriverError:
        return False
    return True
