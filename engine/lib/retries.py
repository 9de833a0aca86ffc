"""When a request to a remote store is repeated: one policy for registries and for the caches of builds."""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.retries")

BACKOFF_S = (0.2, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0, 15.0, 15.0)
"""The delays between attempts. Together they outlast an outage of a minute."""
OUTAGE_S_MAX = 90.0
"""No attempt starts later than this after the first failure, unless the server has asked for a pause."""
WAIT_S_MAX = 300.0
"""A server that asks for longer pauses than this in all, as for a daily quota, has refused the request."""

RetryListener = Callable[[str, float], Awaitable[bool]]
"""Gets the reason of a failure and the seconds until the next attempt. Returns whether it can wait that long."""
_listener: ContextVar[RetryListener | None] = ContextVar("listener for retries", default=None)


@contextmanager
def reporting_retries_to(listener: RetryListener) -> Iterator[None]:
    """Report the retries of this block, and those of the tasks that it starts."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


async def report_retry(reason: str, delay_s: float) -> bool:
    """Tell this task's listener about a retry, if it has one. Return False if the listener cannot wait for it."""
    listener = _listener.get()
    return listener is None or await listener(reason, delay_s)


class Retries:
    """Counts the failures of one request in a row, and waits between its attempts."""

    def __init__(self, backoff_s: Sequence[float] = BACKOFF_S, wait_s_max: float = WAIT_S_MAX) -> None:
        self._backoff_s = backoff_s
        self._wait_s_max = wait_s_max
        self._first_failure_s = 0.0
        self.reset()

    def reset(self) -> None:
        """Start counting again, because the transfer has made progress."""
        self._failures = 0

    async def wait(self, error: DriverError) -> bool:
        """Wait until the next attempt is due, at least as long as the server has asked. False if there is none."""
        if self._failures >= len(self._backoff_s):
            return False
        delay_s = max(self._backoff_s[self._failures], error.retry_after_s)
        if not self._failures:
            self._first_failure_s = trio.current_time()
        self._failures += 1
        due_s = trio.current_time() - self._first_failure_s + delay_s
        if due_s > self._wait_s_max or (due_s > OUTAGE_S_MAX and not error.retry_after_s):
            return False
        if not await report_retry(error.message, delay_s):
            return False
        logger.info("%s failed, next attempt in %.1f s: %s", error.operation, delay_s, error.message)
        await trio.sleep(delay_s)
        return True


async def retried[T](
    attempt: Callable[[], Awaitable[T]],
    backoff_s: Sequence[float] = BACKOFF_S,
    may_pass: Callable[[DriverError], bool] = lambda error: error.retriable,
    wait_s_max: float = WAIT_S_MAX,
) -> T:
    """Repeat a request while it fails with an error that may pass. Raises the last DriverError."""
    retries = Retries(backoff_s, wait_s_max)
    while True:
        try:
            return await attempt()
        except DriverError as error:
            if not (may_pass(error) and await retries.wait(error)):
                raise
