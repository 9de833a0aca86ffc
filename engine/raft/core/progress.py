"""The leader's data about one follower, and how much it may send. Pure.

PROBE      one message at a time, until the follower's last equal entry is found
REPLICATE  entries are sent before earlier ones are acknowledged, at most `window` messages
SNAPSHOT   nothing is sent until the follower has the snapshot

Invariants:

- `0 <= match < next`: an entry that the follower has acknowledged is not sent again.
- `match` never decreases within a term, except in `start_over`. The leader commits by it, so it changes only on a
  reply. `next` is a guess: it runs ahead while entries are in flight, and goes back after a rejection.
- `in_flight` is empty except in REPLICATE. Its indexes increase and are below `next`, and there are at most `window`.
- `pending_snapshot` is 0 except in SNAPSHOT.

Source: etcd's Raft library, tracker/progress.go.
"""

import enum
from collections import deque


class Sending(enum.Enum):
    """How entries are sent to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The state of replication to one follower.

    Attributes:
        match: The last entry that is known to be on the follower's disk.
        next: The first entry to send.
    """

    __slots__ = (
        "active",
        "in_flight",
        "learner",
        "match",
        "next",
        "pending_snapshot",
        "read_round",
        "sending",
        "sent_commit",
        "waiting",
        "window",
    )

    def __init__(self, next: int, *, window: int, match: int = 0, learner: bool = False, active: bool = False) -> None:
        self.match = match
        self.next = next
        self.learner = learner
        self.window = window
        self.active = active
        """Whether the follower has responded since the leader's last check."""
        self.sending = Sending.PROBE
        self.waiting = False
        """Whether nothing may be sent before the next reply."""
        self.pending_snapshot = 0
        """The index of the snapshot that is being sent; 0 if there is none."""
        self.sent_commit = 0
        """The commit index that the follower is assumed to know. If it is too low, one more message is sent."""
        self.read_round = 0
        """The last round of reads in which the follower confirmed the leader."""
        self.in_flight: deque[int] = deque()
        """The last index of each message without a reply."""

    @property
    def full(self) -> bool:
        return len(self.in_flight) >= self.window

    @property
    def paused(self) -> bool:
        return self.waiting or self.sending is Sending.SNAPSHOT

    def probe(self) -> None:
        """Search the follower's log, beginning after its last acknowledged entry or after the snapshot it was sent."""
        snapshot_index = self.pending_snapshot if self.sending is Sending.SNAPSHOT else 0
        self._begin(Sending.PROBE, max(self.match, snapshot_index) + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def start_over(self, next: int) -> None:
        """Probe the follower from the beginning.

        The follower has lost entries that it had acknowledged, so nothing is known of its log.
        """
        self.match = self.sent_commit = 0
        self._begin(Sending.PROBE, next)

    def replicate(self) -> None:
        self._begin(Sending.REPLICATE, self.match + 1)

    def await_snapshot(self, index: int) -> None:
        self._begin(Sending.SNAPSHOT, index + 1)
        self.pending_snapshot = self.sent_commit = index

    def _begin(self, sending: Sending, next: int) -> None:
        self.sending = sending
        self.next = next
        self.waiting = False
        self.pending_snapshot = 0
        self.in_flight.clear()

    def sent(self, last_index: int, count: int, commit: int) -> None:
        """Record that a message with `count` entries up to `last_index` was sent."""
        if self.sending is Sending.REPLICATE:
            if count:
                self.next = last_index + 1
                self.in_flight.append(last_index)
            self.waiting = self.full
        elif count:
            self.waiting = True
        self.sent_commit = commit

    def matched(self, index: int) -> bool:
        """Note that the follower has everything up to an index, and return whether this is new."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.waiting = False
        return True

    def acknowledged(self, index: int) -> None:
        """Messages up to an index were acknowledged."""
        while self.in_flight and self.in_flight[0] <= index:
            self.in_flight.popleft()

    def refused(self, index: int, hint: int) -> bool:
        """Record that the follower has no equal entry at `index`, but perhaps at `hint`.

        Returns:
            False for an outdated rejection.
        """
        if self.sending is Sending.REPLICATE:
            if index <= self.match:  # The follower has acknowledged that entry since.
                return False
            self.probe()
            return True
        if self.next - 1 != index:  # Only one probe is open at a time, and this reply is not to that probe.
            return False
        self.next = max(min(index, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.waiting = False
        return True

    def lacks_commit(self, commit: int) -> bool:
        """Whether a message without entries would inform the follower of a later commit."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1
