"""Names refer to targets: what a pull brings for an index, and what a removal leaves to other names."""

import json
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote

import pytest

from engine.aggregates.image.image import RecordParent
from engine.aggregates.values.ids import ImageID
from engine.api.serializers.container_filters import image_name
from engine.config.daemon import DaemonConfig
from engine.reactors.image import attestations
from tests.support.images import OTHER_ARCHITECTURE, OTHER_PLATFORM, PLATFORM, digest, image_of, layer_of
from tests.support.parts.image_api import container
from tests.support.parts.indexes import (
    ATTESTATIONS,
    FOREIGN,
    FOREIGN_QUERY,
    NAME,
    NATIVE,
    attested_index,
    both,
    listed,
    multi,
    on,
)
from tests.support.parts.transfers import REPOSITORY, TOP, pull, push
from tests.support.served_engine import CAUSE, MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root

NATIVE_ATTESTATION = ATTESTATIONS[NATIVE.image_id]
STATEMENT = json.loads(NATIVE_ATTESTATION.manifest)["layers"][0]["digest"]


async def available(engine: TestEngine, name: str = "multi") -> list[bool]:
    _, inspected = await engine.ask("GET", f"/images/{name}/json?manifests=1")
    return [manifest["Available"] for manifest in inspected["Manifests"]]


async def is_empty(engine: TestEngine) -> bool:
    inventory = await engine.storage.layers.inventory()
    return not (inventory.blobs or inventory.layers or any(map(len, engine.store.views.images.parts.values())))


