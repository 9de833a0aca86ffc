"""The documentation builds, and what it names exists."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
DECISIONS = ROOT / "docs/internals/decisions"


def test_the_site_builds_without_dead_links_or_unlisted_pages(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    build = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr


def test_the_index_of_decisions_lists_every_record_by_its_title() -> None:
    index = (DECISIONS / "index.md").read_text()
    for record in DECISIONS.glob("0*.md"):
        number, title = record.read_text().splitlines()[0].removeprefix("# ").split(". ", 1)
        assert f"| {number} | [{title}]({record.name}) |" in index
