"""A log that is lost, or older than the files of its data root, costs no data."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.e2e.upgrades.releases import set_aside
from tests.support.engine import Engine, run_ishmaeld
from tests.support.upgrade import one_service

pytestmark = pytest.mark.slow


@pytest.fixture
def engine(unstarted: Engine) -> Engine:
    unstarted.start()
    unstarted.load_busybox()
    return unstarted


def back_up(engine: Engine, folder: Path) -> None:
    assert engine.replay("backup", str(folder)).returncode == 0


def back_up_as_of(engine: Engine, folder: Path, event: str) -> None:
    """Make the backup that `replay backup` would have made just after the last event of this name."""
    back_up(engine, folder)
    with closing(sqlite3.connect(folder / "events.db")) as log, log:
        (position,) = log.execute("SELECT max(rowid) FROM stored_events WHERE topic LIKE ?", (f"{event}%",)).fetchone()
        assert position
        log.execute("DELETE FROM chain WHERE first > ?", (position,))
        log.execute("DELETE FROM stored_events WHERE rowid > (SELECT max(last) FROM chain)")


def on_volume(engine: Engine, script: str) -> str:
    return engine.out("run", "--rm", "--network=none", "-v", "db:/data", "-w", "/data", "busybox", "sh", "-c", script)


def restore(engine: Engine, backup: Path) -> str:
    engine.stop()
    done = run_ishmaeld("restore", "--force", str(backup), *engine.arguments)
    assert done.returncode == 0, done.stderr
    engine.start()
    return done.stdout


def test_a_start_without_the_log_leaves_images_and_keys_for_its_restore(engine: Engine, tmp_path: Path) -> None:
    engine.cli("create", "--name=app", "--env=KEY=1", "busybox", "env")
    engine.cli("run", "--name=undone", "busybox", "touch", "/precious")
    engine.cli("rm", "undone")
    back_up(engine, tmp_path)
    engine.cli("undo", "undone")
    engine.stop()
    for path in (*engine.data_root.glob("events.db*"), *engine.data_root.glob("views*")):
        path.unlink()
    engine.start()
    engine.restart()
    refusal = engine.cli("volume", "create", check=False).stderr

    output = restore(engine, tmp_path)
    assert "KEY=1" in engine.out("start", "--attach", "app")
    assert "images or keys of an earlier log" in refusal
    engine.forget()
    assert set_aside(engine, "*/upper/precious")
    assert "could not be checked" in output


def test_a_restore_refuses_to_kill_containers_that_were_started_since(engine: Engine, tmp_path: Path) -> None:
    for name in ("restarted", "started", "stopped", "untouched"):
        engine.cli("run", "-d", f"--name={name}", "--network=none", "--stop-signal=KILL", "busybox", "sleep", "1000")
    engine.cli("stop", "started")
    back_up(engine, tmp_path)
    engine.cli("restart", "restarted", "started", "stopped")
    engine.cli("stop", "stopped")
    engine.stop()
    refused = run_ishmaeld("restore", str(tmp_path), *engine.arguments)
    engine.start()
    assert set(engine.out("ps", "--format={{.Names}}").split()) == {"restarted", "started", "untouched"}
    assert refused.returncode == 1 and "since the backup: restarted, started. " in refused.stderr

    engine.cli("stop", "started")
    assert "since the backup: restarted.\n" in restore(engine, tmp_path)
    engine.wait_for(lambda: engine.out("ps", "--format={{.Names}}") == "untouched")


def test_the_restore_of_a_snapshot_is_not_repeated(engine: Engine, tmp_path: Path) -> None:
    on_volume(engine, "echo old > rows")
    engine.cli("snapshot", "create", "--name=one", "db")
    engine.cli("snapshot", "restore", "--discard-present", "db@one")
    back_up_as_of(engine, tmp_path, "snapshot.swap_requested")
    on_volume(engine, "echo new > rows")

    output = restore(engine, tmp_path)
    engine.cli("snapshot", "rm", "db@one")
    assert on_volume(engine, "cat rows") == "new"
    assert "the restore of db" in output


def test_a_snapshot_that_was_completed_after_the_backup_is_not_deleted(engine: Engine, tmp_path: Path) -> None:
    on_volume(engine, "touch rows")
    engine.cli("snapshot", "create", "--name=one", "db")
    back_up_as_of(engine, tmp_path, "snapshot.requested")
    on_volume(engine, "rm rows")

    restore(engine, tmp_path)
    engine.wait_for(lambda: engine.cli("snapshot", "create", "--name=one", "db", check=False).returncode == 0)
    assert list(engine.data_root.glob("snapshots/*/_data/rows"))


def test_a_removal_does_not_take_the_next_volume_of_that_name(engine: Engine, tmp_path: Path) -> None:
    on_volume(engine, "echo old > rows")
    engine.cli("volume", "rm", "db")
    back_up_as_of(engine, tmp_path, "volume.remove_requested")
    on_volume(engine, "echo new > rows")

    restore(engine, tmp_path)
    assert on_volume(engine, "cat rows") == "new"


def test_a_rollback_is_not_repeated(engine: Engine, tmp_path: Path) -> None:
    for deploy in (one_service.up, one_service.upgrade):
        deploy(engine, "app", "--init", "--volume=db:/data", "busybox", "sleep", "1000")
    engine.cli("rollback", "--with-data", "app")
    back_up_as_of(engine, tmp_path, "upgrade.rollback_requested")
    on_volume(engine, "echo new > rows")
    former_id = engine.json("/containers/app/json")["Id"]

    assert "the rollback of app" in restore(engine, tmp_path)
    engine.cli("start", "app")  # A rollback in progress would refuse this.
    assert engine.out("exec", "app", "cat", "/data/rows") == "new"
    assert set_aside(engine, former_id)


def test_a_snapshot_without_files_is_reported_and_hinders_no_other(engine: Engine, tmp_path: Path) -> None:
    on_volume(engine, "touch rows")
    engine.cli("snapshot", "create", "--name=one", "db")
    back_up(engine, tmp_path)
    engine.cli("snapshot", "rm", "db@one")

    output = restore(engine, tmp_path)
    engine.cli("snapshot", "create", "--name=two", "db")
    assert engine.out("snapshot", "diff", "db@two") == ""
    assert "db@one" in output
    assert [outcome["difference"]["subject"] for outcome in engine.post("/drift/repair")] == ["db@one"]
    engine.cli("snapshot", "rm", "db@one")
    assert engine.json("/drift") == []


def test_log_and_keys_are_restored_from_a_copy_of_a_data_root(engine: Engine, tmp_path: Path) -> None:
    engine.cli("create", "--name=app", "--env=KEY=1", "busybox", "env")
    engine.kill()  # As in a snapshot of the file system, the newest rows are in write-ahead logs.
    for path in engine.data_root.glob("*.db*"):
        shutil.copy(path, tmp_path)
    engine.start()
    (tmp_path / "events.db").chmod(0o666)
    (tmp_path / "volumes").mkdir()
    os.mkfifo(tmp_path / "volumes/pipe")
    restore(engine, tmp_path)
    assert (engine.data_root / "events.db").stat().st_mode & 0o777 == 0o600
    assert "KEY=1" in engine.out("start", "--attach", "app")
