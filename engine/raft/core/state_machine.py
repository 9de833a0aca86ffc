"""The consensus algorithm: messages and ticks in, `Ready` out. Pure: without a clock, disk, network or randomness.

Owns: roles, elections, replication, membership, read indexes. Its interface is that of etcd's raft, whose scenarios
test it: `tick`, `step`, `ready`, `advance`. Does not know: the meaning of entries, how they are stored and sent.

A node uses it in a loop:

    ready = raft.ready()
    send(ready.messages)                 # may be sent before the disk has anything
    write(ready.entries, ready.hard_state)   # one transaction, on disk if ready.must_sync
    send(ready.messages_after)           # they confirm what is on disk
    apply(ready.committed)
    raft.advance(ready)

A leader sends entries while it writes them itself. A candidate requests votes only after its term and log are on disk.
Otherwise it could claim entries, die, restart without them, and win with a late reply; a committed entry would then be
lost (tests/unit/raft/transcripts/votes_wait_for_the_disk.txt).

Members change one at a time (confchange.py). Proposals are never forwarded: a follower sends commands, not entries.

Unlike in etcd, a member that is no longer a voter may campaign, and lead for one election timeout, if it may have the
only log with its own removal (`_needed_without_vote`). The others would otherwise wait for its vote without end.

Raft assumes that a disk never goes back in time, but the disk of a restored virtual machine does. A follower notices
that when a heartbeat names an entry that it has acknowledged and no longer has. The leader then searches its log anew,
and the follower takes no part in elections until it has all committed entries again (`recovering`).
If the disks of a majority go back, it may elect a leader that lacks committed entries. A member that still has them
does not follow that leader (`diverged_at`).
"""

from collections.abc import Callable, Sequence

