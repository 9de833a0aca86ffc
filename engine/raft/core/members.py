"""The members from one member's point of view, and the leader's messages to them. Pure.

Owns: the configuration, the progress of each member, and which entries, heartbeats and snapshots are due. Does not
know: roles, terms and votes, and the effect of replies on them.
"""

from collections.abc import Callable

from engine.raft.core import quorum
from engine.raft.core.log import Log
from engine.raft.core.messages import AnyMessage, Append, Configuration, Entry, Heartbeat, InstallSnapshot, PeerID
from engine.raft.core.progress import Progress, Sending
from engine.raft.core.quorum import VoteResult
from engine.raft.core.ready import Options


class Members:
    """The configuration, and the leader's progress with each member.

    Args:
        send: Takes messages that may be sent immediately.
    """

    def __init__(self, me: PeerID, log: Log, options: Options, send: Callable[[AnyMessage], None]) -> None:
        self._me = me
        self._log = log
        self._options = options
        self._send = send
        self._term = 0
        self.configuration = Configuration()
        self.progress: dict[PeerID, Progress] = {}

    # -- who they are --------------------------------------------------------------------------------------------------

    def reset(self, term: int) -> None:
        """Forget the state of the others when a term or a role begins."""
        self._term = term
        for peer, progress in self.progress.items():
            match = self._log.last if peer == self._me else 0
            self.progress[peer] = Progress(
                self._log.last + 1, window=self._options.window, match=match, learner=progress.learner
            )

    def use(self, configuration: Configuration) -> None:
        self.configuration = configuration
        previous, self.progress = self.progress, {}
        for peer in configuration.members:
            # A new member counts as active, because it has had no chance to respond yet.
            self.progress[peer] = progress = previous.get(peer) or Progress(
                max(self._log.last, 1), window=self._options.window, active=True
            )
            progress.learner = peer in configuration.learners

    # -- the majority of the voters ------------------------------------------------------------------------------------

    def heard_majority(self) -> bool:
        """Whether a majority has responded since `forget_heard`."""
        heard = {peer: True for peer, progress in self.progress.items() if progress.active}
        return quorum.result(self.configuration.voters, heard) is VoteResult.WON

    def forget_heard(self) -> None:
        for peer, progress in self.progress.items():
            progress.active = progress.active and peer == self._me

    def agreed_index(self) -> int:
        """Return the last entry that a majority has on disk."""
        return quorum.agreed(
            self.configuration.voters, {peer: progress.match for peer, progress in self.progress.items()}
        )

    def confirmed_round(self, newest: int) -> int:
        """Return the last round of reads in which a majority has confirmed this leader, which itself is at `newest`."""
        rounds = {peer: progress.read_round for peer, progress in self.progress.items()}
        return quorum.agreed(self.configuration.voters, {**rounds, self._me: newest})

    # -- messages of a leader ------------------------------------------------------------------------------------------

    def send_entries(self, *, if_empty: bool = True) -> None:
        for peer in self.progress:
            if peer != self._me:
                self.send_append(peer, if_empty=if_empty)

    def send_append(self, to: PeerID, *, if_empty: bool = True) -> bool:
        """Send a follower its next entries, or a snapshot if they were compacted. Return whether anything was sent."""
        progress = self.progress[to]
        log = self._log
        if progress.paused:
            return False
        previous = progress.next - 1
        previous_term = log.term(previous)
        if previous_term is None:
            return self._send_snapshot(to, progress)
        entries: tuple[Entry, ...] = ()
        if progress.next <= log.last and not (progress.sending is Sending.REPLICATE and progress.full):
            entries = log.entries(progress.next, log.last, self._options.message_bytes)
        if not entries and not if_empty:
            return False
        self._send(
            Append(
                sender=self._me,
                to=to,
                term=self._term,
                previous_index=previous,
                previous_term=previous_term,
                commit=log.committed,
                entries=entries,
            )
        )
        progress.sent(previous + len(entries), len(entries), log.committed)
        return True

    def _send_snapshot(self, to: PeerID, progress: Progress) -> bool:
        if not progress.active or self._log.snapshot is None:
            return False
        progress.await_snapshot(self._log.snapshot.index)
        self._send(InstallSnapshot(sender=self._me, to=to, term=self._term, snapshot=self._log.snapshot))
        return True

    def send_heartbeats(self, round: int) -> None:
        for peer, progress in self.progress.items():
            if peer != self._me:
                # At most the commit index up to which the follower's log is known to be equal.
                commit = progress.sent_commit = min(progress.match, self._log.committed)
                commit_term = self._log.term(commit) or 0
                self._send(
                    Heartbeat(
                        sender=self._me, to=peer, term=self._term, commit=commit, round=round, commit_term=commit_term
                    )
                )
