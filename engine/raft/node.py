"""A member of a cluster: a single task drives the core, writes the log, and applies committed entries.

Owns: the order of disk, network and state; groups of events that wait for a majority; reads that wait for an index;
membership changes in progress. Does not know: how messages are transported (transport.py), the meaning of events, and
how they are decided.

It is the committer of the cluster's log (engine/eventlog/write/committer.py): a group is one entry. Each `Ready` that
needs the disk has one transaction and one fsync. If the disk fails, the member stops responding, and the others
continue without it. It tries again until there is space.
"""

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol, override

import msgspec
import trio

from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.mapper import Stored
from engine.eventlog.write.committer import Settle
from engine.eventlog.write.log_file import LogFile
from engine.lib.errors import DriverError, ErrorKind, LogDamaged
from engine.raft.core.confchange import InvalidChangeError
from engine.raft.core.messages import (
    NOBODY,
    AnyMessage,
    Append,
    Change,
    Configuration,
    Entry,
    HeartbeatReply,
    InstallSnapshot,
    PeerID,
    Snapshot,
)
from engine.raft.core.progress import Sending
from engine.raft.core.ready import Options, ProposalDroppedError, Ready, Role
from engine.raft.core.state_machine import Raft
from engine.raft.read_waits import ReadWaits
from engine.raft.storage import ClusterRecorder, EventRow, decode_rows, encode_rows
from engine.raft.transport import Transport

TICK_S = 0.1
MEMORY_BYTES = 4 << 20
"""The data of applied entries that stays in memory for slightly slower followers."""

EVENT_BYTES = 256
"""The approximate size of an event."""

QUIET_TICKS = 5
"""After this many ticks without new entries, the commit index is written separately, because `replay` reads only up to
it."""

DIVERGED = (
    "this manager's log and the leader's differ in entry {}, which was committed: the disks of other managers, or this"
    " one, were restored to an earlier state. The log is kept. To continue with it, run `docker swarm init"
    " --force-new-cluster` here; otherwise leave the swarm and join it again"
)

_LOGGER = logging.getLogger("ishmael.raft")


class NotLeaderError(DriverError):
    """Nothing was appended, because this member may not decide, or no longer. Another one may."""


class OutcomeUnknownError(DriverError):
    """It is unknown whether the events are committed."""

    def __init__(self) -> None:
        message = "the swarm lost its leader during this request: the request may or may not have been applied"
        super().__init__("change the swarm", message, kind=ErrorKind.UNAVAILABLE)

    @override
    def again(self) -> OutcomeUnknownError:
        return OutcomeUnknownError()


class State(Protocol):
    """The state to which committed entries are applied."""

    def follow(self, rows: Sequence[EventRow], mark_applied: Callable[[], None]) -> None:
        """Apply the events of an entry that another member proposed; call `mark_applied` before subscribers wake."""
        ...

    def abandon_queue(self, error: DriverError) -> None:
        """Discard the queue.

        This member may no longer decide: decided but unproposed events are discarded.
        """
        ...


class Follower(NamedTuple):
    """What a leader knows of another member.

    Attributes:
        match: The last entry that it has acknowledged.
        is_current: Whether it has every committed entry.
        answers: Whether it has answered a heartbeat within the last election timeout.
    """

    match: int
    is_current: bool
    answers: bool


class _Proposal(msgspec.Struct, frozen=True):
    """An entry of this member that is not applied yet."""

    term: int
    settle: Settle


