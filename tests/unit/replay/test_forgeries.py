"""An attacker who can write all files of a log, and knows their formats, cannot change the history covered by a stored
head.

Each attack updates everything that its author can update: hashes of files, the manifest, keyed digests.
"""

import hashlib
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.system.segment import RecordSegment, SegmentChange
from engine.eventlog.archive import store, worker
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import Commit, SegmentFile, encode
from engine.eventlog.archive.store import FOLDER, SegmentEntry, manifest, manifest_hash
from engine.eventlog.derived import view_store
from engine.eventlog.write.application import Application
from engine.projections.events.feed import EventsFeed
from engine.projections.events.store import FeedStore
from engine.projections.views import Views
from replay.cli.main import main
from replay.verify.hash_chain import Verification, verify
from tests.support.models.counter import CAUSE, SteppingClock
from tests.support.models.story import JOB, tell

POLICY = Policy(kept_events=5, segment_events=12, low_days=0)
OLD_LOG = Path(__file__).parent / "logs" / "unrecorded-archive.tar.xz"
OLD_HEAD = (37, "fde05f6f87df1c93afa7664fd2c5f7aab690883aafd1310ff3fa2c1a96ee46ae")


@contextmanager
def running(directory: Path, policy: Policy = POLICY) -> Iterator[Callable[..., Any]]:
    """Run a function with the engine's log and its archive."""

    async def run(work: Any = None) -> Any:
        clock = SteppingClock()
        store = FeedStore(directory / "views-events.db")
        store.open()
        views = Views.empty(EventsFeed(store))
        application = Application(directory, deciders=ALL_DECIDERS, clock=clock, projections=views.all())
        with closing(store):
            async with application.running(), trio.open_nursery() as nursery:
                nursery.start_soon(views.events.keep)
                await Archiver(application, directory / "events.db", policy, clock).run_once()
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
            return work(application, views) if work is not None else None

    yield lambda work=None: trio.run(run, work)


def live(directory: Path, work: Any = None, policy: Policy = POLICY) -> Any:
    with running(directory, policy) as run:
        return run(work)


