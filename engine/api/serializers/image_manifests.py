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


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """A local image, and the containers that use it. identity: that field, if it is wanted and known."""

    state: ImageState
    containers: tuple[str, ...] = ()
    identity: Mapping[str, Any] = {}


def of_entry(entry: Mapping[str, Any], parts: Mapping[Digest, Part], index: Digest) -> dict[str, Any]:
    """Return one entry of an index. entry: as in the index. parts: its local images, by their manifests."""
    shown = {key: entry[key] for key in _DESCRIPTOR_KEYS if key in entry}
    annotations = entry.get("annotations") or {}
    if ATTESTATION in annotations:
        kept = (part.state.indexes[index].attestations for part in parts.values())
        blobs = next((blobs for blobs in kept if blobs and blobs[0].digest == entry["digest"]), ())
        content = sum(blob.size for blob in blobs)
        shape = _summary(shown, "attestation", content=content, unpacked=0, available=bool(blobs))
        return shape | {"AttestationData": {"For": annotations.get(ATTESTATION_OF, "")}}
    if part := parts.get(entry["digest"]):
        return _image(shown, msgspec.structs.replace(part, state=part.state.as_in(index)))
    if entry.get("mediaType") not in MANIFESTS:
        return _summary(shown, "unknown", content=0, unpacked=0, available=False)
    shape = _summary(shown, "image", content=0, unpacked=0, available=False)
    platform = entry.get("platform") or {"architecture": "", "os": ""}
    return shape | {"ImageData": {"Platform": platform, "Containers": [], "Size": {"Unpacked": 0}}}


def of_image(part: Part) -> dict[str, Any]:
    """Return the only manifest of an image that does not belong to an index."""
    assert part.state.manifest is not None, "the caller looks"
    return _image(descriptor(part.state.manifest), part)


def manifest_descriptor(images: Images, image_id: str, name: str) -> dict[str, Any] | None:
    """Return the descriptor of one image's manifest, with its platform; None if it has no manifest or is gone.

    Args:
        name: The user's reference, which chooses among the indexes that contain the image.
    """
    state = images.get(image_id)
    if state is None:
        return None
    index = images.index_of(state, name)
    manifest = state.indexes[index].manifest if index else state.manifest
    if manifest is None or state.platform is None:
        return None
    platform = {key: value for key, value in msgspec.structs.asdict(state.platform).items() if value}
    return descriptor(manifest) | {"platform": platform}


def _image(shown: Mapping[str, Any], part: Part) -> dict[str, Any]:
    state = part.state
    blobs = {blob.digest: blob.size for blob in (state.config, *(layer.blob for layer in state.layers)) if blob}
    content = int(shown["size"]) + sum(blobs.values())
    platform = shown.get("platform") or msgspec.to_builtins(state.platform)
    # An image that came with another manifest has other blobs than this one lists.
    available = state.manifest is not None and state.manifest.digest == shown["digest"]
    shape = _summary(shown, "image", content=content, unpacked=state.size, available=available)
    data = {"Platform": platform, "Containers": list(part.containers), "Size": {"Unpacked": state.size}}
    return shape | {"ImageData": {**data, **part.identity}}


def _summary(shown: Mapping[str, Any], kind: str, *, content: int, unpacked: int, available: bool) -> dict[str, Any]:
    return {
        "ID": shown["digest"],
        "Descriptor": dict(shown),
        "Available": available,
        "Size": {"Content": content, "Total": content + unpacked},
        "Kind": kind,
    }
