"""Freeing space in virtual time: the order of the steps, races with users of an image, failures, and some seeds."""

from pathlib import Path
from typing import SupportsIndex

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.system.disk import FreeingStep, SpaceFreed
from engine.config.disk import DiskConfig
from engine.drivers.interfaces.storage import RotatedFile
from replay.explain.image_network_volume import why_image
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime
from tests.simulation.checkers import CODEC, history
from tests.simulation.drivers.storage import FREE_BYTES, IMAGE_BYTES, REGISTRY
from tests.simulation.explanations import explained, listed_failures
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import IMAGE
from tests.simulation.space import CONFIG, KEEP_FREE_BYTES, add_rotated_file, leave_free
from tests.support.images import layer_of
from tests.support.stories.engine import World, play
from tests.support.stories.seeds import simulate


async def pull(world: World, *names: str) -> None:
    for name in names:
        await world.ask("POST", f"/images/create?fromImage={REGISTRY}/{name}:1", status=200)
        await trio.sleep(1)


async def pulled(world: World) -> set[str]:
    tags = (tag for row in (await world.ask("GET", "/images/json")).json for tag in row["RepoTags"])
    return {tag.removeprefix(f"{REGISTRY}/").removesuffix(":1") for tag in tags if tag.startswith(REGISTRY)}


def steps(world: World) -> list[FreeingStep]:
    events = (recorded.event for recorded in history(world.lives.disk / "events.db"))
    return [event.step for event in events if isinstance(event, SpaceFreed)]


