"""The time by which old events, kept objects and snapshots expire."""

import trio

from engine.lib.clock import SECOND_NS, Clock

JUMP_NS = 60 * SECOND_NS
"""A smaller correction of the clock counts at once."""
JUMP_IGNORED_NS = 86_400 * SECOND_NS


class SteadyTime:
    """A `Clock` for decisions that cannot be undone. Its first reading trusts the wall clock.

    A jump forward counts only after it has lasted for a day, because what was deleted does not come back when the
    clock is corrected. A jump back counts at once, because more is kept then.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset_ns: int | None = None
        """The accepted difference between the wall clock and trio's clock."""
        self._last_offset_ns = 0
        self._jumped_at_ns = 0

    def now_ns(self) -> int:
        monotonic_ns = int(trio.current_time() * SECOND_NS)
        offset_ns = self._clock.now_ns() - monotonic_ns
        if offset_ns > self._last_offset_ns + JUMP_NS:
            self._jumped_at_ns = monotonic_ns
        self._last_offset_ns = offset_ns
        has_lasted = monotonic_ns - self._jumped_at_ns >= JUMP_IGNORED_NS
        if self._offset_ns is None or offset_ns <= self._offset_ns + JUMP_NS or has_lasted:
            self._offset_ns = offset_ns
        return monotonic_ns + self._offset_ns
