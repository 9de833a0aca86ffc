"""Snapshots are sealed segments: who gives them, what is checked, and what an interruption leaves."""

import contextlib
import random
from collections.abc import Iterator
from compression import zstd
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from engine.eventlog import chain
from engine.eventlog.archive import segment
from engine.eventlog.archive.store import Archive
from engine.lib.errors import LogDamaged
from engine.raft import segments, snapshots
from engine.raft.core.messages import PeerID
from engine.raft.snapshots import Compaction, Piece, PieceRequest, Snapshots
from replay.verify.hash_chain import verify
from replay.verify.peer_log import compare
from tests.simulation.simulation import determined
from tests.support.models.counter import CAUSE, COUNTER, Add
from tests.unit.raft.cluster import Network, network

Given = list[tuple[int, int]]


@pytest.fixture(autouse=True)
def autojump_clock() -> Iterator[trio.testing.MockClock]:
    with determined(1):
        yield trio.testing.MockClock(autojump_threshold=0)


@pytest.fixture
def given(monkeypatch: pytest.MonkeyPatch) -> Given:
    """(manager, position) of each segment that a manager began to give."""
    requests: Given = []
    piece = Snapshots.piece

    async def noted(self: Snapshots, request: PieceRequest) -> Piece:
        result = await piece(self, request)
        if not request.offset:
            requests.append((self._node.id, request.position))
        return result

    monkeypatch.setattr(Snapshots, "piece", noted)
    monkeypatch.setattr(snapshots, "PIECE_BYTES", 300)
    return requests


async def write_history(net: Network) -> None:
    """Append 400 events. Each manager seals them in segments of another size."""
    net.compaction = {member: Compaction(segment_events=30 + 10 * member, kept_entries=2) for member in (1, 2, 3, 4)}
    for _ in range(40):
        await (await net.leader()).log.execute(Add(name="a", amount=10), cause=CAUSE)
    await trio.sleep(3)


async def check(net: Network, total: int) -> None:
    await net.settle()
    for member, manager in net.up.items():
        assert manager.log.application.state(COUNTER, "a").total == manager.totals.totals["a"] == total
        path = net.folder(member) / "events.db"
        assert (verify(path).events, verify(path).findings) == (total, ())
        compared = compare(path, net.folder(1) / "events.db")
        assert (compared.compared, compared.position) == (total, 0)
        archive = manager.log.application.archive
        assert {file.name for file in archive.folder.iterdir()} == {segment.name for segment in archive.segments}


async def test_a_new_manager_fetches_from_a_follower_and_continues_with_the_tail(tmp_path: Path, given: Given) -> None:
    async with network(tmp_path) as net:
        first, _ = await net.found(2)
        await write_history(net)
        assert first.log.application._recorder._first_row("SELECT COUNT(*) FROM entries")[0] < 10
        await net.start(3)
        await net.join(first, PeerID(3))
        assert given == [*((2, position) for position in range(1, 350, 50)), (1, 351)]
        await check(net, 400)
        for member in (1, 2, 3):
            net.kill(member)
            await net.start(member)
        await write_history(net)
        await check(net, 800)


async def test_a_subscriber_of_a_manager_that_was_far_behind_misses_nothing(tmp_path: Path, given: Given) -> None:
    async with network(tmp_path) as net:
        *_, behind = await net.found(3)
        await write_history(net)
        net.cut = frozenset({behind.log.id})
        await write_history(net)
        net.cut = frozenset()
        async with contextlib.aclosing(behind.log.application.pump.subscribe(400)) as events:
            assert [(await anext(events)).position for _ in range(400)] == list(range(401, 801))
        assert given
        await check(net, 800)


async def test_an_interrupted_transfer_resumes_after_its_last_segment(tmp_path: Path, given: Given) -> None:
    async with network(tmp_path) as net:
        [first] = await net.found(1)
        await write_history(net)
        await net.start(2)
        await first.log.add_learner(PeerID(2))
        while len(given) < 5:
            await trio.sleep(0.0005)
        net.kill(2)
        await net.start(2)
        await check(net, 400)
        assert [position for _, position in given] == [1, 41, 81, 121, 161, 161, 201, 241, 281, 321]


async def test_a_damaged_segment_is_taken_from_another_manager(tmp_path: Path, given: Given) -> None:
    async with network(tmp_path) as net:
        first, second = await net.found(2)
        await write_history(net)
        archive = second.log.application.archive
        path = archive.path(archive.segments[1])
        intact = path.read_bytes()
        path.write_bytes(intact[:30] + bytes(4) + intact[34:])
        await net.start(3)
        await net.join(first, PeerID(3))
        assert given[:3] == [(2, 1), (2, 51), (1, 51)]
        path.write_bytes(intact)
        await check(net, 400)


async def test_a_manager_with_another_history_takes_no_snapshot(tmp_path: Path) -> None:
    differs = pytest.RaisesExc(LogDamaged, match="the seal at position 400 differs from the leader's log")
    with pytest.RaisesGroup(differs, flatten_subgroups=True):
        async with network(tmp_path) as net:
            *_, behind = await net.found(3)
            await write_history(net)
            net.cut = frozenset({behind.log.id})
            await write_history(net)
            behind.log.application._recorder.chain_hash = bytes(32)
            net.cut = frozenset()
            await net.settle()


async def test_a_segment_of_large_events_ends_early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 100)
    async with network(tmp_path) as net:
        [first] = await net.found(1)
        await write_history(net)
        assert {segment.events for segment in first.log.application.archive.segments} == {10}


def test_no_file_is_adopted_unless_it_has_the_expected_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bytes are changed before the compression, whose checksum would find them."""
    rows = [(at, "counter:a", at, "counter.added@1", msgspec.msgpack.encode((at, "", "", "", {}))) for at in (1, 2, 3)]
    commits = [segment.Commit(row[0], row[0], [row], segment.leaf_of(row)) for row in rows]
    seals = {0: chain.GENESIS, 3: segment.encode(commits, chain.GENESIS)[1].chain_hash}
    draw, archive, path = random.Random(7), Archive(tmp_path / "archive"), tmp_path / "foreign"

    def damaged(data: bytes) -> bytes:
        at = draw.randrange(2 * len(data))
        return zstd.compress(data[:at] + draw.randbytes(1) + data[at + 1 :] if at < len(data) else data)

    monkeypatch.setattr("os.fsync", lambda _: None)
    for _ in range(1500):
        with monkeypatch.context() as patched:
            patched.setattr(segment, "compressed", damaged)
            path.write_bytes(segment.encode(commits, chain.GENESIS)[0])
        with contextlib.suppress(segment.SegmentError):
            archive.use([segments.adopt(archive, path, 0, 3, seals)])
            assert list(archive.rows(1, 3)) == rows
    monkeypatch.setattr(segments, "FOREIGN_BYTES_MAX", 50)
    with pytest.raises(segment.SegmentError, match="more than 50 bytes"):
        segments.adopt(archive, path, 0, 3, seals)
