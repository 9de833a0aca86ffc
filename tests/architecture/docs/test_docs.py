"""The documentation builds, and what it names exists."""

import re
import subprocess
import sys
from pathlib import Path

from scripts.reference.actions import extensions, normalized, specified_requests
from tests.support.project.pages import ROOT, SOURCE_FOLDERS, SOURCE_PATH, pages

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


def test_the_paths_that_pages_name_exist() -> None:
    missing = [
        (page, path)
        for page, text in pages()
        for path in SOURCE_PATH.findall(text)
        if not (ROOT / path.rstrip(".")).exists()
    ]
    assert missing == []


def test_the_modules_that_design_pages_name_exist() -> None:
    """These pages leave out the beginning of a path."""
    modules = [str(path) for folder in SOURCE_FOLDERS for path in (ROOT / folder).rglob("*.py")]
    missing = [
        (page, name)
        for page, text in pages()
        if page.startswith("docs/internals/design/")
        for name in re.findall(r"`(?:\.\.\./)?(\w[\w/]*\.py)`", text)
        if not any(module.endswith(f"/{name}") for module in modules)
    ]
    assert missing == []


def test_every_promise_names_tests_that_exist() -> None:
    promises = (ROOT / "docs/reliability.md").read_text().split("\n### ")[1:]
    assert promises
    for promise in promises:
        tests = re.findall(r"`(tests/[\w/]+\.py)::(\w+)`", promise)
        assert tests, promise
        for path, name in tests:
            assert f"def {name}(" in (ROOT / path).read_text(), f"{path} has no {name}"


def test_the_page_of_extensions_lists_the_routes_that_docker_lacks() -> None:
    page = (ROOT / "docs/reference/api-extensions.md").read_text()
    listed = set(map(normalized, re.findall(r"`([A-Z]+ /[^`?]+)", page)))
    assert listed - specified_requests() == set(map(normalized, extensions()))
