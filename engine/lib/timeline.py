"""Places recorded times on a monotonic clock, so that setting the host's clock changes neither their order nor age."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from engine.lib.clock import SECOND_NS, Clock


class Timeline:
    """Converts *stamps*, which are wall times from the log, to *moments*. Both are in ns, and 0 means never.

    Moments begin at the wall time at which the timeline is made, and then follow trio's clock. A stamp only serves as
    a name: its moment is the one at which it was first seen. The owner must therefore `note` new stamps at once.

    Attributes:
        origin: The first moment.
    """

    def __init__(self, clock: Clock) -> None:
        self.origin = clock.now_ns()
        self._origin_s = trio.current_time()
        self._moments: dict[int, int] = {}

    def now(self) -> int:
        """Return the present moment."""
        return self.origin + round((trio.current_time() - self._origin_s) * SECOND_NS)

    def moment_of(self, stamp: int) -> int:
        """Return the moment of a stamp, which is now if the stamp is new."""
        if stamp and stamp not in self._moments:
            self._moments[stamp] = self.now()
        return self._moments.get(stamp, 0)

    def note(self, stamps: Iterable[int]) -> None:
        """Give the new ones among these stamps the present moment."""
        for stamp in stamps:
            self.moment_of(stamp)

    def trust(self, stamps: Iterable[int]) -> None:
        """Take the stamps of an earlier process as they are, except that none lies in the future."""
        now = self.now()
        self._moments.update((stamp, min(stamp, now)) for stamp in stamps)

    def retain(self, stamps: Iterable[int]) -> None:
        """Forget all other stamps."""
        self._moments = {stamp: self.moment_of(stamp) for stamp in stamps}
