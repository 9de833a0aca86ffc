"""The index `multi`, which has an image for the host and one for another platform."""

import json
import urllib.parse
from typing import Any

from engine.aggregates.values.image.descriptor import OCI_INDEX
from tests.support.images import OTHER_ARCHITECTURE, OTHER_PLATFORM, PLATFORM, TestImage, digest, image_of
from tests.support.parts.transfers import BASE, TOP, pull
from tests.support.served_engine import MemoryRegistry, TestEngine


def on(architecture: str, *layers: bytes) -> TestImage:
    """Return an image for another architecture."""
    image = image_of(*layers, oci=True)
    image.config = json.dumps(json.loads(image.config) | {"architecture": architecture}).encode()
    image.blobs = {}
    return image.build()


NATIVE, FOREIGN = image_of(BASE, TOP, oci=True), on(OTHER_ARCHITECTURE, TOP)
FOREIGN_QUERY = urllib.parse.quote(json.dumps({"os": "linux", "architecture": OTHER_ARCHITECTURE}))
NAME = "docker.io/library/multi"


def multi(registry: MemoryRegistry, tag: str = "latest", **more: TestImage) -> str:
    images = {PLATFORM: NATIVE, OTHER_PLATFORM: FOREIGN}
    return registry.push_index(NAME, tag, {**images, **{f"linux/{name}": image for name, image in more.items()}})


def attestation_of(image: TestImage) -> TestImage:
    return image_of(json.dumps({"subject": image.image_id}).encode(), compress="", oci=True)


def attestation_entry(image: TestImage) -> dict[str, Any]:
    """Return the entry with which an index lists the attestation of an image."""
    attestation = attestation_of(image)
    return {
        "mediaType": attestation.media_type,
        "digest": digest(attestation.manifest),
        "size": len(attestation.manifest),
        "platform": {"os": "unknown", "architecture": "unknown"},
        "annotations": {
            "vnd.docker.reference.type": "attestation-manifest",
            "vnd.docker.reference.digest": digest(image.manifest),
        },
    }


ATTESTATIONS = {image.image_id: attestation_of(image) for image in (NATIVE, FOREIGN)}


def attested_index(registry: MemoryRegistry) -> str:
    """Publish `multi` as buildx does, with an attestation for each platform. Return the digest of the index."""
    index = json.loads(registry.manifests[f"{NAME}:{multi(registry)}"][1])
    for image in (NATIVE, FOREIGN):
        registry.push(NAME, "attestation", ATTESTATIONS[image.image_id])
        index["manifests"].append(attestation_entry(image))
    body = json.dumps(index).encode()
    for key in ("latest", digest(body)):
        registry.manifests[f"{NAME}:{key}"] = (OCI_INDEX, body)
    return digest(body)


async def listed(engine: TestEngine, query: str = "") -> list[Any]:
    _, listed = await engine.ask("GET", f"/images/json?{query}")
    return list(listed)


async def both(engine: TestEngine) -> None:
    for query in ({}, {"platform": OTHER_PLATFORM}):
        lines = await engine.lines("POST", pull("multi", **query))
        assert "Downloaded newer image" in lines[-1]["status"]
