"""What the log, its archive and its keys do when a file is damaged or cannot be written."""

import contextlib
import sqlite3
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from engine.aggregates.system import segment
from engine.eventlog.archive import archiver as archiver_module
from engine.eventlog.archive import states, worker
from engine.eventlog.archive.archiver import Archiver, run_worker
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import SegmentError, SegmentFile, encode
from engine.eventlog.archive.store import FOLDER
from engine.eventlog.salvage import ReadOnlyLog, Salvaged, salvage
from engine.eventlog.vault import Vault
from engine.eventlog.write import log_file
from engine.eventlog.write.recorder import LogRecorder
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError, ErrorKind, LogDamaged
from tests.support.models.counter import CAUSE, COUNTER, Add, Added, SteppingClock, Totals, counters
from tests.support.storage.event_logs import POLICY, archiver, fill, rows_in_file, segments, work

LAST_POSITION = 605
"""Of the fixture `archived`: 600 events of counters, and the records of five segments."""
ZSTD_MAGIC = bytes.fromhex("28b52ffd")


@pytest.fixture
async def archived(tmp_path: Path) -> Path:
    """A log with segments that end at 100, 202, 304, 406 and 508."""
    async with counters(tmp_path, totals=Totals()).running() as application:
        await fill(application)
        await archiver(application, tmp_path).run_once()
        assert [entry.last for entry in application.archive.segments] == [100, 202, 304, 406, 508]
    return tmp_path


def execute(folder: Path, statement: str) -> None:
    with contextlib.closing(sqlite3.connect(folder / "events.db")) as database, database:
        database.execute(statement)


def sql(statement: str) -> Callable[[Path], None]:
    return lambda folder: execute(folder, statement)


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def forge(path: Path, chain_hash: bytes | None = None) -> None:
    """Replace a segment by a well-formed one: with another start of its chain, or else with other events."""
    file = SegmentFile(path)
    commits = [commit for place in file.index.blocks for commit in file.commits(place)]
    if chain_hash is None:
        rows = [(*row[:4], row[4].replace(b"docker", b"dokker")) for row in commits[0].rows]
        commits[0] = commits[0]._replace(rows=rows)
    path.write_bytes(encode(commits, chain_hash or file.index.blocks[0].chain_hash)[0])


# -- what an engine serves of a damaged log ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("damage", "position", "problem"),
    [
        (
            sql("UPDATE stored_events SET state=x'00' WHERE rowid=555"),
            552,
            "553 to 556 do not match their recorded hashes",
        ),
        (sql("DELETE FROM chain WHERE first=553"), 552, "557 to 558 do not match their recorded hashes"),
        (sql("DELETE FROM segments WHERE first=101"), 0, "the list of segments is damaged: 203 where 101 should be"),
        (sql("UPDATE segments SET size='big'"), 0, "the list of segments is damaged"),
        (lambda folder: segments(folder)[2].unlink(), 202, "cannot be read"),
        (lambda folder: truncate(segments(folder)[2]), 202, "does not end with a valid segment trailer"),
        (
            lambda folder: forge(segments(folder)[2], bytes(32)),
            202,
            "does not continue where the previous segment ends",
        ),
        (lambda folder: forge(segments(folder)[2]), 202, "does not match its seal"),
        (lambda folder: (folder / "events.db").write_bytes(b"no database" * 999), 0, "file is not a database"),
    ],
    ids="event chain gap manifest missing truncated foreign forged garbage".split(),
)
async def test_only_the_events_before_the_damage_are_served(
    archived: Path, damage: Callable[[Path], None], position: int, problem: str
) -> None:
    damage(archived)
    totals = Totals()
    salvaged = salvage(archived, [totals], "refused", [COUNTER, segment.DECIDER])
    assert problem in salvaged.problem
    assert (salvaged.position, totals.told) == (position, position)
    assert f"is damaged after position {position}: {salvaged.problem}." in salvaged.statement


