"""How long ago the things in a swarm's log happened, by this manager's monotonic clock.

The times in events come from the wall clocks of several machines, which differ and jump. Here such a time only names a
moment. Its age counts from when this manager applied the event, or from the manager's start, so it is never too high.

No wait runs while there is no leader, so the stopwatch is paused while this manager knows of none.
"""

from collections.abc import Callable


class Stopwatch:
    """Measures the age of the moments that tasks and nodes have in their states.

    Args:
        monotonic_ns: Returns the reading of a monotonic clock. It is also called from the thread that opens the log.
    """

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._skipped_ns = 0
        self._paused_at: int | None = None
        self._readings: dict[str, dict[int, int]] = {}

    def now_ns(self) -> int:
        """Return the present reading: that of the monotonic clock, without the pauses."""
        return self._monotonic_ns() - self._skipped_ns if self._paused_at is None else self._paused_at

    def set_paused(self, *, paused: bool) -> None:
        """Stop at the present reading, or continue from it."""
        if self._paused_at is not None:
            self._skipped_ns = self._monotonic_ns() - self._paused_at
        self._paused_at = self.now_ns() if paused else None

    def note(self, owner: str, *moments: int) -> None:
        """Begin to measure those moments of an object that are new, and forget all that it no longer has."""
        known = self._readings.pop(owner, {})
        now_ns = self.now_ns()
        if moments:
            self._readings[owner] = {moment: known.get(moment, now_ns) for moment in moments}

    def reading_at(self, owner: str, moment: int, default: int) -> int:
        """Return what the clock read at a moment of an object; `default` if that is not in the log yet."""
        return self._readings.get(owner, {}).get(moment, default)

    def age_ns(self, owner: str, moment: int) -> int:
        """Return how much time has certainly passed since a moment of an object."""
        now_ns = self.now_ns()
        return now_ns - self.reading_at(owner, moment, now_ns)
