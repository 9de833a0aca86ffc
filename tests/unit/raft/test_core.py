"""Rules of the core that etcd's scenarios do not cover. Simulated clusters found most of them."""

import random

import pytest

from engine.raft.core.confchange import InvalidChangeError
from engine.raft.core.log import Log
from engine.raft.core.messages import (
    AnyMessage,
    Append,
    AppendReply,
    Change,
    ChangeKind,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PeerID,
    Snapshot,
    VoteReply,
    VoteRequest,
)
from engine.raft.core.progress import Sending
from engine.raft.core.ready import Options, ProposalDroppedError, ReadIndex, Ready
from engine.raft.core.state_machine import Raft

ONE, TWO, THREE = map(PeerID, (1, 2, 3))
BOTH = Configuration((ONE, TWO))


def member(me: PeerID = ONE, configuration: Configuration = BOTH, log: Log | None = None, **options: object) -> Raft:
    return Raft(me, log or Log(0, 0), configuration, draw=lambda below: 0, options=Options(**options))


def turn(raft: Raft) -> list[AnyMessage]:
    """Do what the core requests. Return the messages that it sent."""
    sent: list[AnyMessage] = []
    while raft.has_ready:
        ready: Ready = raft.ready()
        sent += (*ready.messages, *ready.messages_after)
        raft.advance(ready)
    return sent


def leader(**options: object) -> Raft:
    """Return member 1, elected by member 2, with its first entry committed."""
    raft = member(pre_vote=False, **options)
    raft.campaign()
    turn(raft)
    raft.step(VoteReply(sender=TWO, to=ONE, term=1, granted=True))
    turn(raft)
    raft.step(AppendReply(sender=TWO, to=ONE, term=1, index=1))
    turn(raft)
    assert raft.has_led
    return raft


def test_a_newcomer_takes_a_snapshot_that_is_older_than_its_membership() -> None:
    newcomer = member(THREE, Configuration())
    snapshot = Snapshot(40, 1, BOTH)
    newcomer.step(InstallSnapshot(sender=ONE, to=THREE, term=1, snapshot=snapshot))
    assert newcomer.ready().snapshot == snapshot


def test_a_follower_gets_another_snapshot_if_the_entries_after_the_first_are_compacted() -> None:
    raft = leader()
    raft.log.snapshot = Snapshot(1, 1, BOTH)
    raft.progress[TWO].await_snapshot(1)
    for _ in range(3):
        raft.propose(b"x")
    raft.log.committed = 4  # by others, if there were some
    turn(raft)
    raft.log.snapshot = Snapshot(4, 1, BOTH)
    raft.log.compact(4)
    raft.progress[TWO].match = 0
    raft.step(AppendReply(sender=TWO, to=ONE, term=1, index=1))
    assert [message.snapshot.index for message in turn(raft) if isinstance(message, InstallSnapshot)] == [4]
    assert raft.progress[TWO].sending is Sending.SNAPSHOT


def test_a_follower_proposes_nothing_and_forwards_nothing() -> None:
    follower = member(TWO)
    with pytest.raises(ProposalDroppedError):
        follower.propose(b"x")
    assert turn(follower) == []


def test_two_voters_do_not_change_at_once() -> None:
    raft = leader()
    with pytest.raises(InvalidChangeError):
        raft.propose(changes=[Change(ChangeKind.REMOVE, TWO), Change(ChangeKind.ADD_VOTER, THREE)])
    raft.propose(changes=[Change(ChangeKind.ADD_LEARNER, THREE)])
    with pytest.raises(ProposalDroppedError, match="in progress"):
        raft.propose(changes=[Change(ChangeKind.ADD_VOTER, THREE)])


def test_large_entries_are_sent_one_by_one() -> None:
    raft = leader(message_bytes=10)
    raft.progress[TWO].probe()
    raft.progress[TWO].waiting = True
    for size in (8, 1, 1, 100, 1):
        raft.propose(bytes(size))
    raft.step(AppendReply(sender=TWO, to=ONE, term=1, index=1))
    sent = [message for message in turn(raft) if isinstance(message, Append) and message.entries]
    assert [[len(entry.data) for entry in message.entries] for message in sent] == [[8, 1, 1], [100], [1]]


def test_a_member_that_hears_its_leader_gives_no_vote() -> None:
    follower = member(TWO)
    follower.step(Append(sender=ONE, to=TWO, term=1, previous_index=0, previous_term=0, commit=0))
    turn(follower)
    follower.step(VoteRequest(sender=THREE, to=TWO, term=9, last_index=9, last_term=8))
    assert turn(follower) == []
    assert follower.term == 1