async def test_a_segment_with_a_damaged_index_is_named(archived: Path) -> None:
    victim = segments(archived)[0]
    data = victim.read_bytes()
    index_offset = data.rindex(ZSTD_MAGIC)
    victim.write_bytes(data[:index_offset] + bytes(4) + data[index_offset + 4 :])
    with pytest.raises(SegmentError) as refusal:
        SegmentFile(victim)
    assert str(refusal.value).startswith(f"{victim}: ")


async def test_a_snapshot_is_not_used_for_a_segment_with_another_chain_hash(archived: Path) -> None:
    async with counters(archived).running() as application:
        archive, newest = application.archive, application.archive.segments[-1]
        assert states.read(archive, newest) is not None
        assert states.read(archive, msgspec.structs.replace(newest, chain_hash=bytes(32))) is None


async def test_the_log_of_a_newer_version_is_not_called_damaged(archived: Path) -> None:
    older = msgspec.structs.replace(COUNTER, events=(Added,))
    salvaged = salvage(archived, [], "refused", [older])
    assert f"a newer version has written to the log in {archived} after position 4" in salvaged.statement
    assert "damaged" not in salvaged.statement


async def test_a_read_only_log_refuses_unreadable_events_with_the_reason(archived: Path) -> None:
    segments(archived)[0].unlink()
    with contextlib.closing(ReadOnlyLog(archived, Salvaged(position=50, statement="the reason"))) as log:
        with pytest.raises(DriverError, match="the reason") as refusal:
            log.read(0, 10)
    assert refusal.value.kind is ErrorKind.UNAVAILABLE


@pytest.mark.parametrize(
    "damage",
    [
        sql("DELETE FROM segments WHERE first=101"),
        sql("DROP TABLE chain"),
        sql("ALTER TABLE chain DROP COLUMN leaves"),
        lambda folder: (folder / "events.db").write_bytes(b"no database" * 999),
    ],
    ids=["manifest", "table", "column", "garbage"],
)
async def test_a_log_that_cannot_be_opened_is_reported_as_damaged(
    archived: Path, damage: Callable[[Path], None]
) -> None:
    damage(archived)
    with pytest.raises(LogDamaged, match="replay verify"):
        async with counters(archived).running():
            pass


async def test_a_bug_at_the_start_is_not_reported_as_damage(archived: Path) -> None:
    class Failing(Totals):
        def apply(self, recorded: object) -> None:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        async with counters(archived, totals=Failing()).running():
            pass


# -- derived files -----------------------------------------------------------------------------------------------------


async def test_damaged_snapshots_and_a_damaged_key_only_make_the_start_slower(archived: Path) -> None:
    for path in (*(archived / FOLDER).glob("*.states"), archived / "views.key"):
        truncate(path)
    totals = Totals()
    async with counters(archived, totals=totals).running() as application:
        assert set(application.restored.values()) == {0}
        assert application.live(COUNTER) == tuple(f"c{number}" for number in range(7))
        assert totals.told == LAST_POSITION
    async with counters(archived, totals=Totals()).running() as application:
        assert set(application.restored.values()) == {LAST_POSITION}


async def test_commands_are_committed_while_the_write_ahead_log_cannot_be_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(recorder: LogRecorder) -> None:
        raise DriverError("checkpoint the log", "no space left on device", kind=ErrorKind.DISK_FULL)

    monkeypatch.setattr(log_file, "WAL_COMMITS", 4)
    monkeypatch.setattr(LogRecorder, "wal_checkpoint", refuse)
    monkeypatch.setattr(LogRecorder, "restart_wal", refuse)
    async with counters(tmp_path).running() as application:
        for _ in range(20):
            await application.execute(Add(name="a"), cause=CAUSE)
    assert "cannot copy the write-ahead log: " in caplog.text
    assert "cannot restart the write-ahead log, it keeps growing: " in caplog.text
    async with counters(tmp_path).running() as application:
        assert application.state(COUNTER, "a").total == 20


# -- archiving ---------------------------------------------------------------------------------------------------------


async def test_damaged_events_stay_out_of_the_archive(tmp_path: Path) -> None:
    """The worker is the real program here."""
    async with counters(tmp_path).running() as application:
        await fill(application, 30)
    execute(tmp_path, "UPDATE stored_events SET state=x'00' WHERE rowid=8")
    with pytest.raises(SegmentError, match=r"^positions 7 to 10 do not match their recorded hashes"):
        await run_worker([str(tmp_path / "events.db"), "--events", "100"])
    assert (segments(tmp_path), rows_in_file(tmp_path)) == ([], 180)