class Node:
    """Drives the Raft core with a disk, a transport and a clock.

    Start `run` in a nursery. The transport calls `receive`, `lost` and `hung_up`.

    Args:
        recorder: An open recorder, with or without a history.
        draw: Returns a random number below its argument.
    """

    def __init__(
        self,
        me: PeerID,
        recorder: ClusterRecorder,
        file: LogFile,
        transport: Transport,
        state: State,
        *,
        draw: Callable[[int], int],
        options: Options = Options(),  # noqa: B008 - a frozen value
    ) -> None:
        self.id = me
        self._recorder = recorder
        self._file = file
        self._transport = transport
        self._state = state
        self._hard_state = recorder.hard_state
        self._raft = Raft(
            me, recorder.log(), recorder.configuration(), draw=draw, hard_state=self._hard_state, options=options
        )
        self._options = options
        self.silence_s: Callable[[], float] = lambda: 0.0
        """Returns how long a leader may be silent, if that is longer than an election timeout."""
        self._written_commit = self._hard_state.commit
        self._quiet_ticks = 0
        self._answered_at: dict[PeerID, float] = {}
        self._wake = trio.Event()
        self._proposals: dict[int, _Proposal] = {}
        self._deciding_term = 0
        """The term in which this member may decide; 0 if it may not."""
        self._reads = ReadWaits(self._request_read_index, draw(1 << 48))
        self._campaign_in = 0
        """Ticks until an early election; 0 if none is planned."""
        self._offer: InstallSnapshot | None = None
        self._fetched: Sequence[SegmentEntry] = ()
        self._installed = trio.Event()
        self.offered = trio.Event()
        """Set and replaced when a leader offers a snapshot."""
        self._damage: LogDamaged | None = None
        self._stopped = False
        self.disk_trouble = ""
        """Why this member cannot write; "" if it can."""
        self._status: tuple[object, ...] = ()
        self.changed = trio.Event()
        """Set and replaced whenever leader, term or membership may have changed."""

    # -- state for others ----------------------------------------------------------------------------------------------

    @property
    def leader(self) -> PeerID:
        """The leader, as far as this member knows; NOBODY if there is none."""
        return self._raft.leader

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def configuration(self) -> Configuration:
        """The members as of the last applied entry."""
        return self._raft.configuration

    @property
    def may_decide(self) -> bool:
        """Whether this member is the leader and has applied all entries of earlier leaders."""
        return bool(self._deciding_term) and self._raft.leads and self._raft.term == self._deciding_term

    @property
    def recovering(self) -> bool:
        """Whether this member has lost acknowledged entries, and takes no part in elections until it has them again."""
        return self._raft.recovering

    @property
    def last_position(self) -> int:
        """The last event on this member's disk, whether committed or not."""
        return self._recorder.tail.position

    def assume_applied(self, position: int, *, members: int, was_recovering: bool) -> None:
        """Tell this member, before it receives a message, what is known of its log from elsewhere.

        Args:
            position: An event that it has applied before. If the log ends earlier, it was replaced by an older copy.
            members: How many there were at that event; 0 if that is unknown.
            was_recovering: Whether it had not finished a recovery when it stopped.
        """
        self._raft.recovering = was_recovering or self._recorder.tail.position < position
        self._raft.former_members = members

    @property
    def committed(self) -> int:
        """The index of the last entry that this member knows to be committed."""
        return self._raft.log.committed

    def follower(self, peer: PeerID) -> Follower:
        """On the leader: return the state of replication to a member."""
        progress = self._raft.progress.get(peer)
        match = progress.match if progress is not None else 0
        silent_s = trio.current_time() - self._answered_at.get(peer, -math.inf)
        return Follower(match, match >= self._raft.log.committed, silent_s <= self._options.election_ticks * TICK_S)

    def caught_up(self, peer: PeerID, entries: int = 1) -> bool:
        """On the leader: whether a member lacks at most this many entries, so that a learner may become a voter."""
        progress = self._raft.progress.get(peer)
        return self._raft.leads and progress is not None and progress.match + entries >= self._raft.log.last

    # -- the committer -------------------------------------------------------------------------------------------------

    def refusal(self, term: int | None) -> DriverError | None:
        if self._stopped or not self.may_decide or (term is not None and term != self._raft.term):
            return NotLeaderError("append to the cluster's log", "this node is not the swarm's leader", retriable=True)
        return None

    async def commit(self, events: Sequence[Stored], settle: Settle, segments: Sequence[SegmentEntry] = ()) -> None:
        assert not segments, "a manager archives its log without an event (snapshots.py)"
        done = trio.Event()

        def finish(error: DriverError | None) -> None:
            settle(error)
            done.set()

        refusal = self.refusal(None)
        if refusal is not None:
            settle(refusal)
            return
        rows = [(str(event.originator_id), event.originator_version, event.topic, event.state) for event in events]
        try:
            self._propose(encode_rows(rows), (), finish)
        except NotLeaderError as error:
            settle(error)
            return
        await done.wait()

    def _propose(self, data: bytes, changes: Sequence[Change], settle: Settle) -> None:
        try:
            index = self._raft.propose(data, changes)
        except ProposalDroppedError as error:
            raise NotLeaderError("append to the cluster's log", str(error), retriable=True) from error
        self._proposals[index] = _Proposal(self._raft.term, settle)
        self._wake.set()

    # -- reading and membership ----------------------------------------------------------------------------------------

    async def read_index(self) -> None:
        """Return when this member's state has everything that was committed anywhere at the time of the call.

        Waits for a leader; the caller sets the deadline.
        """
        await self._reads.wait()

    @property
    def unconfirmed_s(self) -> float:
        """How long reads have waited in vain for a majority. Time in which this process was frozen does not count."""
        return self._reads.waited_ticks * TICK_S

    def _request_read_index(self, key: int) -> None:
        self._raft.read_index(key)
        self._wake.set()

    async def change(self, *changes: Change) -> None:
        """On the leader, change the membership by at most one voter. Returns when the change is in effect here.

        Raises:
            NotLeaderError: Nothing has changed.
            DriverError: INVALID, for an impossible change.
        """
        done = trio.Event()
        outcome: list[DriverError | None] = []

        def finish(error: DriverError | None) -> None:
            outcome.append(error)
            done.set()

        try:
            self._propose(b"", changes, finish)
        except InvalidChangeError as invalid:
            raise DriverError("change the managers", str(invalid), kind=ErrorKind.INVALID) from invalid
        await done.wait()
        if outcome[0] is not None:
            raise outcome[0]

    async def hand_over(self) -> bool:
        """Transfer leadership to the voter with the most complete log, before this member stops or is demoted.

        Returns:
            Whether this member no longer leads.
        """
        raft = self._raft
        others = [peer for peer in raft.configuration.voters if peer != self.id]
        if not raft.leads or not others:
            return not raft.leads
        connected = [peer for peer in others if raft.progress[peer].sending is Sending.REPLICATE]
        raft.transfer_leadership(max(connected or others, key=lambda peer: raft.progress[peer].match))
        self._wake.set()
        with trio.move_on_after(self._options.election_ticks * TICK_S):
            while raft.leads or raft.leader == NOBODY:
                await self.changed.wait()
        return not raft.leads

    # -- for snapshots.py ----------------------------------------------------------------------------------------------

    def compact(self, snapshot: Snapshot) -> None:
        """Forget the entries up to a snapshot that is on disk. A follower that needs them is offered the snapshot."""
        self._raft.log.snapshot = snapshot
        self._raft.log.compact(snapshot.index)

    def open_offer(self) -> InstallSnapshot | None:
        """Return the leader's snapshot whose segments this member must fetch. An offer that needs none is answered."""
        offer = self._offer
        log = self._raft.log
        if offer is not None:
            index = offer.snapshot.index
            if offer.term < self.term or index <= log.committed or log.term(index) == offer.snapshot.term:
                self._offer = None
                self._step(offer)
        return self._offer

    async def install(self, offer: InstallSnapshot, segments: Sequence[SegmentEntry]) -> bool:
        """Accept an offer whose segments are on disk. Return True when it is applied, and False if it is outdated."""
        self._fetched = segments
        self._installed = trio.Event()
        self._step(offer)
        if self._raft.log.snapshot is not offer.snapshot:
            return False
        await self._installed.wait()
        return True

    # -- from the transport --------------------------------------------------------------------------------------------

    def receive(self, message: AnyMessage) -> None:
        """Process a message of a member. The core gets a snapshot only when its segments are here."""
        if isinstance(message, HeartbeatReply):
            self._answered_at[message.sender] = trio.current_time()
        if isinstance(message, InstallSnapshot):
            if self._offer is None or message.term >= self._offer.term:
                self._offer = message
                self.offered.set()
                self.offered = trio.Event()
        elif not isinstance(message, Append) or self._history_matches(message):
            self._step(message)

    def _step(self, message: AnyMessage) -> None:
        self._raft.step(message)
        if self._raft.diverged_at:
            self._damage = LogDamaged("follow the leader", DIVERGED.format(self._raft.diverged_at))
        self._wake.set()

    def lost(self, peer: PeerID) -> None:
        """Messages to or from a member may be lost."""
        self._raft.report_unreachable(peer)
        self._raft.report_snapshot(peer, installed=False)
        if self._raft.role is Role.PRE_CANDIDATE:
            self._campaign_in = 2  # the request or its reply may be among them

    def hung_up(self, peer: PeerID) -> None:
        """Handle a connection that a member has closed.

        If that member leads, it has probably died, so the voters do not wait for their timeouts. They campaign in the
        order of their ids, which avoids a split vote. If the leader is alive, the pre-vote fails and nothing changes.
        """
        self.lost(peer)
        if peer == self.leader and self._options.pre_vote:
            self._raft.forget_leader()
            earlier = [voter for voter in self.configuration.voters if voter < self.id and voter != peer]
            self._campaign_in = 1 + 2 * len(earlier)
            self._wake.set()

    def _history_matches(self, message: Append) -> bool:
        """Return whether the events before a leader's entries are the same here.

        If not, one of the logs is damaged. This member then stops, so that it neither becomes the leader nor spreads
        the damage.
        """
        index = message.previous_index
        local_hash = self._recorder.chain_hash_of(index, message.previous_term) if message.chain_hash else b""
        if not local_hash or local_hash == message.chain_hash:
            return True
        self._damage = LogDamaged(
            "follow the leader",
            f"the log is damaged: up to entry {index} it differs from the leader's log",
        )
        self._wake.set()
        return False

    # -- the task ------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. Raises LogDamaged if the log differs from the leader's."""
        if self._raft.configuration.voters == (self.id,):
            self._raft.campaign()
            self._wake.set()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tick_forever, name="raft clock")
                while self._damage is None:
                    await self._wake.wait()
                    self._wake = trio.Event()
                    # Other tasks run first, so that their commands and messages are part of the next write.
                    await trio.lowlevel.checkpoint()
                    while self._raft.has_ready and self._damage is None:
                        await self._process_ready(self._raft.ready())
                    if self._quiet_ticks >= QUIET_TICKS and self._hard_state.commit > self._written_commit:
                        await self._write(())
                    self._note_status()
                raise self._damage
        finally:
            self._stop()

    def _stop(self) -> None:
        self._stopped = True
        self._give_up_proposals()

    def _give_up_proposals(self) -> None:
        proposals, self._proposals = self._proposals, {}
        for proposal in proposals.values():
            proposal.settle(OutcomeUnknownError())

    async def _tick_forever(self) -> None:
        while True:
            await trio.sleep(TICK_S)
            self._raft.patience_ticks = max(0, round(self.silence_s() / TICK_S) - self._options.election_ticks)
            self._raft.tick()
            self._quiet_ticks += 1
            self._reads.tick()
            if self._campaign_in == 1 and self.leader == NOBODY:
                self._raft.campaign()
            self._campaign_in = max(self._campaign_in - 1, 0)
            self._note_status()  # also while the other task waits for the disk
            self._wake.set()

    async def _process_ready(self, ready: Ready) -> None:
        if ready.messages:
            self._transport.send([self._with_chain_hash(message) for message in ready.messages])
            # The network comes first, so that other disks work at the same time as this one
            if ready.must_sync:
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()  # tasks of one turn run in any order
        self._hard_state = ready.hard_state or self._hard_state
        if ready.entries or ready.committed:
            self._quiet_ticks = 0
        if ready.snapshot is not None:
            await self._install(ready.snapshot)
        if ready.must_sync:
            await self._write(ready.entries)
        if ready.messages_after:
            self._transport.send(ready.messages_after)
        for entry in ready.committed:
            self._apply(entry)
        self._raft.advance(ready)
        if ready.snapshot is not None:
            self._installed.set()
        changes = [entry.index for entry in ready.committed if entry.changes]
        if changes:
            await self._settle_changes(changes)
        self._raft.log.trim(MEMORY_BYTES)
        self._reads.answer(ready.reads, self._raft.log.applied)
        self._note_status()

    async def _install(self, snapshot: Snapshot) -> None:
        """Apply the events of the fetched segments like any others, so that subscribers miss none."""
        recorder = self._recorder
        self._give_up_proposals()  # the snapshot may contain them or not
        install = partial(recorder.install, snapshot=snapshot, hard_state=self._hard_state)
        await self._persist(install, self._fetched, recorder.tail.position - recorder.archive.floor)
        runs = recorder.unapplied_archived()
        while (run := await trio.to_thread.run_sync(lambda: next(runs, None))) is not None:
            rows, position, chain_hash = run
            self._state.follow(rows, partial(recorder.mark_archived_applied, position, chain_hash))
        recorder.mark_applied(snapshot.index)

    async def _settle_changes(self, indexes: Sequence[int]) -> None:
        if self.id in self._raft.configuration.voters:
            # Only this commit is written separately: the removed member may be permanently gone. If this member did not
            # know of the removal after a restart, it would need the removed member's vote.
            await self._write(())
        for index in indexes:
            if index in self._proposals:
                self._proposals.pop(index).settle(None)

    def _with_chain_hash(self, message: AnyMessage) -> AnyMessage:
        if not isinstance(message, Append) or not message.entries:
            return message
        return msgspec.structs.replace(
            message, chain_hash=self._recorder.chain_hash_of(message.previous_index, message.previous_term)
        )

    async def _write(self, entries: Sequence[Entry]) -> None:
        self._written_commit = self._hard_state.commit
        events = sum(len(entry.data) for entry in entries) // EVENT_BYTES
        await self._persist(partial(self._recorder.write, hard_state=self._hard_state), entries, events)

    async def _persist[T](self, write: Callable[[T], None], group: T, events: int) -> None:
        """Repeat a write until the disk takes it."""
        while True:
            try:
                await self._file.write(write, group, events)
                self.disk_trouble = ""
                break
            except LogDamaged:
                raise
            except DriverError as error:
                if str(error) != self.disk_trouble:
                    _LOGGER.warning("this manager cannot write its log, and is inactive until it can: %s", error)
                self.disk_trouble = str(error)
            await trio.sleep(TICK_S * self._options.election_ticks)
        if self._file.wal_restart_due:
            await self._file.restart_wal()

    def _apply(self, entry: Entry) -> None:
        # Terms only increase along the log, so proposals of an earlier term that are not before this entry can no
        # longer be committed.
        for index in [index for index, proposal in self._proposals.items() if proposal.term < entry.term]:
            error = NotLeaderError("append to the cluster's log", "the leader has changed", retriable=True)
            self._proposals.pop(index).settle(error)
        mark_applied = partial(self._recorder.mark_applied, entry.index)
        if not entry.data:
            mark_applied()
        elif entry.index not in self._proposals:
            self._state.follow(decode_rows(entry.data), mark_applied)
        else:
            mark_applied()
            self._proposals.pop(entry.index).settle(None)

    def _note_status(self) -> None:
        """Notify the state if this member may no longer decide, and wake those who wait for `changed`."""
        raft = self._raft
        term = raft.term if raft.leads and raft.log.term(raft.log.applied) == raft.term else 0
        if term != self._deciding_term:
            if self._deciding_term:
                error = NotLeaderError("append to the cluster's log", "the leader has changed", retriable=True)
                self._state.abandon_queue(error)
            self._deciding_term = term
        status = (raft.leader, raft.term, term, raft.configuration, raft.recovering)
        if status != self._status:
            if raft.leader or self._status[1:2] != (raft.term,):
                self._campaign_in = 0  # another member was faster
                self._reads.repeat()
            self._status = status
            self.changed.set()
            self.changed = trio.Event()
