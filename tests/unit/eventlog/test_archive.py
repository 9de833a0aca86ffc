"""Old events in archive segments can be read and verified as before, and archiving can be interrupted
anywhere."""

import hashlib
import shutil
import sqlite3
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from engine.eventlog.archive import retention, states
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.archive.segment import SegmentFile, encode
from engine.eventlog.archive.store import FOLDER, SegmentEntry
from engine.eventlog.codec import EventCodec, LogError
from engine.eventlog.write import log_file as module
from engine.eventlog.write import recorder
from replay.log.reader import LogReader
from replay.verify.hash_chain import verify
from tests.support.models.counter import CAUSE, COUNTER, Add, CounterState, End, SteppingClock, Totals, counters
from tests.support.storage.event_logs import archiver, fill, rows_in_file, segments, work


def everything(application: Any, page_events: int = 77) -> list[Any]:
    """Return the whole history of counters, as the engine reads it, without the events about segments."""
    events: list[Any] = []
    while page := application.read(events[-1].position if events else 0, page_events):
        events += page
    return [recorded for recorded in events if recorded.kind == "counter"]


def told(directory: Path) -> list[tuple[int, str, int]]:
    """Return the whole history, as `replay` reads it."""
    with LogReader(directory / "events.db", EventCodec(COUNTER.events)) as reader:
        return [(recorded.position, recorded.stream, recorded.version) for recorded in reader.events(kinds=["counter"])]


