"""Runs the history in the theory of operation of `engine.aggregates.deployment` on a simulated engine."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import trio

from engine.aggregates import deployment
from tests.simulation.undo.shop import Shop
from tests.support.rollback.machine import ComposeFile
from tests.support.stories.rollbacks import roll_back, tell

__all__ = ["tell"]


def table() -> list[dict[str, str]]:
    (block,) = (text for text in str(deployment.__doc__).split("\n\n") if text.startswith("    command"))
    header, *rows = (re.split(r" {2,}", line.strip()) for line in block.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def cell(values: Iterable[object]) -> str:
    return ",".join(map(str, values)) or "-"


async def target(shop: Shop, query: str) -> str:
    answer = await shop.world.ask("POST", f"/deployments/shop/rollback?dry-run=1&{query}")
    return "-" if answer.status == 404 else str(answer.json["Deployment"])


def test_the_history_in_the_theory_of_operation_is_true(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        views, expected, observed = shop.world.lives.engine.store.views, table(), []
        for version, row in enumerate(expected, 1):
            if row["command"].startswith("rollback"):
                await roll_back(shop, "with-data=1" if row["command"].endswith("with data") else "")
            else:  # The story begins with the first row's update, so repeating that changes nothing.
                await shop.up(ComposeFile(version, "failed migration") if "bad" in row["command"] else ComposeFile())
                shop.write(ord(row["volume"]))
            await trio.sleep(60)
            (history,) = views.deployments
            observed.append(
                {
                    "command": row["command"],
                    "number": str(history.current.number),
                    "verdict": history.current.verdict.value,
                    "lineage": cell(history.current.lineage),
                    "left out": cell(history.current.left_out),
                    "volume": chr(shop.data or 0),
                    "target": await target(shop, ""),
                    "target with data": await target(shop, "with-data=1"),
                }
            )
        for row, each in zip(observed, history.deployments, strict=True):
            row["data at its end"] = cell(chr(views.snapshots.find(name).size_bytes) for name in each.snapshots)
        assert observed == expected

    tell(story)
