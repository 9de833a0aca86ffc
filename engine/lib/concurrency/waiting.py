"""Waiting for changes, for loops that compare a whole state instead of handling each event; and for other tasks."""

from collections.abc import Awaitable, Callable, Iterable

import trio

from engine.lib.errors import DriverError, ungrouped

BATCH_ITEMS = 40


class Notifier:
    """Wakes tasks that wait for a change.

    Take `next` before reading the state and wait for it afterwards, so that no change is missed.
    """

    def __init__(self) -> None:
        self.next = trio.Event()

    def notify(self) -> None:
        self.next.set()
        self.next = trio.Event()


class Yielding[T]:
    """Iterates over many items, and lets other tasks run after each batch: `async for state in Yielding(states)`.

    It is not a generator, which would have to be closed after a `break`.
    """

    def __init__(self, items: Iterable[T]) -> None:
        self._items = enumerate(items, 1)

    def __aiter__(self) -> Yielding[T]:
        return self

    async def __anext__(self) -> T:
        for count, item in self._items:
            if count % BATCH_ITEMS == 0:
                await trio.lowlevel.checkpoint()
            return item
        raise StopAsyncIteration


async def until_first(*functions: Callable[[], Awaitable[object]]) -> None:
    """Run the functions concurrently, and cancel the others when one returns or raises DriverError."""
    errors: list[ExceptionGroup[DriverError]] = []

    async def run(function: Callable[[], Awaitable[object]]) -> None:
        try:
            await function()
        except* DriverError as group:  # Also from a group with Cancelled, which passes.
            errors.append(group)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for function in functions:
            nursery.start_soon(run, function)
    if errors:
        with ungrouped():
            raise errors[0]