async def test_archived_history_reads_as_it_did_before(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        position = application.position
        before = everything(application)
        streams = {stream: list(application.history(stream)) for stream in ("counter:c3", "counter:once17")}
        chain_hashes = {at: application._recorder.chain_hash_at(at) for at in (4, 5, 6, 300, position)}
        await archiver(application, tmp_path).run_once()
        assert application.archive.floor >= 500
        assert rows_in_file(tmp_path) == application.position - application.archive.floor
        assert everything(application) == before
        assert {stream: list(application.history(stream)) for stream in streams} == streams
        assert {at: application._recorder.chain_hash_at(at) for at in chain_hashes} == chain_hashes
        assert chain_hashes[5] is None
        await application.execute(Add(name="c1"), cause=CAUSE)
        segment_count = len(application.archive.segments)
    assert [entry[0] for entry in told(tmp_path)] == [*range(1, position + 1), position + segment_count + 1]
    result = verify(tmp_path / "events.db", views=tmp_path / "views.db")
    assert result.whole, result.findings
    assert result.events == position + segment_count + 1


async def test_an_idle_engine_keeps_no_archived_block_in_memory(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        assert everything(application)
        assert application.archive._blocks
        await archiver(application, tmp_path).run_once()
        assert not application.archive._blocks


@pytest.fixture
def blocks_read(monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """The thread of each read of an archived block."""
    threads: list[threading.Thread] = []
    decoded = SegmentFile._decoded

    def counted(*arguments: Any) -> Any:
        threads.append(threading.current_thread())
        return decoded(*arguments)

    monkeypatch.setattr(SegmentFile, "_decoded", counted)
    return threads


async def test_the_tail_of_a_stream_needs_the_archive_only_if_it_begins_there(
    tmp_path: Path, blocks_read: list[threading.Thread]
) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        history = list(application.history("counter:c3"))
        await archiver(application, tmp_path).run_once()
        sealed = len(list(application.archive.stream_backwards("counter:c3", application.position)))
        assert 0 < sealed < len(history)
        for version in reversed(range(len(history) + 1)):
            blocks_read.clear()
            assert list(application.history("counter:c3", version)) == history[version:]
            assert bool(blocks_read) == (version < sealed)


async def test_using_an_archived_key_again_reads_one_block_in_a_thread(
    tmp_path: Path, blocks_read: list[threading.Thread]
) -> None:
    reusable = msgspec.structs.replace(
        COUNTER, evolve=lambda state, event: COUNTER.evolve(msgspec.structs.replace(state, ended=False), event),
        decide=lambda state, command: COUNTER.decide(msgspec.structs.replace(state, ended=False), command),
    )  # fmt: skip
    async with counters(tmp_path, decider=reusable).running() as application:
        for _ in range(20):
            await application.execute(Add(name="nightly"), End(name="nightly"), Add(name="x", amount=30), cause=CAUSE)
        await fill(application)
        await archiver(application, tmp_path).run_once()
        assert len({segment.first for segment in application.archive.segments if segment.first < 640}) > 2
    async with counters(tmp_path, decider=reusable).running() as application:
        blocks_read.clear()
        committed = await application.execute(Add(name="nightly"), Add(name="new"), cause=CAUSE)
        assert [recorded.version for recorded in committed.recorded] == [41, 1]
        assert len(blocks_read) == 1
        assert threading.current_thread() not in blocks_read


async def test_views_are_rebuilt_through_the_archive(tmp_path: Path) -> None:
    totals = Totals()
    async with counters(tmp_path, totals=totals).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
    (tmp_path / "views.db").unlink()
    again = Totals()
    async with counters(tmp_path, totals=again).running() as application:
        assert again.totals == totals.totals
        assert application.state(COUNTER, "c2").total == totals.totals["c2"]


async def test_a_projection_without_a_snapshot_begins_with_the_states_of_archived_history(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        floor, living = application.archive.floor, application.live(COUNTER)
    changed = msgspec.structs.replace(COUNTER, initial=told_of)
    for decider, begins_at in ((COUNTER, floor), (changed, 0)):
        (tmp_path / "views.db").unlink()
        async with counters(tmp_path, totals=Totals(), decider=decider).running() as application:
            assert application.restored == {"totals": 0, "live-counter": begins_at}
            assert application.live(COUNTER) == living


async def test_past_states_start_from_the_nearest_snapshot(sealed: Path) -> None:
    async with counters(sealed).running() as application:
        archive = application.archive
        living = states.live_states_at(archive, [COUNTER], archive.floor)
        assert living.since == {"counter": archive.floor}
        folded = states.LiveStates([COUNTER])
        folded.fold(archive.rows(1, archive.floor))
        assert living.states == folded.states


async def test_no_state_snapshots_are_written_without_archived_history(tmp_path: Path) -> None:
    async def refuse(arguments: list[str]) -> SegmentEntry | None:
        raise AssertionError(arguments)

    async with counters(tmp_path).running() as application:
        await application.execute(Add(name="a"), cause=CAUSE)
        await Archiver(application, tmp_path / "events.db", Policy(), SteppingClock(), refuse, [COUNTER]).run_once()


async def test_state_snapshots_written_by_other_code_are_rebuilt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        assert not states.outdated(application.archive, [COUNTER])
        monkeypatch.setattr(states, "fingerprint_of", lambda folding: "of tomorrow")
        assert states.outdated(application.archive, [COUNTER])
        await archiver(application, tmp_path).run_once()
        assert not states.outdated(application.archive, [COUNTER])
        snapshots = states.snapshots_before(application.archive, [COUNTER], application.archive.floor)["counter"]
        folded = states.LiveStates([COUNTER])
        folded.fold(application.archive.rows(1, application.archive.floor))
        assert [f"counter:{key}" for key in snapshots.states] == list(folded.states)


def told_of(key: str) -> CounterState:
    """The same fold with different code."""
    return CounterState(name=key)


class EngineGoneError(BaseException):
    """Simulates the death of the engine."""


@pytest.mark.parametrize("steps", range(1, 10))
async def test_a_crash_at_any_step_of_archiving_leaves_the_old_state_or_the_new(tmp_path: Path, steps: int) -> None:
    """The steps: worker started, worker finished, manifest updated, and each group of rows deleted."""
    steps_left = steps

    def step() -> None:
        nonlocal steps_left
        steps_left -= 1
        if steps_left == 0:
            for suffix in ("", "-wal"):
                shutil.copy(tmp_path / f"events.db{suffix}", dead / f"events.db{suffix}")
            shutil.copytree(tmp_path / FOLDER, dead / FOLDER, dirs_exist_ok=True)
            raise EngineGoneError

    dead = tmp_path / "dead"
    dead.mkdir()
    (tmp_path / FOLDER).mkdir()
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        before = told(tmp_path)
        cut = archiver(application, tmp_path)

        async def cut_work(arguments: list[str]) -> SegmentEntry | None:
            step()
            result = await work(arguments)
            step()
            return result

        class Steps:
            archive = application.archive
            position = application.position

            async def add_segment(self, segment: SegmentEntry) -> None:
                await application.add_segment(segment)
                step()

            async def delete_archived_rows(self) -> bool:
                more = await application.delete_archived_rows()
                step()
                return more

        cut._log, cut._work = Steps(), cut_work
        with pytest.raises(EngineGoneError):
            await cut.run_once()
    assert told(dead) == before
    assert verify(dead / "events.db").whole
    async with counters(dead, totals=Totals()).running() as application:
        await archiver(application, dead).run_once()
        assert [entry.position for entry in everything(application)] == [entry[0] for entry in before]
        await application.execute(Add(name="c1"), cause=CAUSE)
        assert rows_in_file(dead) == application.position - application.archive.floor
        await archiver(application, dead).run_once()
        named = {segment.name for segment in application.archive.segments}
        assert {path.name for path in (dead / FOLDER).glob("*.segment*")} == named
    assert verify(dead / "events.db").whole


async def test_a_manifest_corrupted_at_run_time_does_not_end_the_engine(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        segments = application.archive.segments
        with sqlite3.connect(tmp_path / "events.db") as database:
            database.execute("DELETE FROM segments WHERE first=1")
        database.close()
        await application.add_segment(msgspec.structs.replace(segments[-1], states=b"other"))
        assert "cannot read the list of segments" in caplog.text
        assert application.archive.segments == segments
        await application.execute(Add(name="c1"), cause=CAUSE)
        assert application.read(0, 1)[0].position == 1
    assert not verify(tmp_path / "events.db").whole


async def test_commands_continue_while_history_is_archived(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        answered = 0
        sealed = trio.Event()

        async def ask() -> None:
            nonlocal answered
            while not sealed.is_set():
                await application.execute(Add(name="asked"), cause=CAUSE)
                answered += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await archiver(application, tmp_path).run_once()
            sealed.set()
        assert answered >= len(application.archive.segments)
        assert application.state(COUNTER, "asked").total == answered


async def test_a_segment_still_verifies_after_retention_deletes_events_from_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the history exceeds its limit, all events of removed objects are deleted from the oldest
    segments."""
    monkeypatch.setattr(retention, "MORTAL", frozenset({"counter"}))
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        before = everything(application)
        small = Policy(kept_events=50, segment_events=100, low_days=0, bytes_max=1)
        await archiver(application, tmp_path, small).run_once()
        remaining, head = everything(application), application.position
        dropped = {entry.position for entry in before} - {entry.position for entry in remaining}
        streams = {entry.stream for entry in before if entry.position in dropped}
        assert streams
        assert all(stream.startswith("counter:once") for stream in streams)
        assert {entry.stream for entry in remaining} & streams == set(), "a life is forgotten wholly or not at all"
    result = verify(tmp_path / "events.db")
    assert result.whole, result.findings
    assert (result.position, result.events) == (head, head - len(dropped))


async def test_views_from_the_middle_of_a_thinned_segment_keep_no_removed_object(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash, views.db can be that old if `history-events` is small."""
    monkeypatch.setattr(retention, "MORTAL", frozenset({"counter"}))
    async with counters(tmp_path, totals=Totals()).running() as application:
        await application.execute(Add(name="brief"), cause=CAUSE)
    old_views = (tmp_path / "views.db").read_bytes()
    async with counters(tmp_path, totals=Totals()).running() as application:
        await application.execute(End(name="brief"), cause=CAUSE)
        await fill(application)
        await archiver(application, tmp_path, Policy(kept_events=50, segment_events=100, bytes_max=1)).run_once()
    (tmp_path / "views.db").write_bytes(old_views)
    async with counters(tmp_path, totals=Totals()).running() as application:
        assert "brief" not in application.live(COUNTER)


@pytest.fixture
async def sealed(tmp_path: Path) -> Path:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
    return tmp_path


async def test_verify_names_a_missing_segment_and_continues_after_it(sealed: Path) -> None:
    segments(sealed)[1].unlink()
    result = verify(sealed / "events.db")
    assert [finding.kind for finding in result.findings] == ["lost"]
    assert result.findings[0].position == SegmentFile(segments(sealed)[0]).index.last + 1


async def test_verify_finds_a_garbled_segment(sealed: Path) -> None:
    victim = segments(sealed)[2]
    data = bytearray(victim.read_bytes())
    data[len(data) // 3] ^= 4
    victim.write_bytes(data)
    kinds = {finding.kind for finding in verify(sealed / "events.db").findings}
    assert "segment" in kinds
    assert kinds <= {"segment", "chain"}


async def test_verify_names_the_event_that_was_rewritten_in_a_segment(sealed: Path) -> None:
    """An attacker who knows the format changes one event and updates everything else, including the manifest."""
    victim = segments(sealed)[0]
    file = SegmentFile(victim)
    commits = [commit for place in file.index.blocks for commit in file.commits(place)]
    rewritten = []
    for commit in commits:
        rows = [(*row[:4], row[4].replace(b"docker", b"dokker")) if row[0] == 11 else row for row in commit.rows]
        rewritten.append(commit._replace(rows=rows))  # with the old leaves: marks and seals are not changed
    data, _ = encode(rewritten, file.index.blocks[0].chain_hash)
    forged = SegmentEntry(
        first=file.index.first, last=file.index.last, events=file.index.events, size=len(data),
        chain_hash=file.index.chain_hash, digest=hashlib.sha256(data).digest(),
    )  # fmt: skip
    (sealed / FOLDER / forged.name).write_bytes(data)
    with sqlite3.connect(sealed / "events.db") as database:
        database.execute("UPDATE segments SET digest=? WHERE first=1", (forged.digest,))
    database.close()
    findings = verify(sealed / "events.db").findings
    assert 11 in {finding.position for finding in findings if finding.kind == "changed"}


async def test_a_copied_file_without_its_archive_says_so(sealed: Path) -> None:
    copied = sealed / "copied"
    copied.mkdir()
    shutil.copy(sealed / "events.db", copied / "events.db")
    with pytest.raises(LogError, match=r"archive/.*segment"):
        told(copied)


async def test_the_write_ahead_log_stays_small_while_archived_rows_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "DELETE_ROWS", 4)
    monkeypatch.setattr(recorder, "WAL_BYTES", 0)
    monkeypatch.setattr(module, "JOB_COMMITS", 400)
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        before = (tmp_path / "events.db-wal").stat().st_size
        sizes = []
        delete_archived_rows = application.delete_archived_rows

        async def measured() -> bool:
            more = await delete_archived_rows()
            sizes.append((tmp_path / "events.db-wal").stat().st_size)
            return more

        monkeypatch.setattr(application, "delete_archived_rows", measured)
        for _ in range(3):
            await archiver(application, tmp_path).run_once()
        assert len(sizes) > 100
        assert max(sizes) < 1.2 * before, "as long as what 600 events had made it, and no longer"
