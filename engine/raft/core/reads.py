"""Reads that wait until a majority has confirmed the leader. Pure.

A leader that was paused does not know that it was replaced, so its own state may be old. It stores its commit index
when a read arrives, and replies with that index when a majority has responded to a later heartbeat.
"""

from __future__ import annotations

from collections import deque

import msgspec

from engine.raft.core.messages import PeerID


class Read(msgspec.Struct, frozen=True):
    """A read that waits for the confirmation `round`. index: the commit index when it arrived."""

    round: int
    asker: PeerID
    key: int
    index: int


class Reads:
    """The leader's list for one term, in the order of arrival."""

    def __init__(self) -> None:
        self.round = 0
        """The round of the newest read, which heartbeats contain."""
        self._waiting: deque[Read] = deque()
        self._early: list[tuple[PeerID, int]] = []

    def add(self, asker: PeerID, key: int, index: int) -> None:
        self.round += 1
        self._waiting.append(Read(self.round, asker, key, index))

    def postpone(self, asker: PeerID, key: int) -> None:
        """Wait until the leader has committed an entry of its term; before that, it may not know all committed
        entries."""
        self._early.append((asker, key))

    def take_postponed(self) -> list[tuple[PeerID, int]]:
        early, self._early = self._early, []
        return early

    def confirmed(self, round: int) -> list[Read]:
        """Return the reads that a majority has confirmed, once."""
        found = []
        while self._waiting and self._waiting[0].round <= round:
            found.append(self._waiting.popleft())
        return found

    def __bool__(self) -> bool:
        return bool(self._waiting)