def test_terms_of_entries_are_known_when_their_data_has_left_memory() -> None:
    """The result is compared with a log that has everything in memory."""
    draw = random.Random(1)
    for _ in range(200):
        term, entries = 1, []
        for index in range(1, draw.randrange(2, 30)):
            term += draw.random() < 0.3
            entries.append(Entry(term, index, b"%d" % index))
        model = Log(0, 0, entries)
        log = Log(0, 0, entries, past=lambda first, last, most, stored=tuple(entries): stored[first - 1 : last])
        log.committed = log.applied = len(entries)
        base = draw.randrange(len(entries))
        log.release(draw.randrange(len(entries) + 1))
        if base:
            log.compact(base)
        for index in range(base, len(entries) + 2):
            assert log.term(index) == model.term(index)
            for other in range(term + 2):
                conflict = model.find_conflict_by_term(index, other)
                if conflict[0] > base:
                    assert log.find_conflict_by_term(index, other) == conflict
        first = draw.randrange(base + 1, len(entries) + 1)
        assert log.entries(first, len(entries))[0] == entries[first - 1]


def test_an_entry_proposed_during_a_write_counts_only_once_it_is_written_itself() -> None:
    raft = member(configuration=Configuration((ONE,)), pre_vote=False)
    raft.campaign()
    turn(raft)
    raft.propose(b"first")
    ready = raft.ready()
    raft.propose(b"second")
    raft.advance(ready)
    assert raft.log.committed == 2  # the empty entry of the term, and the first
    turn(raft)
    assert raft.log.committed == 3


def test_a_follower_that_has_lost_acknowledged_entries_does_not_vote_until_it_has_them_again() -> None:
    three = Configuration((ONE, TWO, THREE))
    first, restored = member(ONE, three, pre_vote=False), member(TWO, three, pre_vote=False, check_quorum=False)
    first.campaign()
    turn(first)
    first.step(VoteReply(sender=TWO, to=ONE, term=1, granted=True))
    first.propose(b"committed by the first two")
    turn(first)
    first.step(AppendReply(sender=TWO, to=ONE, term=1, index=2))
    turn(first)

    def deliver(sender: Raft, receiver: Raft) -> None:
        for message in turn(sender):
            if message.to == receiver.id:
                receiver.step(message)

    first.members.send_heartbeats(0)
    deliver(first, restored)
    deliver(restored, first)
    assert (restored.recovering, restored.log.committed) == (True, 0)
    restored.campaign()
    restored.step(VoteRequest(sender=THREE, to=TWO, term=2, last_index=0, last_term=0, pre=True))
    assert turn(restored) == [VoteReply(sender=TWO, to=THREE, term=1, granted=False, pre=True)]
    for _ in range(2):
        deliver(first, restored)
        deliver(restored, first)
    assert (restored.recovering, restored.log.committed) == (False, 2)


@pytest.mark.parametrize(
    ("message", "index"),
    [
        (Append(sender=TWO, to=ONE, term=2, previous_index=3, previous_term=1, commit=0, entries=(Entry(2, 4),)), 4),
        (Append(sender=TWO, to=ONE, term=2, previous_index=5, previous_term=2, commit=0), 5),
        (Append(sender=TWO, to=ONE, term=2, previous_index=1, previous_term=2, commit=0), 1),
        (Heartbeat(sender=TWO, to=ONE, term=2, commit=4, commit_term=2), 4),
        (InstallSnapshot(sender=TWO, to=ONE, term=2, snapshot=Snapshot(4, 2, BOTH)), 4),
    ],
)
def test_a_leader_that_contradicts_a_committed_entry_gets_no_answer(message: AnyMessage, index: int) -> None:
    log = Log(2, 1, [Entry(1, 3), Entry(1, 4), Entry(1, 5)])
    log.committed = 5
    follower = member(log=log)
    follower.step(message)
    assert (follower.diverged_at, turn(follower), log.last, log.last_term) == (index, [], 5, 1)


def test_an_acknowledgement_beyond_the_leaders_log_commits_nothing() -> None:
    raft = leader()
    raft.propose(b"on one disk")
    raft.step(AppendReply(sender=TWO, to=ONE, term=1, index=9))
    turn(raft)
    assert raft.log.committed == 1


def test_the_last_compacted_entry_has_the_term_of_the_snapshot() -> None:
    log = Log(5, 2, runs=[(3, 1), (6, 3)], last=7)
    assert [log.term(index) for index in range(4, 9)] == [None, 2, 3, 3, None]


def test_a_heartbeat_for_a_compacted_entry_starts_no_recovery() -> None:
    follower = member(TWO, log=Log(5, 1))
    for commit in (4, 5):
        follower.step(Heartbeat(sender=ONE, to=TWO, term=1, commit=commit, commit_term=1))
        assert [reply.lost_entries for reply in turn(follower)] == [False]


def test_a_leader_does_not_step_down_for_a_member_that_had_no_time_to_respond() -> None:
    raft = member(configuration=Configuration((ONE,)), pre_vote=False)
    raft.campaign()
    turn(raft)
    raft.members.use(BOTH)
    assert raft.members.heard_majority()


def test_a_leader_answers_a_read_when_a_majority_has_confirmed_it() -> None:
    raft = leader()
    assert raft.read_index(7)
    (heartbeat,) = turn(raft)
    raft.step(HeartbeatReply(sender=TWO, to=ONE, term=1, round=heartbeat.round))
    assert raft.ready().reads == (ReadIndex(7, 1),)
