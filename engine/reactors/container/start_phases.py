"""Measures the phases of a start, so that `replay why` can say which one was slow."""

from collections import defaultdict
from collections.abc import Awaitable, Callable

import trio

from engine.lib.clock import SECOND_NS

VOLUME = "volume"
NETWORK = "network"
SLOW_S = 0.25
"""Shorter phases are not recorded, so a normal start adds nothing to the log."""


class PhaseTimer:
    """Adds up the time that one start spends in each phase."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, float] = defaultdict(float)

    def timed[**P, T](self, phase: str, step: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
        """Wrap the async function `step`, so that the duration of each call is added to the total for `phase`."""

        async def run(*args: P.args, **kwargs: P.kwargs) -> T:
            began = trio.current_time()
            try:
                return await step(*args, **kwargs)
            finally:
                self._seconds[phase] += trio.current_time() - began

        return run

    def slow_phases(self) -> dict[str, int]:
        """Return the time (ns) of each slow phase."""
        return {phase: round(seconds * SECOND_NS) for phase, seconds in self._seconds.items() if seconds >= SLOW_S}
