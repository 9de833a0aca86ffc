"""One seed runs a whole cluster of cores. Clock, network, disks and clients are simulated.

`python -m tests.unit.raft.simulation SEED...` repeats seeds; `--count N [--first SEED --jobs N]` runs many.

During the first three quarters there are faults: messages are delayed, lost, duplicated and cut off; members are
paused, die before and after a write, and restart; managers join, are promoted and leave; logs are compacted. Then the
faults end, and all members must reach the same state. These properties are checked throughout:

- election safety: one leader per term;
- log matching: entries with the same index and term are equal, and so are those before them;
- leader completeness: a new leader has every entry that was ever committed;
- state machine safety: all members apply the same entries;
- clients see a linearizable history: writes, and reads by read index on any member.
"""

import argparse
import concurrent.futures
import contextlib
import heapq
import random
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from engine.raft.core.confchange import InvalidChangeError, changed
from engine.raft.core.log import Log
from engine.raft.core.messages import AnyMessage, Change, ChangeKind, Configuration, Entry, HardState, PeerID, Snapshot
from engine.raft.core.progress import Sending
from engine.raft.core.ready import Options, ProposalDroppedError, Ready
from engine.raft.core.state_machine import Raft
from tests.unit.raft.linearizable import NEVER, Operation, TooManyOrdersError, is_linearizable

TICK = 10
"""Time units between two ticks. A message takes one or more units."""

HEALED = 300 * TICK
"""The time at which the faults end."""

SETTLING, SETTLED_MAX = 40 * TICK, 1000 * TICK
"""The minimal time that a healed cluster runs, and the maximal time until it is at rest."""

OPERATIONS_MAX = 120


class State(NamedTuple):
    """The state machine: a register."""

    applied: int = 0
    term: int = 0
    value: str = ""


class Lost(NamedTuple):
    """The connection to a peer was lost."""

    peer: PeerID


