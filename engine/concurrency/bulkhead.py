"""Bulkheads: an unexpected error ends one piece of work, and not the engine.

Every part that reads foreign data (from containers, images, registries, clients, the kernel), and every task that runs
as long as the engine, works inside a bulkhead. An unexpected error is logged with its cause, and the part continues.
`trio.Cancelled` always passes.

Do not use it for the log's writer: an engine that cannot write its log must end.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from engine.errors import DriverError, ErrorKind

logger = logging.getLogger("ishmael.bulkhead")
RETRY_S_MIN, RETRY_S_MAX = 0.1, 30.0
LOGGED_AGAIN_AT = frozenset(10**power for power in range(1, 10))


def run_forever(nursery: trio.Nursery, part: str, work: Callable[[], Awaitable[None]]) -> None:
    """Start a task that runs as long as the nursery. See `Bulkhead.keep_up`."""
    nursery.start_soon(Bulkhead(part).keep_up, work, name=part)


class Bulkhead:
    """Contains the failures of one part of the engine. part: its name in the log."""

    def __init__(self, part: str) -> None:
        self._part = part
        self._seen: Counter[str] = Counter()

    @contextmanager
    def contain(self) -> Iterator[None]:
        """End only this block on an unexpected error."""
        try:
            yield
        except* Exception as failures:  # Cancelled is not an Exception and passes, also from a group with other errors.
            self.report(failures)

    async def keep_up(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run work that lasts as long as the engine. After a failure it is restarted after 0.1 s, then with growing
        delays up to 30 s. After a run of more than 30 s the delay starts at 0.1 s again. Returns when the work
        returns."""
        delay_s = RETRY_S_MIN
        while True:
            began, done = trio.current_time(), False
            with self.contain():
                await work()
                done = True
            if done:
                return
            if trio.current_time() - began > RETRY_S_MAX:
                delay_s = RETRY_S_MIN
            await trio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_S_MAX)

    def report(self, failure: Exception) -> None:
        """Log an unexpected error, also one that the caller has caught: the traceback of a cause once, and later only
        its count, so that a client cannot fill the disk with errors."""
        if isinstance(failure, ExceptionGroup):
            for each in _leaves(failure):
                self.report(each)
            return
        cause = _cause(failure)
        self._seen[cause] += 1
        count = self._seen[cause]
        if count == 1 and isinstance(failure, DriverError) and failure.kind is ErrorKind.DISK_FULL:
            logger.error("%s: %s", self._part, failure.message)
        elif count == 1:
            logger.error("%s: unexpected error, continuing", self._part, exc_info=failure)
        elif count in LOGGED_AGAIN_AT:
            logger.error("%s: %s, for the %dth time", self._part, cause, count)


def _leaves(group: BaseExceptionGroup[Exception]) -> Iterator[Exception]:
    for each in group.exceptions:
        if isinstance(each, BaseExceptionGroup):
            yield from _leaves(each)
        else:
            yield each


def _cause(failure: Exception) -> str:
    """Return the exception's type and line: equal for the same cause, whatever its message contains."""
    at = failure.__traceback__
    while at is not None and at.tb_next is not None:
        at = at.tb_next
    place = f" in {at.tb_frame.f_code.co_name}, line {at.tb_lineno}" if at is not None else ""
    return f"{type(failure).__name__}{place}"
