"""Pulling images: the output, the result, and the state after a failure."""

import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import IMAGE, TRANSFER
from engine.aggregates.image.image import ImageStatus
from engine.aggregates.image.transfer import LeaseReleased, TransferDone, TransferFailed, TransferInterrupted
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.reference import Reference, parse
from engine.drivers.interfaces.registry import Credentials
from engine.lib.errors import DriverError, ErrorKind
from engine.planning.image.requests import PullRequest
from tests.deadlines import DEADLINE_S
from tests.support.images import OTHER_ARCHITECTURE, OTHER_PLATFORM, PLATFORM, digest, image_of, layer_of
from tests.support.parts.transfers import BASE, TOP, history, once, pull, words
from tests.support.served_engine import CAUSE, MemoryRegistry, TestEngine, running_engine
from tests.unit.api.harness import Client, in_thread

pytestmark = pytest.mark.root


async def test_a_pull_reports_each_layer_and_tags_the_image(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE, TOP, Cmd=["/bin/sh"], Labels={"a": "b"})
    manifest_digest = registry.push("docker.io/library/alpine", "3.20", image)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", pull("alpine", "3.20"))
        base, top = (name[7:19] for name in [digest(blob) for blob in _layer_blobs(image)])
        progress = words(lines)
        assert progress[0] == ("3.20", "Pulling from library/alpine")
        for layer in (base, top):
            statuses = [status for identifier, status in progress if identifier == layer]
            assert statuses[0] == "Pulling fs layer"
            assert statuses[-3:] == ["Download complete", "Extracting", "Pull complete"] or statuses[-2:] == [
                "Download complete",
                "Pull complete",
            ]
            assert "Verifying Checksum" in statuses
        assert progress[-2:] == [
            ("", f"Digest: {manifest_digest}"),
            ("", "Status: Downloaded newer image for alpine:3.20"),
        ]
        status, inspected = await engine.ask("GET", "/images/alpine:3.20/json")
        assert status == 200
        assert inspected["Id"] == image.image_id
        assert inspected["RepoTags"] == ["alpine:3.20"]
        assert inspected["RepoDigests"] == [f"alpine@{manifest_digest}"]
        assert inspected["RootFS"]["Layers"] == image.diff_ids
        assert inspected["Config"]["Cmd"] == ["/bin/sh"]
        tree = engine.data_root / "layers" / inspected["GraphDriver"]["Data"]["UpperDir"].rpartition("/layers/")[2]
        assert (tree / "etc/motd").read_bytes() == b"hello\n"
        progress = [type(recorded.event).__name__ for recorded in history(engine, "transfer")]
        assert progress == ["TransferBegun", "ContentLeased", "ContentLeased", "TransferDone"]
        transfer = engine.store.log.state(TRANSFER, history(engine, "transfer")[0].key)
        assert (transfer.blobs, transfer.layers) == (frozenset(), frozenset()), "the image keeps them now"


