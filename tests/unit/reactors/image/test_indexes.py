"""A name that refers to an index: one of its images runs here, and the index stays complete."""

import dataclasses
import io
import itertools
import json
import tarfile
import urllib.parse
from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import DOCKER_MANIFEST_LIST, OCI_INDEX
from engine.drivers.linux.storage.image.archive_index import Archive, find_images
from engine.lib.errors import DriverError, Rejected
from tests.support.images import (
    ARCHITECTURE,
    OTHER_ARCHITECTURE,
    OTHER_PLATFORM,
    PLATFORM,
    TestImage,
    digest,
    image_of,
    layer_of,
)
from tests.support.parts.indexes import FOREIGN, FOREIGN_QUERY, NAME, NATIVE, both, listed, multi, on
from tests.support.parts.transfers import BASE, REPOSITORY, TOP, pull, push
from tests.support.served_engine import MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root


async def test_a_tag_stays_with_the_native_platform(tmp_path: Path) -> None:
    """The other image is listed as a manifest of the same entry, and a second pull changes nothing."""
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        for query in ({}, {"platform": OTHER_PLATFORM}):
            assert "Image is up to date" in (await engine.lines("POST", pull("multi", **query)))[-1]["status"]
        (entry,) = await listed(engine, "manifests=1")
        assert (entry["Id"], entry["RepoTags"]) == (NATIVE.image_id, ["multi:latest"])
        assert entry["RepoDigests"] == [f"multi@{index}"]
        assert entry["Descriptor"]["digest"] == index
        manifests = {manifest["ImageData"]["Platform"]["architecture"]: manifest for manifest in entry["Manifests"]}
        for architecture, image in ((ARCHITECTURE, NATIVE), (OTHER_ARCHITECTURE, FOREIGN)):
            manifest = manifests[architecture]
            assert (manifest["ID"], manifest["Kind"], manifest["Available"]) == (digest(image.manifest), "image", True)
            blobs = len(image.manifest) + sum(len(blob) for blob in image.blobs.values())
            unpacked = manifest["ImageData"]["Size"]["Unpacked"]
            assert manifest["Size"] == {"Content": blobs, "Total": blobs + unpacked}
        assert {row["Id"] for row in await listed(engine, "all=1")} == {NATIVE.image_id}
        assert await listed(engine, 'filters={"dangling":["true"]}') == []
        _, inspected = await engine.ask("GET", f"/images/multi/json?platform={FOREIGN_QUERY}")
        assert (inspected["Id"], inspected["Architecture"]) == (FOREIGN.image_id, OTHER_ARCHITECTURE)
        assert inspected["Descriptor"]["digest"] == digest(FOREIGN.manifest)
        assert inspected["Descriptor"]["platform"] == {"os": "linux", "architecture": OTHER_ARCHITECTURE}
        assert (await engine.ask("GET", f"/images/multi/history?platform={FOREIGN_QUERY}"))[1][0][
            "Id"
        ] == FOREIGN.image_id
        _, inspected = await engine.ask("GET", "/images/multi/json?manifests=1")
        assert [manifest["Available"] for manifest in inspected["Manifests"]] == [True, True]


async def test_the_native_platform_takes_over_the_tag_when_it_is_pulled(tmp_path: Path) -> None:
    """Also by digest."""
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for tag in ("latest", index):
            await engine.lines("POST", pull("multi", tag, platform=OTHER_PLATFORM))
            assert [row["Id"] for row in await listed(engine)] == [FOREIGN.image_id]
            await engine.lines("POST", pull("multi", tag))
            assert [row["Id"] for row in await listed(engine)] == [NATIVE.image_id]
            await engine.ask("DELETE", f"/images/{NATIVE.image_id}?force=1")
            assert await listed(engine, "all=1") == []
            assert (await engine.storage.layers.inventory()).blobs == ()


async def test_removing_or_pruning_a_tag_removes_all_its_platforms(tmp_path: Path) -> None:
    """A prune of dangling images keeps them, and so does a second name."""
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        _, pruned = await engine.ask("POST", "/images/prune")
        assert pruned["ImagesDeleted"] is None
        await engine.ask("POST", "/images/multi/tag?repo=other")
        await engine.ask("DELETE", "/images/multi")
        _, inspected = await engine.ask("GET", f"/images/other/json?platform={FOREIGN_QUERY}")
        assert inspected["Id"] == FOREIGN.image_id
        _, records = await engine.ask("DELETE", "/images/other")
        assert {"Deleted": NATIVE.image_id} in records
        assert {"Deleted": FOREIGN.image_id} in records
        assert (await engine.storage.layers.inventory()).blobs == ()
        await both(engine)
        _, pruned = await engine.ask("POST", '/images/prune?filters={"dangling":["false"]}')
        assert {"Deleted": FOREIGN.image_id} in pruned["ImagesDeleted"]
        assert await listed(engine, "all=1") == []


