"""Measures for how long the leader has been able to hear its nodes.

A leader that is paused or short of processor time answers too late, so its nodes give up their connections and seem
silent. It notices that its own timers are late, and does not count that time against them.
"""

import trio

TURNS = 10
"""A heartbeat on a new connection needs some turns of the event loop, so each tick waits for this many."""
TOLERATED_S = 1.0
SHARE_MIN = 0.25
"""A tick that is late by no more than TOLERATED_S counts at least by this share."""
STUCK_TICKS = 5
PENALTY = 2.0
"""Each second of further lateness takes back this much of the counted time, because nodes need time to return."""
CREDIT_S = 40.0
"""The limit of `attentive_s`, so that a long time without trouble does not hide lateness."""


class Attention:
    """A clock that runs while the event loop is punctual, slowly while it is late, and backwards if very late.

    Attributes:
        attentive_s: The sum of the ticks, from 0 to CREDIT_S.
    """

    def __init__(self) -> None:
        self.attentive_s = 0.0
        self._lost_s = 0.0
        self._ticks_behind = 0

    @property
    def is_stuck(self) -> bool:
        """Whether the clock has not advanced for several ticks. A single pause, however long, is not enough."""
        return self._ticks_behind >= STUCK_TICKS

    async def tick(self, seconds: float) -> float:
        """Wait, and return how many of the seconds count. The result is negative if this manager was very late."""
        began = trio.current_time()
        await trio.sleep(seconds)
        for _ in range(TURNS):
            await trio.lowlevel.checkpoint()
        late_s = trio.current_time() - began - seconds
        counted_s = max(seconds - PENALTY * late_s, SHARE_MIN * seconds) - PENALTY * max(0.0, late_s - TOLERATED_S)
        self._lost_s = min(max(0.0, self._lost_s - counted_s), 2 * seconds)
        self._ticks_behind = self._ticks_behind + 1 if self._lost_s else 0
        self.attentive_s = min(max(0.0, self.attentive_s + counted_s), CREDIT_S)
        return counted_s
