"""`replay` with a log whose history is archived by the engine's own worker, in a copied folder."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.write.application import Application
from replay.cli.main import main
from tests.support.models.counter import SteppingClock
from tests.support.models.story import WEB, tell


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path, dict[str, int]]:
    """Return the same history, with and without an archive."""
    directory, unsealed, copied = (tmp_path_factory.mktemp(name) for name in ("story", "unsealed", "copied"))
    marks = trio.run(tell, directory)
    shutil.copy(directory / "events.db", unsealed / "events.db")

    async def seal() -> None:
        clock = SteppingClock()
        async with Application(directory, deciders=ALL_DECIDERS, clock=clock).running() as application:
            policy = Policy(kept_events=5, segment_events=12, low_days=0)
            await Archiver(application, directory / "events.db", policy, clock).run_once()
            assert len(application.archive.segments) == 2

    trio.run(seal)
    shutil.copy(directory / "events.db", copied / "events.db")
    shutil.copytree(directory / "archive", copied / "archive")
    return unsealed, copied, marks


COMMAND_LINES: list[tuple[str, ...]] = [
    ("log", "--until", "END"),
    ("log", "--until", "END", "-n", "30"),
    ("log", "--object", "web"),
    ("show", WEB),
    ("at", "MARK", "ps", "-a"),
    ("at", "MARK", "inspect", "web"),
    ("diff", "MARK", "now"),
    ("why", "web"),
    ("blame", "web", "status"),
    ("sql", "select * from runs"),
]


@pytest.mark.parametrize("command_line", COMMAND_LINES, ids=" ".join)
def test_archived_history_gives_the_same_answers(
    both: tuple[Path, Path, dict[str, int]], command_line: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    unsealed, copied, marks = both
    positions = {"MARK": str(marks["web runs"]), "END": str(marks["end"])}
    arguments = [positions.get(word, word) for word in command_line]

    def answer(path: Path) -> Any:
        code = main(["--log", str(path), *arguments, "--json"])
        out, complaint = capsys.readouterr()
        assert code == 0, complaint
        return [line for line in out.splitlines() if '"file_bytes"' not in line and '"size' not in line]

    assert answer(copied) == answer(unsealed)


def test_the_log_records_its_archiving_and_verifies(
    both: tuple[Path, Path, dict[str, int]], capsys: pytest.CaptureFixture[str]
) -> None:
    _, copied, marks = both
    assert main(["--log", str(copied), "log", "--all", "--since", str(marks["end"])]) == 0
    output = capsys.readouterr().out
    assert "sealed, up to @13" in output
    assert "the archive reactor" in output
    assert main(["--log", str(copied), "verify"]) == 0
