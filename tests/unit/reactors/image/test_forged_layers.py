"""An image that names a layer of the engine and brings other bytes is refused, and such bytes never leave again."""

import gzip
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, DOCKER_LAYER_GZIP, DOCKER_MANIFEST, descriptor_of
from engine.aggregates.values.image.manifest import parse_image_config, parse_manifest
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.image.target import Documents
from engine.drivers.interfaces.storage import chunks_of
from engine.reactors.image.pull import add_image
from tests.support.images import TestImage, check_diff_ids, check_saved_image, digest, forged_image, image_of, layer_of
from tests.support.served_engine import MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root
BASE, TOP, OTHER = (layer_of({name: b"content"}) for name in ("base", "top", "other"))
REPOSITORY = "127.0.0.1:5000/app"
CHAIN_TEXT = f"{digest(BASE)} {digest(TOP)}".encode()
COMPRESSED = gzip.compress(OTHER, mtime=0)
FORGERIES = {
    "gzip": forged_image([digest(BASE)], OTHER),
    "uncompressed": forged_image([digest(BASE)], OTHER, compress="none"),
    "the text whose digest is a ChainID": forged_image([digest(CHAIN_TEXT)], CHAIN_TEXT, compress="none"),
    "the digest of the compressed blob": forged_image([digest(COMPRESSED)], COMPRESSED, compress="none"),
}


async def load(engine: TestEngine, image: TestImage) -> None:
    assert "error" not in (await engine.lines("POST", "/images/load", image.oci_archive()))[-1]


@pytest.mark.parametrize("forgery", FORGERIES)
async def test_a_forged_image_is_neither_pulled_nor_loaded(tmp_path: Path, forgery: str) -> None:
    forged = FORGERIES[forgery]
    (claimed,) = json.loads(forged.config)["rootfs"]["diff_ids"]
    registry = MemoryRegistry()
    registry.push(REPOSITORY, "latest", forged)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(BASE, TOP))
        assert claimed in (await engine.lines("POST", f"/images/create?fromImage={REPOSITORY}&tag=latest"))[-1]["error"]
        assert claimed in (await engine.lines("POST", "/images/load", forged.oci_archive()))[-1]["error"]
        assert (await engine.ask("GET", f"/images/{forged.image_id}/json"))[0] == 404


async def record_unchecked(engine: TestEngine, forged: TestImage, honest: TestImage) -> None:
    """Add a forged image with one layer to the log, as 0.4.0 did."""
    blob, config = forged.blobs.values()
    for body in (blob, config, forged.manifest):
        await engine.storage.blobs.ingest(chunks_of(body))
    (layer,) = engine.store.views.images.find(honest.image_id).layers
    add = add_image(parse_image_config(config), descriptor_of(config, DOCKER_CONFIG), (), at=1, origin="pull")
    add = replace(add, layers=(replace(layer, blob=descriptor_of(blob, DOCKER_LAYER_GZIP)),))
    manifest = parse_manifest(forged.manifest).stored_as(descriptor_of(forged.manifest, DOCKER_MANIFEST))
    await engine.images.registrar.add(
        add,
        cause=Cause(actor="test", correlation=""),
        names=[parse(f"{REPOSITORY}:latest")],
        target=manifest.descriptor.digest,
        documents=Documents(manifests=(manifest,)),
    )


async def test_a_false_blob_of_an_earlier_version_is_replaced_or_stays_in_the_engine(tmp_path: Path) -> None:
    honest = image_of(BASE)
    forged = FORGERIES["gzip"]
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, honest)
        await record_unchecked(engine, forged, honest)
        await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest")
        manifest = json.loads(registry.manifests[f"{REPOSITORY}:latest"][1])
        check_diff_ids(forged.config, [registry.blobs[layer["digest"]] for layer in manifest["layers"]])
        check_saved_image((await engine.ask("GET", f"/images/{REPOSITORY}/get"))[1])

        await engine.ask("DELETE", f"/images/{honest.image_id}")
        advice = f"docker rmi --force {forged.image_id[7:19]}"
        assert advice in (await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest"))[-1]["error"]
        assert advice in (await engine.ask("GET", f"/images/{REPOSITORY}/get"))[1]["message"]


async def test_a_loaded_name_does_not_answer_for_the_id_of_a_missing_image(tmp_path: Path) -> None:
    missing_id = image_of(BASE).image_id
    async with running_engine(tmp_path) as engine:
        await engine.lines("POST", "/images/load", image_of(OTHER).oci_archive(f"docker.io/library/{missing_id}"))
        assert (await engine.ask("GET", f"/images/{missing_id}/json"))[0] == 404


@pytest.mark.parametrize("part", ["config", "layer"])
async def test_a_manifest_with_a_false_size_does_not_become_that_of_an_image(tmp_path: Path, part: str) -> None:
    forged = image_of(BASE, Cmd=["other"])
    manifest = json.loads(forged.manifest)
    (manifest["config"] if part == "config" else manifest["layers"][0])["size"] += 1
    forged.manifest = json.dumps(manifest).encode()
    registry = MemoryRegistry()
    registry.push(REPOSITORY, "latest", forged)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(BASE))
        assert "error" in (await engine.lines("POST", f"/images/create?fromImage={REPOSITORY}&tag=latest"))[-1]
        await load(engine, forged)
        await engine.ask("POST", f"/images/{forged.image_id}/tag?repo={REPOSITORY}")
        await engine.lines("POST", f"/images/{REPOSITORY}/push?tag=latest")
        pushed = json.loads(registry.manifests[f"{REPOSITORY}:latest"][1])
        for blob in (pushed["config"], *pushed["layers"]):
            assert blob["size"] == len(registry.blobs[blob["digest"]])


async def test_a_manifest_with_a_layer_that_docker_would_skip_is_neither_pulled_nor_loaded(tmp_path: Path) -> None:
    forged = image_of(BASE)
    forged.manifest = forged.manifest.replace(DOCKER_LAYER_GZIP.encode(), b"application/vnd.other+gzip")
    registry = MemoryRegistry()
    registry.push(REPOSITORY, "latest", forged)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", f"/images/create?fromImage={REPOSITORY}&tag=latest")
        assert "unsupported media type" in lines[-1]["error"]
        await engine.ask("POST", "/images/load", forged.oci_archive())
        assert (await engine.ask("GET", f"/images/{forged.image_id}/json"))[0] == 404


async def test_a_loaded_name_does_not_take_the_id_of_another_image(tmp_path: Path) -> None:
    honest = image_of(BASE)
    name_in_builds = f"docker.io/library/{honest.image_id}"
    async with running_engine(tmp_path) as engine:
        await load(engine, honest)
        await engine.lines("POST", "/images/load", image_of(OTHER).docker_archive(honest.image_id))
        assert honest.config in (await engine.ask("GET", f"/images/{honest.image_id}/get"))[1]
        assert (await engine.ask("GET", f"/images/{name_in_builds}/json"))[0] == 404
