"""`docker undo --replace`: a project was removed with its volume, and started again."""

from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from tests.simulation.drivers.storage import REGISTRY
from tests.simulation.lives import IMAGE
from tests.support.stories.engine import World, play

PORTS = {"80/tcp": [{"HostPort": "8080"}]}
OLD_BYTES, NEW_BYTES = 5000, 10


async def run(world: World, name: str, **host: Any) -> None:
    await world.create(name, **host)
    await world.ask("POST", f"/containers/{name}/start", status=204)


async def up(world: World, size: int, **host: Any) -> str:
    """Start the project with so many bytes in its volume, and return the id of its container."""
    await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
    await run(world, "db", Binds=["data:/data"], NetworkMode="front", PortBindings=PORTS, **host)
    world.machine.file_bytes["data"] = size
    return str(world.state("db").container_id)


async def remove(world: World, *paths: str) -> None:
    """Remove objects as one command."""
    await trio.sleep(10)
    for path in paths:
        assert (await world.ask("DELETE", path)).status < 300
    await trio.sleep(10)


async def down(world: World) -> None:
    await remove(world, "/containers/db?force=1", "/networks/front", "/volumes/data")


def seen(world: World) -> tuple[str, Status, int]:
    return world.state("db").container_id, world.state("db").status, world.machine.file_bytes["data"]


def names(objects: Any) -> list[str]:
    return sorted(item["Name"] for item in objects)


def test_replaced_objects_are_kept_and_can_be_restored(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        old = await up(world, OLD_BYTES)
        await down(world)
        new = await up(world, NEW_BYTES)
        assert "--replace" in (await world.ask("POST", "/undo/restore", status=409)).json["message"]
        foreseen = (await world.ask("POST", "/undo/restore?replace=1&dry-run=1", status=200)).json
        assert seen(world) == (new, Status.RUNNING, NEW_BYTES)
        assert (await world.ask("POST", "/undo/restore?replace=1", status=200)).json == foreseen
        assert names(foreseen["Replaced"]) == ["data", "db", "front"]
        assert seen(world) == (old, Status.RUNNING, OLD_BYTES)
        await world.ask("POST", "/undo/restore?replace=1", status=200)
        assert seen(world) == (new, Status.RUNNING, NEW_BYTES)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_an_earlier_removal_with_more_data_is_pointed_out(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        old = await up(world, OLD_BYTES)
        await down(world)
        await up(world, NEW_BYTES + 1)
        await down(world)
        await up(world, NEW_BYTES)
        for path in ("/containers/db?force=1", "/networks/front", "/volumes/data"):
            await world.ask("DELETE", path, status=204)  # The undo comes before the volume is measured.
        (warning,) = (await world.ask("POST", "/undo/restore", status=200)).json["Warnings"]
        assert warning.startswith("volume data has 10B, but had 5kB at an earlier removal; `docker undo --replace ")
        removal_id = warning.split("`")[1].split()[-1]
        assert (await world.ask("POST", f"/undo/restore?replace=1&name={removal_id}")).json["Warnings"] == []
        assert seen(world) == (old, Status.RUNNING, OLD_BYTES)

    play(tmp_path, story)


def test_other_users_of_a_volume_or_network_continue_with_the_restored_one(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await up(world, OLD_BYTES)
        network_id = world.state("db").networks[0].network_id
        await down(world)
        await up(world, NEW_BYTES)
        await run(world, "proxy", NetworkMode="front")
        await world.create("backup", Binds=["data:/data"])
        answer = (await world.ask("POST", "/undo/restore?replace=1", status=200)).json
        assert (names(answer["Replaced"]), answer["Errors"]) == (["data", "db", "front"], [])
        assert names(answer["Objects"]) == ["data", "db", "front"]
        assert answer["Warnings"] == ["container proxy uses a replaced volume or network, so it is restarted"]
        assert (world.state("proxy").status, world.state("backup").status) == (Status.RUNNING, Status.CREATED)
        assert world.state("proxy").endpoints[0].network_id == network_id
        await world.wait_until_settled()

    play(tmp_path, story)


@pytest.mark.parametrize(
    ("size", "host", "port_is_taken", "message"),
    [
        (NEW_BYTES, {"AutoRemove": True}, False, "container db, because that could not be undone: containers with"),
        (1 << 39, {}, False, "volume data (550GB), because that could not be undone: kept files may take"),
        (NEW_BYTES, {}, True, "port is already allocated"),
    ],
)
def test_a_refusal_stops_nothing(tmp_path: Path, size: int, host: Any, port_is_taken: bool, message: str) -> None:
    async def story(world: World) -> None:
        await up(world, OLD_BYTES)
        await down(world)
        await run(world, "db", Binds=["data:/data"], **host)
        world.machine.file_bytes["data"] = size
        if port_is_taken:
            await run(world, "other", PortBindings=PORTS)
        before = world.state("db")
        assert message in (await world.ask("POST", "/undo/restore?replace=1", status=409)).json["message"]
        assert world.state("db") == before

    play(tmp_path, story)


def test_the_successors_return_if_the_restore_fails_after_all(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await up(world, OLD_BYTES)
        await down(world)
        new = await up(world, NEW_BYTES)
        world.refuse("keep volume")
        await world.ask("POST", "/undo/restore?replace=1", status=500)
        assert seen(world) == (new, Status.RUNNING, NEW_BYTES)
        await world.ask("POST", "/undo/restore?replace=1", status=200)
        assert world.machine.file_bytes["data"] == OLD_BYTES

    play(tmp_path, story)


def test_a_replaced_image_loses_only_its_tag(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("db")
        await world.ask("POST", f"/images/create?fromImage={REGISTRY}/other:1", status=200)
        await world.ask("POST", f"/images/{IMAGE}/tag?repo=app", status=201)
        await remove(world, "/images/app")
        successor = (await world.ask("GET", f"/images/{REGISTRY}/other:1/json")).json["Id"]
        await world.ask("POST", f"/images/{successor}/tag?repo=app", status=201)
        await world.ask("POST", "/undo/restore?replace=1", status=200)
        assert (await world.ask("GET", "/images/app/json")).json["Id"] == world.state("db").image_id
        await world.ask("POST", "/undo/restore?replace=1", status=200)
        assert (await world.ask("GET", "/images/app/json")).json["Id"] == successor

    play(tmp_path, story)


def test_a_container_that_keeps_crashing_is_replaced_also_during_one_of_its_starts(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        old = await up(world, OLD_BYTES)
        await down(world)
        await up(world, NEW_BYTES)
        start_may_end = world.hold("join")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/db/restart?t=0")
            await trio.sleep(1)
            assert world.state("db").status is Status.STARTING_AGAIN
            await world.ask("POST", "/undo/restore?replace=1&dry-run=1", status=200)
            start_may_end.set()
            await world.ask("POST", "/undo/restore?replace=1", status=200)
        assert seen(world) == (old, Status.RUNNING, OLD_BYTES)

    play(tmp_path, story)
