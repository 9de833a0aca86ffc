"""Pushing images: the output, the result in the registry, and what the engine stores."""

import gzip
import json
import os
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import TRANSFER
from engine.aggregates.image.transfer import TransferDone, TransferFailed
from engine.aggregates.values.ids import Digest, short
from tests.deadlines import DEADLINE_S
from tests.support.images import TestImage, compressed, digest, image_of, layer_of
from tests.support.parts.transfers import BASE, REPOSITORY, TOP, history, pull, push, words
from tests.support.served_engine import MemoryRegistry, TestEngine, running_engine
from tests.unit.api.harness import Client, in_thread

pytestmark = pytest.mark.root


async def load(engine: TestEngine, image: TestImage, *tags: str) -> None:
    progress = await engine.lines("POST", "/images/load", image.docker_archive(*tags))
    assert "error" not in progress[-1]


async def test_a_pulled_image_is_pushed_with_the_digests_it_came_with(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE, TOP, oci=True, compress="zstd")
    manifest_digest = registry.push("docker.io/library/alpine", "latest", image)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine"))
        await engine.ask("POST", f"/images/alpine/tag?repo={REPOSITORY}")
        lines = await push(engine)
        progress = words(lines)
        assert progress[0] == ("", f"The push refers to repository [{REPOSITORY}]")
        top, base = (name[7:19] for name in reversed(image.diff_ids))
        assert progress[1:3] == [(top, "Preparing"), (base, "Preparing")]
        assert {(top, "Pushed"), (base, "Pushed"), (base, "Pushing")} <= set(progress)
        size = len(image.manifest)
        assert lines[-2]["status"] == f"latest: digest: {manifest_digest} size: {size}"
        assert lines[-1]["aux"] == {"Tag": "latest", "Digest": manifest_digest, "Size": size}
        assert registry.manifests[f"{REPOSITORY}:latest"] == (image.media_type, image.manifest)
        assert registry.holdings[REPOSITORY] == set(image.blobs)
        _, inspected = await engine.ask("GET", f"/images/{REPOSITORY}/json")
        assert sorted(inspected["RepoDigests"]) == [f"{REPOSITORY}@{manifest_digest}", f"alpine@{manifest_digest}"]
        again = words(await push(engine))
        assert [status for name, status in again if name == base] == ["Preparing", "Layer already exists"]


async def test_a_loaded_archives_layers_are_compressed_once_and_remembered(tmp_path: Path) -> None:
    """Also after a restart, for another registry and for the next image with the layer; rmi releases their
    space."""
    registry = MemoryRegistry()
    image = image_of(BASE, TOP)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image, f"{REPOSITORY}:latest")
        before = await engine.storage.layers.inventory()
        await push(engine)
        kind, body = registry.manifests[f"{REPOSITORY}:latest"]
        manifest = json.loads(body)
        assert kind == manifest["mediaType"] == "application/vnd.docker.distribution.manifest.v2+json"
        assert manifest["config"]["digest"] == image.image_id
        layers = [registry.blobs[entry["digest"]] for entry in manifest["layers"]]
        assert [gzip.decompress(layer) for layer in layers] == image.layers
        assert {entry["mediaType"] for entry in manifest["layers"]} == {
            "application/vnd.docker.image.rootfs.diff.tar.gzip"
        }
        digests = {entry["digest"] for entry in manifest["layers"]}
        assert set((await engine.storage.layers.inventory()).blobs) == {*before.blobs, *digests}
        again = await push(engine)
        assert [line.get("status") for line in again].count("Layer already exists") == 2
        assert registry.manifests[f"{REPOSITORY}:latest"] == (kind, body)
        inodes = {name: os.stat(engine.storage.blobs.path(Digest(name))).st_ino for name in digests}
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert await engine.images.prune() == 0
        await load(engine, image_of(BASE, Cmd=["/other"]), "127.0.0.1:5001/other:latest")
        await engine.ask("POST", f"/images/{REPOSITORY}/tag?repo=127.0.0.1:5001/app")
        for repository in ("127.0.0.1:5001/app", "127.0.0.1:5001/other"):
            assert "aux" in (await push(engine, repository))[-1]
        assert registry.manifests["127.0.0.1:5001/app:latest"] == (kind, body)
        assert {name: os.stat(engine.storage.blobs.path(Digest(name))).st_ino for name in digests} == inodes
        for name in (image.image_id, image_of(BASE, Cmd=["/other"]).image_id):
            assert (await engine.ask("DELETE", f"/images/{name}?force=1"))[0] == 200
        assert (await engine.storage.layers.inventory()).blobs == ()


