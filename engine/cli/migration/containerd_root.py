"""Reads images and read-write layers from containerd's root, where new installations keep them since Docker 29.

Source: containerd core/metadata/buckets.go, core/snapshots/storage/bolt.go.
"""

import json
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates.values.image.manifest import match_config_keys
from engine.formats import bolt
from engine.lib.files import is_file
from engine.lib.gocompat import json_matching, regexp

_NAMESPACE = b"v1", b"moby"
_ATTESTATION = "vnd.docker.reference.type"


class _Descriptor(msgspec.Struct):
    digest: str
    annotations: dict[str, str] = {}


class _Manifest(msgspec.Struct):
    """The references in a manifest or an index."""

    manifests: tuple[_Descriptor, ...] = ()
    config: _Descriptor | None = None
    layers: tuple[_Descriptor, ...] = ()


def _manifest_in(blob: Path) -> dict[str, Any]:
    return dict(json_matching.fold(json_matching.parse(blob.read_bytes()), _Manifest))


class ContainerdRoot:
    """A read-only view of containerd's root. An image's id is the digest of its index or manifest.

    A root that does not exist has no images.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database = path / "io.containerd.metadata.v1.bolt/meta.db"

    def has_database(self) -> bool:
        return is_file(self._database)

    @cached_property
    def _metadata(self) -> bytes:
        return self._database.read_bytes()

    @cached_property
    def _targets(self) -> dict[str, dict[bytes, bytes]]:
        names = bolt.bucket(self._metadata, *_NAMESPACE, b"images") if self.has_database() else {}
        return {name.decode(): bolt.bucket(self._metadata, *_NAMESPACE, b"images", name, b"target") for name in names}

    def images(self) -> dict[str, list[str]]:
        """Return each image's tags and repository digests by its id. Each name implies a digest."""
        names_by_id: dict[str, list[str]] = {}
        for name, target in sorted(self._targets.items()):
            digest = target[b"digest"].decode()
            names = names_by_id.setdefault(digest, [])
            if not name.startswith("moby-dangling@"):
                names += [name] if "@" in name else [name, f"{name.rpartition(':')[0]}@{digest}"]
        return names_by_id

    def requested_digests(self) -> set[str]:
        """Return the names that were pulled by their digest. Only those have a record of their own."""
        return {name for name in self._targets if "@" in name and not name.startswith("moby-dangling@")}

    def parents(self) -> dict[str, str]:
        """Return the id of the parent of each image that a commit or the classic builder has made."""
        parents = {}
        for name, target in self._targets.items():
            labels = bolt.bucket(self._metadata, *_NAMESPACE, b"images", name.encode(), b"labels")
            if parent := labels.get(b"org.mobyproject.image.parent"):
                parents[target[b"digest"].decode()] = parent.decode()
        return parents

    def config(self, image_id: str) -> dict[str, Any]:
        """Return the configuration of one platform of an image that has all its layers."""
        if (blob := self.complete_config(image_id)) is None:
            raise ValueError("some of its layers are missing in containerd's store: pull it again in Ishmael")
        return match_config_keys(json_matching.parse(blob.read_bytes()))

    def complete_config(self, digest: str) -> Path | None:
        """Return the blob for `config`, if any. A pull may skip the blob of a layer that is unpacked already."""
        pending = [digest]
        while pending:
            if is_file(blob := self._blob(pending.pop(0))):
                document = _manifest_in(blob)
                entries = document.get("manifests") or ()
                pending += [
                    entry["digest"] for entry in entries if _ATTESTATION not in (entry.get("annotations") or ())
                ]
                parts = [
                    self._blob(descriptor["digest"])
                    for descriptor in (document.get("config"), *(document.get("layers") or ()))
                    if descriptor
                ]
                if parts and all(map(is_file, parts)):
                    return parts[0]
        return None

    def layout(self, image_id: str, tags: list[str]) -> Iterator[tuple[str, bytes | Path]]:
        """Yield the files of an OCI layout. Platforms that were never pulled are missing in it."""
        media_type = next(
            entry[b"mediatype"] for entry in self._targets.values() if entry[b"digest"].decode() == image_id
        )
        top = {"mediaType": media_type.decode(), "digest": image_id, "size": self._blob(image_id).stat().st_size}
        entries = [{**top, "annotations": {"io.containerd.image.name": tag}} for tag in tags] or [top]
        yield "oci-layout", b'{"imageLayoutVersion":"1.0.0"}'
        yield "index.json", json.dumps({"schemaVersion": 2, "manifests": entries}).encode()
        pending = [(image_id, True)]
        seen = set()
        while pending:
            digest, is_manifest = pending.pop()
            if digest not in seen and is_file(blob := self._blob(digest)):
                seen.add(digest)
                yield f"blobs/sha256/{blob.name}", blob
                document = _manifest_in(blob) if is_manifest else {}
                pending += [(entry["digest"], True) for entry in document.get("manifests") or ()]
                blobs = document.get("config"), *(document.get("layers") or ())
                pending += [(entry["digest"], False) for entry in blobs if entry]

    def image_with(self, manifest: str) -> str:
        """Return the id of an image whose index has this manifest, or "". Each build makes a new index."""
        for image_id in self.images():
            index = _manifest_in(blob) if is_file(blob := self._blob(image_id)) else {}
            if manifest in (image_id, *(entry["digest"] for entry in index.get("manifests") or ())):
                return image_id
        return ""

    def upper_dir(self, container_id: str) -> Path:
        """Return the upper directory of a container."""
        return next(self.layer_dirs(container_id))

    def layer_dirs(self, container_id: str) -> Iterator[Path]:
        """Yield the upper directory of a container, and then the lower ones."""
        snapshotter = self._path / "io.containerd.snapshotter.v1.overlayfs"
        database = (snapshotter / "metadata.db").read_bytes()
        key = bolt.bucket(self._metadata, *_NAMESPACE, b"snapshots", b"overlayfs", container_id.encode())[b"name"]
        while key:
            snapshot = bolt.bucket(database, b"v1", b"snapshots", key)
            number = sum((byte & 0x7F) << 7 * index for index, byte in enumerate(snapshot[b"id"]))  # a varint
            yield snapshotter / f"snapshots/{number}/fs"
            key = snapshot.get(b"parent", b"")

    def _blob(self, digest: str) -> Path:
        if not regexp.fullmatch("sha256:[0-9a-f]{64}", digest):  # an image chose it
            raise ValueError(f"unsupported digest {digest}")
        return self._path / "io.containerd.content.v1.content/blobs" / digest.replace(":", "/")
