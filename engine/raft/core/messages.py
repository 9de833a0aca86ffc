"""The data that Raft's members store and send. Pure values.

Owns: entries, hard state, snapshots, and one struct for each kind of message, sent as msgpack arrays. Does not know:
the meaning of an entry's data.
"""

from __future__ import annotations

import enum
from typing import NewType

import msgspec

PeerID = NewType("PeerID", int)
"""A Raft member. Never used again after its removal."""

NOBODY = PeerID(0)


class ChangeKind(enum.Enum):
    """The kinds of changes of one member."""

    ADD_VOTER = "v"
    ADD_LEARNER = "l"
    REMOVE = "r"


class Change(msgspec.Struct, frozen=True, array_like=True):
    """A part of a membership change."""

    kind: ChangeKind
    peer: PeerID


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members, sorted. Learners receive the log, but do not vote and do not count."""

    voters: tuple[PeerID, ...] = ()
    learners: tuple[PeerID, ...] = ()

    @property
    def members(self) -> tuple[PeerID, ...]:
        return tuple(sorted((*self.voters, *self.learners)))


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One entry of the log. The first one of each term is empty. `changes` take effect when the entry is applied."""

    term: int
    index: int
    data: bytes = b""
    changes: tuple[Change, ...] = ()


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The data that a member needs after a restart. A lost `commit` is harmless, because the leader sends it again."""

    term: int = 0
    vote: PeerID = NOBODY
    commit: int = 0


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state after the entry `index`. `data` tells the node where to get that state."""

    index: int
    term: int
    configuration: Configuration
    data: bytes = b""


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True, kw_only=True):
    """term: of the sender; in a pre-vote, of the planned election."""

    sender: PeerID
    to: PeerID
    term: int


class VoteRequest(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """`pre`: only asks whether an election could be won. `transfer`: requested by the leader itself."""

    last_index: int
    last_term: int
    pre: bool = False
    transfer: bool = False


class VoteReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    granted: bool
    pre: bool = False


class Append(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Entries that follow (previous_index, previous_term). The node adds `chain_hash`, the hash of all events up to
    there, so that a damaged log is detected before the damage spreads."""

    previous_index: int
    previous_term: int
    commit: int
    entries: tuple[Entry, ...] = ()
    chain_hash: bytes = b""


class AppendReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """index: the last entry on the sender's disk that is equal to the leader's. If rejected, it is the one from the
    leader's message, and (hint, hint_term) is the sender's last entry that could be equal."""

    index: int = 0
    rejected: bool = False
    hint: int = 0
    hint_term: int = 0


class Heartbeat(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """round: the number of the reads that wait until a majority confirms the leader. commit: never beyond
    what the receiver has acknowledged. commit_term: of that entry; 0 if it was compacted."""

    commit: int
    round: int = 0
    commit_term: int = 0


class HeartbeatReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """lost_entries: the sender does not have the heartbeat's entry, although it has acknowledged it. recovering: see
    `Raft.recovering`."""

    round: int = 0
    lost_entries: bool = False
    recovering: bool = False


class InstallSnapshot(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    snapshot: Snapshot


class TimeoutNow(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Start an election immediately, because the leader transfers its leadership."""


class ReadRequest(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """A follower requests a read index."""

    key: int


class ReadReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    key: int
    index: int


AnyMessage = (
    VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
    | ReadRequest
    | ReadReply
)

REPLIES = (VoteReply, AppendReply, HeartbeatReply)
FROM_LEADER = (Append, Heartbeat, InstallSnapshot)