async def test_a_saved_and_loaded_image_is_pushed_with_the_digests_it_came_with(tmp_path: Path) -> None:
    """Also if the registry had uncompressed layers."""
    registry = MemoryRegistry()
    image = image_of(BASE, TOP, oci=True, compress="none")
    manifest_digest = registry.push("127.0.0.1:5000/app", "latest", image)
    async with running_engine(tmp_path / "one", registry_port=registry) as engine:
        await engine.lines("POST", pull(REPOSITORY))
        _, archive = await engine.ask("GET", f"/images/{REPOSITORY}/get")
    registry = MemoryRegistry()
    async with running_engine(tmp_path / "two", registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", archive)
        assert (await push(engine))[-1]["aux"]["Digest"] == manifest_digest
    assert registry.holdings[REPOSITORY] == set(image.blobs)


async def test_without_a_tag_every_tag_is_pushed_and_a_shared_layer_once(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(BASE), f"{REPOSITORY}:one")
        await load(engine, image_of(BASE, TOP), f"{REPOSITORY}:two")
        lines = await push(engine, tag="")
        assert [line["aux"]["Tag"] for line in lines if "aux" in line] == ["one", "two"]
        sent = [name for name, _ in registry.begun]
        assert len(sent) == len(set(sent)) == 4, "two layers, two configurations"
        outcome = history(engine, "transfer")[-1].event
        assert isinstance(outcome, TransferDone)
        assert len(outcome.images) == 2


async def test_a_zstd_layer_may_begin_with_a_skippable_frame(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(TOP)
    image.layers = [b"\x50\x2a\x4d\x18\x04\0\0\0skip" + compressed(TOP, "zstd")[0]]
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image, f"{REPOSITORY}:latest")
        await push(engine)
    (layer,) = json.loads(registry.manifests[f"{REPOSITORY}:latest"][1])["layers"]
    assert layer["mediaType"].endswith("+zstd")
    assert layer["digest"] == digest(image.layers[0])


async def test_a_layer_is_mounted_from_a_repository_that_has_it(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(BASE), f"{REPOSITORY}:latest")
        await load(engine, image_of(BASE, TOP), "127.0.0.1:5000/other:latest", "127.0.0.1:5001/third:latest")
        await push(engine)
        assert "Mounted from app" in [status for _, status in words(await push(engine, "127.0.0.1:5000/other"))]
        elsewhere = [status for _, status in words(await push(engine, "127.0.0.1:5001/third"))]
        assert elsewhere.count("Pushed") == 2, "another registry"


@pytest.mark.parametrize(
    ("name", "tag", "refusal"),
    [
        ("nosuch", "latest", "An image does not exist locally with the tag: nosuch"),
        (REPOSITORY, "nosuch", f"tag does not exist: {REPOSITORY}:nosuch"),
        (f"{REPOSITORY}@sha256:{'0' * 64}", "", "cannot push a digest reference"),
    ],
)
async def test_a_missing_image_is_refused_in_the_stream(tmp_path: Path, name: str, tag: str, refusal: str) -> None:
    async with running_engine(tmp_path) as engine:
        await load(engine, image_of(TOP), f"{REPOSITORY}:latest")
        lines = await push(engine, name, tag)
        assert lines[-1] == {"error": refusal, "errorDetail": {"code": 404 if tag else 400, "message": refusal}}
        failed = history(engine, "transfer")[-1].event
        assert isinstance(failed, TransferFailed)
        assert failed.error == refusal
        assert (await engine.ask("POST", f"/images/{REPOSITORY}/push?tag=a%20b"))[0] == 400
        assert (await engine.ask("POST", "/images/UPPER/push"))[0] == 400


async def test_a_refused_manifest_fails_the_push_and_no_digest_is_recorded(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.refuse = "denied: requested access to the resource is denied"
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(TOP), f"{REPOSITORY}:latest")
        assert (await push(engine))[-1]["error"] == "denied: requested access to the resource is denied"
        _, inspected = await engine.ask("GET", f"/images/{REPOSITORY}/json")
        assert not inspected.get("RepoDigests")


async def test_a_client_that_leaves_ends_its_push_and_compressed_layers_are_kept(tmp_path: Path) -> None:
    """It is used in the next attempt."""
    registry = MemoryRegistry()
    image = image_of(layer_of({"noise": bytes(100_000)}))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image, f"{REPOSITORY}:latest")
        before = await engine.storage.layers.inventory()
        hanging = registry.gates = _EveryGate()
        connection = Client(engine.served.path)
        await in_thread(lambda: connection.request("POST", f"/images/{REPOSITORY}/push?tag=latest"))
        await engine.until(lambda: hanging.asked)
        connection.close()
        await engine.until(lambda: engine.store.log.live(TRANSFER) == ())
        outcome = history(engine, "transfer")[-1].event
        assert isinstance(outcome, TransferFailed)
        assert outcome.error == "cancelled by the client"
        after = set((await engine.storage.layers.inventory()).blobs)
        digests = [blob.digest for state in engine.store.views.images for blob in state.compressed.values()]
        assert after == {*before.blobs, *digests}
        assert len(digests) == 1
        assert f"{REPOSITORY}:latest" not in registry.manifests