def test_cleanup_steps_run_in_order_and_keep_existing_objects(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "removed", "unused")
        await world.ask("DELETE", f"/images/{REGISTRY}/removed:1", status=200)
        context = layer_of({"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\n".encode(), "f": b"text"})
        await world.ask("POST", "/build?t=built", context, status=200)
        await world.create("web", Binds=["data:/data"])
        add_rotated_file(world.machine, world.state("web").container_id, 1000)
        await world.ask("POST", "/volumes/create", {"Name": "old"}, status=201)
        await world.ask("DELETE", "/volumes/old", status=204)
        await trio.sleep(10)
        leave_free(world.machine, FREE_BYTES * 2 // 3)  # a third of the disk, which is enough for undo
        await trio.sleep(200)
        assert steps(world) == list(FreeingStep)
        assert not [
            item
            for removal in (await world.ask("GET", "/undo")).json
            for item in removal["Objects"]
            if not item["NotKept"]
        ]
        assert (await pulled(world), list(world.machine.volumes), world.machine.kept_volumes) == (
            set(),
            ["data"],
            set(),
        )
        await world.ask("POST", "/containers/web/start", status=204)
        assert "older output: deleted at" in explained(world, "web")
        (summary,) = (text for text in listed_failures(world) if "the engine has deleted" in text)
        assert "1kB of rotated output" in summary

    play(tmp_path, story, replace(CONFIG, keep_free="40%"))


def test_only_the_missing_space_is_freed_and_removed_volumes_are_deleted_last(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "first", "second", "third", "first")
        await world.ask("POST", "/volumes/create", {"Name": "old"}, status=201)
        await world.ask("DELETE", "/volumes/old", status=204)
        await trio.sleep(10)
        leave_free(world.machine, KEEP_FREE_BYTES)
        await trio.sleep(10)
        assert steps(world) == []
        leave_free(world.machine, KEEP_FREE_BYTES - 1)
        await trio.sleep(60)
        assert (await pulled(world), steps(world)) == ({"first", "third"}, [FreeingStep.UNUSED_IMAGES])
        await world.ask("POST", "/undo/restore", status=200)

    play(tmp_path, story, CONFIG)


@pytest.mark.parametrize("config", [DiskConfig(), DiskConfig(keep_free="1MB")], ids=["min-free", "keep-free"])
def test_a_volume_stays_while_its_undo_pulls_an_image(tmp_path: Path, config: DiskConfig) -> None:
    async def story(world: World) -> None:
        await pull(world, "app")
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await world.ask("DELETE", "/volumes/data", status=204)
        await world.ask("POST", '/images/prune?filters={"dangling":["false"]}', status=200)
        await trio.sleep(10)
        go_on = world.hold("ingest blob")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/undo/restore")
            await trio.sleep(1)
            leave_free(world.machine, KEEP_FREE_BYTES - 1)
            await trio.sleep(20)
            assert not world.machine.volumes
            go_on.set()
        assert (list(world.machine.volumes), await pulled(world)) == (["data"], {"app"})

    play(tmp_path, story, config)


@pytest.mark.parametrize(
    ("config", "limit_bytes"),
    [(DiskConfig(), FREE_BYTES * 2 * 15 // 100), (DiskConfig(keep_free="1MB"), KEEP_FREE_BYTES)],
    ids=["min-free", "keep-free"],
)
def test_the_content_of_a_failed_pull_is_deleted_before_a_removed_volume(
    tmp_path: Path, config: DiskConfig, limit_bytes: int
) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await world.ask("DELETE", "/volumes/data", status=204)
        used_bytes = world.machine.used_bytes
        world.hold("ingest blob", after=True, calls_before=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pull, world, "app")
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        world.lives.die()
        await trio.sleep(60)
        assert world.machine.used_bytes > used_bytes
        leave_free(world.machine, limit_bytes - 1)
        await trio.sleep(60)
        await world.ask("POST", "/undo/restore", status=200)

    play(tmp_path, story, config)


def test_a_volume_is_not_replaced_if_the_pulls_would_leave_no_room_to_keep_it(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "app")
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await world.ask("DELETE", "/volumes/data", status=204)
        await world.ask("POST", '/images/prune?filters={"dangling":["false"]}', status=200)
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await trio.sleep(10)
        leave_free(world.machine, KEEP_FREE_BYTES + IMAGE_BYTES // 2)
        refusal = await world.ask("POST", "/undo/restore?replace=1", status=409)
        assert "cannot replace volume data" in refusal.json["message"]
        leave_free(world.machine, KEEP_FREE_BYTES + 2 * IMAGE_BYTES)
        await world.ask("POST", "/undo/restore?replace=1", status=200)

    play(tmp_path, story, DiskConfig(keep_free="1MB"))


def test_an_image_stays_while_a_container_is_created_from_it(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "wanted", "unused")
        await trio.sleep(10)
        go_on = world.hold("ensure path")
        mount = {"Type": "bind", "Source": "/srv", "Target": "/srv"}
        body = {"Image": f"{REGISTRY}/wanted:1", "HostConfig": {"Mounts": [mount]}}

        async def create() -> None:
            await world.ask("POST", "/containers/create", body, status=201)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            await trio.sleep(1)
            leave_free(world.machine, 1000)
            await trio.sleep(60)
            assert (await pulled(world), (await world.ask("GET", "/containers/json?all=1")).json) == ({"wanted"}, [])
            go_on.set()

    play(tmp_path, story, CONFIG)


def test_an_image_that_a_build_reads_is_kept_and_counts_as_used(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "base")
        await trio.sleep(10)
        path = f"/images/{REGISTRY}/base:1/json"
        before = (await world.ask("GET", path)).json["Metadata"]["LastUsedTime"]
        dockerfile = f'FROM {REGISTRY}/base:1\nRUN ["act", "30", "0", "143", "0"]\n'
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/build", layer_of({"Dockerfile": dockerfile.encode()}))
            await trio.sleep(1)
            leave_free(world.machine, 1000)
        assert (await world.ask("GET", path, status=200)).json["Metadata"]["LastUsedTime"] > before

    play(tmp_path, story, CONFIG)


def test_a_step_that_fails_does_not_stop_the_later_ones(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "unused")
        await trio.sleep(10)
        world.refuse("list log files", times=100)
        leave_free(world.machine, 1000)
        await trio.sleep(10)
        assert await pulled(world) == set()

    play(tmp_path, story, CONFIG)


def test_a_removed_volume_stays_if_a_step_that_took_too_long_has_freed_enough(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        add_rotated_file(world.machine, world.state("web").container_id, KEEP_FREE_BYTES)
        await world.ask("POST", "/volumes/create", {"Name": "old"}, status=201)
        await world.ask("DELETE", "/volumes/old", status=204)
        await trio.sleep(10)
        world.hold("delete log file", after=True)
        leave_free(world.machine, KEEP_FREE_BYTES // 2)
        await trio.sleep(200)
        assert world.machine.kept_volumes

    play(tmp_path, story, CONFIG)


class Refilled(list[RotatedFile]):
    """The rotated files of a container that writes them as fast as they are deleted."""

    def pop(self, index: SupportsIndex = -1) -> RotatedFile:
        return self[index]


def test_output_that_is_rotated_all_the_time_does_not_hold_up_the_later_steps(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "unused")
        await world.create("talker")
        add_rotated_file(world.machine, world.state("talker").container_id, 1000)
        world.machine.rotated = {path: Refilled(files) for path, files in world.machine.rotated.items()}
        await trio.sleep(10)
        leave_free(world.machine, KEEP_FREE_BYTES // 2)
        await trio.sleep(200)
        assert await pulled(world) == set()

    play(tmp_path, story, CONFIG)


def test_without_keep_free_nothing_is_deleted(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await pull(world, "unused")
        leave_free(world.machine, 1000)
        await trio.sleep(60)
        assert (await pulled(world), steps(world)) == ({"unused"}, [])

    play(tmp_path, story)


@pytest.mark.slow
def test_the_disk_space_simulation_passes_for_several_seeds() -> None:
    assert " 0 failed" in simulate("--space", "--count", "3")


async def image_ids(world: World) -> set[str]:
    return {row["Id"] for row in (await world.ask("GET", "/images/json?all=1")).json}


async def build(world: World, text: str, name: str = "") -> str:
    before = await image_ids(world)
    context = layer_of({"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\n".encode(), "f": text.encode()})
    await world.ask("POST", f"/build?t={name}" if name else "/build", context, status=200)
    (image_id,) = await image_ids(world) - before
    return image_id


def why_of_image(world: World, image_id: str) -> str:
    with LogReader(world.lives.disk / "events.db", CODEC) as log:
        return why_image(log, f"image:{image_id}", LocalTime(world.clock.now_ns())).verdict


@pytest.mark.slow
def test_a_shortage_takes_only_the_unclaimed_images_that_a_build_has_replaced(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        replaced = await build(world, "replaced", "app")
        used = await build(world, "used", "app")
        await world.ask("POST", "/containers/create", {"Image": used, "Cmd": ["true"]}, status=201)
        tagged_again = await build(world, "tagged again", "app")
        await build(world, "loses its name to a tag", "app")
        await world.ask("POST", f"/images/{tagged_again}/tag?repo=app", status=201)
        await world.ask("POST", f"/images/{IMAGE}/tag?repo=app", status=201)
        await build(world, "has a second name", "app&t=other")
        await build(world, "current", "app")
        await build(world, "never named")
        assert "belongs to the build cache" in why_of_image(world, replaced)
        before = await image_ids(world)
        leave_free(world.machine, 1000)
        await trio.sleep(200)
        assert before - await image_ids(world) == {replaced}
        assert "a later build had taken its last name" in why_of_image(world, replaced)

    play(tmp_path, story, CONFIG)


@pytest.mark.slow
def test_without_a_shortage_a_replaced_image_stays_for_a_day(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        replaced = await build(world, "old", "app")
        await build(world, "new", "app")
        await world.ask("POST", "/build/prune?all=1", status=200)
        assert replaced in await image_ids(world)
        monkeypatch.setattr(SimulatedClock, "set_by_ns", 25 * 3600 * 10**9)
        await world.ask("POST", "/build/prune", status=200)
        assert replaced not in await image_ids(world)

    play(tmp_path, story)
