"""Majorities. Pure functions of the voters and the data about each."""

import enum
from collections.abc import Collection, Mapping

from engine.raft.core.messages import PeerID

UNBOUNDED = (1 << 64) - 1
"""The result for an empty set of voters."""


class VoteResult(enum.Enum):
    """The result of an election, which may still be open."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def agreed(voters: Collection[PeerID], reached: Mapping[PeerID, int]) -> int:
    """Return the highest number that a majority of the voters has reached; missing voters have reached 0."""
    if not voters:
        return UNBOUNDED
    return sorted(reached.get(voter, 0) for voter in voters)[(len(voters) - 1) // 2]


def result(voters: Collection[PeerID], votes: Mapping[PeerID, bool]) -> VoteResult:
    """Return the result of an election. Without voters it is won."""
    cast = [votes[voter] for voter in voters if voter in votes]
    granted = sum(cast)
    majority = len(voters) // 2 + 1
    if granted >= majority or not voters:
        return VoteResult.WON
    if granted + len(voters) - len(cast) < majority:
        return VoteResult.LOST
    return VoteResult.PENDING
