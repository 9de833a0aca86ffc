"""Snapshots of bind folders, with real containers. The contract of the driver has the details of files."""

import json
import os
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.commands.volumes import COUNTING, data_of, plugins, refusal
from tests.support.engine import Engine
from tests.support.trees import describe_tree

__all__ = ["plugins"]

HOSTILE = """
cd /parent/config || exit; touch /parent/started
while :; do
  mkdir dir; echo mine > dir/secret; echo mine > file; chmod 4755 file; mkfifo fifo
  mv dir moved; ln -s $OUTSIDE dir; ln -sf $OUTSIDE/secret file; ln -sf ../../outside/secret fifo
  rm dir; ln -s ../../outside dir; rm dir; mv moved dir; rm -rf file fifo dir moved
  mv ../config ../real; ln -s $OUTSIDE ../config; rm ../config; mv ../real ../config
done 2>/dev/null
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "parent/config").mkdir(parents=True)
    return tmp_path / "parent/config"


def result_of(engine: Engine, path: str) -> dict[str, object]:
    """Return the last line of a stream, which has `aux` if the request has succeeded."""
    return dict(json.loads(engine.request("POST", path)[1].splitlines()[-1]))


def test_a_folder_is_consistent_with_the_volumes_of_its_container(engine: Engine, config: Path) -> None:
    (config.parent / "media").mkdir()
    options = ("-v", f"{config}:/a", "-v", "bb:/b", "-v", f"{config.parent}/media:/media", "-l", "ishmael.snapshot=/a")
    engine.cli("run", "-d", "--name", "counter", *options, "busybox", "sh", "-c", COUNTING)
    engine.wait_for((data_of(engine, "bb") / "count").exists)
    assert engine.out("snapshot", "create", "--name", "now", "counter").split() == [f"{config}@now", "bb@now"]
    assert "That paused counter for" in engine.replay("why", f"{config}@now").stdout
    assert refusal(engine, "POST", f"/snapshots/restore?snapshot={config}@now").endswith("stop container counter first")

    engine.cli("rm", "-f", "counter")
    last = (config / "count").read_text()
    restored = result_of(engine, "/snapshots/restore?snapshot=@now")["aux"]
    assert int((config / "count").read_text()) - int((data_of(engine, "bb") / "count").read_text()) in (0, 1)
    assert isinstance(restored, list)
    assert "aux" in result_of(engine, f"/snapshots/restore?snapshot={restored[0]['FormerData']}")
    assert (config / "count").read_text() == last


def test_a_single_file_has_snapshots_unless_its_container_writes_beside_it(engine: Engine, config: Path) -> None:
    file = config / "rows.db"
    file.write_text("rows")
    script = "exec 3>/tmp/rows.db-wal; touch /dev/ready; exec sleep 1000"
    engine.cli("run", "-d", "--name", "db", "-v", f"{file}:/tmp/rows.db", "busybox", "sh", "-c", script)
    engine.cli("exec", "db", "sh", "-c", "until [ -e /dev/ready ]; do sleep 0.1; done")
    assert "db also writes /tmp/rows.db-wal" in refusal(engine, "POST", f"/snapshots/create?of={file}")

    engine.cli("kill", "db")
    assert "aux" in result_of(engine, f"/snapshots/create?of={file}&name=one")
    file.write_text("damaged")
    assert "aux" in result_of(engine, "/snapshots/restore?snapshot=@one")
    assert file.read_text() == "rows"


@pytest.mark.slow
def test_unsupported_folder_snapshots_are_refused(engine: Engine, config: Path) -> None:
    bind = {"type": "none", "o": "bind", "device": str(config)}
    engine.post("/volumes/create", {"Name": "bound", "DriverOpts": bind})
    engine.cli("create", "-v", f"{config}:/config:ro", "-v", "/etc:/host", "busybox")
    assert "no container mounts it writable" in refusal(engine, "POST", "/snapshots/create?of=bound")
    assert "system directory" in refusal(engine, "POST", "/snapshots/create?of=/etc")
    engine.cli("create", "--name", "user", "-v", "bound:/config", "busybox")
    assert "only if it is named" in refusal(engine, "POST", "/snapshots/create?of=user")
    assert engine.out("snapshot", "create", "--name", "one", "bound") == f"{config}@one"
    assert "as in ./config" in refusal(engine, "POST", "/snapshots/create?of=config")
    for verb in ("diff", "export"):
        assert refusal(engine, "GET", f"/snapshots/@one/{verb}").endswith(f"specify one of: {config}@one")
    assert refusal(engine, "POST", "/snapshots/restore?snapshot=config@one").endswith(f"{config}@one")

    restore = "/snapshots/restore?snapshot=@one"
    (config.parent / "link").symlink_to(config)
    for source in (config.parent, config / "below", config.parent / "link", "bound"):
        engine.cli("run", "-d", "--name", "writer", "-v", f"{source}:/mnt", "busybox", "sleep", "1000")
        assert refusal(engine, "POST", restore).endswith("stop container writer first")
        engine.cli("rm", "-f", "writer")
    config.rename(config.with_name("share"))
    assert "unpack `docker snapshot export`" in refusal(engine, "POST", restore)
    config.mkdir()
    assert "is not the one of the snapshot" in refusal(engine, "POST", restore)
    assert "unpack `docker snapshot export`" in refusal(engine, "POST", restore)
    assert [row["Name"] for row in engine.json("/snapshots")] == ["one"]
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.slow
@pytest.mark.parametrize("gives_up", [False, True])
def test_a_failed_restore_holds_the_folder_and_waits_for_a_request(
    engine: Engine, config: Path, gives_up: bool
) -> None:
    (config / "page").write_text("old")
    engine.cli("create", "--name", "wiki", "-v", f"{config}:/config", "busybox", "cat", "/config/page")
    (config.parent / "link").symlink_to(config)
    engine.cli("create", "--name", "linked", "-v", f"{config.parent}/link:/config", "busybox", "true")
    engine.cli("snapshot", "create", "--name", "one", str(config))
    (config / "page").write_text("new")
    subprocess.run(["chattr", "+i", config / "page"], check=True)
    try:
        assert "is incomplete" in refusal(engine, "POST", "/snapshots/restore?snapshot=@one")
        assert "is incomplete" in refusal(engine, "POST", "/snapshots/restore?snapshot=@one")
    finally:
        subprocess.run(["chattr", "-i", config / "page"], check=True)
    (config / "page").write_text("repaired")
    engine.kill()
    engine.start()
    for name in ("wiki", "linked"):
        assert "is incomplete" in engine.cli("start", name, check=False).stderr
        assert "is incomplete" in engine.cli("cp", f"{name}:/config/page", "-", check=False).stderr
    if gives_up:
        engine.cli("snapshot", "rm", f"{config}@one")
    else:
        restored = result_of(engine, "/snapshots/restore?snapshot=@one")["aux"]
        assert engine.out("start", "-a", "wiki") == "old"
        assert isinstance(restored, list)
        engine.cli("snapshot", "restore", restored[0]["FormerData"])
    assert engine.out("start", "-a", "wiki") == "repaired"


@pytest.mark.slow
def test_a_hostile_container_reaches_nothing_outside_the_folder(engine: Engine, config: Path, tmp_path: Path) -> None:
    """It writes through a second mount of the folder's parent, so it is neither paused nor noticed."""
    outside, alias = tmp_path / "outside", tmp_path / "alias"
    for path in (outside, alias, config / "dir"):
        path.mkdir()
    for path in (outside / "secret", config / "dir/secret", config / "file", config / "fifo"):
        path.write_text("the host's secret" if outside in path.parents else "original")
        path.chmod(0o600 if outside in path.parents else 0o4755)
    engine.cli("create", "-v", f"{config}:/config", "busybox")
    engine.cli("snapshot", "create", "--name", "clean", str(config))
    before, clean = describe_tree(outside), describe_tree(config)
    changed_at = [path.stat().st_ctime_ns for path in (outside, outside / "secret")]

    subprocess.run(["mount", "--bind", config.parent, alias], check=True)
    try:
        options = ("-v", f"{alias}:/parent", "-e", f"OUTSIDE={outside}")
        engine.cli("run", "-d", "--name", "hostile", *options, "busybox", "sh", "-c", HOSTILE)
        engine.wait_for((config.parent / "started").exists)
        for _ in range(20):  # Any of these may fail.
            result_of(engine, f"/snapshots/create?of={config}")
        for _ in range(10):
            result_of(engine, f"/snapshots/restore?snapshot={config}@clean")
        engine.cli("rm", "-f", "hostile")
    finally:
        subprocess.run(["umount", "--lazy", alias], check=True)
    if config.with_name("real").exists():
        config.unlink(missing_ok=True)
        config.with_name("real").rename(config)
    assert "aux" in result_of(engine, f"/snapshots/restore?snapshot={config}@clean")

    assert describe_tree(config) == clean
    assert describe_tree(outside) == before
    assert [path.stat().st_ctime_ns for path in (outside, outside / "secret")] == changed_at
    settled_without_leaks(engine, besides=TRASH)  # Failed snapshots are removed in the background.
    snapshots = engine.data_root / "snapshots"
    assert stat.S_IMODE(snapshots.stat().st_mode) == 0o700, "others could run its setuid files"
    for directory, _, names in os.walk(snapshots):
        for path in (Path(directory, name) for name in names):
            assert not stat.S_ISREG(path.lstat().st_mode) or b"host's secret" not in path.read_bytes()
