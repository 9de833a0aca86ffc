"""The log and the data root each have a version. An engine migrates earlier ones once, and writes to no later one."""

import contextlib
import json
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.system.log_format import RecordLogVersion
from engine.eventlog.write.application import Application
from engine.lib.clock import SystemClock
from engine.migrations.steps import CAUSE, DATA_ROOT_STEPS, LOG_STEPS
from engine.version import DATA_ROOT_VERSION, LOG_VERSION
from tests.e2e.daemon.roots.stored import ROOT_WITH_NAMES_IN_IMAGES, tags, unpack
from tests.support.engine import Engine, run_ishmaeld

pytestmark = pytest.mark.root
OLD_TAGS = ["greeter:latest", "hello:1"]


@pytest.fixture
def engine() -> Iterator[Engine]:
    with contextlib.closing(Engine()) as engine:
        engine.data_root.mkdir(parents=True)
        yield engine


def rows(engine: Engine, statement: str) -> list[tuple[object, ...]]:
    with contextlib.closing(sqlite3.connect(engine.data_root / "events.db")) as database:
        return database.execute(statement).fetchall()


def head(engine: Engine) -> object:
    return rows(engine, "SELECT max(rowid) FROM stored_events")[0][0]


def migrations(engine: Engine) -> int:
    return len(rows(engine, "SELECT 1 FROM stored_events WHERE topic LIKE 'format.migrated@%'"))


def tags_at(engine: Engine, moment: str) -> list[str]:
    lines = engine.replay("at", moment, "images").stdout.splitlines()[1:]
    return sorted(":".join(line.split()[:2]) for line in lines if line.startswith(("greeter", "hello")))


def test_the_lists_of_migrations_lead_to_the_versions_of_this_engine() -> None:
    assert (len(LOG_STEPS), len(DATA_ROOT_STEPS)) == (LOG_VERSION, DATA_ROOT_VERSION)


def test_an_old_data_root_is_migrated_once_and_its_past_stays_readable(engine: Engine) -> None:
    unpack(ROOT_WITH_NAMES_IN_IMAGES, engine)
    (engine.data_root / "grounds/ground").mkdir(parents=True)
    (engine.data_root / "last-seen").touch()
    (hosts,) = engine.data_root.glob("containers/*/hosts")
    content, old_head = hosts.read_text(), head(engine)
    assert tags_at(engine, f"@{old_head}") == OLD_TAGS
    assert run_ishmaeld("dry-run", *engine.arguments).returncode == 0
    run_ishmaeld("doctor", *engine.arguments)
    assert (head(engine), (engine.data_root / "version").exists()) == (old_head, False), "these two only read"

    engine.start()
    assert (engine.data_root / "version").read_text() == f"{DATA_ROOT_VERSION}\n"
    assert not {"grounds", "last-seen"} & {path.name for path in engine.data_root.iterdir()}
    assert Path(engine.json("/containers/greeter/json")["HostsPath"]).read_text() == content
    assert not hosts.exists()
    count = migrations(engine)
    engine.cli("rmi", "greeter")
    engine.stop()
    (engine.data_root / "views.db").unlink()
    engine.start()
    assert migrations(engine) == count > 0
    assert [tag for tag in tags(engine) if "none" not in tag] == tags_at(engine, "now") == ["hello:1"]
    assert tags_at(engine, f"@{old_head}") == OLD_TAGS


@pytest.mark.slow
def test_an_old_log_is_migrated_again_when_it_is_restored_into_a_newer_data_root(
    engine: Engine, tmp_path: Path
) -> None:
    unpack(ROOT_WITH_NAMES_IN_IMAGES, engine)
    assert engine.replay("backup", "--keys", str(tmp_path / "backup")).returncode == 0
    engine.start()
    engine.stop()
    restored = run_ishmaeld("restore", str(tmp_path / "backup"), *engine.arguments)
    assert restored.returncode == 0, restored.stderr
    assert migrations(engine) == 0, "the release that wrote the backup can open it"
    engine.start()
    assert (tags(engine), migrations(engine) > 0) == (OLD_TAGS, True)
    engine.cli("save", "--output", str(tmp_path / "image.tar"), "greeter")
    listed = subprocess.check_output(["tar", "-xOf", tmp_path / "image.tar", "manifest.json"])
    assert json.loads(listed)[0]["RepoTags"] == ["greeter:latest"]


def test_a_log_of_a_later_version_is_only_read(engine: Engine) -> None:
    async def migrate_further() -> None:
        async with Application(engine.data_root, deciders=ALL_DECIDERS, clock=SystemClock()).running() as log:
            await log.execute(RecordLogVersion(version=LOG_VERSION + 1), cause=CAUSE)

    engine.start()
    engine.cli("volume", "create", "data")
    engine.stop()
    trio.run(migrate_further)
    later_head, reason = head(engine), f"its format has version {LOG_VERSION + 1}"
    checked = run_ishmaeld("dry-run", *engine.arguments)
    assert (checked.returncode, reason in checked.stderr) == (1, True), checked.stderr
    engine.start()
    assert engine.out("volume", "ls", "--quiet") == "data"
    assert reason in engine.cli("volume", "create", check=False).stderr
    engine.stop()
    assert head(engine) == later_head


@pytest.mark.parametrize(
    ("text", "reason"), [(f"{DATA_ROOT_VERSION + 1}\r\n", "a later release has migrated"), ("", "must contain")]
)
def test_a_data_root_of_a_later_or_unknown_version_is_refused(engine: Engine, text: str, reason: str) -> None:
    engine.start()
    engine.stop()
    (engine.data_root / "version").write_text(text)
    earlier_head = head(engine)
    for command in ((), ("dry-run",), ("teardown",)):
        refused = run_ishmaeld(*command, *engine.arguments)
        assert (refused.returncode, reason in refused.stderr) == (1, True), refused.stderr
    assert head(engine) == earlier_head
    (engine.data_root / "version").unlink()
