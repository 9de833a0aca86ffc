"""Bulkheads: an unexpected error ends one piece of work, and not the engine.

Every part that reads foreign data (from containers, images, registries, clients, the kernel), and every task that runs
as long as the engine, works inside a bulkhead. An unexpected error is logged with its cause, and the part continues.
`trio.Cancelled` always passes.

Do not use it for the log's writer: an engine that cannot write its log must end.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from engine.lib.errors import DriverError, ErrorKind

logger = logging.getLogger("ishmael.bulkhead")
RETRY_S_MIN, RETRY_S_MAX = 0.1, 30.0
LOGGED_AGAIN_AT = frozenset(10**power for power in range(1, 10))


def run_forever(nursery: trio.Nursery, name: str, work: Callable[[], Awaitable[None]]) -> None:
    """Start a task that runs as long as the nursery. See `Bulkhead.supervise`."""
    nursery.start_soon(Bulkhead(name).supervise, work, name=name)


class Bulkhead:
    """Contains the failures of one component of the engine.

    Args:
        name: The component's name in log messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._seen: Counter[str] = Counter()

    @contextmanager
    def contain(self) -> Iterator[None]:
        """End only this block on an unexpected error."""
        try:
            yield
        except* Exception as errors:  # Cancelled is not an Exception and passes, also from a group with other errors.
            self.report(errors)

    async def supervise(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` until it returns, and restart it after each unexpected error.

        The delay before a restart grows from 0.1 s to 30 s. It starts at 0.1 s again after a run of more than 30 s.
        """
        delay_s = RETRY_S_MIN
        while True:
            started_at = trio.current_time()
            with self.contain():
                await work()
                return
            if trio.current_time() - started_at > RETRY_S_MAX:
                delay_s = RETRY_S_MIN
            await trio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_S_MAX)

    def report(self, failure: Exception) -> None:
        """Log an unexpected error, which the caller may have caught itself.

        The traceback of each cause is logged once. After that only its count is, so that a client cannot fill the disk
        with errors.
        """
        if isinstance(failure, ExceptionGroup):
            for leaf in _leaves(failure):
                self.report(leaf)
            return
        cause = _cause(failure)
        self._seen[cause] += 1
        count = self._seen[cause]
        if count == 1 and isinstance(failure, DriverError) and failure.kind is ErrorKind.DISK_FULL:
            logger.error("%s: %s", self._name, failure.message)
        elif count == 1:
            logger.error("%s: unexpected error, continuing", self._name, exc_info=failure)
        elif count in LOGGED_AGAIN_AT:
            logger.error("%s: %s, for the %dth time", self._name, cause, count)


def _leaves(group: BaseExceptionGroup[Exception]) -> Iterator[Exception]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error


def _cause(error: Exception) -> str:
    """Return the exception's type and line: equal for the same cause, whatever its message contains."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    location = f" in {traceback.tb_frame.f_code.co_name}, line {traceback.tb_lineno}" if traceback is not None else ""
    return f"{type(error).__name__}{location}"
