"""Waiting for changes, for loops that compare a whole state instead of handling each event."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from engine.errors import DriverError, ungrouped


class Notifier:
    """Take `next` before reading the state and wait for it afterwards, so that no change is missed."""

    def __init__(self) -> None:
        self.next = trio.Event()

    def notify(self) -> None:
        self.next.set()
        self.next = trio.Event()


async def until_first(*works: Callable[[], Awaitable[object]]) -> None:
    """Run all until one of them returns, or raises DriverError."""
    errors: list[ExceptionGroup[DriverError]] = []

    async def run(work: Callable[[], Awaitable[object]]) -> None:
        try:
            await work()
        except* DriverError as group:  # Also from a group with Cancelled, which passes.
            errors.append(group)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for work in works:
            nursery.start_soon(run, work)
    if errors:
        with ungrouped():
            raise errors[0]
