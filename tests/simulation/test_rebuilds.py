"""Images whose last name a later build has taken belong to the build cache, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from replay.explain.image_network_volume import why_image
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime
from tests.simulation.checkers import CODEC
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import IMAGE
from tests.simulation.space import CONFIG, leave_free
from tests.support.images import layer_of
from tests.support.stories.engine import World, play

pytestmark = pytest.mark.slow


async def images(world: World) -> set[str]:
    return {row["Id"] for row in (await world.ask("GET", "/images/json?all=1")).json}


async def build(world: World, text: str, name: str = "") -> str:
    before = await images(world)
    context = layer_of({"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\n".encode(), "f": text.encode()})
    await world.ask("POST", f"/build?t={name}" if name else "/build", context, status=200)
    (image_id,) = await images(world) - before
    return image_id


def why(world: World, image_id: str) -> str:
    with LogReader(world.lives.disk / "events.db", CODEC) as log:
        return why_image(log, f"image:{image_id}", LocalTime(world.clock.now_ns())).verdict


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
        assert "belongs to the build cache" in why(world, replaced)
        before = await images(world)
        leave_free(world.machine, 1000)
        await trio.sleep(200)
        assert before - await images(world) == {replaced}
        assert "a later build had taken its last name" in why(world, replaced)

    play(tmp_path, story, CONFIG)


def test_without_a_shortage_a_replaced_image_stays_for_a_day(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        replaced = await build(world, "old", "app")
        await build(world, "new", "app")
        await world.ask("POST", "/build/prune?all=1", status=200)
        assert replaced in await images(world)
        monkeypatch.setattr(SimulatedClock, "set_by_ns", 25 * 3600 * 10**9)
        await world.ask("POST", "/build/prune", status=200)
        assert replaced not in await images(world)

    play(tmp_path, story)
