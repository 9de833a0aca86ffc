"""A log that is lost, or older than the files of its data root, costs no data."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.engine import Engine, run_ishmaeld

pytestmark = pytest.mark.slow


@pytest.fixture
def engine(unstarted: Engine) -> Engine:
    unstarted.start()
    unstarted.load_busybox()
    return unstarted


def back_up(engine: Engine, folder: Path) -> None:
    assert engine.replay("backup", str(folder)).returncode == 0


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

    restore(engine, tmp_path)
    assert "KEY=1" in engine.out("start", "--attach", "app")
    assert "images or keys of an earlier log" in refusal
    engine.forget()
    (precious,) = engine.data_root.glob("rootfs/*/upper/precious")
    engine.post(f"/drift/repair?confirm={precious.parts[-3]}")
