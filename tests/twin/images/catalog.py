"""The manifests and indexes that histories pull and load. They have a few tiny images in common."""

import io
import json
import tarfile
from collections.abc import Iterator
from typing import Any

from tests.support.images import (
    ARCHITECTURE,
    OTHER_ARCHITECTURE,
    OTHER_PLATFORM,
    PLATFORM,
    TestImage,
    add,
    compressed,
    digest,
    layer_of,
)

Descriptor = dict[str, Any]

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
HOST, OTHER, V6, V7 = PLATFORM, OTHER_PLATFORM, "linux/arm/v6", "linux/arm/v7"
PLATFORMS = (HOST, OTHER, V7, V6)
OLDER_VARIANTS = {"linux/arm64": (V7, V6), V7: (V6,)}
"""The platforms whose images also run on another, the best first."""
_SUBJECT = "vnd.docker.reference.digest"
LABEL = "image"
"""The label that has an image's name in the catalog. Each image also has that name in the file /image."""
LEGACY = "legacy"
"""An archive without manifests, as Docker wrote them before version 25. No registry has it."""
SPARE = "spare"
"""An image that no history draws, and no index lists."""

MANIFESTS = ("host-1", "host-1.zstd", "host-2", "host-3.docker", "other-1", "v6", "twice")
INDEXES = (
    "pair", "attested", "variants", "pair.zstd", "pair.next", "attested.again", "attested.host", "foreign",
    "list.docker", "two-compressions", "two-for-host", "with-artifact",
)  # fmt: skip
HOSTILE = (
    "false-platform", "false-variant", "forged-attestation", "missing-attestation", "damaged-attestation",
    "false-layer-size", "false-manifest-size", "unknown-layer-type", "ill-typed-entry",
)  # fmt: skip
"""What a stranger makes of the image `host-1`, and indexes that a registry serves with defects."""


def platform_object(platform: str) -> dict[str, str]:
    return dict(zip(("os", "architecture", "variant"), platform.split("/"), strict=False))


def children(document: dict[str, Any]) -> list[Descriptor]:
    """Return the entries of an index, or the configuration and the layers of a manifest."""
    return document["manifests"] if "manifests" in document else [document["config"], *document["layers"]]


def is_document(descriptor: Descriptor) -> bool:
    return descriptor["mediaType"] in (OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST)


