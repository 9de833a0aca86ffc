"""The manifests of an image, for `GET /images/json?manifests=1` and inspect. Pure.

Source: Engine API `ImageManifestSummary`; moby daemon/containerd/image_list.go (multiPlatformSummary).
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import MANIFESTS
from engine.aggregates.values.image.manifest import ATTESTATION, ATTESTATION_OF, descriptor
from engine.aggregates.values.image.target import StoredManifest
from engine.projections.images import Resolved

_DESCRIPTOR_KEYS = ("mediaType", "digest", "size", "urls", "annotations", "data", "platform", "artifactType")


class LocalImage(msgspec.Struct, frozen=True, kw_only=True):
    """A local image, and the containers that use it.

    Attributes:
        identity: The field `Identity`, if it is requested and known.
    """

    resolved: Resolved
    containers: tuple[str, ...] = ()
    identity: Mapping[str, Any] = {}


def of_entry(
    entry: Mapping[str, Any], local_images: Mapping[Digest, LocalImage], attachments: Mapping[Digest, StoredManifest]
) -> dict[str, Any]:
    """Return the summary of one entry of an index.

    Args:
        entry: The entry as it stands in the index.
        local_images: The index's images that are here, by the digests of their manifests.
        attachments: Its other manifests that are here, by their digests.
    """
    manifest = {key: entry[key] for key in _DESCRIPTOR_KEYS if key in entry}
    annotations = entry.get("annotations") or {}
    blobs = attachments[entry["digest"]].blobs if entry["digest"] in attachments else ()
    content = sum(blob.size for blob in blobs)
    if ATTESTATION in annotations:
        document = _summary(manifest, "attestation", content=content, unpacked=0, available=bool(blobs))
        return document | {"AttestationData": {"For": annotations.get(ATTESTATION_OF, "")}}
    if (image := local_images.get(entry["digest"])) and image.resolved.manifest is not None:
        return _image(manifest, image)
    if entry.get("mediaType") not in MANIFESTS:
        return _summary(manifest, "unknown", content=0, unpacked=0, available=False)
    document = _summary(manifest, "image", content=content, unpacked=0, available=bool(blobs))
    platform = entry.get("platform") or {"architecture": "", "os": ""}
    return document | {"ImageData": {"Platform": platform, "Containers": [], "Size": {"Unpacked": 0}}}


def of_image(image: LocalImage) -> list[dict[str, Any]]:
    """Return the summaries of a target that is not an index: that of its manifest, if it has one."""
    manifest = image.resolved.manifest
    return [] if manifest is None else [_image(descriptor(manifest.descriptor), image)]


def manifest_descriptor(resolved: Resolved) -> dict[str, Any] | None:
    """Return the descriptor of an image's manifest, with its platform; None if it has no manifest."""
    if resolved.manifest is None:
        return None
    return descriptor(resolved.manifest.descriptor) | {"platform": msgspec.to_builtins(resolved.platform)}


def _image(manifest: Mapping[str, Any], image: LocalImage) -> dict[str, Any]:
    resolved = image.resolved
    assert resolved.manifest is not None, "an entry of an index has one, and `of_image` checks"
    content = sum({blob.digest: blob.size for blob in resolved.manifest.blobs}.values())
    platform = manifest.get("platform") or msgspec.to_builtins(resolved.platform)
    unpacked = resolved.image.size
    document = _summary(manifest, "image", content=content, unpacked=unpacked, available=True)
    data = {"Platform": platform, "Containers": list(image.containers), "Size": {"Unpacked": unpacked}}
    return document | {"ImageData": {**data, **image.identity}}


def _summary(manifest: Mapping[str, Any], kind: str, *, content: int, unpacked: int, available: bool) -> dict[str, Any]:
    return {
        "ID": manifest["digest"],
        "Descriptor": dict(manifest),
        "Available": available,
        "Size": {"Content": content, "Total": content + unpacked},
        "Kind": kind,
    }