async def test_concurrent_pushes_compress_a_layer_once_and_upload_it_once_per_repository(tmp_path: Path) -> None:
    """Two pushes to one registry and one to another; the second one waits, and finds the layer there."""
    registry = MemoryRegistry()
    image = image_of(BASE)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image, f"{REPOSITORY}:latest", f"{REPOSITORY}:v2", "127.0.0.1:5001/app:latest")
        before = await engine.storage.layers.inventory()
        gates = registry.gates = _FirstGate()
        progress: dict[str, list[dict[str, Any]]] = {}

        async def pushing(name: str, tag: str) -> None:
            progress[f"{name}:{tag}"] = await push(engine, name, tag)

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pushing, REPOSITORY, "latest")
                await engine.until(lambda: gates.asked)
                (blob,) = gates.asked
                nursery.start_soon(pushing, REPOSITORY, "v2")
                assert "aux" in (await push(engine, "127.0.0.1:5001/app"))[-1]
                gates.event.set()
        layer = short(image.diff_ids[0])
        assert [name for name, _ in registry.begun].count(blob) == 2
        second = [status for name, status in words(progress[f"{REPOSITORY}:v2"]) if name == layer]
        assert second[-1] == "Layer already exists"
        assert "Pushing" not in second
        assert registry.manifests[f"{REPOSITORY}:latest"] == registry.manifests[f"{REPOSITORY}:v2"]
        assert set((await engine.storage.layers.inventory()).blobs) == {*before.blobs, blob}


async def test_a_waiting_push_uploads_the_layer_of_a_cancelled_one(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await load(engine, image_of(BASE), f"{REPOSITORY}:latest", f"{REPOSITORY}:v2")
        gates = registry.gates = _FirstGate()
        connection = Client(engine.served.path)
        await in_thread(lambda: connection.request("POST", f"/images/{REPOSITORY}/push?tag=latest"))
        await engine.until(lambda: gates.asked)
        progress: list[dict[str, Any]] = []

        async def pushing() -> None:
            progress.extend(await push(engine, REPOSITORY, "v2"))

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pushing)
                await engine.until(lambda: len(engine.store.log.live(TRANSFER)) == 2)
                connection.close()
        assert "aux" in progress[-1]
        assert "Pushed" in [line.get("status") for line in progress]


async def test_at_most_five_layers_are_uploaded_at_a_time(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(*(layer_of({f"f{number}": b"x"}) for number in range(7)))
    manifest_digest = registry.push("docker.io/library/many", "latest", image)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("many"))
        await engine.ask("POST", f"/images/many/tag?repo={REPOSITORY}")
        registry.begun.clear()
        gates, lines = _EveryGate(), []
        registry.gates = gates

        async def pushing() -> None:
            lines.extend(await push(engine))

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pushing)
                await engine.until(lambda: len(gates.asked) == 5)
                assert len(registry.begun) == 5
                gates.event.set()
        assert [line.get("status") for line in lines].count("Waiting") == 2
        assert lines[-1]["aux"]["Digest"] == manifest_digest
        assert digest(registry.manifests[f"{REPOSITORY}:latest"][1]) == manifest_digest


class _EveryGate(dict[str, trio.Event]):
    """A gate for each requested blob."""

    def __init__(self) -> None:
        super().__init__()
        self.event = trio.Event()
        self.asked: set[str] = set()

    def __contains__(self, key: object) -> bool:
        self.asked.add(str(key))
        return True

    def __missing__(self, key: str) -> trio.Event:
        return self.event


class _FirstGate(_EveryGate):
    """A gate only for the first request; no other waits."""

    def __init__(self) -> None:
        super().__init__()
        self.closed = False

    def __missing__(self, key: str) -> trio.Event:
        if not self.closed:
            self.closed = True
            return self.event
        opened = trio.Event()
        opened.set()
        return opened


async def test_a_layer_that_an_image_has_in_two_compressed_forms_is_pushed_in_both(tmp_path: Path) -> None:
    image = image_of(TOP, BASE, TOP, oci=True)
    blob, media_type = compressed(TOP, "zstd", oci=True)
    manifest = json.loads(image.manifest)
    manifest["layers"][2] = {"mediaType": media_type, "size": len(blob), "digest": digest(blob)}
    image.manifest = json.dumps(manifest).encode()
    image.blobs[digest(blob)] = blob
    registry = MemoryRegistry()
    registry.push("docker.io/library/twice", "latest", image)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("twice"))
        await engine.ask("POST", f"/images/twice/tag?repo={REPOSITORY}")
        await push(engine)
        assert registry.holdings[REPOSITORY] == set(image.blobs)
