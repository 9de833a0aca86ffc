"""The OCI content descriptor, and the media types that this engine reads.

Docker and OCI have different media types for the same formats; the sets below group them.
"""

import hashlib

import msgspec

from engine.aggregates.values.ids import Digest

DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_MANIFEST_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_CONFIG = "application/vnd.docker.container.image.v1+json"
DOCKER_LAYER = "application/vnd.docker.image.rootfs.diff.tar"
DOCKER_LAYER_GZIP = "application/vnd.docker.image.rootfs.diff.tar.gzip"
DOCKER_LAYER_ZSTD = "application/vnd.docker.image.rootfs.diff.tar.zstd"
DOCKER_SCHEMA1 = "application/vnd.docker.distribution.manifest.v1+json"
DOCKER_SCHEMA1_SIGNED = "application/vnd.docker.distribution.manifest.v1+prettyjws"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar"
OCI_LAYER_GZIP = "application/vnd.oci.image.layer.v1.tar+gzip"
OCI_LAYER_ZSTD = "application/vnd.oci.image.layer.v1.tar+zstd"

MANIFESTS = frozenset({DOCKER_MANIFEST, OCI_MANIFEST})
INDEXES = frozenset({DOCKER_MANIFEST_LIST, OCI_INDEX})
SCHEMA1 = frozenset({DOCKER_SCHEMA1, DOCKER_SCHEMA1_SIGNED})
DOCKER_LAYERS = {"uncompressed": DOCKER_LAYER, "gzip": DOCKER_LAYER_GZIP, "zstd": DOCKER_LAYER_ZSTD}


class Descriptor(msgspec.Struct, frozen=True, kw_only=True):
    """The OCI content descriptor of a blob. The size is in bytes."""

    media_type: str
    digest: Digest
    size: int


def descriptor_of(body: bytes, media_type: str) -> Descriptor:
    """Return the descriptor of a blob with this content."""
    digest = Digest("sha256:" + hashlib.sha256(body).hexdigest())
    return Descriptor(media_type=media_type, digest=digest, size=len(body))


class Codec(msgspec.Struct, frozen=True, kw_only=True):
    """How layers are compressed.

    Attributes:
        name: `gzip`, `zstd` or `uncompressed`.
        level: The compression level; None for the default, which favours speed.
        is_forced: Also convert layers that are compressed in another way.
    """

    name: str = "gzip"
    level: int | None = None
    is_forced: bool = False


GZIP = Codec()


def codec_of(layer: Descriptor) -> str:
    """Return how a layer is compressed, judging by its media type: `gzip`, `zstd` or `uncompressed`."""
    return next((name for name in ("gzip", "zstd") if layer.media_type.endswith(name)), "uncompressed")
