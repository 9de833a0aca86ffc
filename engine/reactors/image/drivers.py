"""The drivers that work on images."""

from collections.abc import Callable

import msgspec

from engine.drivers.interfaces.dockerfiles import Dockerfiles
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.signatures import SignatureVerifier
from engine.drivers.interfaces.storage import BlobStore, ImageArchives, LayerStore, RootFilesystems


class ImageDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """The drivers that store, unpack, verify and transfer images.

    `dockerfiles` is a function that returns the Dockerfile driver, so that the driver is loaded only when needed.
    """

    blobs: BlobStore
    layers: LayerStore
    archives: ImageArchives
    rootfs: RootFilesystems
    registry: Registry
    signatures: SignatureVerifier
    dockerfiles: Callable[[], Dockerfiles]
