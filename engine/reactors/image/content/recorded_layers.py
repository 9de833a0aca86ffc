"""Verifies the recorded layers of an image before they are reused in another image, pushed or saved.

Up to version 0.4.0, the engine recorded a layer's blob without verifying it if that layer was already unpacked. So the
log may pair a DiffID with a blob from a malicious image. Other images that were built while that image was present may
have the same false pair.
"""

import logging
from collections.abc import Sequence

from engine.aggregates.image.image import ImageLayer
from engine.aggregates.values.ids import DiffID, short
from engine.aggregates.values.image.descriptor import Descriptor
from engine.drivers.interfaces.storage import LayerStore, StoredLayer, VerifiedLayer
from engine.lib import shell
from engine.lib.errors import DriverError, ErrorKind
from engine.projections.images import Images
from engine.reactors.image.content.holds import Hold

logger = logging.getLogger("ishmael.images")


def record_of(layer: StoredLayer) -> ImageLayer:
    """Return a layer as the log records it."""
    return ImageLayer(diff_id=layer.diff_id, chain_id=layer.chain_id, blob=layer.content.blob, size=layer.size)


def has_same_blobs(recorded: Sequence[ImageLayer], layers: Sequence[StoredLayer]) -> bool:
    """Return whether the verified `layers` have the `recorded` blobs, so that the image's manifest still matches."""
    return [layer.blob.digest for layer in recorded] == [layer.content.blob.digest for layer in layers]


class RecordedLayers:
    """Verifies that the blob which the event log lists for an image layer really has that layer's content."""

    def __init__(self, images: Images, layers: LayerStore) -> None:
        self._images = images
        self._layers = layers

    async def all_verified(
        self, layers: Sequence[ImageLayer], hold: Hold, *, may_replace: bool = True
    ) -> tuple[StoredLayer, ...]:
        """Check that the blob of each layer matches the layer's DiffID, and return the verified layers.

        `verified` describes the arguments and errors.
        """
        return tuple([await self.verified(layer, hold, may_replace=may_replace) for layer in layers])

    async def verified(self, layer: ImageLayer, hold: Hold, *, may_replace: bool = True) -> StoredLayer:
        """Check that a layer's blob matches its DiffID (the digest of the uncompressed content), and return the layer.

        Args:
            layer: The layer as the event log records it.
            hold: Protects the blob from garbage collection.
            may_replace: Whether a blob that does not match may be replaced by a matching one from another image. Pass
                False for an image in an index, because the index fixes the digests of the blobs.

        Raises:
            DriverError: The blob does not match and was not replaced, or it cannot be read.
        """
        content = await self._check(layer.blob, layer.diff_id, hold)
        if content is None and may_replace:
            content = await self._replacement(layer, hold)
        if content is None:
            children_first = sorted(self._images, key=lambda image: image.added_at, reverse=True)
            users = (image for image in children_first if layer.blob.digest in self._images.blobs_of(image))
            affected = [short(image.image_id) for image in users]
            raise DriverError(
                "verify layer",
                shell.message(
                    t"the stored blob {layer.blob.digest} does not contain layer {layer.diff_id}: it is damaged, or "
                    t"came from a forged image. Remove the images that have it with `docker rmi --force {affected}`, "
                    t"and then pull or build them again from sources that you trust"
                ),
            )
        return StoredLayer(chain_id=layer.chain_id, diff_id=layer.diff_id, size=layer.size, content=content)

    async def _replacement(self, layer: ImageLayer, hold: Hold) -> VerifiedLayer | None:
        blobs = (other.blob for image in self._images for other in image.layers if other.diff_id == layer.diff_id)
        for blob in dict.fromkeys(blobs):
            if content := await self._check(blob, layer.diff_id, hold):
                logger.warning("blob %s is not layer %s: using %s", layer.blob.digest, layer.diff_id, blob.digest)
                return content
        return None

    async def _check(self, blob: Descriptor, diff_id: DiffID, hold: Hold) -> VerifiedLayer | None:
        await hold.add((blob.digest,))
        try:
            return await self._layers.verify(blob, diff_id)
        except DriverError as error:
            if error.kind is not ErrorKind.INVALID:
                raise
            return None
