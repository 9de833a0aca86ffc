"""Man pages and completions match the commands."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def test_man_pages_and_completions_match_the_commands() -> None:
    pytest.importorskip("shtab", reason="`make setup` installs it")
    from scripts.reference import commands

    assert commands.stale(ROOT) == [], "run `python -m scripts.reference.commands`"
