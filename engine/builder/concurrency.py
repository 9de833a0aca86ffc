"""Helpers for the concurrent tasks of a build."""

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager

import trio

from engine.lib.errors import most_relevant_error

REACTION_S = 3.0
"""How long a client may need to cancel its other builds after an error."""


class Future[T]:
    """A result or an error that one task sets, and that many can wait for."""

    def __init__(self) -> None:
        self._done = trio.Event()
        self._result: T | None = None
        self._error: Exception | None = None

    def settle(self, result: T | None, error: Exception | None = None) -> None:
        """Set either the result or the error."""
        self._result = result
        self._error = error
        self._done.set()

    @property
    def result_or_none(self) -> T | None:
        """The result; None while there is none."""
        return self._result

    async def get(self) -> T:
        """Wait for the result, or raise the error."""
        await self._done.wait()
        if self._error is not None:
            raise self._error.with_traceback(None)
        assert self._result is not None, "settled with a result or an error"
        return self._result


async def together[U, T](function: Callable[[U], Awaitable[T]], items: Iterable[U]) -> list[T]:
    """Call a function for all items concurrently, and return the results in order.

    The first error cancels the other calls, and is raised without an exception group.
    """
    results: dict[int, T] = {}
    errors: list[BaseException] = []

    async def run_one(number: int, item: U) -> None:
        try:
            results[number] = await function(item)
        except Exception as error:
            errors.append(most_relevant_error(error))
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for number, item in enumerate(items):
            nursery.start_soon(run_one, number, item)
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(results))]


class LateErrors:
    """Holds back the pushes of a command while the error of one of its builds is late.

    A client cancels the other targets of a bake at the first error. That error waits until the failed build's cache and
    files are saved, and meanwhile nothing may be published.
    """

    def __init__(self) -> None:
        self._pending: list[trio.Event] = []
        self._sent_at = -math.inf

    @contextmanager
    def delaying(self) -> Iterator[None]:
        """Mark the block as work that an error waits for."""
        self._pending.append(done := trio.Event())
        try:
            yield
        finally:
            self._pending.remove(done)
            self._sent_at = trio.current_time()
            done.set()

    async def wait(self) -> None:
        """Return once no error is late, and the client has had the time to react to the last one."""
        while self._pending or trio.current_time() < self._sent_at + REACTION_S:
            await (self._pending[0].wait() if self._pending else trio.sleep_until(self._sent_at + REACTION_S))
