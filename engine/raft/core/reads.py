"""Reads that wait until a majority has confirmed the leader. Pure.

A leader that was paused does not know that it was replaced, so its own state may be old. It stores its commit index
when a read arrives, and replies with that index when a majority has responded to a later heartbeat.
"""

from collections import deque

import msgspec

from engine.raft.core.messages import PeerID


class Read(msgspec.Struct, frozen=True):
    """A read that waits for the confirmation of its round. `index` is the commit index at its arrival."""

    round: int
    requester: PeerID
    key: int
    index: int


class Reads:
    """The leader's list for one term, in the order of arrival."""

    def __init__(self) -> None:
        self.round = 0
        """The round of the newest read, which heartbeats contain."""
        self._waiting: deque[Read] = deque()
        self._postponed: list[tuple[PeerID, int]] = []

    def add(self, requester: PeerID, key: int, index: int) -> None:
        self.round += 1
        self._waiting.append(Read(self.round, requester, key, index))

    def postpone(self, requester: PeerID, key: int) -> None:
        """Hold a read until the leader has committed an entry of its term, and so knows all committed entries."""
        self._postponed.append((requester, key))

    def take_postponed(self) -> list[tuple[PeerID, int]]:
        postponed, self._postponed = self._postponed, []
        return postponed

    def confirmed(self, round: int) -> list[Read]:
        """Return the reads that a majority has confirmed, once."""
        reads = []
        while self._waiting and self._waiting[0].round <= round:
            reads.append(self._waiting.popleft())
        return reads

    def __bool__(self) -> bool:
        return bool(self._waiting)
