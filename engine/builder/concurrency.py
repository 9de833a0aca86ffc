"""Helpers for the concurrent tasks of a build."""

from collections.abc import Awaitable, Callable, Iterable

import trio

from engine.lib.errors import most_relevant_error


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
