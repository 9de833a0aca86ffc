"""A short history in a copied file, and `replay` for it."""

import json
import shutil
from pathlib import Path

import pytest
import trio

from replay.cli.main import main
from tests.support.models.story import tell


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, int]]:
    directory = tmp_path_factory.mktemp("story")
    marks = trio.run(tell, directory)
    # Only the one file is copied: no keys, no projections, no engine.
    copied = tmp_path_factory.mktemp("copied") / "events.db"
    shutil.copyfile(directory / "events.db", copied)
    return copied, marks


class Replay:
    def __init__(self, path: Path, marks: dict[str, int], capsys: pytest.CaptureFixture[str]) -> None:
        self.path = path
        self.marks = marks
        self._capsys = capsys
        self.code = 0
        self.complaint = ""

    def __call__(self, *arguments: str) -> str:
        self.code = main(["--log", str(self.path), *arguments])
        out, self.complaint = self._capsys.readouterr()
        return out

    def json(self, *arguments: str):
        return json.loads(self(*arguments, "--json"))

    def lines(self, *arguments: str):
        return [json.loads(line) for line in self(*arguments, "--json").splitlines()]


@pytest.fixture
def replay(story: tuple[Path, dict[str, int]], capsys: pytest.CaptureFixture[str]) -> Replay:
    return Replay(*story, capsys)
