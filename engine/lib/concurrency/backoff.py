"""The delays between the attempts of a step, and the report of a step that keeps failing.

A step is *stuck* if it still fails a minute after its first failure. The code that repeats it seldom knows who waits
for it, so whoever starts the work names a listener with `reporting_to`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from engine.lib.errors import DriverError, ErrorKind, Rejected, StuckError, describe_unexpected, most_relevant_error

RETRY_S_MIN, RETRY_S_MAX = 0.1, 30.0
STUCK_AFTER_S = 60.0

StuckListener = Callable[["Backoff", StuckError | None], None]
"""Gets each failure of a stuck step, and None when that step has ended."""
_listener: ContextVar[StuckListener | None] = ContextVar("listener for stuck steps", default=None)


@contextmanager
def reporting_to(listener: StuckListener) -> Iterator[None]:
    """Report the stuck steps of this block, and those of the tasks that it starts."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


class Backoff:
    """The attempts of one step, as a context manager around their loop."""

    def __init__(self) -> None:
        self._delay_s = RETRY_S_MIN
        self._stuck_at: float | None = None
        self.is_stuck = False

    def __enter__(self) -> Backoff:
        return self

    def __exit__(self, *_: object) -> None:
        if self.is_stuck and (listener := _listener.get()) is not None:
            listener(self, None)

    def next_attempt_at(self, error: Exception) -> float:
        """Note a failed attempt, and return the time of the next one on trio's clock."""
        now = trio.current_time()
        if self._stuck_at is None:
            self._stuck_at = now + STUCK_AFTER_S
        # A step that has waited for a stuck one does not get another minute.
        self.is_stuck = self.is_stuck or now >= self._stuck_at or isinstance(error, StuckError)
        if self.is_stuck and (listener := _listener.get()) is not None:
            listener(self, _as_stuck(error))
        due_at = now + self._delay_s
        self._delay_s = min(2 * self._delay_s, RETRY_S_MAX)
        return due_at if self.is_stuck else min(due_at, self._stuck_at)


def _as_stuck(failure: Exception) -> StuckError:
    error = most_relevant_error(failure)
    if isinstance(error, StuckError):
        return error
    message = error.message if isinstance(error, DriverError | Rejected) else describe_unexpected(error)
    # Any other kind would mislead the client: it takes a 404 for the end of a removal, for example.
    is_full = isinstance(error, DriverError) and error.kind is ErrorKind.DISK_FULL
    kind = ErrorKind.DISK_FULL if is_full else ErrorKind.SYSTEM
    return StuckError(
        "retry", f"{message} (still failing after a minute; the engine keeps trying)", kind=kind, retriable=True
    )