async def test_an_index_with_attestations_is_pushed_whole_after_all_platforms_were_pulled(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = attested_index(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi"))
        assert await available(engine) == [True, False, True, False]
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index
        for image in (NATIVE, FOREIGN, *ATTESTATIONS.values()):
            assert f"{REPOSITORY}:{digest(image.manifest)}" in registry.manifests
            assert registry.holdings[REPOSITORY] >= image.blobs.keys()
        for name in ("multi", REPOSITORY):
            await engine.ask("DELETE", f"/images/{name}")
        assert await is_empty(engine)


@pytest.mark.parametrize("fault", ["none", "missing", "damaged", "too large"])
async def test_a_bad_attestation_is_left_out_and_a_second_pull_downloads_nothing(
    tmp_path: Path, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = MemoryRegistry()
    attested_index(registry)
    if fault == "missing":
        del registry.manifests[f"{NAME}:{digest(NATIVE_ATTESTATION.manifest)}"]
    elif fault == "damaged":
        registry.blobs[STATEMENT] = registry.blobs[STATEMENT].upper()
    elif fault == "too large":
        monkeypatch.setattr(attestations, "BYTES_MAX", 100)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        statuses = [line["status"] for line in await engine.lines("POST", pull("multi"))]
        assert "Downloaded newer image" in statuses[-1]
        assert any("is left out" in status for status in statuses) == (fault != "none")
        assert await available(engine) == [True, False, fault == "none", False]
        with patch.object(registry, "manifest") as manifest, patch.object(registry, "blob") as blob:
            assert "up to date" in (await engine.lines("POST", pull("multi")))[-1]["status"]
        assert not (manifest.called or blob.called)
        await engine.ask("DELETE", "/images/multi")
        await engine.ask("POST", "/images/prune")
        assert await is_empty(engine)


async def test_an_image_gets_its_attestations_in_a_later_pull(tmp_path: Path) -> None:
    """The classic store pulls none, like version 0.5."""
    registry = MemoryRegistry()
    attested_index(registry)
    classic = DaemonConfig(data_root=str(tmp_path), features={"containerd-snapshotter": False})
    async with running_engine(tmp_path, registry_port=registry, config=classic) as engine:
        await engine.lines("POST", pull("multi"))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert await available(engine) == [True, False, False, False]
        assert "up to date" in (await engine.lines("POST", pull("multi")))[-1]["status"]
        assert await available(engine) == [True, False, True, False]


async def test_the_id_of_another_platform_is_removed_only_by_force_and_with_its_names(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", "/images/multi/tag?repo=second")
        status, refusal = await engine.ask("DELETE", f"/images/{FOREIGN.image_id}")
        assert (status, f"--platform {OTHER_PLATFORM} multi:latest" in refusal["message"]) == (409, True)
        assert await available(engine) == [True, True]
        _, records = await engine.ask("DELETE", f"/images/{FOREIGN.image_id}?force=1")
        assert {"multi:latest", "second:latest"} <= {record.get("Untagged") for record in records}
        assert await is_empty(engine)


async def test_a_platform_that_is_removed_from_one_name_stays_with_the_others(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await engine.ask("DELETE", f"/images/multi?force=1&platforms={FOREIGN_QUERY}"))[0] == 200
        assert (await available(engine), await available(engine, REPOSITORY)) == ([True, False], [True, True])
        assert (await push(engine))[-1]["aux"]["Digest"] == index
        _, records = await engine.ask("DELETE", f"/images/{REPOSITORY}")
        assert {"Deleted": FOREIGN.image_id} in records
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        assert await available(engine) == [True, True]


async def test_an_image_that_has_lost_its_last_name_pushes_the_same_digest(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    registry.push("docker.io/library/other", "latest", image_of(oci=True))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.lines("POST", pull("other"))
        await engine.ask("DELETE", f"/images/multi@{index}")
        await engine.ask("POST", "/images/other/tag?repo=multi")
        assert {NATIVE.image_id, FOREIGN.image_id} < {row["Id"] for row in await listed(engine)}
        await engine.ask("POST", f"/images/{FOREIGN.image_id}/tag?repo={REPOSITORY}")
        assert (await engine.ask("GET", f"/images/{REPOSITORY}/json"))[1]["Id"] == FOREIGN.image_id
        assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_the_digest_of_an_index_stands_for_names_that_mean_different_platforms(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = registry.push_index(NAME, "latest", {OTHER_PLATFORM: FOREIGN, "linux/s390x": on("s390x", TOP)})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        await engine.ask("POST", "/images/multi/tag?repo=second")
        await engine.lines("POST", pull("multi", platform="linux/s390x"))
        assert (await engine.ask("DELETE", f"/images/{index}"))[0] == 409
        assert (await engine.ask("DELETE", f"/images/{index}?force=1"))[0] == 200
        assert await is_empty(engine)


async def remove_hosts_platform(engine: TestEngine, name: str) -> None:
    host = quote(json.dumps(dict(zip(("os", "architecture"), PLATFORM.split("/"), strict=True))))
    assert (await engine.ask("DELETE", f"/images/{name}?force=1&platforms={host}"))[0] == 200


async def test_an_index_is_removed_by_its_digest_after_its_names_have_lost_the_hosts_platform(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    registry.push("docker.io/library/other", "latest", NATIVE)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.lines("POST", pull("other"))
        await remove_hosts_platform(engine, "multi")
        assert (await engine.ask("DELETE", f"/images/{index}"))[0] == 200
        assert [row["RepoTags"] for row in await listed(engine)] == [["other:latest"]]


async def test_the_digest_of_an_index_removes_also_a_name_that_lacks_the_hosts_platform(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", "/images/multi/tag?repo=second")
        await remove_hosts_platform(engine, "second")
        assert (await engine.ask("DELETE", f"/images/{index}"))[0] == 409
        assert (await engine.ask("DELETE", f"/images/{index}?force=1"))[0] == 200
        assert await is_empty(engine)


async def test_the_newest_digest_of_an_image_comes_first_and_a_prune_frees_the_indexes_without_a_name(
    tmp_path: Path,
) -> None:
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for version in range(4):
            foreign = on(OTHER_ARCHITECTURE, layer_of({"version": bytes([version])}))
            index = registry.push_index(NAME, "latest", {PLATFORM: NATIVE, OTHER_PLATFORM: foreign})
            for platform in (PLATFORM, OTHER_PLATFORM):
                await engine.lines("POST", pull("multi", platform=platform))
            assert (await engine.ask("GET", "/images/multi/json"))[1]["RepoDigests"][0] == f"multi@{index}"
        await engine.ask("POST", "/images/prune")
        _, *earlier = (await engine.ask("GET", "/images/multi/json"))[1]["RepoDigests"]
        assert len(earlier) == 3, "a user may have pulled them by their digests"
        for name in earlier:
            await engine.ask("DELETE", f"/images/{name}")
        await engine.ask("POST", "/images/prune")
        needed = {index, *(digest(image.manifest) for image in (NATIVE, foreign)), *NATIVE.blobs, *foreign.blobs}
        assert set((await engine.storage.layers.inventory()).blobs) == needed


async def test_one_prune_removes_a_name_with_the_child_of_its_other_platform(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    child = on(OTHER_ARCHITECTURE, layer_of({"child": b""}))
    registry.push_index(NAME, "child", {OTHER_PLATFORM: child})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for platform in (PLATFORM, OTHER_PLATFORM):
            await engine.lines("POST", pull("multi", platform=platform))
        await engine.lines("POST", pull("multi", tag="child", platform=OTHER_PLATFORM))
        parent = RecordParent(image_id=ImageID(child.image_id), parent=ImageID(FOREIGN.image_id))
        await engine.store.log.execute(parent, cause=CAUSE)
        await engine.ask("POST", '/images/prune?filters={"dangling":["false"]}')
        assert (await engine.ask("GET", "/images/json?all=1"))[1] == []


async def test_a_container_of_another_platform_uses_the_name(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        container_id = await container(engine, "multi")
        await engine.lines("POST", pull("multi"))
        assert image_name(engine.store.container(container_id), engine.store.views.images) == "multi"
        assert [row["Containers"] for row in await listed(engine)] == [1]
        assert (await engine.ask("GET", f"/images/{FOREIGN.image_id}/json"))[1]["RepoTags"] == ["multi:latest"]
        for text in ("multi", NATIVE.image_id):
            assert (await engine.ask("DELETE", f"/images/{text}"))[0] == 409


async def test_the_digest_of_a_pushed_platform_goes_with_the_last_tag_of_its_repository(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={FOREIGN_QUERY}")
        for name in (REPOSITORY, "multi"):
            await engine.ask("DELETE", f"/images/{name}")
        assert await is_empty(engine)


async def test_the_digest_of_a_manifest_removes_no_name_of_its_index(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        for image in (NATIVE, FOREIGN):
            assert (await engine.ask("DELETE", f"/images/{digest(image.manifest)}?force=1"))[0] == 404
        assert await available(engine) == [True, True]
