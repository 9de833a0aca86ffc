"""Which of a context's changed files are named for a step."""

import pytest

from engine.aggregates.builder.build import ChangedFiles
from engine.formats.llb.step_changes import changed_below, listed

NAMES = ("package.json", "packages/ui/index.js", "src/app.py", "src/notes.md", "src/lib/deep.py")


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/package*.json", ["package.json"]),
        ("/package*", ["package.json", "packages/ui/index.js"]),
        ("/src/*.py", ["src/app.py"]),
        ("/*/lib/", ["src/lib/deep.py"]),
        ("/src/[", []),
        ("/", list(NAMES)),
    ],
)
def test_a_source_selects_the_files_that_it_matches(path: str, expected: list[str]) -> None:
    assert changed_below([path], [ChangedFiles(folder="", count=len(NAMES), names=NAMES)]) == expected


def test_unnamed_files_are_not_claimed_for_the_step() -> None:
    assert listed(["src/app.py"], [ChangedFiles(folder="", count=99, names=NAMES)]) == "src/app.py and perhaps more"
