"""The event in which versions up to 0.5 have recorded an image's indexes.

An upcaster needs it. In image.py, it would make a change of that file invalidate the stored states of all aggregates.
"""

from typing import ClassVar

from engine.aggregates.decider import Event
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform


class ImageIndexed(Event, frozen=True, kw_only=True):
    """Only in logs up to version 0.5: an index lists the image.

    If `index` equals `manifest`, there is no index, and the event records an additional manifest of the image.

    Attributes:
        manifest: The image's manifest in that index.
        layers: The layer blobs that this manifest lists. If empty, the image has only the blobs with which it was first
            added.
        attestations: The manifest of the attestations, followed by the blobs in it.
        platform: The image's platform with the variant that this index states, if that differs from its own.
        better_platforms: The platforms that can run this image, but for which the index has a better match. For an
            arm/v7 image, that may be arm64.
        other_entries: The other manifests of a loaded index, each followed by its blobs.
    """

    NAME: ClassVar[str] = "image.indexed"
    index: Descriptor
    manifest: Descriptor
    layers: tuple[Descriptor, ...] = ()
    attestations: tuple[Descriptor, ...] = ()
    platform: Platform | None = None
    better_platforms: tuple[Platform, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()
