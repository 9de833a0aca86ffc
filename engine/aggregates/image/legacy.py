"""Reads the names, manifests and indexes that versions up to 0.5 have recorded in the stream of an image.

They are converted to the value types of name.py and manifest.py. Only an upcaster and projections/legacy_images.py use
this module.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import Documents, Entry, StoredIndex, StoredManifest, Target

_DEFAULT_VARIANTS = {"amd64": "v1", "arm": "v7", "arm64": "v8"}


class LegacyRecords(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The names, manifests and indexes of one image, as folded from the events of versions up to 0.5.

    Attributes:
        names: The target of each name of the image. The image's id is a key too, if the image arrived with a manifest.
        documents: The manifests and indexes that were recorded together, by the digest of the top index or manifest.
        platforms: The image's platform by the digest of an additional manifest, if it differs from the platform with
            which the image was first added.
    """

    names: Mapping[str, Target] = {}
    documents: Mapping[Digest, Documents] = {}
    platforms: Mapping[Digest, Platform] = {}

    @classmethod
    def first(cls, manifest: Descriptor | None, config: Descriptor, layers: Iterable[Descriptor]) -> LegacyRecords:
        """Return the records of a newly added image, in which the image's id refers to `manifest`.

        The records are empty if `manifest` is None.
        """
        if manifest is None:
            return cls()
        image_id = ImageID(config.digest)
        documents = Documents(manifests=(StoredManifest(descriptor=manifest, config=config, layers=tuple(layers)),))
        records = cls(documents={manifest.digest: documents})
        return records.with_name(image_id, image_id, manifest.digest)

    def with_name(self, image_id: ImageID, name: str, digest: str) -> LegacyRecords:
        """Return the records with a name added, which refers to the manifest or index with this digest.

        If no such document is recorded, the name refers to the same digest as the image's id. The name is pinned to
        this image, because old versions ran this image for the name even if the index had a better match for the host.
        """
        target_digest = Digest(digest) if digest in self.documents else self._digest_of_id(image_id)
        platform = self.platforms.get(Digest(digest))
        target = Target(digest=target_digest, image_id=image_id, is_pinned=True, platform=platform)
        return replace(self, names={**self.names, name: target})

    def without_name(self, name: str) -> LegacyRecords:
        if name not in self.names:
            return self
        return replace(self, names={other: target for other, target in self.names.items() if other != name})

    def with_index(
        self, event: ImageIndexed, config: Descriptor, layer_count: int, platform: Platform
    ) -> LegacyRecords:
        """Return the records with the index or the additional manifest that an `ImageIndexed` event describes.

        `config`, `layer_count` and `platform` describe the image that the event belongs to.
        """
        image_id = ImageID(config.digest)
        digest = event.index.digest
        has_blobs = len(event.layers) == layer_count
        own = (StoredManifest(descriptor=event.manifest, config=config, layers=event.layers),) if has_blobs else ()
        attestations = [_manifest(event.attestations)] if event.attestations else []
        others = [_manifest(blobs) for blobs in event.other_entries]
        stated = _with_variant(event.platform) if event.platform else None
        manifest_digest = event.manifest.digest if has_blobs else self._digest_of_id(image_id)
        entries = (
            Entry(digest=manifest_digest, platform=stated or platform),
            *(Entry(digest=Digest(""), platform=better) for better in event.better_platforms),
            *(Entry(digest=other.descriptor.digest, subject=event.manifest.digest) for other in attestations),
            *(Entry(digest=other.descriptor.digest) for other in others),
        )
        indexes = () if digest == event.manifest.digest else (StoredIndex(descriptor=event.index, entries=entries),)
        documents = Documents(indexes=indexes, manifests=(*own, *attestations, *others))
        records = self
        if documents.digests:
            records = replace(records, documents={**self.documents, digest: documents})
        if stated and not indexes:
            records = replace(records, platforms={**self.platforms, digest: stated})
        for name in self.names:
            if name.endswith(f"@{digest}"):
                records = records.with_name(image_id, name, digest)
        return records

    def all_documents(self) -> Documents:
        return Documents(
            indexes=tuple(index for documents in self.documents.values() for index in documents.indexes),
            manifests=tuple(manifest for documents in self.documents.values() for manifest in documents.manifests),
        )

    def _digest_of_id(self, image_id: ImageID) -> Digest:
        return self.names[image_id].digest if image_id in self.names else Digest(image_id)


def _with_variant(platform: Platform) -> Platform:
    """Spell out a default variant, so that it counts instead of the one in the image's own platform.

    Version 0.5 has taken that from the first index of the image, and not from its configuration.
    """
    return replace(platform, variant=platform.variant or _DEFAULT_VARIANTS.get(platform.architecture, ""))


def _manifest(blobs: tuple[Descriptor, ...]) -> StoredManifest:
    descriptor, config, *layers = blobs
    return StoredManifest(descriptor=descriptor, config=config, layers=tuple(layers))