async def test_single_platforms_are_removed_and_the_name_stays_with_the_others(tmp_path: Path) -> None:
    """Only by force; the name is removed with the last one."""
    registry = MemoryRegistry()
    index = multi(registry)
    native = urllib.parse.quote(json.dumps({"os": "linux", "architecture": ARCHITECTURE}))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        status, refused = await engine.ask("DELETE", f"/images/multi?platforms={native}")
        assert (status, refused["message"][:24]) == (400, "Content will be removed ")
        other = urllib.parse.quote('{"os":"linux","architecture":"arm","variant":"v7"}')
        assert (await engine.ask("DELETE", f"/images/multi?force=1&platforms={other}"))[0] == 404
        _, records = await engine.ask("DELETE", f"/images/multi?force=1&platforms={native}")
        assert records == [{"Deleted": digest(NATIVE.manifest)}]
        (entry,) = await listed(engine)
        assert (entry["Id"], entry["RepoTags"]) == (FOREIGN.image_id, ["multi:latest"])
        assert (entry["RepoDigests"], entry["Descriptor"]["digest"]) == ([f"multi@{index}"], index)
        await engine.lines("POST", pull("multi"))
        assert [row["Id"] for row in await listed(engine)] == [NATIVE.image_id]
        _, records = await engine.ask("DELETE", f"/images/multi?force=1&platforms={FOREIGN_QUERY}&platforms={native}")
        assert {"Untagged": "multi:latest"} in records
        assert await listed(engine, "all=1") == []
        assert (await engine.storage.layers.inventory()).blobs == ()


async def test_a_complete_index_is_pushed_with_all_its_images(tmp_path: Path) -> None:
    """Byte for byte, also after a restart of the engine."""
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await push(engine)
        kind, body = registry.manifests[f"{NAME}:latest"]
        assert lines[-1]["aux"] == {"Tag": "latest", "Digest": index, "Size": len(body)}
        assert registry.manifests[f"{REPOSITORY}:latest"] == (kind, body)
        for image in (NATIVE, FOREIGN):
            assert registry.manifests[f"{REPOSITORY}:{digest(image.manifest)}"] == (image.media_type, image.manifest)
        assert registry.holdings[REPOSITORY] == {*NATIVE.blobs, *FOREIGN.blobs}
        _, inspected = await engine.ask("GET", f"/images/{REPOSITORY}/json")
        assert f"{REPOSITORY}@{index}" in inspected["RepoDigests"]


async def test_an_image_is_for_the_architecture_that_its_index_states(tmp_path: Path) -> None:
    """A cross-built image often names the builder's architecture, as those of etcd and kube-state-metrics have."""
    registry = MemoryRegistry()
    cross_built = on(ARCHITECTURE, BASE)
    registry.push_index(NAME, "latest", {PLATFORM: NATIVE, OTHER_PLATFORM: cross_built})
    registry.push_index(NAME, "own", {PLATFORM: cross_built})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        _, inspected = await engine.ask("GET", f"/images/multi/json?platform={FOREIGN_QUERY}")
        assert inspected["Id"] == cross_built.image_id
        assert (await engine.ask("GET", "/images/multi/json"))[1]["Id"] == NATIVE.image_id
        await engine.lines("POST", pull("multi", "own"))
        assert (await engine.ask("GET", "/images/multi:own/json"))[1]["Id"] == cross_built.image_id
        status, _ = await engine.ask("GET", f"/images/multi:own/json?platform={FOREIGN_QUERY}")
        assert status == 404, "an index speaks only for its own names"


async def test_an_incomplete_index_pushes_one_image_with_a_notice(tmp_path: Path) -> None:
    """The image for the host, or for the requested platform."""
    registry = MemoryRegistry()
    index = multi(registry, s390x=on("s390x", BASE))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        notes = [line["aux"] for line in await push(engine) if "aux" in line]
        assert notes[0]["manifestPushedInsteadOfIndex"] is True
        assert notes[0]["originalIndex"]["digest"] == index
        assert notes[0]["selectedManifest"]["digest"] == notes[1]["Digest"] == digest(NATIVE.manifest)
        assert registry.manifests[f"{REPOSITORY}:latest"][1] == NATIVE.manifest
        lines = await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={FOREIGN_QUERY}")
        assert lines[-1]["aux"]["Digest"] == digest(FOREIGN.manifest)
        assert registry.manifests[f"{REPOSITORY}:latest"][1] == FOREIGN.manifest
        missing = urllib.parse.quote('{"os":"linux","architecture":"s390x"}')
        lines = await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={missing}")
        assert "does not match the specified platform (linux/s390x)" in lines[-1]["error"]
        await engine.ask("DELETE", f"/images/{NATIVE.image_id}?force=1")
        for architecture in (OTHER_ARCHITECTURE, "s390x"):
            await engine.lines("POST", pull("multi", platform=f"linux/{architecture}"))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert "multiple matching manifests found" in (await push(engine))[-1]["error"]


