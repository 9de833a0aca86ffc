"""The wall clock as a dependency.

The pure core never reads the time: it arrives as a field of a command. Waits and deadlines use trio's clock, not this
one.
"""

import time
from typing import Protocol

SECOND_NS = 1_000_000_000


class Clock(Protocol):
    """Wall time."""

    def now_ns(self) -> int:
        """Return UTC nanoseconds since the epoch. The value can go back when the host's clock is set."""
        ...


class SystemClock:
    """The host's CLOCK_REALTIME."""

    def now_ns(self) -> int:
        return time.time_ns()
