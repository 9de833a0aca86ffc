"""Files beside the log (blobs, metadata of layers, segments, snapshots, the supervisor's journal, files of
containers) are truncated or corrupted. The engine starts twice, responds to read requests, and reports what is lost.

`ISHMAEL_SAMPLES=20` tries this many seeds of each kind; a failure prints its seed.
"""

import json
import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.write.application import Application
from engine.lib.clock import SystemClock
from tests.sampling import sample_size
from tests.support.engine import Engine, running_engine
from tests.support.storage.damage import damage

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

SEEDS = sample_size(1)
KINDS = {
    "segment": "archive/*.segment",
    "snapshot": "archive/*.states",
    "blob": "content/sha256/*",
    "note of a layer": "layers/*/meta.json",
    "read-write layer": "rootfs/*/lowers",
    "container": "containers/*/*",
    "generated file": "docker/containers/*/*",
    "journal": "supervisor/exits/*",
    "storage driver": "storage-driver",
    "engine id": "engine-id",
    "key": "keys.db",
}
TOLD = {"segment": "is damaged", "key": "keys.db", "storage driver": "storage-driver is damaged"}
"""The messages at a start for kinds of damage that lose data."""
READS = ("/_ping", "/info", "/containers/json?all=1", "/images/json?all=1", "/networks", "/volumes", "/system/df")


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with running_engine() as engine:
        engine.cli("run", "--name", "done", "-e", "A=B", "busybox", "echo", "hello")
        engine.cli("network", "create", "here")
        engine.cli("run", "-d", "--name", "late", "--network", "here", "busybox", "sh", "-c", "sleep 1; exit 7")
        engine.kill()
        engine.wait_for(lambda: list((engine.data_root / "supervisor" / "exits").glob("*")))
        engine.end_supervisor()
        trio.run(seal, engine.data_root)
        copy(engine.data_root, engine.root / "whole")
        yield engine
        restore(engine)
        engine.start()


async def seal(root: Path) -> None:
    """Archive old events, which normally happens after about ten thousand events."""
    log = Application(root, deciders=ALL_DECIDERS, clock=SystemClock())
    async with log.running():
        await Archiver(log, root / "events.db", Policy(kept_events=10, segment_events=15), SystemClock()).run_once()


def copy(root: Path, to: Path) -> None:
    to.mkdir(exist_ok=True)
    subprocess.run(["cp", "-a", f"{root}/.", str(to)], check=True)


def restore(engine: Engine) -> None:
    engine.end_supervisor()  # it has read the journal
    subprocess.run(["find", str(engine.data_root), "-mindepth", "1", "-delete"], check=True)
    copy(engine.root / "whole", engine.data_root)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("kind", KINDS)
def test_an_engine_starts_whatever_file_is_damaged(engine: Engine, kind: str, seed: int) -> None:
    chance = random.Random(f"{kind}/{seed}")
    restore(engine)
    path = chance.choice(sorted(path for path in engine.data_root.glob(KINDS[kind]) if path.stat().st_size))
    done = damage(path, chance)
    begun = len(engine.log.read_text())
    try:
        for _ in range(2):
            engine.start()
            use(engine, kind, done)
            engine.stop()
        output = engine.log.read_text()[begun:]
        assert "Traceback" not in output, (done, output[-3000:])
        assert TOLD.get(kind, "") in output or "emptied" in done or "cut to 0" in done, (done, output)
    except BaseException:
        print(done, engine.log.read_text()[begun:][-3000:])
        if engine.process is not None:
            engine.kill()
        engine.end_supervisor()
        raise


def use(engine: Engine, kind: str, done: str) -> None:
    for path in READS:
        status, body = engine.request("GET", path)
        assert status == 200, (done, path, body)
    names = {row["Names"][0] for row in engine.json("/containers/json?all=1")}
    read_only = engine.request("POST", "/volumes/create", {"Name": "after"})[0] == 503
    if read_only:
        assert "is damaged after position" in " ".join(engine.json("/info")["Warnings"]), done
        return
    assert {"/done", "/late"} <= names, done
    for path in ("/containers/done/json", "/containers/late/json", "/images/busybox/json", "/networks/here"):
        in_words(engine, done, "GET", path)
    status, answer = engine.request("GET", "/containers/late/json")
    if status == 200:
        code = json.loads(answer)["State"]["ExitCode"]
        assert code == 7 or (kind == "journal" and code == 255), (done, code)
    else:
        assert kind == "key" and b"is erased" in answer, (done, answer)
    in_words(engine, done, "GET", "/containers/done/logs?stdout=1&stderr=1")
    in_words(engine, done, "POST", "/containers/done/start")
    in_words(engine, done, "POST", "/containers/done/wait")
    in_words(engine, done, "POST", "/containers/create?name=new", {"Image": "busybox", "Cmd": ["true"]})
    in_words(engine, done, "POST", "/containers/new/start")
    in_words(engine, done, "DELETE", "/containers/new?force=1")


def in_words(engine: Engine, done: str, method: str, path: str, body: object = None) -> None:
    """Check that the request succeeds, or fails with a message that does not report a bug."""
    status, answer = engine.request(method, path, body)
    assert status < 400 or "message" in json.loads(answer), (done, path, status, answer)
    assert b"internal error" not in answer and b"Traceback" not in answer, (done, path, status, answer)


def test_containers_whose_keys_were_left_out_of_a_copy_are_reported(engine: Engine) -> None:
    restore(engine)
    for path in engine.data_root.glob("keys.db*"):
        path.unlink()
    engine.start()
    try:
        assert b"keys.db lacks the keys of these containers, which cannot start: done" in health(engine)
        engine.cli("rm", "done", "late")
        assert b"keys.db" not in health(engine)
    finally:
        engine.stop()


def health(engine: Engine) -> bytes:
    return engine.request("GET", "/health")[1]
