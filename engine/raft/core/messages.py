"""The data that Raft's members store and send. Pure values.

Owns: entries, hard state, snapshots, and one struct for each kind of message, sent as msgpack arrays. Does not know:
the meaning of an entry's data.
"""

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
    """The base of all messages. `term` is the sender's or, in a pre-vote, that of the planned election."""

    sender: PeerID
    to: PeerID
    term: int


class VoteRequest(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Asks for a vote.

    Attributes:
        pre: Only asks whether an election could be won.
        transfer: The leader itself has requested the election.
    """

    last_index: int
    last_term: int
    pre: bool = False
    transfer: bool = False


class VoteReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """The reply to a `VoteRequest`."""

    granted: bool
    pre: bool = False


class Append(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Entries that follow the entry (previous_index, previous_term).

    Attributes:
        chain_hash: The chain hash of all events up to that entry. The node adds it, so that a damaged log is detected
            before the damage spreads.
    """

    previous_index: int
    previous_term: int
    commit: int
    entries: tuple[Entry, ...] = ()
    chain_hash: bytes = b""


class AppendReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """The reply to an `Append`.

    Attributes:
        index: The last entry on the sender's disk that is equal to the leader's. In a rejection, the leader's
            `previous_index`.
        hint: In a rejection, the sender's last entry that could be equal.
        hint_term: The term of that entry.
    """

    index: int = 0
    rejected: bool = False
    hint: int = 0
    hint_term: int = 0


class Heartbeat(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Tells a follower that the leader is alive.

    Attributes:
        commit: The commit index, but never beyond what the receiver has acknowledged.
        round: The newest round of reads that wait until a majority confirms the leader.
        commit_term: The term of the entry `commit`; 0 if it was compacted.
    """

    commit: int
    round: int = 0
    commit_term: int = 0


class HeartbeatReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """The reply to a `Heartbeat`.

    Attributes:
        lost_entries: The sender lacks the heartbeat's entry, although it has acknowledged it.
        recovering: See `Raft.recovering`.
    """

    round: int = 0
    lost_entries: bool = False
    recovering: bool = False


class InstallSnapshot(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Offers a snapshot to a follower that needs compacted entries."""

    snapshot: Snapshot


class TimeoutNow(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """Start an election immediately, because the leader transfers its leadership."""


class ReadRequest(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """A follower requests a read index."""

    key: int


class ReadReply(Message, frozen=True, array_like=True, tag=True, kw_only=True):
    """The read index for the `ReadRequest` with the same key."""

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
