"""Compresses locally built layers for a push, and remembers the result so that each is compressed only once.

The event log records the compressed blob with the image. The blob is kept as long as a pushed image with that layer
exists (docs/internals/decisions/0011-compressed-once.md).
"""

from contextlib import suppress

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import RecordCompressedLayer
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.descriptor import DOCKER_LAYER, GZIP, OCI_LAYER, Codec, codec_of
from engine.drivers.interfaces.storage import BlobStore, ImageArchives, LayerStore, VerifiedLayer
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import Rejected
from engine.reactors.image.content.holds import Hold

UNCOMPRESSED = frozenset({DOCKER_LAYER, OCI_LAYER})


class Compression:
    """Provides the compressed blobs of layers."""

    def __init__(self, store: StateStore, blobs: BlobStore, layers: LayerStore, archives: ImageArchives) -> None:
        self._store = store
        self._blobs = blobs
        self._layers = layers
        self._archives = archives
        self._locks = KeyedLocks()
        self._limiter = trio.CapacityLimiter(4)

    async def blob_to_push(self, layer: VerifiedLayer, image_id: ImageID, hold: Hold, cause: Cause) -> VerifiedLayer:
        """Return a layer in the compressed form in which it is pushed.

        A layer that is already compressed is returned unchanged. Otherwise a compressed blob is reused or created,
        recorded with the image, and added to `hold`, which protects it from garbage collection.
        """
        if layer.blob.media_type not in UNCOMPRESSED:
            return layer
        async with self._locks.hold(layer.blob.digest):
            compressed = await self._recorded(layer, hold) or await self._archives.compress_layer(layer, hold.add)
            record = RecordCompressedLayer(image_id=image_id, layer=layer.blob.digest, blob=compressed.blob)
            with trio.CancelScope(shield=True), suppress(Rejected):
                await self._store.log.execute(record, cause=cause)
        return compressed

    async def encoded(self, layer: VerifiedLayer, codec: Codec, hold: Hold) -> VerifiedLayer:
        """Return a layer compressed with `codec`. A new blob is added to `hold`, but is not recorded in the log.

        The caller must already hold `layer`. A layer that is compressed in another way is converted only if
        `codec.is_forced`.
        """
        if codec_of(layer.blob) == codec.name or not (codec.is_forced or layer.blob.media_type in UNCOMPRESSED):
            return layer
        async with self._limiter:
            recorded = await self._recorded(layer, hold) if codec == GZIP else None
            return recorded or await self._archives.compress_layer(layer, hold.add, codec=codec)

    async def _recorded(self, layer: VerifiedLayer, hold: Hold) -> VerifiedLayer | None:
        """Return the layer with the blob with which any image has pushed it."""
        for blob in [state.compressed.get(layer.blob.digest) for state in self._store.views.images]:
            if blob is not None:
                await hold.add(blobs=(blob.digest,))
                if await self._blobs.has(blob.digest):
                    return await self._layers.verify(blob, layer.diff_id)
        return None
