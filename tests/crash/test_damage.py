"""If any file of the data root is truncated or corrupted, the engine starts and reports the damage.

`ISHMAEL_SAMPLES=100 pytest tests/crash/test_damage.py` tries more seeds; a failure prints its seed.
"""

import json
import random
import shutil
import sqlite3
import time
from collections.abc import Iterator

import pytest

from tests.sampling import sample_size
from tests.support.engine import Engine, run_ishmaeld, running_engine
from tests.support.storage.damage import damage

pytestmark = [pytest.mark.root, pytest.mark.slow]

SEEDS = sample_size(10)
FILES = ("events.db", "views.db", "views-events.db", "keys.db", "engine-id")


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with running_engine() as engine:
        engine.cli("network", "create", "here")
        engine.cli("volume", "create", "here")
        for number in range(3):
            engine.cli("run", "-d", "--name", f"c{number}", "-e", "A=B", "--network", "here", "busybox", "true")
            engine.cli("wait", f"c{number}")
        engine.stop()
        intact_copy = engine.root / "whole"
        shutil.copytree(engine.data_root, intact_copy, symlinks=True)
        yield engine
        restore(engine)
        if engine.process is None:
            engine.start()


def restore(engine: Engine) -> None:
    """Restore the files. Layers and volumes are not changed, because these tests do not damage them."""
    for name in FILES:
        for suffix in ("", "-wal", "-shm"):
            (engine.data_root / f"{name}{suffix}").unlink(missing_ok=True)
    for path in engine.data_root.glob("*.damaged-*"):
        path.unlink()
    for name in FILES:
        shutil.copy2(engine.root / "whole" / name, engine.data_root / name)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_an_engine_starts_whatever_file_is_damaged(engine: Engine, seed: int) -> None:
    restore(engine)
    chance = random.Random(seed)
    # The log has the highest probability, because it is the only file that cannot be rebuilt.
    name = chance.choice((*FILES, "events.db", "events.db"))
    done = damage(engine.data_root / name, chance)
    if chance.random() < 0.5:
        (engine.data_root / "views.db").unlink()
        done += ", views.db gone"
    begun = len(engine.log.read_text())
    try:
        engine.start()
        for path in ("/_ping", "/containers/json?all=1", "/networks", "/volumes", "/images/json", "/info"):
            status, body = engine.request("GET", path)
            assert status == 200, (done, path, body)
        until = f"{time.time():.3f}"
        assert engine.request("GET", f"/events?since=1&until={until}")[0] == 200, done
        status, body = engine.request("POST", "/volumes/create", {"Name": f"after-{seed}"})
        output = engine.log.read_text()[begun:]
        if status != 201:
            assert status == 503, (done, status, body)
            assert "damaged after position" in json.loads(body)["message"], done
            assert "read only: the log in" in output, done
        assert "Traceback" not in output, (done, output[-3000:])
        engine.stop()
    except BaseException:
        print(done, engine.log.read_text()[begun:][-3000:])
        if engine.process is not None:
            engine.kill()
        raise


def test_the_intact_part_of_a_damaged_log_is_served(engine: Engine) -> None:
    """One event in the middle is changed, and the projections are deleted. Everything before it can be read, but
    nothing can be changed."""
    restore(engine)
    (engine.data_root / "views.db").unlink()
    with sqlite3.connect(engine.data_root / "events.db") as database:
        query = "SELECT rowid FROM stored_events WHERE topic LIKE 'container.created%' ORDER BY rowid LIMIT 1 OFFSET 1"
        (position,) = database.execute(query).fetchone()
        database.execute("UPDATE stored_events SET state=x'00' WHERE rowid=?", (position,))
    database.close()
    before = (engine.data_root / "events.db").read_bytes()
    engine.start()
    assert len(engine.json("/containers/json?all=1")) in (1, 2)
    assert "here" in {network["Name"] for network in engine.json("/networks")}
    status, body = engine.request("DELETE", "/networks/here")
    assert status == 503
    assert "`replay verify`" in json.loads(body)["message"]
    (warning,) = (text for text in engine.json("/info")["Warnings"] if "damaged after position" in text)
    assert json.loads(body)["message"] in warning
    assert warning in engine.cli("info", check=False).stderr
    last_intact = int(warning.partition("after position ")[2].partition(":")[0])
    assert last_intact < position
    engine.restart()
    assert engine.request("GET", "/_ping")[0] == 200
    engine.stop()
    assert (engine.data_root / "events.db").read_bytes() == before, "nobody writes to a damaged log"


def test_an_emptied_log_does_not_begin_a_new_history(engine: Engine) -> None:
    """Otherwise the objects of the old history would have no owner, and would be deleted."""
    restore(engine)
    (engine.data_root / "events.db").write_bytes(b"")
    engine.start()
    status, body = engine.request("POST", "/volumes/create", {"Name": "new"})
    assert status == 503
    assert "it is empty" in json.loads(body)["message"]
    engine.end_supervisor()
    doctor = run_ishmaeld("doctor", *engine.arguments)
    assert doctor.returncode == 1
    assert "`ishmaeld restore`" in doctor.stdout
    engine.stop()
