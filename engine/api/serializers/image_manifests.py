"""The manifests of an image, for `GET /images/json?manifests=1` and inspect. Pure.

Source: Engine API `ImageManifestSummary`; moby daemon/containerd/image_list.go (multiPlatformSummary).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import MANIFESTS
from engine.aggregates.values.image.manifest import ATTESTATION, ATTESTATION_OF, descriptor
from engine.projections.images import Images

_DESCRIPTOR_KEYS = ("mediaType", "digest", "size", "urls", "annotations", "data", "platform", "artifactType")


class LocalImage(msgspec.Struct, frozen=True, kw_only=True):
    """A local image, and the containers that use it.

    Attributes:
        identity: The field `Identity`, if it is requested and known.
    """

    state: ImageState
    containers: tuple[str, ...] = ()
    identity: Mapping[str, Any] = {}


def of_entry(entry: Mapping[str, Any], local_images: Mapping[Digest, LocalImage], index: Digest) -> dict[str, Any]:
    """Return the summary of one entry of an index.

    Args:
        entry: The entry as it stands in the index.
        local_images: The index's images that are here, by the digests of their manifests.
        index: The digest of the index.
    """
    manifest = {key: entry[key] for key in _DESCRIPTOR_KEYS if key in entry}
    annotations = entry.get("annotations") or {}
    if ATTESTATION in annotations:
        attestations = (blobs for image in local_images.values() for blobs in image.state.indexes[index].attachments)
        blobs = next((blobs for blobs in attestations if blobs[0].digest == entry["digest"]), ())
        content = sum(blob.size for blob in blobs)
        document = _summary(manifest, "attestation", content=content, unpacked=0, available=bool(blobs))
        return document | {"AttestationData": {"For": annotations.get(ATTESTATION_OF, "")}}
    if image := local_images.get(entry["digest"]):
        return _image(manifest, msgspec.structs.replace(image, state=image.state.as_in(index)))
    if entry.get("mediaType") not in MANIFESTS:
        return _summary(manifest, "unknown", content=0, unpacked=0, available=False)
    document = _summary(manifest, "image", content=0, unpacked=0, available=False)
    platform = entry.get("platform") or {"architecture": "", "os": ""}
    return document | {"ImageData": {"Platform": platform, "Containers": [], "Size": {"Unpacked": 0}}}


def of_image(image: LocalImage) -> dict[str, Any]:
    """Return the only manifest of an image that does not belong to an index."""
    assert image.state.manifest is not None, "the caller checks"
    return _image(descriptor(image.state.manifest), image)


def manifest_descriptor(images: Images, image_id: str, name: str) -> dict[str, Any] | None:
    """Return the descriptor of one image's manifest, with its platform; None if it has no manifest or is removed.

    The name, as the user wrote it, chooses among the indexes that contain the image.
    """
    state = images.get(image_id)
    if state is None:
        return None
    index = images.index_of(state, name)
    state = state.with_platform_in(index)
    manifest = state.indexes[index].manifest if index else state.manifest
    if manifest is None or state.platform is None:
        return None
    platform = {key: value for key, value in msgspec.structs.asdict(state.platform).items() if value}
    return descriptor(manifest) | {"platform": platform}


def _image(manifest: Mapping[str, Any], image: LocalImage) -> dict[str, Any]:
    state = image.state
    blobs = {blob.digest: blob.size for blob in (state.config, *(layer.blob for layer in state.layers)) if blob}
    content = int(manifest["size"]) + sum(blobs.values())
    platform = manifest.get("platform") or msgspec.to_builtins(state.platform)
    # An image that came with another manifest has other blobs than this one lists.
    available = state.manifest is not None and state.manifest.digest == manifest["digest"]
    document = _summary(manifest, "image", content=content, unpacked=state.size, available=available)
    data = {"Platform": platform, "Containers": list(image.containers), "Size": {"Unpacked": state.size}}
    return document | {"ImageData": {**data, **image.identity}}


def _summary(manifest: Mapping[str, Any], kind: str, *, content: int, unpacked: int, available: bool) -> dict[str, Any]:
    return {
        "ID": manifest["digest"],
        "Descriptor": dict(manifest),
        "Available": available,
        "Size": {"Content": content, "Total": content + unpacked},
        "Kind": kind,
    }
