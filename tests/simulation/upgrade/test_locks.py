"""Runs of `docker upgrade` wait for each other, and a client that sends no heartbeats has gone."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import changed
from tests.simulation.upgrade.shop import GOOD, Shop


@asynccontextmanager
async def locked(shop: Shop, *, heartbeats_s: int) -> AsyncIterator[str]:
    """Take the project's lock, and send heartbeats for some time. The connection stays open after that."""

    async def hold(task_status: trio.TaskStatus[str]) -> None:
        async with shop.world.lives.stream("POST", "/upgrades/shop/lock", None) as pieces:
            async for piece in pieces:
                if b"Lock" in piece:
                    task_status.started(json.loads(piece)["Lock"])

    async def send_heartbeats(lock_id: str) -> None:
        for _ in range(heartbeats_s // 5):
            await trio.sleep(5)
            await shop.world.ask("POST", f"/upgrades/shop/heartbeat?lock={lock_id}")

    async with trio.open_nursery() as nursery:
        lock_id = await nursery.start(hold)
        nursery.start_soon(send_heartbeats, lock_id)
        yield lock_id
        nursery.cancel_scope.cancel()


def test_a_second_run_waits_until_the_first_has_been_silent_for_half_a_minute(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        began_at = trio.current_time()
        async with locked(shop, heartbeats_s=100) as first, locked(shop, heartbeats_s=0):
            assert 130 <= trio.current_time() - began_at < 140
            assert "is no longer reserved for it" in (await shop.upgrade(GOOD, Lock=first)).output

    tell(story)


@pytest.mark.parametrize(("heartbeats_s", "exit_code"), [(0, 3), (60, 0)])
def test_an_upgrade_needs_heartbeats_until_up_has_ended(tell: Any, heartbeats_s: int, exit_code: int) -> None:
    async def story(shop: Shop) -> None:
        async with locked(shop, heartbeats_s=heartbeats_s) as lock_id:
            result = await shop.upgrade(changed(GOOD, "migrate", behaviour=Behaviour(after_s=60)), Lock=lock_id)
        assert result.exit_code == exit_code and ("lost its connection" in result.message) == bool(exit_code)

    tell(story, upgrade_observation_s=60)
