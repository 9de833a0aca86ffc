"""The pages of the documentation."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
SOURCE_FOLDERS = ("benchmarks", "deploy", "docs", "engine", "replay", "scripts", "tests")
SOURCE_PATH = re.compile(rf"(?<![\w/.-])(?:{'|'.join(SOURCE_FOLDERS)})/(?!output\b)[\w./-]+(?![\w./*<-])")
"""A path from the repository's root, without wildcards. Left out is tests/output, which exists only after a run."""


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each page but the tutorial, whose reader creates the files that it names."""
    for page in (*ROOT.glob("*.md"), ROOT / "tests/README.md", *(ROOT / "docs").rglob("*.md")):
        if page.name != "tutorial.md":
            yield str(page.relative_to(ROOT)), page.read_text()