from engine.raft.core import quorum
from engine.raft.core.confchange import InvalidChangeError, changed
from engine.raft.core.log import Log
from engine.raft.core.members import Members
from engine.raft.core.messages import (
    FROM_LEADER,
    NOBODY,
    REPLIES,
    AnyMessage,
    Append,
    AppendReply,
    Change,
    Configuration,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PeerID,
    ReadReply,
    ReadRequest,
    Snapshot,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from engine.raft.core.progress import Progress, Sending
from engine.raft.core.quorum import VoteResult
from engine.raft.core.reads import Reads
from engine.raft.core.ready import Options, ProposalDroppedError, ReadIndex, Ready, Role


class Raft:
    """One member of a cluster.

    Args:
        log: The log as it was on disk, like `configuration` and `hard_state`.
        draw: Returns a random number below its argument.
    """

    def __init__(
        self,
        me: PeerID,
        log: Log,
        configuration: Configuration,
        *,
        draw: Callable[[int], int],
        hard_state: HardState = HardState(),  # noqa: B008 - a frozen value
        options: Options = Options(),  # noqa: B008 - a frozen value
    ) -> None:
        self.id = me
        self.log = log
        self.options = options
        self._draw = draw
        self.term, self.vote = hard_state.term, hard_state.vote
        log.committed = max(log.committed, hard_state.commit)
        self.role = Role.FOLLOWER
        self.leader = NOBODY
        self.transferee = NOBODY
        """The member to which the leader transfers leadership."""
        self.election_timeout = 0
        self.patience_ticks = 0
        """How much longer than an election timeout a known leader, or a leader's majority, may be silent. Elections
        without a known leader keep the short timeout."""
        self._election_elapsed = self._heartbeat_elapsed = self._quorum_elapsed = 0
        self._votes: dict[PeerID, bool] = {}
        self._pending_change = 0  # the index of the last membership change, which may not be applied yet
        self._needed_without_vote = False
        """Whether this member is no voter, but others may not know that, and may need its log for an election. It ends
        when a leader is heard."""
        self.recovering = False
        """Whether this member has lost entries that it had acknowledged, and has not caught up since. The node sets it
        again after a restart."""
        self.former_members = 0
        """The number of members before the entries were lost, if the node knows it."""
        self.diverged_at = 0
        """A committed entry in whose place a leader has another one; 0 if there is none. The node must then stop."""
        self._restored: Snapshot | None = None
        self._messages: list[AnyMessage] = []
        self._messages_after: list[AnyMessage] = []
        self._to_self: list[AnyMessage] = []  # its own votes and acknowledgements, which count when they are on disk
        self._written_to_self: list[AnyMessage] = []
        self._reads = Reads()
        self._read_indexes: list[ReadIndex] = []
        self.members = Members(me, log, options, self._send)
        self.members.use(configuration)
        self._become_follower(self.term, NOBODY)
        self._reported_status, self._reported_hard_state = (self.leader, self.role), self.hard_state

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    @property
    def configuration(self) -> Configuration:
        """The members as of the last applied entry."""
        return self.members.configuration

    @property
    def progress(self) -> dict[PeerID, Progress]:
        """The leader's data about each member."""
        return self.members.progress

    @property
    def leads(self) -> bool:
        return self.role is Role.LEADER

    @property
    def has_led(self) -> bool:
        """Whether this member leads and has committed an entry of its term, and therefore has every committed entry."""
        return self.leads and self.log.term(self.log.committed) == self.term

    # -- requests of the node ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the time by one tick."""
        self._election_elapsed += 1
        if not self.leads:
            if self._may_campaign and self._election_elapsed >= self.election_timeout + self._leaders_grace:
                self._election_elapsed = 0
                self.campaign()
            return
        self._heartbeat_elapsed += 1
        if self._election_elapsed >= self.options.election_ticks:
            self._election_elapsed = 0
            self.transferee = NOBODY
            if self._needed_without_vote and not self._is_voter:
                self._become_follower(self.term, NOBODY)  # by now the others know
            elif self.options.check_quorum:
                self._check_quorum()
        if self.leads and self._heartbeat_elapsed >= self.options.heartbeat_ticks:
            self._heartbeat_elapsed = 0
            self.members.send_heartbeats(self._reads.round)

    @property
    def _leaders_grace(self) -> int:
        return self.patience_ticks if self.leader else 0

    def _check_quorum(self) -> None:
        self._quorum_elapsed = (
            0 if self.members.heard_majority() else self._quorum_elapsed + self.options.election_ticks
        )
        if self._quorum_elapsed > self.patience_ticks:
            self._become_follower(self.term, NOBODY)
        if not self._quorum_elapsed:
            self.members.forget_heard()

    def campaign(self, *, transfer: bool = False) -> None:
        """Start an election, if this member may."""
        if self.leads or not self._may_campaign or self._has_unapplied_change:
            return
        self._begin_election(pre=self.options.pre_vote and not transfer, transfer=transfer)

    def propose(self, data: bytes = b"", changes: Sequence[Change] = ()) -> int:
        """Append one entry, and return its index. It is committed if an entry with this index and this term is.

        Raises ProposalDroppedError, and InvalidChangeError for impossible membership changes.
        """
        if not self.leads or self.id not in self.progress:
            raise ProposalDroppedError("this member is not the leader")
        if self.transferee:
            raise ProposalDroppedError("leadership is being transferred")
        if changes:
            if self._pending_change > self.log.applied:
                raise ProposalDroppedError("another membership change is in progress")
            changed(self.configuration, changes)
            self._pending_change = self.log.last + 1
        self._append(data, tuple(changes))
        self.members.send_entries()
        return self.log.last

    def transfer_leadership(self, to: PeerID) -> None:
        """On the leader, transfer leadership to a voter once it has the whole log.

        The transfer is abandoned after an election timeout.
        """
        progress = self.progress.get(to)
        if not self.leads or progress is None or progress.learner or to in (self.transferee, self.id):
            return
        self._election_elapsed = 0
        self.transferee = to
        if progress.match == self.log.last:
            self._send(TimeoutNow(sender=self.id, to=to, term=self.term))
        else:
            self.members.send_append(to)

    def read_index(self, key: int) -> bool:
        """Request an index for a linearizable read, and return False if there is no leader.

        The reply is in `Ready.reads`. It never comes if the leader changes in the meantime.
        """
        if self.leads:
            self._read(self.id, key)
        elif self.leader:
            self._send(ReadRequest(sender=self.id, to=self.leader, term=self.term, key=key))
        else:
            return False
        return True

    def forget_leader(self) -> None:
        """Treat the leader as unknown.

        The leader is known to be gone (its connection was refused): vote for others without waiting.
        """
        if self.role is Role.FOLLOWER and not self.options.lease_reads:
            self.leader = NOBODY

    def report_unreachable(self, peer: PeerID) -> None:
        """Messages to a follower were lost."""
        progress = self.progress.get(peer)
        if self.leads and progress is not None and progress.sending is Sending.REPLICATE:
            progress.probe()

    def report_snapshot(self, peer: PeerID, *, installed: bool) -> None:
        """Report the result of sending a snapshot to a follower; the follower's own reply contains it, too."""
        progress = self.progress.get(peer)
        if self.leads and progress is not None and progress.sending is Sending.SNAPSHOT:
            if not installed:
                progress.pending_snapshot = 0
            progress.probe()
            progress.waiting = True

    # -- output --------------------------------------------------------------------------------------------------------

    @property
    def has_ready(self) -> bool:
        log = self.log
        return bool(
            self._messages
            or self._messages_after
            or self._to_self
            or log.written < log.last
            or (log.applying < log.committed and self._restored is None)
            or self._restored is not None
            or self._read_indexes
            or (self.leader, self.role) != self._reported_status
            or self.hard_state != self._reported_hard_state
        )

    def ready(self) -> Ready:
        """Return everything that must be done now.

        Call `advance` before the next `ready`. In between, messages, ticks and proposals are allowed.
        """
        log = self.log
        status = (self.leader, self.role)
        hard_state = self.hard_state
        entries = log.entries(log.written + 1, log.last) if log.written < log.last else ()
        committed: tuple[Entry, ...] = ()
        if log.applying < log.committed and self._restored is None:
            committed = log.entries(log.applying + 1, log.committed, self.options.apply_bytes)
            log.applying = committed[-1].index
        ready = Ready(
            status=status if status != self._reported_status else None,
            hard_state=hard_state if hard_state != self._reported_hard_state else None,
            snapshot=self._restored,
            entries=entries,
            committed=committed,
            messages=tuple(self._messages),
            messages_after=tuple(self._messages_after),
            reads=tuple(self._read_indexes),
            must_sync=bool(entries)
            or (hard_state.term, hard_state.vote) != (self._reported_hard_state.term, self._reported_hard_state.vote),
        )
        self._messages = []
        self._messages_after = []
        self._read_indexes = []
        self._written_to_self, self._to_self = self._to_self, []
        self._reported_status = status
        self._reported_hard_state = hard_state
        log.written = log.last
        return ready

    def advance(self, ready: Ready) -> None:
        """Report that everything in `ready` was written, sent and applied. Membership changes take effect."""
        if ready.snapshot is not None:
            self._restored = None if self._restored is ready.snapshot else self._restored
            self.log.applied = max(self.log.applied, ready.snapshot.index)
        for entry in ready.committed:
            self.log.applied = entry.index
            if entry.changes and entry.index > self.log.base:  # otherwise a snapshot has arrived, which includes it
                self._change(entry.changes)
        for reply in self._written_to_self:
            self.step(reply)

    # -- roles ---------------------------------------------------------------------------------------------------------

    def _reset(self, term: int) -> None:
        if self.term != term:
            self.term = term
            self.vote = NOBODY
        self.leader = self.transferee = NOBODY
        self._election_elapsed = self._heartbeat_elapsed = self._quorum_elapsed = self._pending_change = 0
        self.election_timeout = self.options.election_ticks + self._draw(self.options.election_ticks)
        self._votes = {}
        self._reads = Reads()
        self.members.reset(self.term)

    def _become_follower(self, term: int, leader: PeerID) -> None:
        self._reset(term)
        self.role = Role.FOLLOWER
        self.leader = leader

    def _become_leader(self) -> None:
        self._reset(self.term)
        self.role, self.leader = Role.LEADER, self.id
        self.recovering = False
        progress = self.progress.get(self.id)
        if progress is not None:
            progress.replicate()
            progress.active = True
        # The end of the log may contain a membership change. Waiting until all of it is applied is always safe.
        self._pending_change = self.log.last
        self._append()
        self.members.send_entries()

    @property
    def _is_voter(self) -> bool:
        progress = self.progress.get(self.id)
        return progress is not None and not progress.learner

    @property
    def _abstains(self) -> bool:
        """Whether this member's vote could elect a leader that lacks a committed entry.

        Of two voters, each has all committed entries, and neither could be elected without the other.
        """
        return self.recovering and (len(self.configuration.voters) not in (1, 2) or self.former_members > 2)

    @property
    def _may_campaign(self) -> bool:
        if self._abstains or (self.recovering and len(self.configuration.voters) < self.former_members):
            return False  # The lost entries may have added voters, without which it would count a false majority.
        # A member that was removed while it was the leader may have the only log with its removal. With pre-votes it
        # does not disturb another leader.
        return (self._is_voter or (self._needed_without_vote and self.options.pre_vote)) and self._restored is None

    @property
    def _has_unapplied_change(self) -> bool:
        index = self.log.applied
        while index < self.log.committed:
            entries = self.log.entries(index + 1, self.log.committed)
            if any(entry.changes for entry in entries):
                return True
            index = entries[-1].index
        return False

    def _begin_election(self, *, pre: bool, transfer: bool = False) -> None:
        if pre:
            # Neither the term nor the vote changes yet.
            self.role = Role.PRE_CANDIDATE
            self.leader = NOBODY
            self._votes = {}
            term = self.term + 1
        else:
            self._reset(self.term + 1)
            self.role = Role.CANDIDATE
            self.vote = self.id
            term = self.term
        for voter in self.configuration.voters:
            if voter == self.id:
                # Like all votes, its own vote counts when it is on disk.
                self._to_self.append(VoteReply(sender=self.id, to=self.id, term=term, granted=True, pre=pre))
                continue
            request = VoteRequest(
                sender=self.id,
                to=voter,
                term=term,
                last_index=self.log.last,
                last_term=self.log.last_term,
                pre=pre,
                transfer=transfer,
            )
            # A pre-vote makes no promise, so it need not wait. A vote must wait: see the module's docstring.
            (self._messages if pre else self._messages_after).append(request)

    # -- input ---------------------------------------------------------------------------------------------------------

    def step(self, message: AnyMessage) -> None:
        """Process a message. Old, duplicated and misdirected ones are harmless."""
        if isinstance(message, REPLIES) and message.sender not in self.progress:
            return
        if message.term > self.term and not self._take_newer_term(message):
            return
        if message.term < self.term:
            self._answer_older_term(message)
            return
        if isinstance(message, FROM_LEADER):
            self._on_leader_message(message)
            return
        match message:
            case VoteRequest():
                self._on_vote_request(message)
            case VoteReply():
                self._on_vote_reply(message)
            case AppendReply() if self.leads:
                self._on_append_reply(message)
            case HeartbeatReply() if self.leads:
                self._on_heartbeat_reply(message)
            case TimeoutNow() if self.role is Role.FOLLOWER:
                self.campaign(transfer=True)
            case ReadRequest() if self.leads:
                self._read(message.sender, message.key)
            case ReadReply():
                self._read_indexes.append(ReadIndex(message.key, message.index))
            case _:
                pass  # for another role

    def _take_newer_term(self, message: AnyMessage) -> bool:
        """Return whether the message must be processed."""
        if isinstance(message, VoteRequest):
            hears_leader = self.leader and self._election_elapsed < self.options.election_ticks + self.patience_ticks
            if self.options.check_quorum and hears_leader and not message.transfer:
                return False
            if message.pre:
                return True
        if isinstance(message, VoteReply) and message.pre and message.granted:
            return True  # the reply to a pre-vote has the requested term, which has not begun
        self._become_follower(message.term, message.sender if isinstance(message, FROM_LEADER) else NOBODY)
        return True

    def _answer_older_term(self, message: AnyMessage) -> None:
        """Send this term to a leader or candidate that does not know it.

        Otherwise a member whose term increased while it was disconnected would ignore the leader, and be ignored,
        forever.
        """
        if isinstance(message, Append | Heartbeat) and (self.options.check_quorum or self.options.pre_vote):
            self._send_after(AppendReply(sender=self.id, to=message.sender, term=self.term))
        elif isinstance(message, VoteRequest) and message.pre:
            self._send_after(VoteReply(sender=self.id, to=message.sender, term=self.term, granted=False, pre=True))

    def _on_vote_request(self, request: VoteRequest) -> None:
        may_vote = self.vote == request.sender or (not self.vote and not self.leader)
        is_future_pre_vote = request.pre and request.term > self.term
        is_up_to_date = self.log.is_up_to_date(request.last_index, request.last_term)
        granted = (may_vote or is_future_pre_vote) and is_up_to_date and not self._abstains
        if not is_up_to_date and not self._is_voter and request.sender in self.configuration.voters:
            self._needed_without_vote = True  # also after a restart: the candidate cannot win without this member
        if granted and not request.pre:
            self._election_elapsed = 0
            self.vote = request.sender
        term = request.term if granted else self.term
        self._send_after(VoteReply(sender=self.id, to=request.sender, term=term, granted=granted, pre=request.pre))

    def _on_vote_reply(self, reply: VoteReply) -> None:
        if self.role is not (Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE):
            return
        self._votes.setdefault(reply.sender, reply.granted)
        match quorum.result(self.configuration.voters, self._votes):
            case VoteResult.WON if reply.pre:
                self._begin_election(pre=False)
            case VoteResult.WON:
                self._become_leader()
            case VoteResult.LOST:
                self._become_follower(self.term, NOBODY)
            case VoteResult.PENDING:
                pass

    # -- following -----------------------------------------------------------------------------------------------------

    def _on_leader_message(self, message: Append | Heartbeat | InstallSnapshot) -> None:
        assert not self.leads, "two leaders in one term"
        self.diverged_at = self.diverged_at or self._first_contradiction(message)
        if self.diverged_at:
            return
        if self.role is not Role.FOLLOWER:
            self._become_follower(message.term, message.sender)
        self._election_elapsed = 0
        self.leader = message.sender
        self._needed_without_vote = False
        match message:
            case Append():
                self._on_append(message)
            case Heartbeat():
                self._on_heartbeat(message)
            case InstallSnapshot():
                index = self.log.last if self._restore(message.snapshot) else self.log.committed
                self._send_after(AppendReply(sender=self.id, to=message.sender, term=self.term, index=index))

    def _first_contradiction(self, message: Append | Heartbeat | InstallSnapshot) -> int:
        """Return the first committed index for which a leader's message names another term; 0 if there is none."""
        match message:
            case Append():
                terms = {message.previous_index: message.previous_term}
                terms |= {entry.index: entry.term for entry in message.entries}
            case Heartbeat():
                terms = {message.commit: message.commit_term} if message.commit_term else {}
            case InstallSnapshot():
                terms = {message.snapshot.index: message.snapshot.term}
        return next((index for index, term in terms.items() if self.log.contradicts(index, term)), 0)

    def _on_heartbeat(self, message: Heartbeat) -> None:
        log = self.log
        index = message.commit
        has_entry = index <= log.committed or (index <= log.last and message.commit_term in (0, log.term(index)))
        if has_entry:
            log.committed = max(log.committed, index)
        else:
            self.recovering = True
        reply = HeartbeatReply(
            sender=self.id,
            to=message.sender,
            term=self.term,
            round=message.round,
            lost_entries=not has_entry,
            recovering=self.recovering,
        )
        self._send(reply)

    def _on_append(self, message: Append) -> None:
        log = self.log
        index = message.previous_index
        if index < log.committed:
            reply = AppendReply(sender=self.id, to=message.sender, term=self.term, index=log.committed)
        elif log.term(index) != message.previous_term:
            hint, hint_term = log.find_conflict_by_term(min(index, log.last), message.previous_term)
            reply = AppendReply(
                sender=self.id,
                to=message.sender,
                term=self.term,
                index=index,
                rejected=True,
                hint=hint,
                hint_term=hint_term,
            )
        else:
            log.merge(message.entries)
            last = index + len(message.entries)
            log.committed = max(log.committed, min(message.commit, last))
            reply = AppendReply(sender=self.id, to=message.sender, term=self.term, index=last)
            # A commit index in the leader's own term covers the entries of all earlier leaders.
            if self.recovering and message.commit <= last and log.term(message.commit) == message.term:
                self.recovering = False
                self.vote = self.vote or message.sender  # It may have forgotten its vote in this term.
        self._send_after(reply)

    def _restore(self, snapshot: Snapshot) -> bool:
        """Restart from a snapshot, unless the log already has as much.

        The snapshot may be older than this member, which a later entry adds. etcd refuses such a snapshot, and a
        follower that gets no other one would wait forever.
        """
        if snapshot.index <= self.log.committed:
            return False
        if self.log.term(snapshot.index) == snapshot.term:
            self.log.committed = snapshot.index
            return False
        self.log.restore(snapshot.index, snapshot.term)
        self._restored = self.log.snapshot = snapshot
        self.progress.clear()
        self.members.use(snapshot.configuration)
        return True

    # -- leading -------------------------------------------------------------------------------------------------------

    def _append(self, data: bytes = b"", changes: tuple[Change, ...] = ()) -> None:
        self.log.append((Entry(self.term, self.log.last + 1, data, changes),))
        # Like a follower, the leader acknowledges what is on its disk.
        self._to_self.append(AppendReply(sender=self.id, to=self.id, term=self.term, index=self.log.last))

    def _on_append_reply(self, reply: AppendReply) -> None:
        progress = self.progress[reply.sender]
        progress.active = True
        if reply.rejected:
            hint = self.log.find_conflict_by_term(reply.hint, reply.hint_term)[0] if reply.hint_term else reply.hint
            if progress.refused(reply.index, hint):
                self.members.send_append(reply.sender)
            return
        if reply.index > self.log.last:
            # It has committed entries that this leader lacks. A probe at the end of this log shows it the difference.
            progress.start_over(self.log.last + 1)
            return
        probed = progress.sending is Sending.PROBE and self.log.base <= reply.index == progress.match
        if not progress.matched(reply.index) and not probed:
            # An acknowledgement below the first entry has no information, and would cause an unnecessary snapshot.
            return
        if progress.sending is Sending.REPLICATE:
            progress.acknowledged(reply.index)
        elif progress.sending is Sending.PROBE or progress.match >= self.log.base:
            progress.replicate()
        elif progress.match >= progress.pending_snapshot:
            # It has the snapshot, but the following entries were compacted in the meantime, so it needs another one
            progress.probe()
        if self._commit():
            self.members.send_entries()
        elif reply.sender != self.id and progress.lacks_commit(self.log.committed):
            self.members.send_append(reply.sender)
        if reply.sender == self.id:
            return
        while self.members.send_append(reply.sender, if_empty=False):
            pass
        if reply.sender == self.transferee and progress.match == self.log.last:
            self._send(TimeoutNow(sender=self.id, to=reply.sender, term=self.term))

    def _on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        progress = self.progress[reply.sender]
        progress.active = True
        progress.waiting = False
        if reply.lost_entries and progress.match:
            progress.start_over(self.log.last + 1)
        if progress.match < self.log.last or progress.sending is Sending.PROBE or reply.recovering:
            self.members.send_append(reply.sender)
        if reply.round > progress.read_round:
            progress.read_round = reply.round
            if self._reads:
                self._answer_reads(self.members.confirmed_round(self._reads.round))

    def _commit(self) -> bool:
        """Commit what a majority has on disk. Entries of earlier terms are committed with the first of this term."""
        index = self.members.agreed_index()
        if index <= self.log.committed or self.log.term(index) != self.term:
            return False
        self.log.committed = index
        for requester, key in self._reads.take_postponed():
            self._read(requester, key)
        return True

    def _read(self, requester: PeerID, key: int) -> None:
        if not self.has_led:
            self._reads.postpone(requester, key)
            return
        self._reads.add(requester, key, self.log.committed)
        if self.options.lease_reads or self.configuration.voters == (self.id,):
            self._answer_reads(self._reads.round)
        else:
            self.members.send_heartbeats(self._reads.round)

    def _answer_reads(self, confirmed: int) -> None:
        for read in self._reads.confirmed(confirmed):
            if read.requester == self.id:
                self._read_indexes.append(ReadIndex(read.key, read.index))
            else:
                self._send(ReadReply(sender=self.id, to=read.requester, term=self.term, key=read.key, index=read.index))

    # -- membership ----------------------------------------------------------------------------------------------------

    def _change(self, changes: Sequence[Change]) -> None:
        try:
            self.members.use(changed(self.configuration, changes))
        except InvalidChangeError:
            return  # all members refuse it in the same way
        if not self.leads:
            return
        if not self._is_voter:
            if self.options.step_down_on_removal:
                self._needed_without_vote = True
                self._become_follower(self.term, NOBODY)
            return
        self.members.send_entries(if_empty=self._commit())
        if self.transferee not in self.configuration.voters:
            self.transferee = NOBODY

    # -- sending -------------------------------------------------------------------------------------------------------

    def _send(self, message: AnyMessage) -> None:
        self._messages.append(message)

    def _send_after(self, message: AnyMessage) -> None:
        self._messages_after.append(message)
