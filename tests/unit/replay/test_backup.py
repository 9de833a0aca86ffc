"""A backup is consistent while the log grows; a plain copy is not, and `verify` reports what it lacks."""

import shutil
import sqlite3
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.eventlog.archive.archiver import Archiver
from engine.eventlog.vault import Vault
from engine.lib.entropy import SystemEntropy
from replay.cli.main import main
from replay.verify.hash_chain import verify
from tests.support.models.counter import CAUSE, COUNTER, Add, SteppingClock, Totals, counters
from tests.support.storage.event_logs import POLICY, fill, work


async def grow(application: Any, calls: int) -> None:
    for number in range(calls):
        await application.execute(Add(name=f"c{number % 7}", amount=4), cause=CAUSE)


async def test_a_log_is_copied_while_it_is_written_and_archived(tmp_path: Path) -> None:
    log, copies = tmp_path / "log", []
    log.mkdir()
    async with counters(log, totals=Totals()).running() as application:
        await grow(application, 60)
        done = trio.Event()

        async def write() -> None:
            while not done.is_set():
                await grow(application, 10)
                await Archiver(application, log / "events.db", POLICY, SteppingClock(), work, [COUNTER]).run_once()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            for number in range(6):
                before, copy = application.position, tmp_path / f"copy{number}"
                assert await trio.to_thread.run_sync(main, ["--log", str(log), "backup", str(copy)]) == 0
                result = verify(copy / "events.db")
                assert result.whole
                assert result.position >= before
                copies.append(result)
            done.set()
        head = [(result.position, result.seal) for result in copies]
    assert verify(log / "events.db", expect=head).whole, "each was a moment of this very log"
    assert {path.name for path in copy.iterdir()} == {"events.db", "archive"}
    assert (copy / "events.db").stat().st_mode & 0o777 == 0o600


async def test_an_engine_starts_from_a_backup(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    async with counters(tmp_path / "log").running() as application:
        await fill(application)
        await Archiver(application, tmp_path / "log/events.db", POLICY, SteppingClock(), work, [COUNTER]).run_once()
        total = application.state(COUNTER, "c3").total
        assert await trio.to_thread.run_sync(main, ["--log", str(tmp_path / "log"), "backup", str(tmp_path / "b")]) == 0
    async with counters(tmp_path / "b").running() as application:
        assert application.state(COUNTER, "c3").total == total
        await application.execute(Add(name="c3"), cause=CAUSE)
    assert verify(tmp_path / "b/events.db").whole


async def test_keys_are_copied_only_when_asked_for(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.mkdir()
    async with counters(log).running() as application, Vault(log / "keys.db", SystemEntropy()).running() as vault:
        await application.execute(Add(name="a"), cause=CAUSE)
        sealed = await vault.encrypt("container:a", b"PASSWORD=x")
        await trio.to_thread.run_sync(main, ["--log", str(log), "backup", str(tmp_path / "without")])
        await trio.to_thread.run_sync(main, ["--log", str(log), "backup", "--keys", str(tmp_path / "with")])
    assert not (tmp_path / "without/keys.db").exists()
    async with Vault(tmp_path / "with/keys.db", SystemEntropy()).running() as vault:
        assert vault.decrypt(sealed) == b"PASSWORD=x"


async def test_a_backup_replaces_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with counters(tmp_path).running() as application:
        await application.execute(Add(name="a"), cause=CAUSE)
    (tmp_path / "full").mkdir()
    (tmp_path / "full/events.db").write_text("of yesterday")
    assert main(["--log", str(tmp_path), "backup", str(tmp_path / "full")]) == 2
    assert "not empty" in capsys.readouterr().err
    assert (tmp_path / "full/events.db").read_text() == "of yesterday"
    assert main(["--log", str(tmp_path / "nowhere"), "backup", str(tmp_path / "new")]) == 2
    assert not (tmp_path / "new").exists()


async def test_verify_says_what_a_plain_copy_lacks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """`cp` reads the first pages before the engine copies its write-ahead log to the file, and the others after it."""
    log, copied = tmp_path / "log", tmp_path / "copied"
    log.mkdir(), copied.mkdir()
    async with counters(log).running() as application:
        await grow(application, 60)
        await application.save_snapshots()
        before = (log / "events.db").read_bytes()
        await grow(application, 600)
        await application.save_snapshots()
        after = (log / "events.db").read_bytes()
        cut = len(before) // 2
        (copied / "events.db").write_bytes(before[:cut] + after[cut:])
        assert main(["--log", str(copied), "verify"]) == 1
        output = " ".join(capsys.readouterr().out.split())
        assert "events.db-wal is not beside the file" in output
        assert "replay backup FOLDER" in output
        shutil.copy(log / "events.db-wal", copied / "events.db-wal")
        assert main(["--log", str(log), "verify"]) == 0
    with sqlite3.connect(log / "events.db") as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    database.close()