async def test_the_worker_is_the_engines_own_code_wherever_the_engine_was_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with counters(tmp_path).running() as application:
        await fill(application, 1)
    (tmp_path / "engine").mkdir()
    (tmp_path / "engine/__init__.py").write_text("raise SystemExit('another engine')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert await run_worker([str(tmp_path / "events.db"), "--events", "100"]) is None


async def test_retention_does_not_make_a_forged_segment_look_genuine(archived: Path) -> None:
    victim = segments(archived)[0]
    forge(victim)
    forged = victim.read_bytes()
    with pytest.raises(SegmentError, match="does not match its seal, and is left unchanged"):
        worker.thin(archived / "events.db", 1, Level.LOW, [COUNTER])
    assert victim.read_bytes() == forged


async def test_events_are_archived_although_their_snapshot_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(states, "save", lambda *_: Path("/dev/full").write_bytes(b"snapshot"))
    async with counters(tmp_path).running() as application:
        await fill(application, 30)
        before = application.read(0, 180)
        await archiver(application, tmp_path).run_once()
        assert application.archive.floor == 100
        assert application.read(0, 180) == before


async def test_a_failure_to_archive_is_logged_once_each_time_that_it_begins(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes = ["disk full", "disk full", "", "disk full", "disk full", ""]
    finished = trio.Event()

    async def run_once() -> None:
        if not outcomes:
            finished.set()
        elif error := outcomes.pop(0):
            raise SegmentError(error)

    monkeypatch.setattr(archiver_module, "INTERVAL_S", 0)
    async with counters(tmp_path).running() as application, trio.open_nursery() as nursery:
        task = Archiver(application, tmp_path / "events.db", POLICY, SteppingClock(), work, [COUNTER])
        monkeypatch.setattr(task, "run_once", run_once)
        nursery.start_soon(task.run)
        await finished.wait()
        nursery.cancel_scope.cancel()
    assert caplog.messages == ["cannot move older events to the archive: disk full"] * 2


# -- keys --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offset", [0, 4096], ids=["header", "table"])
async def test_damaged_keys_are_kept_for_a_repair_and_new_values_can_be_encrypted(tmp_path: Path, offset: int) -> None:
    path = tmp_path / "keys.db"
    async with Vault(path, SystemEntropy()).running() as vault:
        encrypted = await vault.encrypt("container:1", b"value")
    for number in (1, 2):
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(b"\xff" * 64)
        damaged = path.read_bytes()
        async with Vault(path, SystemEntropy()).running() as vault:
            assert f"{path}.damaged-{number}" in vault.damage
            assert Path(f"{path}.damaged-{number}").read_bytes() == damaged
            assert vault.decrypt_if_possible(encrypted) is None
            encrypted = await vault.encrypt("container:1", b"value")
            assert vault.decrypt(encrypted) == b"value"


async def test_keys_that_cannot_be_opened_are_not_taken_for_damaged(tmp_path: Path) -> None:
    (tmp_path / "keys.db").mkdir()
    with pytest.raises(DriverError, match="open the vault"):
        async with Vault(tmp_path / "keys.db", SystemEntropy()).running():
            pass
    assert [path.name for path in tmp_path.iterdir()] == ["keys.db"]


async def test_a_key_whose_erasure_failed_is_unusable_and_is_erased_with_the_next_one(tmp_path: Path) -> None:
    async with Vault(tmp_path / "keys.db", SystemEntropy()).running() as vault:
        encrypted = await vault.encrypt("container:1", b"value")
        vault._opened.execute("PRAGMA query_only=ON")
        with pytest.raises(DriverError, match="erase a key"):
            await vault.erase("container:1")
        assert vault.decrypt_if_possible(encrypted) is None
        vault._opened.execute("PRAGMA query_only=OFF")
        await vault.erase("container:2")
        assert vault.owners() == ()
