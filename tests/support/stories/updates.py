"""Updates that fail, on a simulated engine."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from engine.aggregates.deployment import RollbackRequested
from tests.simulation.checkers import history
from tests.simulation.undo.shop import Shop
from tests.support.rollback.machine import ComposeFile

LABEL = "ishmael.on-failed-update"
BAD = ComposeFile(2, "failed migration", on_failure="rollback-with-data")
CRASHING = replace(BAD, fault="crash")
AMPLE_S = 30
"""For the quiet time, a rollback, and the condition."""


def events(shop: Shop, kind: type) -> list[Any]:
    return [each for each in history(shop.world.lives.disk / "events.db") if isinstance(each.event, kind)]


async def reports(shop: Shop) -> list[str]:
    """Let the engine respond, and return the causes of its conditions."""
    await trio.sleep(AMPLE_S)
    conditions = (await shop.world.ask("GET", "/health")).json["Conditions"]
    return [each["Cause"] for each in conditions if each["Kind"] == "rollback"]


async def refusal(shop: Shop) -> str:
    (cause,) = await reports(shop)
    assert not events(shop, RollbackRequested)
    assert [each["Severity"] for each in await shop.conditions("rollback")] == ["error"]
    return cause.partition("It was not rolled back: ")[2]


async def up_without_a_snapshot(shop: Shop, file: ComposeFile) -> None:
    shop.start_errors = []
    shop.world.refuse("copy volumes")
    await shop.up(file)
    assert "cannot take a snapshot" in shop.start_errors[0]