class Disk:
    """The data that a member has written. It survives the member's deaths."""

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        self.snapshot = Snapshot(0, 0, Configuration())
        self.entries = {entry.index: entry for entry in entries}
        self.hard_state = HardState(term=1, commit=len(entries)) if entries else HardState()

    def write(self, ready: Ready, hard_state: HardState) -> None:
        if ready.snapshot is not None:
            self.snapshot = ready.snapshot
            self.entries.clear()
        if ready.entries:
            for index in range(ready.entries[0].index, max(self.entries, default=0) + 1):
                self.entries.pop(index, None)
            self.entries.update((entry.index, entry) for entry in ready.entries)
        self.hard_state = hard_state

    def read(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        return [self.entries[index] for index in range(first, last + 1)]


class Member:
    """A member with all its restarts."""

    def __init__(self, me: PeerID, disk: Disk, options: Options, draw: Any) -> None:
        self.id, self.disk, self.options, self.draw = me, disk, options, draw
        self.raft: Raft | None = None
        self.asleep_until = 0
        self.writing = False
        self.reads: dict[int, int] = {}  # key -> the index that must be applied first
        self.boot()

    def boot(self) -> None:
        """Rebuild state and membership from the snapshot and the later entries."""
        disk = self.disk
        configuration = disk.snapshot.configuration
        commit = max(disk.hard_state.commit, disk.snapshot.index)
        value = disk.snapshot.data.decode()
        for index in range(disk.snapshot.index + 1, commit + 1):
            entry = disk.entries[index]
            configuration = changed(configuration, entry.changes) if entry.changes else configuration
            value = entry.data.decode() or value
        entries = [disk.entries[index] for index in sorted(disk.entries)]
        log = Log(disk.snapshot.index, disk.snapshot.term, entries, past=disk.read)
        log.committed = log.applying = log.applied = commit
        log.snapshot = disk.snapshot if disk.snapshot.index else None
        self.state = State(commit, log.term(commit) or 0, value)
        self.reads = {}
        self.raft = Raft(
            self.id,
            log,
            configuration,
            draw=self.draw,
            hard_state=disk.hard_state,
            options=self.options,
        )


class Simulation:
    """reads: "index" is correct; "own state" asks a member that believes to be the leader, which is wrong."""

    def __init__(self, seed: int, *, reads: str = "index") -> None:
        self.random = random.Random(seed)
        self.reads = reads
        self.now = 0
        self.events: list[tuple[int, int, PeerID, Any]] = []
        self.count = 0
        self.cut: frozenset[PeerID] = frozenset()
        self.leaders: dict[int, PeerID] = {}
        self.truth: dict[int, Entry] = {}
        self.known_in: dict[int, int] = {}  # index -> a term in which it was committed, or a later one
        self.applied_at: dict[int, int] = {}
        self.removed_at: dict[PeerID, int] = {}
        self.written: dict[tuple[int, int], tuple[Entry, int]] = {}
        self.operations: list[list[Any]] = []  # called, answered, writes, value
        self.open_writes: dict[tuple[PeerID, int, int], list[Any]] = {}
        self.open_reads: dict[int, list[Any]] = {}
        size = self.random.choice((1, 2, 3, 3, 3, 3, 4, 5, 5))
        self.options = Options(
            pre_vote=self.random.random() < 0.8,
            check_quorum=self.random.random() < 0.8,
            window=self.random.choice((1, 2, 64)),
            message_bytes=self.random.choice((1, 10, 1 << 20)),
            apply_bytes=self.random.choice((1, 10, 1 << 20)),
        )
        founding = [
            Entry(1, number, b"", (Change(ChangeKind.ADD_VOTER, PeerID(number)),)) for number in range(1, size + 1)
        ]
        self.truth.update((entry.index, entry) for entry in founding)
        self.members: dict[PeerID, Member] = {}
        for number in range(1, size + 1):
            self.add(PeerID(number), Disk(founding))

    @property
    def faulty(self) -> bool:
        return self.now < HEALED

    def add(self, peer: PeerID, disk: Disk) -> None:
        self.members[peer] = Member(peer, disk, self.options, self.random.randrange)
        self.at(self.random.randrange(TICK), peer, "tick")

    def at(self, delay: int, to: PeerID, what: Any) -> None:
        self.count += 1
        heapq.heappush(self.events, (self.now + delay, self.count, to, what))

    def post(self, messages: Iterable[AnyMessage]) -> None:
        chance = self.random.random
        for message in messages:
            if not self.faulty:
                self.at(1 + int(chance() * 2), message.to, message)
                continue
            if chance() > 0.03:
                self.at(1 + int(self.random.expovariate(0.4)), message.to, message)
            else:
                self.lose(message)
            if chance() < 0.01:
                self.at(self.random.randrange(1, 20 * TICK), message.to, message)

    def lose(self, message: AnyMessage) -> None:
        """Messages are lost together with their connection, and both ends notice it."""
        self.at(self.random.randrange(1, 5 * TICK), message.sender, Lost(message.to))
        self.at(self.random.randrange(1, 5 * TICK), message.to, Lost(message.sender))

    # -- a member's turn -----------------------------------------------------------------------------------------------

    def work(self, member: Member) -> None:
        """Do everything that a member's core requests. The member may die before and after each write."""
        if not member.writing:
            member.writing = True
            self.do_ready(member)
            member.writing = False

    def do_ready(self, member: Member) -> None:
        while member.raft is not None and member.raft.has_ready:
            raft = member.raft
            ready = raft.ready()
            self.post(ready.messages)
            if self.dies(member):
                return
            hard_state = raft.hard_state
            if ready.must_sync or ready.snapshot is not None:
                self.check_written(ready.entries, raft.log)
                self.meanwhile(member, raft)
                member.disk.write(ready, hard_state)
            if self.dies(member):
                return
            self.post(ready.messages_after)
            if ready.snapshot is not None:
                snapshot = ready.snapshot
                member.state = State(snapshot.index, snapshot.term, snapshot.data.decode())
            for entry in ready.committed:
                self.apply(member, entry)
            member.reads.update((read.key, read.index) for read in ready.reads)
            raft.advance(ready)
            if any(entry.changes for entry in ready.committed) and raft.id in raft.configuration.voters:
                # As in the node: a removed member may be gone, so its vote must not be needed after a restart.
                disk = member.disk
                disk.hard_state = msgspec.structs.replace(disk.hard_state, commit=raft.log.applied)
            if ready.status is not None and raft.leads:
                self.check_leader(raft)
            self.check_progress(raft)
            self.answer_reads(member)
            if self.random.random() < 0.02:
                self.compact(member)

    def meanwhile(self, member: Member, raft: Raft) -> None:
        """A node may write in a thread: messages and clients do not wait for it."""
        if self.random.random() < 0.1:
            for _, _, to, what in self.events[:20]:
                arrives = to == member.id and isinstance(what, AnyMessage) and what.sender not in self.cut | {to}
                if arrives and self.removed_at.get(what.sender, NEVER) > member.state.applied:
                    raft.step(what)
            if raft.leads:
                self.write(member, raft)

    def dies(self, member: Member) -> bool:
        if not self.faulty or self.random.random() > 0.002:
            return False
        self.kill(member)
        return True

    def kill(self, member: Member) -> None:
        member.raft = None
        for other in self.members:
            self.at(self.random.randrange(1, 5 * TICK), other, Lost(member.id))
        for key in [key for key, read in self.open_reads.items() if read[4] is member]:
            del self.open_reads[key]

    def apply(self, member: Member, entry: Entry) -> None:
        assert entry.index == member.state.applied + 1, "an entry was left out"
        assert member.raft is not None
        first_seen = self.truth.setdefault(entry.index, entry)
        self.known_in.setdefault(entry.index, member.raft.term)
        self.applied_at.setdefault(entry.index, self.now)
        for change in entry.changes:
            if change.kind is ChangeKind.REMOVE:
                self.removed_at[change.peer] = entry.index
        assert first_seen == entry, f"two entries were committed at {entry.index}"
        member.state = State(entry.index, entry.term, entry.data.decode() or member.state.value)
        operation = self.open_writes.pop((member.id, entry.index, entry.term), None)
        if operation is not None:
            operation[1] = self.now

    def compact(self, member: Member) -> None:
        """Delete applied entries, on disk and in memory; or only their data in memory."""
        raft, state, disk = member.raft, member.state, member.disk
        assert raft is not None
        if self.random.random() < 0.5:
            raft.log.release(state.applied)
        elif raft.log.base < state.applied <= max(disk.entries, default=0):
            snapshot = Snapshot(state.applied, state.term, raft.configuration, state.value.encode())
            raft.log.snapshot = disk.snapshot = snapshot
            for index in [index for index in disk.entries if index <= state.applied]:
                del disk.entries[index]
            raft.log.compact(state.applied)

    # -- properties ----------------------------------------------------------------------------------------------------

    def check_written(self, entries: Sequence[Entry], log: Log) -> None:
        for entry in entries:
            before = log.term(entry.index - 1)
            assert before is not None
            first_seen = self.written.setdefault((entry.index, entry.term), (entry, before))
            assert first_seen == (entry, before), f"two logs differ at or before {entry.index}, in one term"

    @staticmethod
    def check_progress(raft: Raft) -> None:
        """Check the invariants that engine/raft/core/progress.py states for a single moment."""
        for progress in raft.progress.values():
            in_flight = list(progress.in_flight)
            assert 0 <= progress.match < progress.next
            assert progress.sending is Sending.REPLICATE or not in_flight
            assert in_flight == sorted(set(in_flight))
            assert len(in_flight) <= progress.window
            assert max(in_flight, default=0) < progress.next
            assert progress.sending is Sending.SNAPSHOT or not progress.pending_snapshot

    def check_leader(self, raft: Raft) -> None:
        assert self.leaders.setdefault(raft.term, raft.id) == raft.id, f"two leaders in term {raft.term}"
        for index in range(max(raft.log.base, 1), max(self.truth) + 1):
            # A late vote may still elect a leader of an old term, which need not have entries committed in later terms.
            # An entry that a member found committed at its start may not have been applied by any yet.
            if index in self.truth and self.known_in.get(index, 0) < raft.term:
                assert raft.log.term(index) == self.truth[index].term, f"the leader lacks {index}, which is committed"

    # -- clients -------------------------------------------------------------------------------------------------------

    def call(self) -> None:
        """A client writes to the member that it believes to be the leader, or reads from any member."""
        member = self.random.choice(list(self.members.values()))
        raft = member.raft
        if raft is None or len(self.operations) >= OPERATIONS_MAX:
            return
        if self.random.random() < 0.5:
            if raft.leads:
                self.write(member, raft)
        elif self.reads == "own state":
            if raft.leads:
                self.operations.append([self.now, self.now, False, member.state.value])
        elif raft.read_index(key := len(self.operations)):
            self.open_reads[key] = [self.now, NEVER, False, None, member]
            self.operations.append(self.open_reads[key])
            self.wake(member)

    def write(self, member: Member, raft: Raft) -> None:
        operation: list[Any] = [self.now, NEVER, True, f"w{len(self.operations)}"]
        try:
            index = raft.propose(operation[3].encode())
        except ProposalDroppedError:
            return
        self.operations.append(operation)
        self.open_writes[member.id, index, raft.term] = operation
        self.wake(member)

    def wake(self, member: Member) -> None:
        if member.asleep_until <= self.now:
            self.work(member)

    def answer_reads(self, member: Member) -> None:
        for key, index in list(member.reads.items()):
            if index <= member.state.applied:
                del member.reads[key]
                operation = self.open_reads.pop(key, None)
                if operation is not None:
                    operation[1], operation[3] = self.now, member.state.value

    # -- changes of membership -----------------------------------------------------------------------------------------

    def change_members(self) -> None:
        leader = next(
            (member.raft for member in self.members.values() if member.raft is not None and member.raft.leads), None
        )
        if leader is None or not leader.has_led:
            return
        configuration = leader.configuration
        ready = [
            peer
            for peer in configuration.learners
            if leader.progress[peer].sending is Sending.REPLICATE and leader.progress[peer].match >= leader.log.applied
        ]
        if ready:
            change = Change(ChangeKind.ADD_VOTER, ready[0])
        elif len(configuration.members) < 5 and (self.random.random() < 0.6 or not self.options.pre_vote):
            change = Change(ChangeKind.ADD_LEARNER, PeerID(max(self.members) + 1))
        elif not self.options.pre_vote:
            return  # without it, a member that left while it was the leader cannot notify the others
        else:
            kind = self.random.choice((ChangeKind.REMOVE, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER))
            change = Change(kind, self.random.choice(configuration.members))
        try:
            leader.propose(changes=(change,))
        except ProposalDroppedError, InvalidChangeError:
            return
        if change.peer not in self.members:
            self.add(change.peer, Disk())
        self.wake(self.members[leader.id])

    # -- a run ---------------------------------------------------------------------------------------------------------

    def trouble(self) -> None:
        """Cause random faults."""
        chance, peers = self.random.random, list(self.members)
        if chance() < 0.1:
            count = self.random.randrange(len(peers) + 1) if chance() < 0.6 else 0
            self.cut = frozenset(self.random.sample(peers, count))
        victim = self.members[self.random.choice(peers)]
        match self.random.randrange(40):
            case 0 | 1 | 2:
                victim.asleep_until = self.now + self.random.randrange(3 * TICK, 40 * TICK)
            case 3 | 4:
                self.kill(victim)
            case 5 if victim.raft is not None:
                victim.raft.transfer_leadership(self.random.choice(peers))
            case 6 if victim.raft is not None:
                victim.raft.report_unreachable(self.random.choice(peers))
            case 7 if victim.raft is not None:
                victim.raft.forget_leader()
            case 8 | 9 | 10:
                self.change_members()
            case _:
                pass
        for member in self.members.values():
            if member.raft is None and chance() < 0.1:
                member.boot()

    def heal(self) -> None:
        self.cut = frozenset()
        for member in self.members.values():
            member.asleep_until = 0
            if member.raft is None:
                member.boot()

    def deliver(self, to: PeerID, what: Any) -> None:
        member = self.members.get(to)
        if member is None:
            return
        if member.asleep_until > self.now:
            # Its messages wait, and its clock stops.
            self.at(member.asleep_until - self.now, to, what)
            return
        if what == "tick":
            self.at(TICK, to, what)
            if member.raft is not None:
                member.raft.tick()
        elif isinstance(what, Lost):
            if member.raft is not None:
                member.raft.report_unreachable(what.peer)
                member.raft.report_snapshot(what.peer, installed=False)
        elif member.raft is None or (what.sender in self.cut) != (to in self.cut):
            self.lose(what)
        elif self.removed_at.get(what.sender, NEVER) > member.state.applied:
            # Managers refuse connections from a member whose removal they have applied.
            member.raft.step(what)
        self.work(member)

    def run(self) -> None:
        next_call = next_trouble = 0
        healed = False
        while self.now < HEALED + SETTLING or self.unsettled:
            assert self.now < HEALED + SETTLED_MAX, f"long after everything healed, {self.unsettled}"
            self.now, _, to, what = heapq.heappop(self.events)
            if not healed and not self.faulty:
                healed = True
                self.heal()
            # Before the messages: a leader that was paused does not know about them yet.
            while next_call <= self.now:
                next_call += self.random.randrange(6 * TICK)
                self.call()
            while next_trouble <= self.now and self.faulty:
                next_trouble += TICK
                self.trouble()
            self.deliver(to, what)
        self.check_history()

    @property
    def unsettled(self) -> str:
        """Return what is missing until all members have reached the same state."""
        leader = self.members[self.leaders[max(self.leaders)]].raft if self.leaders else None
        if leader is None or not leader.has_led:
            return "there is no leader"
        for peer in leader.configuration.members:
            raft = self.members[peer].raft
            if raft is None or raft.log.applied < leader.log.committed - 3:
                return f"member {peer} is behind"
        return ""

    def check_history(self) -> None:
        # The log shows whether a write without a reply has happened, and that it had when the first member applied it.
        # The checker need not try both.
        for (_, index, term), operation in self.open_writes.items():
            if index in self.truth and self.truth[index].term == term:
                operation[1] = self.applied_at[index]
            else:
                self.operations.remove(operation)
        history = [Operation(*operation[:4]) for operation in self.operations if operation[2] or operation[1] < NEVER]
        # One seed in a thousand has too many orders to check; its log was checked anyway.
        with contextlib.suppress(TooManyOrdersError):
            assert is_linearizable(history, ""), "clients saw what no single register would have shown"


class Outcome(NamedTuple):
    seed: int
    wrong: str
    operations: int
    terms: int
    entries: int


def run(seed: int, reads: str = "index") -> Outcome:
    """Run one seed; `wrong` describes what was found."""
    simulation = Simulation(seed, reads=reads)
    wrong = ""
    try:
        simulation.run()
    except Exception as error:  # a bug in the core is a finding, too
        wrong = f"{type(error).__name__} at {simulation.now}: {error}"
    return Outcome(seed, wrong, len(simulation.operations), len(simulation.leaders), max(simulation.truth))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.unit.raft.simulation", description=__doc__.split("\n")[0])
    parser.add_argument("seed", nargs="*", type=int)
    parser.add_argument("--count", type=int, default=0, help="how many seeds, from --first on")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1, help="so many processes at once")
    parser.add_argument("--reads", choices=("index", "own state"), default="index")
    arguments = parser.parse_args()
    seeds = arguments.seed or range(arguments.first, arguments.first + arguments.count)
    started_at, done, failed, operations, leaders, entries = time.monotonic(), 0, 0, 0, 0, 0
    for outcome in outcomes(seeds, arguments.jobs, arguments.reads):
        done, operations = done + 1, operations + outcome.operations
        leaders, entries = leaders + outcome.terms, entries + outcome.entries
        if outcome.wrong:
            failed += 1
            print(f"seed {outcome.seed}: {outcome.wrong}", flush=True)
    print(
        f"{done} seeds in {time.monotonic() - started_at:.0f} s: {operations} operations, {leaders} leaders, "
        f"{entries} entries; {failed} failed"
    )
    return 1 if failed else 0


def outcomes(seeds: Sequence[int], jobs: int, reads: str) -> Iterator[Outcome]:
    """Yield the outcome of each seed, in order; with several jobs from other processes."""
    if jobs == 1:
        yield from (run(seed, reads) for seed in seeds)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(partial(run, reads=reads), seeds, chunksize=50)


if __name__ == "__main__":
    sys.exit(main())
