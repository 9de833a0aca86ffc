"""Managers that share one log: three or more whole logs in one process."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from engine.eventlog.codec import EventCodec
from engine.lib.errors import DriverError, ErrorKind, LogDamaged, Rejected
from engine.raft.core.messages import Change, ChangeKind, PeerID
from engine.raft.force_new_cluster import force_new_cluster
from engine.raft.node import NotLeaderError, OutcomeUnknownError
from replay.log.reader import LogReader
from replay.verify.hash_chain import verify
from tests.sampling import sample_size
from tests.simulation.simulation import determined
from tests.support.models.counter import CAUSE, COUNTER, Add, End
from tests.support.storage.event_logs import limit_pages
from tests.unit.raft.cluster import network

SEEDS = sample_size(5, long=20)


@pytest.fixture
def autojump_clock() -> Iterator[trio.testing.MockClock]:
    with determined(1):
        yield trio.testing.MockClock(autojump_threshold=0)


async def test_all_managers_get_the_leaders_events_and_concurrent_calls_share_one_entry(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with network(tmp_path) as net:
        managers = await net.found(3)
        leader = await net.leader()
        before = leader.log.node._raft.log.last
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(lambda: leader.log.execute(Add(name="a"), cause=CAUSE))
        assert leader.log.node._raft.log.last - before <= 2
        await net.settle()
        assert [manager.log.application.state(COUNTER, "a").total for manager in managers] == [200] * 3
        assert [manager.totals.totals["a"] for manager in managers] == [200] * 3
        assert len({manager.log.application._recorder.chain_hash for manager in managers}) == 1


async def test_a_follower_accepts_commands_and_shows_their_results(tmp_path: Path, autojump_clock: object) -> None:
    """Except those that carry a term."""
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        follower = next(manager for manager in net.up.values() if manager is not leader)
        committed = await follower.log.execute(Add(name="a", amount=2), cause=CAUSE)
        assert [recorded.version for recorded in committed.recorded] == [1, 2]
        assert follower.log.application.state(COUNTER, "a").total == 2
        with pytest.raises(Rejected, match="less than nothing"):
            await follower.log.execute(Add(name="a", amount=-1), cause=CAUSE)
        with pytest.raises(NotLeaderError):
            await follower.log.execute(Add(name="a"), cause=CAUSE, term=leader.log.node.term)


async def test_without_a_majority_writes_fail_and_reads_still_work(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        await leader.log.execute(Add(name="a"), cause=CAUSE)
        await net.settle()
        for member in (2, 3) if leader.log.id == 1 else (1, 5 - leader.log.id):
            net.kill(member)
        with pytest.raises(DriverError, match="the request may or may not have been applied"):
            await leader.log.execute(Add(name="a"), cause=CAUSE)
        with pytest.raises(DriverError, match="does not have a leader") as caught:
            await leader.log.execute(Add(name="a"), cause=CAUSE)
        assert caught.value.kind is ErrorKind.UNAVAILABLE
        with pytest.raises(DriverError, match="does not have a leader"):
            await leader.log.read_index()
        assert leader.log.application.state(COUNTER, "a").total == 1


async def test_a_deposed_leaders_events_are_discarded_and_its_calls_decided_again(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        old = await net.leader()
        await old.log.execute(Add(name="a"), cause=CAUSE)
        net.cut = frozenset({old.log.id})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: old.log.execute(Add(name="a", amount=3), cause=CAUSE))
            await trio.sleep(0.2)
            assert old.log.application._recorder.tail.position == 4
            assert old.log.application.position == 1, "nobody sees what is not committed"
            assert len(old.log.application.read(0, 10)) == 1
            with LogReader(tmp_path / str(old.log.id) / "events.db", EventCodec(COUNTER.events)) as reader:
                assert len(list(reader.events())) <= 1
            await trio.sleep(5)
            new = await net.leader()
            assert new is not old
            await new.log.execute(End(name="b"), cause=CAUSE)
            net.cut = frozenset()
        await net.settle()
        names = [recorded.stream for recorded in old.log.application.read(0, 10)]
        assert names == ["counter:a", "counter:b", "counter:a", "counter:a", "counter:a"]


async def test_a_leader_that_stops_hands_over_at_once(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        started_at = trio.current_time()
        await net.stop(leader.log.id)
        await net.leader()
        assert trio.current_time() - started_at < 0.1


async def test_a_killed_leader_is_replaced_in_two_and_a_half_seconds(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        for _ in range(10):
            killed = (await net.leader()).log.id
            await trio.sleep(1)
            net.kill(killed)
            started_at = trio.current_time()
            await net.leader()
            assert trio.current_time() - started_at < 2.5
            await net.start(killed)


async def test_a_manager_whose_log_differs_stops_before_it_spreads(tmp_path: Path, autojump_clock: object) -> None:
    differs = pytest.RaisesExc(LogDamaged, match="differs from the leader's log")
    with pytest.RaisesGroup(differs, flatten_subgroups=True):
        async with network(tmp_path) as net:
            first, second = await net.found(2)
            await first.log.execute(Add(name="a"), cause=CAUSE)
            await net.settle()
            recorder = second.log.application._recorder
            recorder._applied = msgspec.structs.replace(recorder._applied, chain_hash=b"another history")
            await first.log.execute(Add(name="a"), cause=CAUSE)


async def test_a_full_disk_silences_one_manager_and_not_the_cluster(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        full = await net.leader()
        limit_pages(full.log.application, full=True)
        other = next(manager for manager in net.up.values() if manager is not full)
        started_at = trio.current_time()
        await other.log.execute(Add(name="b", amount=500), cause=CAUSE)
        assert trio.current_time() - started_at < 4
        for _ in range(40):
            await other.log.execute(Add(name="a", amount=50), cause=CAUSE)
        assert (await net.leader()) is not full
        limit_pages(full.log.application, full=False)
        await net.settle()
        assert full.totals.totals == {"a": 2000, "b": 500}


@pytest.mark.parametrize("fate", ["lives", "dies before it decides", "dies after its commit"])
async def test_a_change_whose_reply_is_lost_is_applied_once(tmp_path: Path, autojump_clock: object, fate: str) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        follower = next(manager for manager in net.up.values() if manager is not leader)
        await net.settle()
        call = follower.wire.call

        async def lose_the_reply(manager: PeerID, request: bytes) -> bytes:
            follower.wire.call = call
            if fate != "dies before it decides":
                await call(manager, request)
            if fate != "lives":
                net.kill(manager)
            raise DriverError("call the leader", "the connection was lost")

        follower.wire.call = lose_the_reply
        committed = await follower.log.execute(Add(name="a", amount=2), cause=CAUSE)
        await net.settle()
        assert [recorded.position for recorded in committed.recorded] == [1, 2]
        assert follower.totals.totals == {"a": 2}


async def test_a_delayed_change_is_not_decided_in_a_later_term(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        follower = next(manager for manager in net.up.values() if manager is not leader)
        await net.settle()
        call, delayed = follower.wire.call, []

        async def delay(manager: PeerID, request: bytes) -> bytes:
            follower.wire.call = call
            delayed.append(request)
            net.kill(manager)
            raise DriverError("call the leader", "the connection was lost")

        follower.wire.call = delay
        await follower.log.execute(Add(name="a"), cause=CAUSE)
        await (await net.leader()).log.answer(delayed[0])
        await net.settle()
        assert follower.totals.totals == {"a": 1}


async def test_a_group_takes_no_more_calls_when_it_is_large(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        [only] = await net.found(1)
        async with trio.open_nursery() as nursery:
            for _ in range(60):
                nursery.start_soon(lambda: only.log.execute(Add(name="a", amount=1000), cause=CAUSE))
        log = only.log.node._raft.log
        sizes = [len(entry.data) for entry in only.log.application._recorder.entries(1, log.last, 0)]
        assert 2 <= sum(size > 0 for size in sizes) <= 20
        assert max(sizes) < 3 << 20


async def test_replay_verifies_a_managers_log(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        for number in range(20):
            await (await net.leader()).log.execute(Add(name=f"c{number}", amount=3), cause=CAUSE)
        await net.settle()
    for member in (1, 2, 3):
        with LogReader(tmp_path / str(member) / "events.db", EventCodec(COUNTER.events)) as reader:
            assert reader.head == len(list(reader.events())) == 60
    results = [verify(tmp_path / str(member) / "events.db") for member in (1, 2, 3)]
    assert not any(result.findings for result in results)


async def test_a_leader_says_which_command_it_does_not_know(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        leader = await net.leader()
        follower = next(manager for manager in net.up.values() if manager is not leader)
        del leader.log._types["counter.End"]
        with pytest.raises(DriverError, match=r"does not support counter\.End: upgrade all managers"):
            await follower.log.execute(End(name="a"), cause=CAUSE)


async def test_a_manager_that_was_removed_is_not_needed_any_more(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(2)
        leader = await net.leader()
        with pytest.raises(NotLeaderError):
            await leader.log.remove(leader.log.id)
        new = await net.leader()
        assert new is not leader
        await new.log.remove(leader.log.id)
        net.kill(leader.log.id)
        net.kill(new.log.id)
        alone = await net.start(new.log.id)
        await alone.log.execute(Add(name="a"), cause=CAUSE)
        assert alone.log.node.configuration.voters == (alone.log.id,)
        with pytest.raises(DriverError, match="removed all voters"):
            await alone.log.node.change(Change(ChangeKind.REMOVE, alone.log.id))


async def test_one_survivor_becomes_a_new_cluster_with_all_that_it_has(tmp_path: Path, autojump_clock: object) -> None:
    async with network(tmp_path) as net:
        await net.found(3)
        await (await net.leader()).log.execute(Add(name="a"), cause=CAUSE)
        await net.settle()
        survivor = await net.leader()
        me = survivor.log.id
        for member in {1, 2, 3} - {me}:
            net.kill(member)
        with pytest.raises(OutcomeUnknownError):
            await survivor.log.execute(Add(name="a", amount=2), cause=CAUSE)
        net.kill(me)
        fork = force_new_cluster(net.folder(me), me)
        assert (fork.position, fork.uncertain_from) == (3, 2)
        assert set(fork.lost) == {1, 2, 3} - {me}
        survivor = await net.start(me)
        await survivor.log.execute(Add(name="a"), cause=CAUSE)
        assert survivor.log.application.state(COUNTER, "a").total == 4
        assert survivor.log.node.configuration.voters == (me,)
        await net.start(4)
        await net.join(survivor, PeerID(4))


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SEEDS, 5))
def test_no_acknowledged_event_is_lost_under_random_faults(first: int) -> None:
    """SIGKILL between any two steps, interrupted and slow networks; `python -m tests.unit.raft.cluster SEED` repeats a
    seed."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.unit.raft.cluster", "--first", str(first), "--count", "5"],
        cwd=Path(__file__).parents[3], env={**os.environ, "PYTHONHASHSEED": "0"}, capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
