"""Images with another index for each platform, as authentik and GitLab's runner have published them."""

import json
from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import OCI_INDEX
from tests.support.images import OTHER_PLATFORM, PLATFORM, digest
from tests.support.parts.indexes import FOREIGN, FOREIGN_QUERY, NAME, NATIVE, both, listed
from tests.support.parts.transfers import pull
from tests.support.served_engine import MemoryRegistry, running_engine

pytestmark = pytest.mark.root


def push_outer_index(registry: MemoryRegistry, inner: dict[str, str]) -> str:
    """Make `latest` an index of indexes, which are given by platform and digest. Return its digest."""
    entries = [
        {
            "mediaType": OCI_INDEX,
            "digest": index,
            "size": len(registry.manifests[f"{NAME}:{index}"][1]),
            "platform": dict(zip(("os", "architecture"), platform.split("/"), strict=False)),
        }
        for platform, index in inner.items()
    ]
    body = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).encode()
    for key in ("latest", digest(body)):
        registry.manifests[f"{NAME}:{key}"] = (OCI_INDEX, body)
    return digest(body)


async def test_an_image_in_an_inner_index_is_pulled_used_and_removed(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    images = {PLATFORM: NATIVE, OTHER_PLATFORM: FOREIGN}
    inner = {platform: registry.push_index(NAME, "inner", {platform: image}) for platform, image in images.items()}
    top = push_outer_index(registry, inner)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        assert "up to date" in (await engine.lines("POST", pull("multi")))[-1]["status"]
        (row,) = await listed(engine, "manifests=1")
        assert (row["Id"], row["RepoTags"], row["RepoDigests"]) == (NATIVE.image_id, ["multi:latest"], [f"multi@{top}"])
        assert (await engine.ask("GET", f"/images/multi/json?platform={FOREIGN_QUERY}"))[1]["Id"] == FOREIGN.image_id
        assert (await engine.ask("DELETE", "/images/multi"))[0] == 200
        assert await listed(engine, "all=1") == []


async def test_indexes_that_are_nested_without_end_are_refused(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = registry.push_index(NAME, "inner", {PLATFORM: NATIVE})
    for _ in range(3):
        index = push_outer_index(registry, {PLATFORM: index})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        refusal = {"message": "image indexes are nested more than 3 levels deep"}
        assert await engine.ask("POST", pull("multi")) == (400, refusal)