class Catalog:
    """The content of one history.

    Args:
        salt: Goes into every blob, so that nothing that a daemon still has of an earlier history can matter.

    Attributes:
        blobs: What a registry or an archive has under a digest, also manifests and indexes.
        documents: The manifests and indexes by their names in the catalog.
        labels: The names in the catalog of documents and layers, by digest.
    """

    def __init__(self, salt: str) -> None:
        self.salt = salt
        self.blobs: dict[str, bytes] = {}
        self.documents: dict[str, Descriptor] = {}
        self.labels: dict[str, str] = {}
        self._add_manifests()
        self._add_indexes()
        self._add_hostile_documents()

    def _add_manifests(self) -> None:
        architectures = {"host-1": ARCHITECTURE, "host-2": ARCHITECTURE, "stranger-host": ARCHITECTURE}
        architectures |= dict.fromkeys(("other-1", "other-2", "stranger-other"), OTHER_ARCHITECTURE)
        for image, architecture in architectures.items():
            self._image(image, f"linux/{architecture}")
        self._image("host-1.zstd", HOST, "zstd")
        self._image("other-1.zstd", OTHER, "zstd")
        self._image("host-3.docker", HOST, oci=False)
        self._image("other-3.docker", OTHER, oci=False)
        self._image("twice", HOST, "gzip", "zstd")
        self._image("v6", "linux/arm")  # As with many real images, only an index states the variant.
        self._image("v7", V7)
        self._image(SPARE, HOST)
        self._image("windows", f"windows/{ARCHITECTURE}")

    def _add_indexes(self) -> None:
        entry = self._entry
        host, other = entry("host-1", HOST), entry("other-1", OTHER)
        self._index("pair", other, host)
        self._index("pair.zstd", entry("host-1.zstd", HOST), entry("other-1.zstd", OTHER))
        self._index("pair.next", entry("host-2", HOST), other)
        for name in ("attested", "attested.again"):
            self._index(name, host, other, self._attestation(name, "host-1"), self._attestation(name, "other-1"))
        self._index("attested.host", host, self._attestation("attested.host", "host-1"))
        self._index("variants", entry("host-2", HOST), entry("v6", V6), entry("v7", V7), entry("other-2", OTHER))
        self._index("foreign", other, entry("v7", V7))
        self._index("list.docker", entry("host-3.docker", HOST), entry("other-3.docker", OTHER), kind=DOCKER_LIST)
        self._index("two-compressions", host, other, entry("host-1.zstd", HOST))
        self._index("two-for-host", entry("host-2", HOST), host)
        empty = self._blob(b"{}", "application/vnd.oci.empty.v1+json")
        readme = self._blob(self.salt.encode(), "text/markdown")
        artifact = self._document("artifact", OCI_MANIFEST, artifactType="text/markdown", config=empty, layers=[readme])
        artifact = {**artifact, "artifactType": "text/markdown", "platform": platform_object("unknown/unknown")}
        self._index("with-artifact", other, artifact, entry("windows", f"windows/{ARCHITECTURE}"), host)

    def _add_hostile_documents(self) -> None:
        entry = self._entry
        host, stranger = entry("host-1", HOST), entry("stranger-other", OTHER)
        self._index("false-platform", entry("stranger-host", HOST), entry("host-1", OTHER))
        self._index("false-variant", entry("host-1", f"{HOST}/v9"), entry("stranger-host", HOST))
        self._index("forged-attestation", host, stranger, self._attestation("forged-attestation", "host-1"))
        missing = self._attestation("missing-attestation", "host-1")
        self._index("missing-attestation", host, missing)
        del self.blobs[missing["digest"]]
        damaged = self._attestation("damaged-attestation", "host-1")
        self._index("damaged-attestation", host, damaged)
        (statement,) = self.read(damaged)["layers"]
        self.blobs[statement["digest"]] = self.blobs[statement["digest"]].upper()
        self._index("false-manifest-size", {**host, "size": host["size"] + 1}, stranger)
        self._index("ill-typed-entry", host, {**stranger, "urls": 5})
        config, layer = children(self.read(host))
        for name, lie in (
            ("false-layer-size", {"size": layer["size"] + 1}),
            ("unknown-layer-type", {"mediaType": "application/octet-stream"}),
        ):
            self._document(name, OCI_MANIFEST, config=config, layers=[layer | lie])

    def _blob(self, content: bytes, media_type: str) -> Descriptor:
        self.blobs[digest(content)] = content
        return {"mediaType": media_type, "digest": digest(content), "size": len(content)}

    def _document(self, name: str, media_type: str, **fields: object) -> Descriptor:
        content = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        self.documents[name] = self._blob(content, media_type)
        self.labels[digest(content)] = name
        return self.documents[name]

    def _unpacked(self, image: str, platform: str, layer_count: int = 1) -> TestImage:
        layers = [layer_of({"image": image.encode(), "salt": self.salt.encode()})] * layer_count
        config = {
            **platform_object(platform),
            "created": "2020-01-01T00:00:00Z",
            "config": {"Cmd": ["/none"], "Labels": {LABEL: image}},
            "rootfs": {"type": "layers", "diff_ids": list(map(digest, layers))},
            "history": [{"created": "2020-01-01T00:00:00Z", "created_by": image}] * layer_count,
        }
        return TestImage(layers, json.dumps(config).encode())

    def _image(self, name: str, platform: str, *compressions: str, oci: bool = True) -> None:
        """Add a manifest with one layer for each compression. Its image has the name up to the first dot."""
        compressions = compressions or ("gzip",)
        image_name = name.partition(".")[0]
        image = self._unpacked(image_name, platform, len(compressions))
        layers = [self._blob(*compressed(image.layers[0], how, oci=oci)) for how in compressions]
        self.labels |= {layer["digest"]: f"{image_name} {how}" for layer, how in zip(layers, compressions, strict=True)}
        config = self._blob(image.config, OCI_CONFIG if oci else "application/vnd.docker.container.image.v1+json")
        self._document(name, OCI_MANIFEST if oci else DOCKER_MANIFEST, config=config, layers=layers)

    def _entry(self, manifest: str, platform: str) -> Descriptor:
        return {**self.documents[manifest], "platform": platform_object(platform)}

    def _index(self, name: str, *entries: Descriptor, kind: str = OCI_INDEX) -> None:
        self._document(name, kind, manifests=entries)

    def _attestation(self, index: str, manifest: str) -> Descriptor:
        """Add the provenance of a manifest as buildx writes it, and return its entry for an index."""
        subject, predicate_type = self.documents[manifest]["digest"], "https://slsa.dev/provenance/v0.2"
        statement = {
            "_type": "https://in-toto.io/Statement/v0.1",
            "predicateType": predicate_type,
            "subject": [{"name": "_", "digest": {"sha256": subject.removeprefix("sha256:")}}],
            "predicate": {"builder": {"id": index}},
        }
        layer = self._blob(json.dumps(statement).encode(), "application/vnd.in-toto+json")
        layer["annotations"] = {"in-toto.io/predicate-type": predicate_type}
        unknown = platform_object("unknown/unknown")
        settings = {**unknown, "config": {}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
        config = self._blob(json.dumps(settings).encode(), OCI_CONFIG)
        descriptor = self._document(f"{index}: attestation of {manifest}", OCI_MANIFEST, config=config, layers=[layer])
        annotations = {"vnd.docker.reference.type": "attestation-manifest", _SUBJECT: subject}
        return {**descriptor, "platform": unknown, "annotations": annotations}

    def read(self, descriptor: Descriptor) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self.blobs[descriptor["digest"]])
        return document

    def walk(self, descriptor: Descriptor) -> Iterator[Descriptor]:
        """Yield a descriptor and all below it, except for what is missing."""
        if descriptor["digest"] in self.blobs:
            yield descriptor
            for child in children(self.read(descriptor)) if is_document(descriptor) else ():
                yield from self.walk(child)

    def entries(self, document: str) -> list[Descriptor]:
        """Return the entries of an index; none for a manifest, or for a document that a daemon has written."""
        return self.read(self.documents[document]).get("manifests", []) if document in self.documents else []

    def lists(self, document: str, platform: str) -> bool:
        return any(entry["platform"] == platform_object(platform) for entry in self.entries(document))

    def manifests(self, document: str, platform: str | None = None) -> list[str]:
        """Return the manifests of a document: all of them, or the best for a platform and then its attestations."""
        entries = self.entries(document)
        if not entries:
            return [document]
        if platform is not None:
            runnable = map(platform_object, (platform, *OLDER_VARIANTS.get(platform, ())))
            best = [entry for wanted in runnable for entry in entries if entry["platform"] == wanted][:1]
            subjects = [entry["digest"] for entry in best]
            entries = best + [entry for entry in entries if entry.get("annotations", {}).get(_SUBJECT) in subjects]
        return [self.labels[entry["digest"]] for entry in entries]

    def archive(self, documents: dict[str, str]) -> bytes:
        """Return an archive for `docker load`.

        Args:
            documents: For each name that it brings, one of the catalog. LEGACY must be the only one.
        """
        if LEGACY in documents.values():
            return self._unpacked(LEGACY, HOST).docker_archive(*documents)
        entries = [
            {**self.documents[document], "annotations": {"io.containerd.image.name": name}}
            for name, document in documents.items()
        ]
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w") as tar:
            for blob in dict.fromkeys(descriptor["digest"] for entry in entries for descriptor in self.walk(entry)):
                add(tar, f"blobs/{blob.replace(':', '/')}", self.blobs[blob])
            add(tar, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
            add(tar, "index.json", json.dumps({"schemaVersion": 2, "manifests": entries}).encode())
        return out.getvalue()