async def test_a_second_pull_says_that_the_image_is_up_to_date_and_fetches_nothing(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push("docker.io/library/alpine", "latest", image_of(BASE))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine"))
        registry.begun.clear()
        lines = await engine.lines("POST", pull("alpine"))
        assert lines[-1]["status"] == "Status: Image is up to date for alpine:latest"
        assert registry.begun == []


async def test_layers_that_are_here_already_are_not_fetched_again(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    first, second = image_of(BASE), image_of(BASE, TOP)
    registry.push("docker.io/library/alpine", "1", first)
    registry.push("docker.io/library/alpine", "2", second)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine", "1"))
        registry.begun.clear()
        progress = words(await engine.lines("POST", pull("alpine", "2")))
        base = digest(_layer_blobs(first)[0])
        assert (base[7:19], "Already exists") in progress
        assert base not in [name for name, _ in registry.begun]


async def test_an_index_gives_the_image_of_the_wanted_platform(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    native, other = image_of(BASE), _for_architecture(OTHER_ARCHITECTURE)
    index = registry.push_index("docker.io/library/multi", "latest", {PLATFORM: native, OTHER_PLATFORM: other})
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("multi"))
        _, inspected = await engine.ask("GET", "/images/multi/json")
        assert inspected["Id"] == native.image_id
        assert inspected["RepoDigests"] == [f"multi@{index}"]
        await engine.lines("POST", pull("multi", platform=OTHER_PLATFORM))
        _, inspected = await engine.ask("GET", f"/images/{other.image_id}/json")
        assert inspected["Architecture"] == OTHER_ARCHITECTURE
        status, answer = await engine.ask("POST", pull("multi", platform="linux/s390x"))
        assert status == 404
        assert "no matching manifest for linux/s390x" in answer["message"]


async def test_a_pull_by_digest_keeps_the_digest_and_gives_no_tag(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    manifest_digest = registry.push("docker.io/library/alpine", "latest", image_of(BASE))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", pull("alpine", manifest_digest))
        assert lines[-1]["status"] == f"Status: Downloaded newer image for alpine@{manifest_digest}"
        _, images = await engine.ask("GET", "/images/json")
        assert [(row["RepoTags"], row["RepoDigests"]) for row in images] == [([], [f"alpine@{manifest_digest}"])]
        status, _ = await engine.ask("GET", f"/images/alpine@{manifest_digest}/json")
        assert status == 200


async def test_without_a_tag_every_tag_is_pulled(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push("127.0.0.1:5000/app", "one", image_of(BASE))
    registry.push("127.0.0.1:5000/app", "two", image_of(BASE, TOP))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", pull("127.0.0.1:5000/app", ""))
        assert lines[-1]["status"] == "Status: Downloaded newer image for 127.0.0.1:5000/app"
        _, images = await engine.ask("GET", "/images/json")
        tags = sorted(tag for row in images for tag in row["RepoTags"])
        assert tags == ["127.0.0.1:5000/app:one", "127.0.0.1:5000/app:two"]


async def test_a_missing_image_is_404_before_any_progress_message(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        status, answer = await engine.ask("POST", pull("nowhere"))
        assert status == 404
        assert "manifest for nowhere:latest not found" in answer["message"]
        failed = history(engine, "transfer")[-1].event
        assert isinstance(failed, TransferFailed)
        assert "manifest unknown" in failed.error


async def test_a_download_resumes_after_a_broken_connection(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    noise = layer_of({"noise": __import__("random").Random(1).randbytes(400_000)})
    image = image_of(noise)
    registry.push("docker.io/library/alpine", "latest", image)
    blob = digest(_layer_blobs(image)[0])
    registry.breaks[blob] = [100_000, 250_000]
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", pull("alpine"))
        assert lines[-1]["status"] == "Status: Downloaded newer image for alpine:latest"
        assert [offset for name, offset in registry.begun if name == blob] == [0, 100_000, 250_000]


async def test_a_blob_with_the_wrong_digest_fails_the_pull_and_leaves_nothing(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "latest", image)
    blob = digest(_layer_blobs(image)[0])
    registry.blobs[blob] = bytes(len(registry.blobs[blob]))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        lines = await engine.lines("POST", pull("alpine"))
        assert "filesystem layer verification failed for digest" in lines[-1]["error"]
        assert lines[-1]["errorDetail"]["message"] == lines[-1]["error"]
        assert (await engine.ask("GET", "/images/json"))[1] == []
        assert len([name for name, _ in registry.begun if name == blob]) == 1, "as in Docker"
        assert len((await engine.storage.layers.inventory()).blobs) == 1, "the configuration waits for the next try"
        assert (await engine.ask("POST", "/images/prune"))[0] == 200
        assert (await engine.storage.layers.inventory()).blobs == ()


async def test_a_resumed_blob_with_the_wrong_digest_is_fetched_again(tmp_path: Path) -> None:
    """The existing part differs from the registry's blob."""
    registry = breaking_registry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" in (await engine.lines("POST", pull("alpine")))[-1]
        partial = Path(engine.storage.layout.partial_blob(Digest(LARGE_BLOB)))
        partial.write_bytes(bytes(partial.stat().st_size))
        registry.begun.clear()
        assert "error" not in (await engine.lines("POST", pull("alpine")))[-1]
        assert [offset for name, offset in registry.begun if name == LARGE_BLOB] == [3 << 20, 0]


async def test_only_layers_beyond_the_download_limit_wait(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push("docker.io/library/alpine", "latest", image_of(*(layer_of({f"{n}": b""}) for n in range(4))))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        progress = words(await engine.lines("POST", pull("alpine")))
        assert [status for _, status in progress].count("Waiting") == 1, "three are fetched at a time"


async def test_a_client_that_leaves_ends_its_download_but_not_one_that_another_waits_for(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "latest", image)
    layer = digest(_layer_blobs(image)[0])
    async with running_engine(tmp_path, registry_port=registry) as engine:

        async def quiet(message: object) -> None:
            await trio.lowlevel.checkpoint()

        async def one_pull(task_status: trio.TaskStatus[trio.CancelScope] = trio.TASK_STATUS_IGNORED) -> None:
            with trio.CancelScope() as scope:
                task_status.started(scope)
                await engine.images.pull(PullRequest(reference=parse("alpine:latest")), quiet, CAUSE)

        gate = registry.gates[layer] = trio.Event()
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                leaver = await nursery.start(one_pull)
                await nursery.start(one_pull)
                await engine.until(lambda: engine.images.downloads.watchers(layer) == 2)
                leaver.cancel()
                await engine.until(lambda: engine.images.downloads.watchers(layer) == 1)
                gate.set()
        assert engine.store.views.images.lookup("alpine") is not None
        assert [name for name, _ in registry.begun].count(layer) == 1
        outcomes = [
            recorded.event
            for recorded in history(engine, "transfer")
            if not type(recorded.event).__name__.endswith("Begun")
        ]
        assert [type(event) for event in outcomes].count(TransferDone) == 1
        interrupted = [event for event in outcomes if isinstance(event, TransferInterrupted)]
        assert "cancelled by the client" in {event.error for event in interrupted}


async def test_a_pull_does_not_fail_with_the_download_of_another_repository(tmp_path: Path) -> None:
    class RefusingRegistry(MemoryRegistry):
        async def blob(
            self,
            reference: Reference,
            blob_digest: Digest,
            credentials: Credentials | None,
            offset: int = 0,
            route: object = None,
        ) -> AsyncIterator[bytes]:
            async for chunk in super().blob(reference, blob_digest, credentials, offset):
                if blob_digest == layer and reference.familiar_name == "refusing":
                    raise DriverError("pull blob", "blob unknown", kind=ErrorKind.NOT_FOUND)
                yield chunk

    registry = RefusingRegistry()
    image = image_of(BASE)
    layer = digest(_layer_blobs(image)[0])
    gate = registry.gates[layer] = trio.Event()
    last_lines = {}

    async def pull_from(name: str) -> None:
        registry.push(f"docker.io/library/{name}", "latest", image)
        last_lines[name] = (await engine.lines("POST", pull(name)))[-1]

    async with running_engine(tmp_path, registry_port=registry) as engine, trio.open_nursery() as nursery:
        nursery.start_soon(pull_from, "refusing")
        await engine.until(lambda: engine.images.downloads.watchers(layer) == 1)
        nursery.start_soon(pull_from, "honest")
        await engine.until(lambda: engine.images.downloads.watchers(layer) == 2)
        gate.set()
    assert "error" in last_lines["refusing"]
    assert "error" not in last_lines["honest"]


async def test_a_download_without_watchers_is_cancelled(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "latest", image)
    layer = digest(_layer_blobs(image)[0])
    registry.gates[layer] = trio.Event()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        connection = Client(engine.served.path)
        await in_thread(lambda: connection.request("POST", pull("alpine")))
        await engine.until(lambda: layer in [name for name, _ in registry.begun])
        connection.close()
        await engine.until(lambda: layer in registry.ended)
        await engine.until(lambda: isinstance(history(engine, "transfer")[-1].event, TransferInterrupted))
        assert engine.images.downloads.watchers(layer) == 0
        assert (await engine.ask("GET", "/images/json"))[1] == []


async def test_a_tag_moves_to_the_newer_image(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    registry.push("docker.io/library/alpine", "latest", image_of(BASE))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine"))
        newer = image_of(TOP)
        registry.push("docker.io/library/alpine", "latest", newer)
        lines = await engine.lines("POST", pull("alpine"))
        assert lines[-1]["status"] == "Status: Downloaded newer image for alpine:latest"
        _, images = await engine.ask("GET", "/images/json")
        assert [row["RepoTags"] for row in images if row["Id"] == newer.image_id] == [["alpine:latest"]]
        assert [row["RepoTags"] for row in images if row["Id"] != newer.image_id] == [[]]


async def test_a_restart_fails_open_transfers_finishes_removals_and_collects_orphans(tmp_path: Path) -> None:
    from engine.aggregates.image.transfer import BeginTransfer
    from engine.planning.image.removal import RemovalPlans

    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "latest", image)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine"))

    async def crash(engine: TestEngine) -> None:
        """Produce the state after a crash: an open transfer, an unused blob, a removal without its outcome."""
        await engine.execute(BeginTransfer(transfer_id="t" * 64, at=1, kind="pull", reference="x"))
        await engine.storage.blobs.ingest(once(b"orphan"))
        images = engine.store.views.images
        await engine.execute(*RemovalPlans(engine.store.claims).of("alpine", force=False).commands(images, 1))
        assert await engine.images.recover() == 1

    async with running_engine(tmp_path, registry_port=registry, prepare=crash) as engine:
        state = await engine.store.pump.until(IMAGE, image.image_id, lambda state: state.status is ImageStatus.ABSENT)
        assert state.status is ImageStatus.ABSENT
        transfer = engine.store.log.state(TRANSFER, "t" * 64)
        assert transfer.error == "interrupted by a restart of the engine"
        inventory = await engine.storage.layers.inventory()
        assert (inventory.blobs, inventory.layers) == ((), ())


LARGE = image_of(layer_of({"noise": __import__("random").Random(2).randbytes(4 << 20)}))
LARGE_BLOB = json.loads(LARGE.manifest)["layers"][0]["digest"]


def breaking_registry() -> MemoryRegistry:
    """Return a registry that interrupts the large blob as often as one pull requests it; the next pull gets it
    completely."""
    registry = MemoryRegistry()
    registry.push("docker.io/library/alpine", "latest", LARGE)
    registry.breaks[LARGE_BLOB] = [3 << 20] * 5
    return registry


class StuckRegistry(MemoryRegistry):
    """Sends no more data of an interrupted blob while `stuck`."""

    stuck = True

    async def blob(
        self, reference: Any, blob_digest: Any, credentials: Any, offset: int = 0, route: object = None
    ) -> Any:
        async with aclosing(super().blob(reference, blob_digest, credentials, offset)) as chunks:
            async for chunk in chunks:
                if offset and self.stuck:
                    await trio.sleep_forever()
                yield chunk


async def test_an_interrupted_pull_resumes_after_a_restart(tmp_path: Path) -> None:
    """The received content is leased, partial and complete, and the restart does not delete it."""
    registry = StuckRegistry()
    registry.push("docker.io/library/alpine", "latest", LARGE)
    registry.breaks[LARGE_BLOB] = [3 << 20]

    async with running_engine(tmp_path, registry_port=registry) as engine:

        async def quiet(message: object) -> None:
            await trio.lowlevel.checkpoint()

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(engine.images.pull, PullRequest(reference=parse("alpine:latest")), quiet, CAUSE)
                await engine.until(lambda: (LARGE_BLOB, 3 << 20) in registry.begun)
                nursery.cancel_scope.cancel()
        inventory = await engine.storage.layers.inventory()
        assert inventory.partial == (LARGE_BLOB,)
        assert inventory.blobs == (LARGE.image_id,)

    async def recover(engine: TestEngine) -> None:
        assert await engine.images.recover() == 0

    registry.begun.clear()
    registry.stuck = False
    async with running_engine(tmp_path, registry_port=registry, prepare=recover) as engine:
        assert (await engine.lines("POST", pull("alpine")))[-1]["status"].startswith("Status: Downloaded newer image")
        ((_, offset),) = [begun for begun in registry.begun if begun[0] == LARGE_BLOB]
        assert offset == 3 << 20
        assert LARGE.image_id not in [name for name, _ in registry.begun], "the configuration was here"
        inventory = await engine.storage.layers.inventory()
        assert inventory.partial == ()
        assert len(inventory.blobs) == 3
        released = [
            recorded.event for recorded in history(engine, "transfer") if isinstance(recorded.event, LeaseReleased)
        ]
        assert [event.reason for event in released] == ["a later pull of docker.io/library/alpine:latest has ended"]
        assert engine.store.log.live(TRANSFER) == ()


async def test_the_partial_copy_of_a_complete_blob_is_discarded(tmp_path: Path) -> None:
    """Also if the interrupted pull has nothing left to do."""
    registry = breaking_registry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" in (await engine.lines("POST", pull("alpine")))[-1]
        assert (await engine.storage.layers.inventory()).partial == (LARGE_BLOB,)
        archive = LARGE.oci_archive("docker.io/library/other:1")
        assert "error" not in (await engine.lines("POST", "/images/load", archive))[-1]
        assert "error" not in (await engine.lines("POST", pull("alpine")))[-1]
        await settled(engine, blobs=3)


async def test_leftovers_of_a_pull_are_discarded_when_the_tag_has_moved(tmp_path: Path) -> None:
    registry = breaking_registry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" in (await engine.lines("POST", pull("alpine")))[-1]
        registry.push("docker.io/library/alpine", "latest", image_of(BASE))
        assert "error" not in (await engine.lines("POST", pull("alpine")))[-1]
        await settled(engine, blobs=3)


async def settled(engine: TestEngine, blobs: int) -> None:
    """Wait until this many complete blobs exist, and no partial ones."""
    with trio.fail_after(DEADLINE_S):
        while True:
            inventory = await engine.storage.layers.inventory()
            if (len(inventory.blobs), inventory.partial) == (blobs, ()):
                return
            await trio.sleep(0.001)


async def test_an_expired_lease_is_released_with_its_content(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "latest", image)
    registry.blobs.pop(_digest_of(image))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" in (await engine.lines("POST", pull("alpine")))[-1]
        (transfer_id,) = engine.store.log.live(TRANSFER)
        kept_until = engine.store.log.state(TRANSFER, transfer_id).kept_until
        hour_ns = 3600 * 10**9
        assert kept_until - engine.store.clock.now_ns() > 23 * hour_ns
        for moment, remaining in ((kept_until - hour_ns, 1), (kept_until, 0)):
            await engine.images.expire(moment)
            assert len((await engine.storage.layers.inventory()).blobs) == remaining
        assert engine.store.log.live(TRANSFER) == ()


def _digest_of(image: Any) -> str:
    return str(json.loads(image.manifest)["layers"][0]["digest"])


def _layer_blobs(image: Any) -> list[bytes]:
    return [image.blobs[entry["digest"]] for entry in json.loads(image.manifest)["layers"]]


def _for_architecture(architecture: str) -> Any:
    image = image_of(TOP)
    document = json.loads(image.config) | {"architecture": architecture}
    image.config = json.dumps(document).encode()
    image.blobs = {}
    return image.build()


async def test_a_pull_of_all_tags_passes_over_invalid_ones(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    for tag in ("valid", "a b", "../other", f"1@{digest(TOP)}"):
        registry.push("docker.io/library/alpine", tag, image_of(TOP))
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", pull("alpine", ""))
        status, listed = await engine.ask("GET", "/images/json")
        assert status == 200
        assert [row["RepoTags"] for row in listed] == [["alpine:valid"]]


async def test_a_registry_that_withholds_a_layer_does_not_hold_up_a_pull_from_another(tmp_path: Path) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    layer = digest(_layer_blobs(image)[0])
    registry.gates[layer] = trio.Event()
    for name in ("slow.example/app", "quick.example/app"):
        registry.push(name, "latest", image)
    async with running_engine(tmp_path, registry_port=registry) as engine, trio.open_nursery() as nursery:

        async def pull_from(name: str) -> None:
            assert "error" not in (await engine.lines("POST", pull(name)))[-1]

        nursery.start_soon(pull_from, "slow.example/app")
        await engine.until(lambda: (layer, 0) in registry.begun)
        gate = registry.gates.pop(layer)
        try:
            await pull_from("quick.example/app")
        finally:
            gate.set()
