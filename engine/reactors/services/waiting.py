"""Waiting for changes, for loops that compare a whole state instead of handling each event."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import cast

import trio

from engine.aggregates.decider import Recorded
from engine.errors import PortError, ungrouped
from engine.eventlog.pump import Pump


class Notifier:
    """Take `next` before reading the state and wait for it afterwards, so that no change is missed."""

    def __init__(self) -> None:
        self.next = trio.Event()

    def notify(self) -> None:
        self.next.set()
        self.next = trio.Event()


async def log_grows(pump: Pump, after: int, *topics: str) -> None:
    """Return when the log has an event after a position. topics: see `Pump.subscribe`."""
    if topics or pump.position <= after:
        async with contextlib.aclosing(cast("AsyncGenerator[Recorded]", pump.subscribe(after, *topics))) as events:
            await anext(events)


async def until_first(*works: Callable[[], Awaitable[object]]) -> None:
    """Run all until one of them returns, or raises PortError."""
    errors: list[ExceptionGroup[PortError]] = []

    async def run(work: Callable[[], Awaitable[object]]) -> None:
        try:
            await work()
        except* PortError as group:  # Also from a group with Cancelled, which passes.
            errors.append(group)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for work in works:
            nursery.start_soon(run, work)
    if errors:
        with ungrouped():
            raise errors[0]
