"""A token bucket for each of several clients."""

from collections.abc import Hashable

import trio


class RateLimit:
    """Allows each key `burst` actions at once, and then one every `interval_s`."""

    def __init__(self, burst: int, interval_s: float) -> None:
        self._burst = burst
        self._interval_s = interval_s
        self._full_at: dict[Hashable, float] = {}
        self._prune_at = 0.0

    def allows(self, key: Hashable) -> bool:
        """Return whether `spend` would succeed now."""
        now = trio.current_time()
        return self._full_at.get(key, now) <= now + (self._burst - 1) * self._interval_s

    def spend(self, key: Hashable) -> bool:
        """Take one token from the key's bucket. Return False if it is empty."""
        if not self.allows(key):
            return False
        now = trio.current_time()
        if now >= self._prune_at:
            self._full_at = {other: full_at for other, full_at in self._full_at.items() if full_at > now}
            self._prune_at = now + self._burst * self._interval_s
        self._full_at[key] = max(self._full_at.get(key, now), now) + self._interval_s
        return True
