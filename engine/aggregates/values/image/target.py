"""What the name of an image refers to: an index, a manifest, or the configuration of an image that has no manifest.

All references point down, by digest: from a name to an index, from an index to manifests, and from a manifest to a
configuration and layers. Source of the idea: containerd core/images/image.go.
"""

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform


class Target(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What an image name such as `alpine:3.20` points to.

    If it points to an index with several images, the other fields determine which image the name selects.

    Attributes:
        digest: The digest of an index, a manifest or a configuration.
        image_id: The image for which the name was created. It is preferred among images that fit the host equally well.
        is_pinned: If no platform is requested, choose `image_id`, even if the index has a local image that fits the
            host better.
        without: The images that `docker rmi --platform` has removed from the index, as far as this name is concerned.
            They may still be in the image store.
        platform: If `digest` is a manifest, the platform that an index would state for it. It is set when `docker undo`
            restores a name whose index is gone, and for names from version 0.5.
        is_requested: The name is a repository digest that a client has pulled as such, and not one that came with a
            tag. Like a tag, it keeps its image from being dangling.
    """

    digest: Digest
    image_id: ImageID
    is_pinned: bool = False
    without: tuple[ImageID, ...] = ()
    platform: Platform | None = None
    is_requested: bool = False


def image_alone(image_id: ImageID) -> Target:
    """Return the `Target` for an image that has no manifest. A push or a save generates a manifest for it."""
    return Target(digest=Digest(image_id), image_id=image_id)


class StoredManifest(msgspec.Struct, frozen=True, kw_only=True):
    """A manifest that is in the blob store with all its blobs. It describes an image, attestations or an artifact."""

    descriptor: Descriptor
    config: Descriptor
    layers: tuple[Descriptor, ...]

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        """The descriptors of the manifest itself, of its configuration and of its layers."""
        return (self.descriptor, self.config, *self.layers)


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An entry of an index. The manifest that it refers to may be missing from the local store.

    Attributes:
        platform: The platform that the index states, if any.
        subject: If the entry is an attestation such as an SBOM, the digest of the manifest that it describes, or "" if
            it names no valid one. Otherwise None.
    """

    digest: Digest
    platform: Platform | None = None
    subject: Digest | None = None


class StoredIndex(msgspec.Struct, frozen=True, kw_only=True):
    """An image index (manifest list) that is in the engine's blob store, with its entries."""

    descriptor: Descriptor
    entries: tuple[Entry, ...]

    def with_entries_of(self, other: StoredIndex) -> StoredIndex:
        """Return this record of an image index, extended by the entries that only `other` has.

        Two records of the same index can differ. For example, version 0.5 recorded only the entries of local images.
        """
        known = set(self.entries)
        return replace(self, entries=(*self.entries, *(entry for entry in other.entries if entry not in known)))


class Documents(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A collection of stored indexes and manifests. "Document" is the common term for both."""

    indexes: tuple[StoredIndex, ...] = ()
    manifests: tuple[StoredManifest, ...] = ()

    @property
    def digests(self) -> tuple[Digest, ...]:
        """The digests of the indexes, followed by those of the manifests."""
        return (*(index.descriptor.digest for index in self.indexes), *(m.descriptor.digest for m in self.manifests))

    @property
    def blobs(self) -> frozenset[Digest]:
        """The digests of all these indexes and manifests, and of the manifests' configurations and layers."""
        return frozenset(self.digests).union(blob.digest for manifest in self.manifests for blob in manifest.blobs)


NO_DOCUMENTS = Documents()