@pytest.fixture(scope="module")
def told(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return two segments, both with state snapshots, and projections."""
    directory = tmp_path_factory.mktemp("told")
    trio.run(tell, directory)
    live(directory)
    return directory


@pytest.fixture
def log(told: Path, tmp_path: Path) -> Path:
    shutil.copytree(told, tmp_path / "log")
    return tmp_path / "log"


def checked(directory: Path, *heads: tuple[int, str]) -> Verification:
    return verify(directory / "events.db", expect=heads, views=directory / "views.db")


def head_of(directory: Path) -> tuple[int, str]:
    result = checked(directory)
    assert result.whole, result.findings
    return result.position, result.seal


def kinds(result: Verification) -> set[str]:
    return {finding.kind for finding in result.findings}


def changed(directory: Path, statement: str, *parameters: object, file: str = "events.db") -> None:
    with closing(sqlite3.connect(directory / file)) as database, database:
        database.execute(statement, parameters)


def segments(directory: Path) -> list[SegmentEntry]:
    with closing(sqlite3.connect(directory / "events.db")) as database:
        return manifest(database)


def name(directory: Path, segment: SegmentEntry) -> None:
    """Put the segment into the manifest, instead of the one that begins there."""
    changed(directory, store.INSERT, *segment.row())


def rewritten(directory: Path, change: Callable[[list[Commit]], list[Commit]], *, index: int = 0) -> SegmentEntry:
    """Rewrite a segment with changed commits, and put it into the manifest with the right hash."""
    old = segments(directory)[index]
    file = SegmentFile(directory / FOLDER / old.name)
    commits = [commit for place in file.index.blocks for commit in file.commits(place)]
    data, block = encode(change(commits), file.index.blocks[0].chain_hash)
    forged = SegmentEntry(
        first=block.first, last=block.last, events=block.events, size=len(data), chain_hash=old.chain_hash,
        digest=hashlib.sha256(data).digest(), thinned=old.thinned,
    )  # fmt: skip
    (directory / FOLDER / forged.name).write_bytes(data)
    name(directory, forged)
    return forged


def without(position: int) -> Callable[[list[Commit]], list[Commit]]:
    """Remove only the row, and keep its hash, as retention does."""
    return lambda commits: [
        commit._replace(rows=[row for row in commit.rows if row[0] != position]) for commit in commits
    ]


def edited(commits: list[Commit]) -> list[Commit]:
    return [
        first._replace(rows=[(*row[:4], row[4].replace(b"uid=1000", b"uid=1001")) for row in first.rows])
        for first in commits
    ]


def swapped(commits: list[Commit]) -> list[Commit]:
    """Exchange two events of one commit."""
    at = next(index for index, commit in enumerate(commits) if len(commit.rows) > 1)
    item, two, *others = commits[at].rows
    rows = [(item[0], *two[1:]), (two[0], *item[1:]), *others]
    return [*commits[:at], commits[at]._replace(rows=rows), *commits[at + 1 :]]


@pytest.mark.parametrize("attack", [without(4), edited, swapped], ids=["remove", "edit", "reorder"])
def test_a_rewritten_segment_is_detected(log: Path, attack: Any) -> None:
    head = head_of(log)
    rewritten(log, attack)
    for result in (checked(log), checked(log, head)):
        assert "manifest" in kinds(result), result.findings


def test_rows_removed_without_a_record_of_retention_are_detected(log: Path) -> None:
    """With the engine's own worker, and an updated manifest."""
    head = head_of(log)
    created = worker.thin(log / "events.db", 1, Level.LIVES)
    assert created.events < created.last
    name(log, created)
    result = checked(log, head)
    assert kinds(result) == {"manifest", "removed"}
    assert "records the removal of 0" in " ".join(finding.message for finding in result.findings)


def test_retention_is_recorded_and_noted_against_an_older_head(log: Path) -> None:
    before = head_of(log)
    live(log, policy=msgspec.structs.replace(POLICY, bytes_max=1))
    after = head_of(log)
    result = checked(log, after)
    assert result.whole
    assert not any("head" in note for note in result.notes)
    result = checked(log, before)
    assert result.whole
    assert any("removed by retention" in note and f"@{before[0]} is older" in note for note in result.notes)


def test_an_engine_that_finds_a_forged_archive_records_it_as_such(log: Path, caplog: pytest.LogCaptureFixture) -> None:
    rewritten(log, without(4))
    live(log)
    assert "not the one that the log recorded" in caplog.text
    result = checked(log)
    assert any("found segments here that differ" in finding.message for finding in result.findings)


def test_a_forged_record_can_not_hide_how_much_is_missing(log: Path) -> None:
    """The record contains the forged manifest."""
    head = head_of(log)
    rewritten(log, without(4))
    listed = segments(log)
    record = RecordSegment(first=1, last=12, change=SegmentChange.RESTATED, removed=0, manifest=manifest_hash(listed))

    async def forge() -> None:
        async with Application(log, deciders=ALL_DECIDERS, clock=SteppingClock()).running() as application:
            await application.execute(record, cause=CAUSE)

    trio.run(forge)
    assert kinds(checked(log, head)) == {"removed"}


def test_swapped_or_restored_segments_are_detected(log: Path) -> None:
    old = segments(log)
    live(log, policy=msgspec.structs.replace(POLICY, bytes_max=1))
    head = head_of(log)
    shutil.copy(log / FOLDER / segments(log)[0].name, log / "kept")
    data = (log / FOLDER / segments(log)[1].name).read_bytes()
    (log / FOLDER / segments(log)[0].name).write_bytes(data)
    assert "segment" in kinds(checked(log, head))
    shutil.copy(log / "kept", log / FOLDER / segments(log)[0].name)
    assert checked(log, head).whole
    name(log, old[0])  # the manifest before retention
    assert "manifest" in kinds(checked(log, head))


def test_a_row_of_the_manifest_can_be_neither_removed_nor_added(log: Path) -> None:
    last = segments(log)[-1]
    changed(log, "DELETE FROM segments WHERE first=?", last.first)
    assert not checked(log).whole
    name(log, last)
    assert checked(log).whole
    name(log, msgspec.structs.replace(last, first=last.last + 1, last=last.last + 5))
    assert not checked(log).whole


def forged_states(directory: Path, segment: SegmentEntry) -> bytes:
    """Return a snapshot in which the container has another name."""
    data = zstd.decompress((directory / FOLDER / segment.states_name).read_bytes())
    assert b"web" in data
    return zstd.compress(data.replace(b"\xa3web", b"\xa3bad"))


def names_at(directory: Path, position: int, capsys: pytest.CaptureFixture[str]) -> str:
    assert main(["--log", str(directory), "at", str(position), "ps", "-a"]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("corrected", [False, True], ids=["file", "file and its hash"])
def test_a_forged_state_snapshot_is_ignored_and_reported(
    log: Path, corrected: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    segment = segments(log)[-1]
    data = forged_states(log, segment)
    path = log / FOLDER / segment.states_name
    if corrected:
        digest = hashlib.sha256(data).digest()
        changed(log, "UPDATE segment_states SET digest=? WHERE first=?", digest, segment.first)
        path = log / FOLDER / msgspec.structs.replace(segment, states=digest).states_name
    path.write_bytes(data)
    output = names_at(log, segment.last + 1, capsys)
    assert "web" in output
    assert "bad" not in output
    assert kinds(checked(log)) == {"manifest" if corrected else "states"}


def test_a_forged_state_snapshot_with_a_forged_record_is_compared_with_the_log(log: Path) -> None:
    """The record is newer than the stored head, so it can be forged. But its snapshot must still match the events."""
    segment = segments(log)[-1]
    head, data = head_of(log), forged_states(log, segment)
    forged = msgspec.structs.replace(segment, states=hashlib.sha256(data).digest())
    (log / FOLDER / forged.states_name).write_bytes(data)

    async def add_segment() -> None:
        async with Application(log, deciders=ALL_DECIDERS, clock=SteppingClock()).running() as application:
            await application.add_segment(forged)

    trio.run(add_segment)
    (log / "views.db").unlink()
    assert kinds(verify(log / "events.db", expect=[head])) == {"states"}


def forge_view(directory: Path, *, key: bytes) -> None:
    """Change the container's name in views.db, with digests that use a key."""
    with closing(sqlite3.connect(directory / "views.db")) as database, database:
        position, data = database.execute("SELECT position, data FROM views WHERE name='containers'").fetchone()
        assert b"\xa3job" in data
        data = data.replace(b"\xa3job", b"\xa3bad")
        text = b"containers\0%d\0" % position + data
        digest = view_store.hmac.digest(key, text, "sha256") if key else hashlib.sha256(text).digest()
        database.execute("UPDATE views SET data=?, digest=? WHERE name='containers'", (data, digest))


def test_a_forged_view_is_ignored_by_the_engine_and_found_by_verify(log: Path) -> None:
    forge_view(log, key=b"")
    assert kinds(checked(log)) == {"views"}
    assert live(log, lambda _, views: views.containers.get(JOB).name) == "job"
    assert checked(log).whole
    forge_view(log, key=(log / "views.key").read_bytes())
    assert kinds(checked(log)) == {"views"}, "who has the key deceives the engine, and not the log"


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE messages SET message=CAST(replace(message, 'job', 'bad') AS BLOB)",
        "DELETE FROM messages WHERE cursor=(SELECT MAX(cursor) FROM messages WHERE cursor<20000)",
        "INSERT INTO messages SELECT cursor+7, time_ns, message FROM messages WHERE cursor>20000 LIMIT 1",
        "UPDATE messages SET time_ns=0 WHERE cursor=(SELECT MIN(cursor) FROM messages)",
    ],
    ids=["edit", "remove", "add", "hide"],
)
def test_stored_event_messages_are_compared_with_the_log(log: Path, statement: str) -> None:
    changed(log, statement, file="views-events.db")
    assert kinds(checked(log)) == {"views"}


def test_an_older_views_db_is_not_damage(log: Path) -> None:
    shutil.copy(log / "views.db", log / "older")
    live(log, policy=msgspec.structs.replace(POLICY, bytes_max=1))
    shutil.copy(log / "older", log / "views.db")
    assert checked(log).whole
    assert live(log, lambda _, views: views.containers.get(JOB).name) == "job"


def test_a_complete_rollback_is_detected_by_a_head(log: Path, tmp_path: Path) -> None:
    shutil.copytree(log, tmp_path / "older")
    live(log, policy=msgspec.structs.replace(POLICY, bytes_max=1))
    head = head_of(log)
    assert checked(tmp_path / "older").whole
    assert kinds(checked(tmp_path / "older", head)) == {"tail"}


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE stored_events SET state=CAST(replace(state, 'sealed', 'thinne') AS BLOB) WHERE topic LIKE 'segment.%'",
        "DELETE FROM stored_events WHERE topic LIKE 'segment.%'",
        "UPDATE stored_events SET rowid=rowid+100 WHERE topic LIKE 'segment.%'",
    ],
    ids=["edit", "remove", "reorder"],
)
def test_the_records_are_events_of_the_chain(log: Path, statement: str) -> None:
    changed(log, statement)
    assert not checked(log).whole


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """Return a log without any record of its archive, from which two events were removed."""
    (tmp_path / "old").mkdir()
    subprocess.run(["tar", "-xf", OLD_LOG, "-C", tmp_path / "old"], check=True)
    return tmp_path / "old"


def test_a_log_without_segment_records_verifies_with_notes(old: Path) -> None:
    result = checked(old)
    assert result.whole, result.findings
    assert (result.position, result.seal) == OLD_HEAD
    assert any("no record of its segments" in note for note in result.notes)
    assert any("2 events" in note and "are missing" in note for note in result.notes)
    assert kinds(checked(old, OLD_HEAD)) == {"removed"}


def test_an_old_log_is_taken_over_and_recorded_as_it_was_found(old: Path) -> None:
    assert live(old, lambda _, views: views.containers.get(JOB).name) == "job"
    head = head_of(old)
    result = checked(old, head)
    assert result.whole
    assert not any("record" in note for note in result.notes)
    assert kinds(checked(old, OLD_HEAD)) == {"removed"}, "the old head still proves that they were there"
    rewritten(old, without(14), index=1)
    assert not checked(old, head).whole
