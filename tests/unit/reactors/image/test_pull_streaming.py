"""A layer is unpacked while it is downloaded, and used only after its digest was checked."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from engine.aggregates.values.image.reference import parse
from engine.planning.image.requests import PullRequest
from tests.support.images import image_of, layer_of
from tests.support.served_engine import CAUSE, MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root

PULL = "/images/create?fromImage=app&tag=latest"
NOISE = Random(1).randbytes(6 << 20)
IMAGE = image_of(layer_of({"first": b"genuine", "noise": NOISE}))
BLOB = json.loads(IMAGE.manifest)["layers"][0]["digest"]


class PausingRegistry(MemoryRegistry):
    """Holds back the last mebibyte of the layer until `resumed` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.push("docker.io/library/app", "latest", IMAGE)
        self.resumed = trio.Event()

    async def blob(
        self, reference: Any, blob_digest: Any, credentials: Any, offset: int = 0, route: object = None
    ) -> AsyncIterator[bytes]:
        data = self.blobs[blob_digest][offset:]
        yield data[: 5 << 20]
        if blob_digest == BLOB:
            await self.resumed.wait()
        yield data[5 << 20 :]


def early_files(engine: TestEngine) -> list[Path]:
    return list(engine.data_root.glob("tmp/layer-*/diff/first"))


async def wait_for_early_file(engine: TestEngine) -> Path:
    with trio.fail_after(60):
        while not (files := early_files(engine)):
            await trio.sleep(0.01)
    assert (await engine.storage.layers.inventory()).layers == ()
    return files[0]


async def pull_with_pause(engine: TestEngine, registry: PausingRegistry) -> tuple[dict[str, Any], int]:
    """Return the last message, and the inode of a file that was unpacked before the download had ended."""
    lines: list[dict[str, Any]] = []

    async def pull() -> None:
        lines.extend(await engine.lines("POST", PULL))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pull)
        inode = (await wait_for_early_file(engine)).stat().st_ino
        registry.resumed.set()
    return lines[-1], inode


async def test_a_layer_is_unpacked_while_it_arrives(tmp_path: Path) -> None:
    registry = PausingRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        last, inode = await pull_with_pause(engine, registry)
        assert last["status"].startswith("Status: Downloaded")
        (files,) = engine.data_root.glob("layers/*/diff")
        assert (files / "first").stat().st_ino == inode
        assert (files / "noise").read_bytes() == NOISE


async def test_the_files_of_a_blob_with_the_wrong_digest_are_not_used(tmp_path: Path) -> None:
    """Only the time in the gzip header differs, so the unpacker finds the right DiffID."""
    registry = PausingRegistry()
    registry.blobs[BLOB] = registry.blobs[BLOB][:4] + b"late" + registry.blobs[BLOB][8:]
    async with running_engine(tmp_path, registry_port=registry) as engine:
        last, _ = await pull_with_pause(engine, registry)
        assert "verification failed" in last["error"]
        assert (await engine.storage.layers.inventory()).layers == ()
        assert early_files(engine) == []


async def test_a_download_that_starts_over_is_unpacked_from_the_start(tmp_path: Path) -> None:
    registry = PausingRegistry()
    registry.resumed.set()
    forged = image_of(layer_of({"first": b"forged!", "extra": b"", "noise": NOISE}))
    partial = forged.blobs[json.loads(forged.manifest)["layers"][0]["digest"]][: 4 << 20]
    async with running_engine(tmp_path, registry_port=registry) as engine:
        path = Path(engine.storage.layout.partial_blob(BLOB))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(partial)
        assert "error" not in (await engine.lines("POST", PULL))[-1]
        (files,) = engine.data_root.glob("layers/*/diff")
        assert {path.name: path.read_bytes() for path in files.iterdir()} == {"first": b"genuine", "noise": NOISE}
        assert early_files(engine) == []


async def test_a_cancelled_pull_leaves_no_files_and_no_worker(tmp_path: Path) -> None:
    async def ignore(message: object) -> None:
        await trio.lowlevel.checkpoint()

    async with running_engine(tmp_path, registry_port=PausingRegistry()) as engine:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(engine.images.pull, PullRequest(reference=parse("app:latest")), ignore, CAUSE)
            await wait_for_early_file(engine)
            nursery.cancel_scope.cancel()
        assert early_files(engine) == []
        assert not engine.storage.workers.is_busy


async def test_a_load_does_not_wait_for_a_stalled_pull_of_the_same_layer(tmp_path: Path) -> None:
    registry = PausingRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine, trio.open_nursery() as nursery:
        nursery.start_soon(engine.lines, "POST", PULL)
        await wait_for_early_file(engine)
        with trio.fail_after(60):
            lines = await engine.lines("POST", "/images/load", IMAGE.oci_archive("docker.io/library/other:1"))
        assert "error" not in lines[-1]
        registry.resumed.set()
