"""`docker snapshot`, with the real CLI. tests/crash/recovery.py does the same to a PostgreSQL under load."""

import time
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.commands.volumes import COUNTING, data_of, plugins, refusal
from tests.support.engine import Engine
from tests.support.guides import Guide

__all__ = ["plugins"]  # fixtures

pytestmark = pytest.mark.core


@pytest.mark.slow
def test_the_guide(engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/snapshots.md", tmp_path) as guide:
        guide.run(engine)
    assert "removed the snapshot" in engine.replay("why", "notes-data@monday").stdout
    assert "gave it the files of notes-data@monday" in engine.replay("why", "notes-data").stdout
    settled_without_leaks(engine, besides=TRASH)


def test_the_volumes_of_a_running_container_are_copied_at_one_moment(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "counter", "-v", "aa:/a", "-v", "bb:/b", "busybox", "sh", "-c", COUNTING)
    engine.wait_for((data_of(engine, "bb") / "count").exists)
    for number in range(3000):  # Copying these takes longer than a count.
        (data_of(engine, "aa") / f"padding-{number}").touch()
    assert engine.out("snapshot", "create", "--name", "now", "counter").split() == ["aa@now", "bb@now"]
    assert [row["Volume"] for row in engine.json("/snapshots?volume=counter")] == ["aa", "bb"]
    assert engine.json("/containers/counter/json")["State"]["Status"] == "running"
    for volume in ("aa", "bb"):
        engine.post("/volumes/create", {"Name": f"{volume}2", "DriverOpts": {"from": f"{volume}@now"}})
    first, second = (int((data_of(engine, volume) / "count").read_text()) for volume in ("aa2", "bb2"))
    assert first - second in (0, 1)
    assert "That paused counter for" in engine.replay("why", "aa@now").stdout

    assert refusal(engine, "POST", "/snapshots/restore?snapshot=@now").endswith("stop container counter first")
    engine.cli("pause", "counter")
    engine.post("/volumes/create", {"Name": "live", "DriverOpts": {"from": "bb"}})
    assert (data_of(engine, "live") / "count").read_text() == (data_of(engine, "bb") / "count").read_text()
    assert engine.json("/containers/counter/json")["State"]["Status"] == "paused"


@pytest.mark.slow
def test_a_snapshot_outlives_its_volume_and_creates_it_again(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "db", "Labels": {"project": "shop"}})
    (data_of(engine, "db") / "file").write_text("data")
    engine.request("POST", "/snapshots/create?of=db&name=one")
    engine.cli("volume", "rm", "db")
    assert engine.out("snapshot", "restore", "db@one") == "Restored db@one."
    assert engine.json("/volumes/db")["Labels"] == {"project": "shop"}
    assert (data_of(engine, "db") / "file").read_text() == "data"


@pytest.mark.slow
def test_bad_requests_change_nothing(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "db"})
    engine.post("/volumes/create", {"Name": "memory", "DriverOpts": {"type": "tmpfs", "device": "tmpfs"}})
    engine.request("POST", "/snapshots/create?of=db&name=one")
    for method, path, body, message in (
        ("POST", "/snapshots/create?of=db&name=one", None, "snapshot db@one already exists"),
        ("POST", "/snapshots/create?of=db&name=../x", None, "invalid name"),
        ("POST", "/snapshots/create?of=nothing", None, "no such volume or container: nothing"),
        ("POST", "/snapshots/create?of=memory", None, "its data is on a device"),
        ("POST", "/volumes/create", {"Labels": {"ishmael.snapshot": "true"}}, "it is for services"),
        ("POST", "/snapshots/create", None, "specify a volume"),
        ("POST", "/snapshots/restore?snapshot=db@two", None, "no such snapshot: db@two"),
        ("POST", "/snapshots/restore?snapshot=db@one&snapshot=@one", None, "one snapshot for each volume"),
        ("POST", "/snapshots/db@two/import", b"no archive" * 100, "tar"),
        ("POST", "/snapshots/..@two/import", b"", "invalid name"),
        ("POST", "/volumes/create", {"Name": "clone", "DriverOpts": {"from": "db@two"}}, "no such snapshot"),
        ("POST", "/volumes/create", {"Name": "memory", "DriverOpts": {"from": "db"}}, "is not a clone of db"),
    ):
        assert message in refusal(engine, method, path, body)
    assert [row["Name"] for row in engine.json("/snapshots")] == ["one"]
    assert len(engine.json("/volumes")["Volumes"]) == 2
    settled_without_leaks(engine, besides=TRASH)


def test_snapshots_share_files_and_a_restore_can_discard_the_present(engine: Engine) -> None:
    engine.cli("run", "--rm", "-v", "pages:/data", "busybox", "sh", "-c", "echo old > /data/shared-page")
    page = data_of(engine, "pages") / "shared-page"
    engine.wait_for(lambda: time.time() > page.stat().st_ctime + 1.1)  # Younger files are never taken for unchanged.
    for name in ("one", "two", "three"):
        engine.cli("snapshot", "create", "--name", name, "pages")
    copies = list(engine.data_root.glob("snapshots/*/_data/shared-page"))
    assert [copy.stat().st_nlink for copy in copies] == [3] * 3
    page.write_text("new")
    assert engine.out("snapshot", "restore", "--discard-present", "pages@two") == "Restored pages@two."
    assert (page.read_text(), page.stat().st_nlink) == ("old\n", 1)
    assert len(engine.json("/snapshots?volume=pages")) == 3
    engine.cli("snapshot", "restore", "pages@three")
    assert page.stat().st_nlink == 1
