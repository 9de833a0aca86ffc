"""The values between the core and the node: options in, `Ready` out. Pure."""

import enum

import msgspec

from engine.raft.core.messages import AnyMessage, Entry, HardState, PeerID, Snapshot


class Role(enum.Enum):
    """The role of a member in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a member.

    Attributes:
        election_ticks: After this time without a leader, or up to twice as long, a member starts an election.
        heartbeat_ticks: The time between two heartbeats.
        pre_vote: First ask whether an election could be won, so that a member that returns does not replace the leader.
        check_quorum: A leader that does not hear from a majority steps down, and members that hear from a leader do not
            vote.
        step_down_on_removal: A leader that was removed or became a learner steps down.
        lease_reads: A leader answers reads without asking the others. Only correct if clocks and schedulers are
            reliable.
        window: The limit for unacknowledged messages to each follower.
        message_bytes: The limit for the entries in one message; 0 for none.
        apply_bytes: The limit for the entries in one `Ready.committed`; 0 for none.
    """

    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    step_down_on_removal: bool = True
    lease_reads: bool = False
    window: int = 64
    message_bytes: int = 1 << 20
    apply_bytes: int = 4 << 20


class ReadIndex(msgspec.Struct, frozen=True):
    """The reply to `read_index(key)`: a state that has applied the entry `index` is new enough."""

    key: int
    index: int


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """The work for the node. The docstring of state_machine.py gives the order.

    Attributes:
        status: (leader, role), if either has changed.
        hard_state: None if it has not changed.
        messages: May be sent before anything is written.
        messages_after: Confirm what is on disk.
        must_sync: Whether entries, term or vote are new, and must be on disk before `messages_after` are sent. A new
            commit index alone need not be written.
    """

    status: tuple[PeerID, Role] | None
    hard_state: HardState | None
    snapshot: Snapshot | None
    entries: tuple[Entry, ...]
    committed: tuple[Entry, ...]
    messages: tuple[AnyMessage, ...]
    messages_after: tuple[AnyMessage, ...]
    reads: tuple[ReadIndex, ...]
    must_sync: bool


class ProposalDroppedError(Exception):
    """Nothing was appended.

    This member is not the leader, transfers its leadership, or has another membership change in progress.
    """
