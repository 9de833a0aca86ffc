"""Plays a story in which a project is rolled back."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.config.disk import DiskConfig
from tests.simulation.undo.shop import Shop
from tests.support.rollback.machine import ComposeFile
from tests.support.stories.engine import World, play

ORDERS = 5 << 30
DAY_S = 86_400
Story = Callable[[Shop], Awaitable[None]]


@pytest.fixture
def tell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Play a story that begins with a good version 1, which has taken orders."""
    monkeypatch.setattr("tests.simulation.faults.SimulatedClock.set_by_ns", 0)

    def tell(story: Story, *, is_marked: bool = True, has_folder: bool = False, **settings: Any) -> None:
        async def main(world: World) -> None:
            shop = Shop(world, has_folder=has_folder)
            if not is_marked:
                shop.volume_labels.clear()
            await shop.up(ComposeFile())
            shop.write(ORDERS)
            await trio.sleep(60)
            await story(shop)
            await world.wait_until_settled()

        play(tmp_path, main, DiskConfig(keep_free="10%"), **settings)

    return tell


async def roll_back(shop: Shop, query: str = "", status: int = 200, name: str = "shop") -> Any:
    return (await shop.world.ask("POST", f"/deployments/{name}/rollback?{query}", status=status)).json


async def snapshot_sizes(shop: Shop) -> list[int]:
    return [row["Size"] for row in (await shop.world.ask("GET", "/snapshots")).json]


def running(shop: Shop) -> tuple[int, int | None]:
    """Return the version that runs, and its data."""
    app = shop.world.state("shop-app-1")
    assert app.alive
    return int(app.config.labels["com.docker.compose.config-hash"]), shop.data
