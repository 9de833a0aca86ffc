"""Computes the disk usage of images, both for reports and for decisions about what to delete. Pure.

An image can be stored twice: as unpacked layers, and as the blobs that a push or a save sends. See
docs/internals/decisions/0013-sizes-on-disk.md.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from engine.aggregates.image.image import ImageState
from engine.aggregates.kept import RemovedImage
from engine.projections.views import Views

StoredImage = ImageState | RemovedImage


class Part(NamedTuple):
    """A piece of an image on the disk: an unpacked layer, identified by its chain id, or a blob, by its digest.

    The digest alone would be ambiguous, because the chain id of a lowest layer equals the digest of its tar file.
    """

    digest: str
    is_layer: bool


def stored_sizes(*images: StoredImage) -> dict[Part, int]:
    """Return the size in bytes of each unpacked layer and blob of these images. A shared one is listed once."""
    sizes = {}
    for image in images:
        content = image.added if isinstance(image, RemovedImage) else image
        for layer in content.layers:
            sizes[Part(layer.chain_id, is_layer=True)] = layer.size
            if layer.blob is not None:
                sizes[Part(layer.blob.digest, is_layer=False)] = layer.blob.size
        for blob in filter(None, (content.config, *image.compressed.values())):
            sizes[Part(blob.digest, is_layer=False)] = blob.size
    return sizes


def stored_bytes(*images: StoredImage) -> int:
    return sum(stored_sizes(*images).values())


def layer_parts(chain_ids: Iterable[str]) -> set[Part]:
    return {Part(chain_id, is_layer=True) for chain_id in chain_ids}


def own_sizes(images: Sequence[StoredImage], staying: Iterable[Part]) -> list[int]:
    """Return how many bytes each image frees if the images are deleted in this order.

    A layer or blob that several of them share counts for the last one. Layers and blobs in `staying` are not counted.
    """
    counted = set(staying)
    own = []
    for image in reversed(images):
        sizes = stored_sizes(image)
        own.append(sum(map(sizes.__getitem__, set(sizes) - counted)))
        counted.update(sizes)
    return own[::-1]


def freed_sizes(views: Views, deleted: Sequence[ImageState], borrowed_layers: Iterable[str] = ()) -> list[int]:
    """Return how many bytes each image in `deleted` frees on the disk.

    Layers and blobs are not counted if another image, a container or an undo record still needs them.

    Args:
        views: The projections, from before or after the deletion.
        deleted: The images, in the order of their deletion.
        borrowed_layers: The chain ids of the layers whose files stay in the build cache.
    """
    return own_sizes(deleted, staying_parts(views, deleted, borrowed_layers)) if deleted else []


def staying_parts(views: Views, deleted: Sequence[ImageState], borrowed_layers: Iterable[str]) -> set[Part]:
    """Return the layers and blobs that stay on the disk after a deletion. The arguments are those of `freed_sizes`."""
    deleted_ids = {state.image_id for state in deleted}
    others = (state for state in views.images if state.image_id not in deleted_ids)
    kept = filter(None, (record.held_image for record in views.kept))
    return stored_sizes(*others, *kept).keys() | layer_parts((*views.containers.layers, *borrowed_layers))
