"""The file that `-o` names is private, is replaced as a whole, and is never a database."""

import shutil
import stat
from pathlib import Path

import pytest

from engine.eventlog.codec import LogError
from replay.cli import export
from tests.unit.replay.conftest import Replay


@pytest.mark.parametrize("command", ["export", "report"])
def test_only_the_owner_can_read_the_output(replay: Replay, tmp_path: Path, command: str) -> None:
    path = tmp_path / "output"
    path.write_text("old")
    path.chmod(0o644)
    replay(command, "-o", str(path))
    assert path.read_text() != "old"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("command", ["export", "report"])
def test_the_output_does_not_replace_a_log(replay: Replay, tmp_path: Path, command: str) -> None:
    path = tmp_path / "events.db"
    shutil.copyfile(replay.path, path)
    replay(command, "-o", str(path))
    assert replay.code == 2
    assert "is a database" in replay.complaint
    assert path.read_bytes() == replay.path.read_bytes()


def test_a_failed_export_keeps_the_old_file(replay: Replay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_recorded: object) -> None:
        raise LogError("a damaged row")

    path = tmp_path / "events.jsonl"
    path.write_text("precious")
    monkeypatch.setattr(export, "record", fail)
    replay("export", "-o", str(path))
    assert replay.code == 2
    assert path.read_text() == "precious"
    assert list(tmp_path.iterdir()) == [path]


def test_a_link_stays_a_link(replay: Replay, tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to("target")
    replay("export", "-o", str(link))
    assert link.is_symlink()
    assert (tmp_path / "target").read_text() == replay("export")
