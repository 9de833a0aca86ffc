"""`/system/df`: shared layers, and the number of measurements."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from engine.aggregates.container.commands import StartContainer
from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.operations.disk_usage import Sizes
from tests.support.images import image_of, layer_of
from tests.support.parts.image_api import blob_sizes, container, pulled
from tests.support.served_engine import TestEngine, running_engine

pytestmark = pytest.mark.root

BASE = layer_of({"base": bytes(10_000)})
WEB, DB = image_of(BASE, layer_of({"web": bytes(2_000)})), image_of(BASE, layer_of({"db": bytes(300)}))
BASE_BYTES = 10_000 + blob_sizes(WEB.manifest)[1]
WEB_BYTES, DB_BYTES = 12_000 + sum(blob_sizes(WEB.manifest)), 10_300 + sum(blob_sizes(DB.manifest))


class CountingTrees:
    """Measures like the real port, and counts the calls. A closed gate blocks them."""

    def __init__(self, port: Any) -> None:
        self._port = port
        self.asked: list[tuple[str, ...]] = []
        self.gate = trio.Event()
        self.gate.set()

    async def usages(self, names: Sequence[Any]) -> Mapping[Any, int]:
        self.asked.append(tuple(names))
        await self.gate.wait()
        return dict(await self._port.usages(names))


async def images_of(engine: TestEngine, version: str = "v1.53") -> dict[str, Any]:
    _, usage = await engine.ask("GET", f"/{version}/system/df?type=image&verbose=1")
    return dict(usage["ImageUsage"])


async def test_layers_that_images_share_count_once(tmp_path: Path) -> None:
    """Once in the total, and in each image as shared; an image without shared layers has 0."""
    async with running_engine(tmp_path) as engine:
        await pulled(engine, "web:1", WEB)
        await pulled(engine, "db:1", DB)
        lone = image_of(layer_of({"lone": bytes(40)}))
        await pulled(engine, "lone:1", lone)
        lone_bytes = 40 + sum(blob_sizes(lone.manifest))
        usage = await images_of(engine)
        sizes = {row["RepoTags"][0]: (row["Size"], row["SharedSize"]) for row in usage["Items"]}
        assert sizes == {"web:1": (WEB_BYTES, BASE_BYTES), "db:1": (DB_BYTES, BASE_BYTES), "lone:1": (lone_bytes, 0)}
        assert (usage["TotalCount"], usage.get("ActiveCount", 0)) == (3, 0)
        assert usage["TotalSize"] == usage["Reclaimable"] == WEB_BYTES + DB_BYTES - BASE_BYTES + lone_bytes
        _, old = await engine.ask("GET", "/v1.44/system/df")
        assert old["LayersSize"] == usage["TotalSize"]
        assert not any("VirtualSize" in row for row in old["Images"])
        _, older = await engine.ask("GET", "/v1.43/system/df")  # whose CLI computes what is an image's own from it
        assert all(row["VirtualSize"] == row["Size"] > 0 for row in older["Images"])


async def test_images_that_containers_use_are_not_reclaimable(tmp_path: Path) -> None:
    """Even if the image is removed and only its layers are left."""
    async with running_engine(tmp_path) as engine:
        await pulled(engine, "web:1", WEB)
        await pulled(engine, "db:1", DB)
        await container(engine, "web:1")
        usage = await images_of(engine)
        own = DB_BYTES - BASE_BYTES
        assert (usage["TotalSize"], usage["Reclaimable"], usage["ActiveCount"]) == (WEB_BYTES + own, own, 1)
        await engine.ask("DELETE", "/images/web:1?force=1")
        usage = await images_of(engine)
        assert (usage["TotalSize"], usage["Reclaimable"], usage["TotalCount"]) == (
            DB_BYTES + 2_000,
            DB_BYTES - 10_000,
            1,
        )
        _, usage = await engine.ask("GET", "/v1.53/system/df?type=container&verbose=1")
        (row,) = usage["ContainerUsage"]["Items"]
        assert (row.get("SizeRw", 0), row["SizeRootFs"]) == (0, 12_000)


async def test_concurrent_requests_share_one_measurement(tmp_path: Path) -> None:
    """No request fails, and the disk is read once."""
    async with running_engine(tmp_path) as engine, trio.open_nursery() as nursery:
        trees = CountingTrees(engine.volumes)
        views = engine.store.views
        sizes = Sizes(engine.storage.rootfs, trees, engine.storage.layers, None, views, nursery)  # type: ignore[arg-type]
        await engine.ask("POST", "/volumes/create", {"Name": "data"})
        Path(engine.volumes.root, "data", "_data", "file").write_bytes(bytes(700))
        trees.gate = trio.Event()
        reported: list[int] = []

        async def ask() -> None:
            reported.append((await sizes.volumes())[0][1])

        async with trio.open_nursery() as askers:
            for _ in range(10):
                askers.start_soon(ask)
            await trio.testing.wait_all_tasks_blocked()
            trees.gate.set()
        assert reported == [700] * 10
        assert trees.asked == [(VolumeName("data"),)]
        assert (await sizes.volumes())[0][1] == 700
        assert len(trees.asked) == 2


async def test_a_stopped_container_is_measured_again_only_after_a_write(tmp_path: Path) -> None:
    """By `docker cp`, or by its start."""
    async with running_engine(tmp_path) as engine, trio.open_nursery() as nursery:
        await pulled(engine, "web:1", image_of(BASE))
        container_id = await container(engine, "web:1")
        trees = CountingTrees(engine.storage.rootfs)
        views = engine.store.views
        sizes = Sizes(trees, engine.volumes, engine.storage.layers, None, views, nursery)  # type: ignore[arg-type]

        async def measured() -> tuple[int, list[tuple[ContainerID, ...]]]:
            trees.asked.clear()
            return (await sizes.containers())[0][1], [names for names in trees.asked if names]

        layers = views.containers.find(container_id).layers
        root = await engine.storage.rootfs.prepare(container_id, layers, volatile=False)
        assert await measured() == (0, [(container_id,)])
        assert await measured() == (0, [])
        Path(root.upper, "copied").write_bytes(bytes(50))
        sizes.invalidate(container_id)
        assert await measured() == (50, [(container_id,)])
        assert await measured() == (50, [])
        await engine.execute(StartContainer(container_id=container_id, at=2))
        Path(root.upper, "written").write_bytes(bytes(5))
        assert await measured() == (55, [(container_id,)])
        assert await measured() == (55, [(container_id,)])