async def test_the_digest_of_a_pushed_platform_refers_to_that_platform(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        lines = await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={FOREIGN_QUERY}")
        _, inspected = await engine.ask("GET", f"/images/{REPOSITORY}@{lines[-1]['aux']['Digest']}/json")
        assert inspected["Id"] == FOREIGN.image_id
        _, pruned = await engine.ask("POST", "/images/prune")
        assert not pruned["ImagesDeleted"], "it is still a part of a tagged index"


async def test_a_push_for_a_platform_does_not_take_an_older_variant(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push_index(NAME, "latest", {"linux/arm": on("arm", BASE)})
    arm64 = urllib.parse.quote('{"os":"linux","architecture":"arm64"}')
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", platform="linux/arm"))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        lines = await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={arm64}")
        assert f"{REPOSITORY}:latest" not in registry.manifests
        assert "is for linux/arm64, only for linux/arm" in lines[-1]["error"]


async def test_a_variant_that_only_the_index_states_can_be_pulled(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = on("arm", BASE)
    multi(registry, **{"arm/v6": image})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" not in (await engine.lines("POST", pull("multi", platform="linux/arm/v6")))[-1]
        query = urllib.parse.quote(json.dumps({"os": "linux", "architecture": "arm", "variant": "v6"}))
        _, inspected = await engine.ask("GET", f"/images/multi/json?platform={query}")
        assert inspected["Id"] == image.image_id


async def test_an_existing_image_joins_an_index_that_arrives_later(tmp_path: Path) -> None:
    """Existing content is not pulled again."""
    registry = MemoryRegistry()
    registry.push(NAME, "mine", NATIVE)
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", "mine"))
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index
        _, inspected = await engine.ask(
            "GET", "/images/multi/json?platform=" + FOREIGN_QUERY.replace(OTHER_ARCHITECTURE, ARCHITECTURE)
        )
        assert inspected["Id"] == NATIVE.image_id


async def test_an_id_does_not_lead_into_a_foreign_index_that_lists_its_image(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push("docker.io/library/mine", "latest", NATIVE)
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("mine"))
        await both(engine)
        assert (await engine.ask("GET", f"/images/{NATIVE.image_id}/json?platform={FOREIGN_QUERY}"))[0] == 404
        await engine.ask("POST", f"/images/{NATIVE.image_id}/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == digest(NATIVE.manifest)


@pytest.mark.parametrize("by_digest", [False, True])
async def test_an_id_stands_for_the_index_of_all_its_names_and_a_digest_for_its_own(
    tmp_path: Path, by_digest: bool
) -> None:
    registry = MemoryRegistry()
    registry.push("docker.io/library/mine", "latest", NATIVE)
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        if by_digest:
            await engine.lines("POST", pull("mine"))
        await engine.ask("POST", f"/images/{index if by_digest else NATIVE.image_id}/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_a_tag_that_moves_to_a_newer_index_leaves_the_old_platforms_dangling(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    newer = image_of(layer_of({"newer": b""}), oci=True)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        registry.push_index(NAME, "latest", {PLATFORM: newer, OTHER_PLATFORM: FOREIGN})
        await engine.lines("POST", pull("multi"))
        rows = {row["Id"]: row["RepoTags"] for row in await listed(engine)}
        assert rows == {newer.image_id: ["multi:latest"], NATIVE.image_id: []}
        _, pruned = await engine.ask("POST", "/images/prune")
        assert {"Deleted": NATIVE.image_id} in pruned["ImagesDeleted"]
        _, inspected = await engine.ask("GET", f"/images/multi/json?platform={FOREIGN_QUERY}")
        assert inspected["Id"] == FOREIGN.image_id


async def saved(engine: TestEngine, query: str) -> bytes:
    status, archive = await engine.ask("GET", f"/images/get?{query}")
    assert status == 200, archive
    assert isinstance(archive, bytes)
    return archive


def members(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {entry.name: tar.extractfile(entry).read() for entry in tar if entry.isfile()}  # type: ignore[union-attr]


async def test_an_index_is_saved_loaded_and_pushed_with_the_digest_it_had(tmp_path: Path) -> None:
    """The name is reported once, and Docker's own table contains the image that runs here."""
    registry = MemoryRegistry()
    index = multi(registry, s390x=on("s390x", BASE))
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        await both(engine)
        archive = await saved(engine, "names=multi")
        assert await saved(engine, "names=multi") == archive
        files = members(archive)
        (entry,) = json.loads(files["index.json"])["manifests"]
        assert (entry["digest"], entry["annotations"]["io.containerd.image.name"]) == (index, f"{NAME}:latest")
        (table,) = json.loads(files["manifest.json"])
        assert (table["Config"][13:], table["RepoTags"]) == (NATIVE.image_id[7:], ["multi:latest"])
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        lines = await engine.lines("POST", "/images/load", archive)
        assert [line["stream"] for line in lines] == ["Loaded image: multi:latest\n"]
        (row,) = await listed(engine, "manifests=1")
        assert (row["Id"], row["Descriptor"]["digest"]) == (NATIVE.image_id, index)
        assert [manifest["Available"] for manifest in row["Manifests"]] == [True, True, False]
        await engine.lines("POST", pull("multi", platform="linux/s390x"))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_two_indexes_with_the_same_images_in_other_compressions_keep_their_own_blobs(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    recompressed = {
        platform: dataclasses.replace(image, compress="zstd", blobs={}).build()
        for platform, image in {PLATFORM: NATIVE, OTHER_PLATFORM: FOREIGN}.items()
    }
    indexes = {"latest": multi(registry), "zstd": registry.push_index(NAME, "zstd", recompressed)}
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        for tag, platform in itertools.product(indexes, recompressed):
            await engine.lines("POST", pull("multi", tag, platform=platform))
        archive = await saved(engine, "names=multi")
        await engine.ask("POST", f"/images/multi:zstd/tag?repo={REPOSITORY}")
        lines = await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest&platform={FOREIGN_QUERY}")
        assert lines[-1]["aux"]["Digest"] == digest(recompressed[OTHER_PLATFORM].manifest)
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        lines = await engine.lines("POST", "/images/load", archive)
        assert [line.get("stream") for line in lines] == [f"Loaded image: multi:{tag}\n" for tag in indexes]
        for tag, index in indexes.items():
            await engine.ask("POST", f"/images/multi:{tag}/tag?repo={REPOSITORY}")
            assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_each_loaded_name_keeps_its_own_index_if_two_indexes_share_their_images(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    reordered = registry.push_index(NAME, "reordered", {OTHER_PLATFORM: FOREIGN, PLATFORM: NATIVE})
    indexes = {"latest": multi(registry), "reordered": reordered}
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        for tag, platform in itertools.product(indexes, (PLATFORM, OTHER_PLATFORM)):
            await engine.lines("POST", pull("multi", tag, platform=platform))
        archive = await saved(engine, "names=multi")
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", archive)
        for tag, index in indexes.items():
            await engine.ask("POST", f"/images/multi:{tag}/tag?repo={REPOSITORY}")
            assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_an_image_that_is_up_to_date_is_pulled_after_the_rate_limit_is_reached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise DriverError("pull manifest", "toomanyrequests")

    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        monkeypatch.setattr(registry, "manifest", refuse)
        for tag, platform in itertools.product(("latest", index), (PLATFORM, OTHER_PLATFORM)):
            assert "up to date" in (await engine.lines("POST", pull("multi", tag, platform=platform)))[-1]["status"]
        registry.push(NAME, "latest", image_of(TOP))
        assert "toomanyrequests" in (await engine.ask("POST", pull("multi")))[1]["message"]


async def test_a_name_keeps_a_manifest_that_was_earlier_pushed_in_place_of_its_index(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push(NAME, "zstd", dataclasses.replace(NATIVE, compress="zstd", blobs={}).build())
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for tag in ("zstd", "latest"):
            await engine.lines("POST", pull("multi", tag))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        await push(engine)
        await engine.lines("POST", pull(REPOSITORY))
        assert (await push(engine))[-1]["aux"]["Digest"] == digest(NATIVE.manifest)


async def test_an_index_with_one_image_is_saved_with_its_digest(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = registry.push_index(NAME, "latest", {PLATFORM: NATIVE})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi"))
        (entry,) = json.loads(members(await saved(engine, "names=multi"))["index.json"])["manifests"]
        assert entry["digest"] == index


async def test_the_layers_of_all_platforms_are_mounted_from_the_repository_with_their_blobs(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    source = f"{REPOSITORY}-staging"
    images = {PLATFORM: image_of(BASE, oci=True), OTHER_PLATFORM: FOREIGN}
    registry.push_index(source, "latest", images)
    registry.holdings[source] = set(registry.blobs)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for name in (f"{REPOSITORY}-{letter}" for letter in "abc"):
            registry.push(name, "latest", dataclasses.replace(images[PLATFORM], compress="zstd", blobs={}).build())
            await engine.lines("POST", pull(name))
        for platform in images:
            await engine.lines("POST", pull(source, platform=platform))
        await engine.ask("POST", f"/images/{source}/tag?repo={REPOSITORY}")
        assert [line.get("status") for line in await push(engine)].count("Mounted from app-staging") == 2


async def id_for(engine: TestEngine, architecture: str, variant: str = "") -> str | None:
    query = urllib.parse.quote(json.dumps({"os": "linux", "architecture": architecture, "variant": variant}))
    status, inspected = await engine.ask("GET", f"/images/multi/json?platform={query}")
    return str(inspected["Id"]) if status == 200 else None


@pytest.mark.parametrize("for_arm64", ["another", "the same", "none"])
async def test_an_older_variant_stands_in_only_if_the_index_has_no_better_image(tmp_path: Path, for_arm64: str) -> None:
    registry = MemoryRegistry()
    older = on("arm", BASE)
    more = {"another": {"linux/arm64": on("arm64", TOP)}, "the same": {"linux/arm64": older}, "none": {}}[for_arm64]
    registry.push_index(NAME, "latest", {"linux/arm/v7": older, **more})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", platform="linux/arm/v7"))
        assert await id_for(engine, "arm", "v8") == older.image_id
        assert await id_for(engine, "arm64") == (None if for_arm64 == "another" else older.image_id)


async def test_images_that_join_an_index_later_get_the_variants_that_it_states(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    images = {"v5": on("arm", BASE), "v7": on("arm", TOP)}
    multi(registry, **{f"arm/{variant}": image for variant, image in images.items()})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for variant, image in images.items():
            registry.push(NAME, variant, image)
            await engine.lines("POST", pull("multi", variant))
        await engine.lines("POST", pull("multi"))
        for variant, image in images.items():
            assert await id_for(engine, "arm", variant) == image.image_id


def index_of(*manifests: bytes) -> bytes:
    entries = [
        {"mediaType": json.loads(body)["mediaType"], "digest": digest(body), "size": len(body)} for body in manifests
    ]
    return json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).encode()


def layout_of(index: bytes, *blobs: bytes) -> bytes:
    files = {f"blobs/sha256/{digest(blob)[7:]}": blob for blob in blobs}
    return layer_of({"oci-layout": b'{"imageLayoutVersion":"1.0.0"}', "index.json": index, **files})


def contents(*images: TestImage) -> list[bytes]:
    return [blob for image in images for blob in (image.manifest, *image.blobs.values())]


def signature() -> TestImage:
    image = image_of(b"signed", oci=True)
    image.manifest = image.manifest.replace(b"oci.image.layer.v1.tar+gzip", b"dev.cosign.simplesigning.v1+json")
    return image


async def test_an_image_is_loaded_from_a_layout_that_also_has_its_signature(tmp_path: Path) -> None:
    blobs = contents(NATIVE, signature())
    async with running_engine(tmp_path) as engine:
        lines = await engine.lines(
            "POST", "/images/load", layout_of(index_of(NATIVE.manifest, signature().manifest), *blobs)
        )
        assert lines == [{"stream": f"Loaded image ID: {NATIVE.image_id}\n"}]


async def test_a_pushed_index_is_no_source_for_two_images_of_one_platform(tmp_path: Path) -> None:
    """A pull could select only one of them, so a prune must keep their layers for `docker undo`."""
    registry = MemoryRegistry()
    images = {PLATFORM: NATIVE, OTHER_PLATFORM: FOREIGN, "linux/arm": on("arm", BASE), "linux/arm/v7": on("arm", TOP)}
    _, index = registry.manifests[f"{NAME}:{registry.push_index(NAME, 'latest', images)}"]
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", layout_of(index_of(index), index, *contents(*images.values())))
        await engine.ask("POST", f"/images/{digest(index)}/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == digest(index)
        states = (engine.store.views.images.find(image.image_id) for image in images.values())
        assert [bool(state.sources) for state in states] == [True, True, False, False]


async def test_a_loaded_index_keeps_its_artifacts_and_a_second_compression(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    entries = (NATIVE, dataclasses.replace(NATIVE, compress="zstd", blobs={}).build(), signature())
    index = index_of(*(entry.manifest for entry in entries))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", layout_of(index_of(index), index, *contents(*entries)))
        await engine.ask("POST", f"/images/{digest(index)}/tag?repo={REPOSITORY}")
        await engine.ask("POST", "/images/prune")
        assert (await push(engine))[-1]["aux"]["Digest"] == digest(index)
        assert registry.holdings[REPOSITORY] == {blob for entry in entries for blob in entry.blobs}
        assert set(members(await saved(engine, f"names={REPOSITORY}")).values()) >= {index, *contents(*entries)}
        await engine.ask("DELETE", f"/images/{REPOSITORY}")
        assert (await engine.storage.layers.inventory()).blobs == ()


@pytest.mark.parametrize("how", ["name", "id", "prune"])
async def test_an_index_keeps_a_platform_whose_own_name_is_removed(tmp_path: Path, how: str) -> None:
    registry = MemoryRegistry()
    labelled = image_of(BASE, oci=True, Labels={"keep": "1"})
    index = registry.push_index(NAME, "latest", {PLATFORM: labelled, OTHER_PLATFORM: FOREIGN})
    registry.push(NAME, "foreign", FOREIGN)
    requests = {
        "name": ("DELETE", "/images/multi:foreign"),
        "id": ("DELETE", f"/images/{FOREIGN.image_id}"),
        "prune": ("POST", '/images/prune?filters={"dangling":["false"],"label!":["keep"]}'),
    }
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.lines("POST", pull("multi", "foreign"))
        await engine.ask(*requests[how])
        assert [row["RepoTags"] for row in await listed(engine)] == [["multi:latest"]]
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index
        await engine.ask("POST", '/images/prune?filters={"dangling":["false"]}')
        assert await listed(engine, "all=1") == []


async def test_removing_an_index_by_its_digest_leaves_the_other_names_of_its_image(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    registry.push(NAME, "mine", NATIVE)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        await engine.lines("POST", pull("multi", "mine"))
        await engine.ask("DELETE", f"/images/{index}?force=1")
        assert [row["RepoTags"] for row in await listed(engine, "all=1")] == [["multi:mine"]]


async def test_single_platforms_are_saved_and_loaded(tmp_path: Path) -> None:
    """One as a single image, several as the index; missing ones are refused."""
    registry = MemoryRegistry()
    index = multi(registry)
    native = FOREIGN_QUERY.replace(OTHER_ARCHITECTURE, ARCHITECTURE)
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        await both(engine)
        everything = await saved(engine, "names=multi")
        archive = await saved(engine, f"names=multi&platform={FOREIGN_QUERY}")
        (entry,) = json.loads(members(archive)["index.json"])["manifests"]
        assert entry["digest"] == digest(FOREIGN.manifest)
        two = members(await saved(engine, f"names=multi&platform={FOREIGN_QUERY}&platform={native}"))
        (entry,) = json.loads(two["index.json"])["manifests"]
        assert entry["digest"] == index
        missing = FOREIGN_QUERY.replace(OTHER_ARCHITECTURE, "s390x")
        assert (await engine.ask("GET", f"/images/get?names=multi&platform={missing}"))[0] == 404
        assert (await engine.ask("GET", f"/v1.51/images/get?names=multi&platform={FOREIGN_QUERY}&platform={native}"))[
            0
        ] == 400
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        lines = await engine.lines("POST", f"/images/load?platform={native}", archive)
        assert f"not for {PLATFORM}" in lines[-1]["error"]
        assert await listed(engine, "all=1") == []
        assert "error" not in (await engine.lines("POST", f"/images/load?platform={FOREIGN_QUERY}", everything))[-1]
        assert [row["Id"] for row in await listed(engine, "all=1")] == [FOREIGN.image_id]


def test_an_archive_whose_indexes_multiply_each_other_is_refused(tmp_path: Path) -> None:
    def repeating(body: bytes, media_type: str) -> bytes:
        entry = {"mediaType": media_type, "digest": digest(body), "size": len(body)}
        return json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry] * 400}).encode()

    image, collected = on(ARCHITECTURE, BASE), []
    inner = repeating(image.manifest, image.media_type)
    files = {"oci-layout": b"{}", "index.json": repeating(inner, OCI_INDEX), "a": inner, "b": image.manifest}
    for name, body in (files | image.blobs).items():
        (tmp_path / name).write_bytes(body)
        collected.append({"name": name, "file": tmp_path / name, "digest": digest(body), "size": len(body)})
    with pytest.raises(Rejected, match="too often"):
        find_images(Archive(collected))


async def test_a_loaded_index_with_two_images_for_one_platform_stands_for_the_first(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    second = image_of(BASE, oci=True)
    registry.push_index(NAME, "latest", {PLATFORM: NATIVE, OTHER_PLATFORM: FOREIGN, f"{PLATFORM}/": second})
    registry.push(NAME, "second", second)
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", "second"))
        await both(engine)
        archive = await saved(engine, "names=multi:latest")
    async with running_engine(tmp_path / "two") as engine:
        await engine.lines("POST", "/images/load", archive)
        assert (await engine.ask("GET", "/images/multi/json"))[1]["Id"] == NATIVE.image_id


@pytest.mark.parametrize(("architecture", "variants"), [("arm", ("v6", "v7")), ("amd64", ("v3", "v1"))])
async def test_variants_that_only_the_index_states_are_told_apart_after_a_load(
    tmp_path: Path, architecture: str, variants: tuple[str, str]
) -> None:
    registry = MemoryRegistry()
    images = dict(zip(variants, (on(architecture, BASE), on(architecture, TOP)), strict=True))
    registry.push_index(NAME, "latest", {f"linux/{architecture}/{variant}": image for variant, image in images.items()})
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        for variant in variants:
            await engine.lines("POST", pull("multi", platform=f"linux/{architecture}/{variant}"))
        archive = await saved(engine, "names=multi")
    async with running_engine(tmp_path / "two") as engine:
        await engine.lines("POST", "/images/load", archive)
        for variant, image in images.items():
            query = urllib.parse.quote(json.dumps({"os": "linux", "architecture": architecture, "variant": variant}))
            _, inspected = await engine.ask("GET", f"/images/multi/json?platform={query}")
            assert inspected.get("Id") == image.image_id


async def test_the_digest_of_an_index_as_an_id_means_the_native_image(tmp_path: Path) -> None:
    """Also if another platform came first, as in `docker build -q --platform linux/arm64,linux/amd64`."""
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for platform in (OTHER_PLATFORM, PLATFORM):
            await engine.lines("POST", pull("multi", index, platform=platform))
        await engine.ask("POST", f"/images/{index}/tag?repo=other")
        assert (await engine.ask("GET", "/images/other/json"))[1]["Id"] == NATIVE.image_id


@pytest.mark.parametrize("prefix", ["multi@", "multi:latest@", ""])
async def test_an_index_that_is_saved_by_its_digest_keeps_all_its_platforms(tmp_path: Path, prefix: str) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        await both(engine)
        archive = await saved(engine, f"names={prefix}{index}")
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", archive)
        assert {row["Id"] for row in await listed(engine, "all=1")} == {NATIVE.image_id, FOREIGN.image_id}
        await engine.ask("POST", f"/images/{index}/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == index


async def test_an_index_is_removed_by_its_digest(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        assert (await engine.ask("DELETE", f"/images/{index}"))[0] == 200
        assert await listed(engine, "all=1") == []


async def test_all_tags_of_an_index_move_to_the_native_platform_when_it_is_pulled(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        await engine.ask("POST", "/images/multi/tag?repo=second")
        await engine.lines("POST", pull("multi"))
        assert (await engine.ask("GET", "/images/second/json"))[1]["Id"] == NATIVE.image_id


async def test_one_image_of_an_index_is_pushed_and_saved_with_its_manifest_in_that_index(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push(NAME, "zstd", dataclasses.replace(NATIVE, compress="zstd", blobs={}).build())
    multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for tag in ("zstd", "latest"):
            await engine.lines("POST", pull("multi", tag))
        await engine.ask("POST", f"/images/multi/tag?repo={REPOSITORY}")
        assert (await push(engine))[-1]["aux"]["Digest"] == digest(NATIVE.manifest)
        native = urllib.parse.quote(json.dumps({"os": "linux", "architecture": ARCHITECTURE}))
        archive = await saved(engine, f"names=multi:latest&platform={native}")
        (entry,) = json.loads(members(archive)["index.json"])["manifests"]
        assert entry["digest"] == digest(NATIVE.manifest)


async def test_a_load_passes_over_the_images_of_an_index_for_other_systems(tmp_path: Path) -> None:
    windows = image_of(BASE, oci=True)
    windows.config = json.dumps(json.loads(windows.config) | {"os": "windows"}).encode()
    registry = MemoryRegistry()
    index = registry.push_index(NAME, "latest", {"windows/amd64": windows.build(), PLATFORM: NATIVE})
    _, body = registry.manifests[f"{NAME}:latest"]
    entry = {"mediaType": OCI_INDEX, "digest": index, "size": len(body)}
    blobs = (body, windows.manifest, NATIVE.manifest, *registry.blobs.values())
    archive = layer_of(
        {
            "oci-layout": b'{"imageLayoutVersion":"1.0.0"}',
            "index.json": json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}).encode(),
            **{f"blobs/sha256/{digest(blob)[7:]}": blob for blob in blobs},
        }
    )
    async with running_engine(tmp_path) as engine:
        lines = await engine.lines("POST", "/images/load", archive)
        assert lines == [{"stream": f"Loaded image ID: {NATIVE.image_id}\n"}]
        _, inspected = await engine.ask("GET", f"/images/{index}/json?manifests=1")
        assert [row["Available"] for row in inspected["Manifests"]] == [True, True], "both can be saved and pushed"


async def test_each_name_of_an_image_keeps_the_manifest_with_which_it_came(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    images = {"gzip": NATIVE, "zstd": dataclasses.replace(NATIVE, compress="zstd", blobs={}).build()}

    async def check_names(engine: TestEngine) -> None:
        for tag, image in images.items():
            _, inspected = await engine.ask("GET", f"/images/multi:{tag}/json?manifests=1")
            assert inspected["Descriptor"]["digest"] == digest(image.manifest)
            assert [(row["ID"], row["Available"]) for row in inspected["Manifests"]] == [(digest(image.manifest), True)]
            await engine.ask("POST", f"/images/multi:{tag}/tag?repo={REPOSITORY}")
            assert (await push(engine))[-1]["aux"]["Digest"] == digest(image.manifest)

    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        for tag, image in images.items():
            registry.push(NAME, tag, image)
            await engine.lines("POST", pull("multi", tag))
            assert "up to date" in (await engine.lines("POST", pull("multi", tag)))[-1]["status"]
        await check_names(engine)
        archive = await saved(engine, "names=multi")
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", archive)
        await check_names(engine)


async def test_the_variant_that_an_index_states_counts_for_an_image_that_came_earlier(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    images = {"v7": on("arm", TOP), "v6": on("arm", BASE)}
    registry.push(NAME, "alone", images["v6"])
    registry.push_index(NAME, "latest", {f"linux/arm/{variant}": image for variant, image in images.items()})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", "alone"))
        for variant in images:
            await engine.lines("POST", pull("multi", platform=f"linux/arm/{variant}"))
        for variant, image in images.items():
            query = urllib.parse.quote(json.dumps({"os": "linux", "architecture": "arm", "variant": variant}))
            _, inspected = await engine.ask("GET", f"/images/multi/json?platform={query}")
            assert inspected.get("Id") == image.image_id


async def test_fields_of_wrong_types_in_an_index_do_not_reach_the_list_of_images(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push_index(NAME, "latest", {PLATFORM: NATIVE})
    index = json.loads(registry.manifests[f"{NAME}:latest"][1])
    plain = {"mediaType": "", "digest": digest(b""), "size": 0}
    wrong = {"urls": 5, "annotations": 5, "data": "!", "mediaType": [], "platform": {"os.features": 1}}
    expected = [*index["manifests"], *[plain] * len(wrong)]
    index["manifests"] += [plain | {name: value} for name, value in wrong.items()]
    registry.manifests[f"{NAME}:latest"] = (OCI_INDEX, json.dumps(index).encode())
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi"))
        (entry,) = await listed(engine, "manifests=1")
        assert [manifest["Descriptor"] for manifest in entry["Manifests"]] == expected


async def test_an_archive_cannot_give_an_index_a_false_type_or_size(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    index = multi(registry)
    _, body = registry.manifests[f"{NAME}:latest"]
    entry = {"mediaType": DOCKER_MANIFEST_LIST, "digest": index, "size": 7}
    files = {f"blobs/sha256/{digest(blob)[7:]}": blob for blob in (body, NATIVE.manifest, *NATIVE.blobs.values())}
    archive = layer_of({"oci-layout": b"{}", "index.json": json.dumps({"manifests": [entry]}).encode(), **files})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" not in (await engine.lines("POST", "/images/load", archive))[-1]
        await engine.lines("POST", pull("multi"))
        _, inspected = await engine.ask("GET", "/images/multi/json")
        assert inspected["Descriptor"] == {"mediaType": OCI_INDEX, "digest": index, "size": len(body)}


async def test_a_false_variant_in_one_index_does_not_count_for_other_names(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push_index(NAME, "false", {f"{PLATFORM}/v99": NATIVE})
    registry.push(NAME, "alone", NATIVE)
    index = multi(registry)
    query = FOREIGN_QUERY.replace(OTHER_ARCHITECTURE, ARCHITECTURE)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi", "false", platform=f"{PLATFORM}/v99"))
        await engine.lines("POST", pull("multi", "alone"))
        await both(engine)
        for path in ("multi/json", f"{index}/json", f"multi:alone/json?platform={query}"):
            assert (await engine.ask("GET", f"/images/{path}"))[1].get("Id") == NATIVE.image_id


async def test_the_short_digest_of_an_index_finds_and_removes_its_image(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    digits = multi(registry).removeprefix("sha256:")
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        for text in (digits[:12], f"sha256:{digits[:20]}", digits):
            assert (await engine.ask("GET", f"/images/{text}/json"))[1]["Id"] == NATIVE.image_id
        assert (await engine.ask("GET", f"/images/{digits[:6]}/json"))[0] == 404
        assert (await engine.ask("DELETE", f"/images/{digits[:12]}"))[0] == 200
        assert await listed(engine, "all=1") == []


@pytest.mark.parametrize("has_other_tag", [False, True])
async def test_a_prune_removes_the_other_platforms_of_a_former_index(tmp_path: Path, has_other_tag: bool) -> None:
    """The new index has the same image for the host, which therefore keeps the former digest as a name."""
    registry = MemoryRegistry()
    former = multi(registry)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await both(engine)
        if has_other_tag:
            await engine.ask("POST", "/images/multi/tag?repo=multi&tag=old")
        registry.push_index(NAME, "latest", {PLATFORM: NATIVE, OTHER_PLATFORM: on(OTHER_ARCHITECTURE, BASE)})
        await engine.lines("POST", pull("multi"))
        await engine.ask("POST", "/images/prune")
        assert (await engine.ask("GET", f"/images/{FOREIGN.image_id}/json"))[0] == (200 if has_other_tag else 404)
        assert (await engine.ask("GET", f"/images/multi@{former}/json"))[1]["Id"] == NATIVE.image_id


@pytest.mark.parametrize("was_requested", [False, True])
async def test_an_imported_image_that_was_pulled_by_digest_is_not_dangling(tmp_path: Path, was_requested: bool) -> None:
    registry = MemoryRegistry()
    name = f"docker.io/library/pinned@{multi(registry)}"
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi"))
        body = {"Image": NATIVE.image_id, "RepoDigests": [name], "RequestedDigests": [name] if was_requested else []}
        assert (await engine.ask("POST", "/imports/image", body))[0] == 200
        await engine.ask("DELETE", "/images/multi")
        await engine.ask("POST", "/images/prune")
        assert len(await listed(engine)) == was_requested
