"""Background work: checkpoints of derived state, and a write-ahead log that stays small."""

import sqlite3
from pathlib import Path

import pytest
import trio
import trio.testing

from engine.eventlog.write import log_file as module
from engine.eventlog.write import recorder
from engine.eventlog.write.application import LogOptions
from engine.lib.errors import DriverError
from replay.verify.hash_chain import verify
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.models.counter import CAUSE, COUNTER, Add, Totals, counters


def checkpointed(directory: Path) -> int:
    with sqlite3.connect(directory / "views.db") as database:
        row = database.execute("SELECT position FROM head").fetchone()
    database.close()
    return row[0] if row else 0


async def eventually(fact) -> None:
    with trio.fail_after(DEADLINE_S):
        while not fact():
            await trio.sleep(0.005)


async def test_derived_state_is_saved_after_so_many_events(tmp_path: Path) -> None:
    options = LogOptions(snapshot_events=100)
    async with counters(tmp_path, totals=Totals(), options=options).running() as application:
        await application.execute(Add(name="a", amount=40), cause=CAUSE)
        assert checkpointed(tmp_path) == 0
        await application.execute(Add(name="a", amount=70), cause=CAUSE)
        await eventually(lambda: checkpointed(tmp_path) == 110)


async def test_derived_state_is_saved_after_so_many_bytes(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals(), options=LogOptions(snapshot_bytes=1000)).running() as application:
        await application.execute(Add(name="a", amount=40), cause=CAUSE)
        await eventually(lambda: checkpointed(tmp_path) == 40)


async def test_the_passing_of_time_saves_nothing(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        await application.execute(Add(name="a"), cause=CAUSE)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(86_400)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert checkpointed(tmp_path) == 0


async def test_a_projection_that_has_not_changed_is_not_written_again(tmp_path: Path) -> None:
    large = Totals()
    large.kinds = frozenset({"image"})
    async with counters(tmp_path, totals=large).running() as application:
        large.totals = {f"image {number}": number for number in range(100_000)}
        await application.execute(Add(name="a", amount=2), cause=CAUSE)
        await application.save_snapshots()
        size = (tmp_path / "views.db-wal").stat().st_size
        await application.execute(Add(name="a"), cause=CAUSE)
        await application.save_snapshots()
        assert checkpointed(tmp_path) == 3
        assert (tmp_path / "views.db-wal").stat().st_size - size < size / 20


async def test_the_write_ahead_log_does_not_grow_with_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAL_COMMITS", 20)
    monkeypatch.setattr(recorder, "WAL_BYTES", 0)
    async with counters(tmp_path).running() as application:
        sizes = []
        for _ in range(600):
            await application.execute(Add(name="a"), cause=CAUSE)
            sizes.append((tmp_path / "events.db-wal").stat().st_size)
        assert max(sizes) < 2_000_000, "600 commits of three to six pages would be 10 MB"


async def test_a_slow_reader_of_the_log_blocks_no_writer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAL_COMMITS", 8)
    async with counters(tmp_path).running() as application:
        await application.execute(Add(name="a"), cause=CAUSE)
        reader = sqlite3.connect(tmp_path / "events.db")
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM stored_events").fetchone()
        for _ in range(100):
            started_at = trio.current_time()
            await application.execute(Add(name="a"), cause=CAUSE)
            assert trio.current_time() - started_at < 4 * PATIENCE, "a busy timeout of SQLite would take 5 s"
        reader.close()


async def test_an_open_log_verifies_at_any_moment(tmp_path: Path) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        done = False

        async def write() -> None:
            while not done:
                await application.execute(Add(name="a", amount=3), cause=CAUSE)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            for _ in range(10):
                await application.save_snapshots()
                result = await trio.to_thread.run_sync(
                    lambda: verify(tmp_path / "events.db", views=tmp_path / "views.db")
                )
                assert result.whole, result.findings
            done = True


async def test_a_failure_to_write_views_blocks_no_command(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    totals = Totals()
    async with counters(tmp_path, totals=totals).running() as application:
        application._derived._views._opened.execute("ALTER TABLE views DROP COLUMN digest")
        await application.execute(Add(name="a"), cause=CAUSE)
        await application.save_snapshots()
        await application.execute(Add(name="a"), cause=CAUSE)
    assert "cannot save a checkpoint" in caplog.text
    totals = Totals()
    async with counters(tmp_path, totals=totals).running():
        assert totals.totals == {"a": 2}


async def test_a_log_that_lost_its_tail_is_reported_at_the_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with counters(tmp_path, totals=Totals()).running() as application:
        for _ in range(5):
            await application.execute(Add(name="a"), cause=CAUSE)
    with sqlite3.connect(tmp_path / "events.db") as database:
        database.execute("DELETE FROM stored_events WHERE rowid > 3")
        database.execute("DELETE FROM chain WHERE first > 3")
    database.close()
    totals = Totals()
    async with counters(tmp_path, totals=totals).running() as application:
        assert totals.totals == {"a": 3}
        assert application.state(COUNTER, "a").total == 3
    assert "lost its last events" in caplog.text


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE stored_events SET state = state || x'00' WHERE rowid = 5",
        "UPDATE chain SET seal = zeroblob(32) WHERE first = 5",
        "DELETE FROM stored_events WHERE rowid = 5",
        "DELETE FROM chain WHERE first = 5",
    ],
)
async def test_a_log_whose_end_fails_verification_is_not_appended_to(tmp_path: Path, statement: str) -> None:
    async with counters(tmp_path).running() as application:
        for _ in range(5):
            await application.execute(Add(name="a"), cause=CAUSE)
    with sqlite3.connect(tmp_path / "events.db") as database:
        database.execute(statement)
    database.close()
    with pytest.raises(DriverError, match="damaged"):
        async with counters(tmp_path).running():
            pass


async def test_the_first_commits_find_room_in_the_write_ahead_log(tmp_path: Path) -> None:
    """The file does not grow with the first commits, because this would slow them down; and a reader finds the log's
    true end."""
    async with counters(tmp_path).running() as application:
        size = (tmp_path / "events.db-wal").stat().st_size
        assert size == recorder.WAL_BYTES
        for _ in range(20):
            await application.execute(Add(name="a"), cause=CAUSE)
        assert (tmp_path / "events.db-wal").stat().st_size == size
        assert verify(tmp_path / "events.db").position == 20


async def test_the_events_are_counted_from_the_last_snapshots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = LogOptions(snapshot_events=100)
    async with counters(tmp_path, totals=Totals(), options=options).running() as application:
        await application.execute(Add(name="a", amount=100), cause=CAUSE)
    async with counters(tmp_path, totals=Totals(), options=options).running() as application:
        copies = []
        monkeypatch.setattr(application._file, "wal_checkpoint", lambda: copies.append(application.position))
        await application.execute(Add(name="a"), cause=CAUSE)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert copies == []
