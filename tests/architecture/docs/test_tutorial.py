"""Follows docs/internals/tutorial.md in a copy of the repository, and runs the checks of its last section there."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.imports import ROOT

PAGE = (ROOT / "docs/internals/tutorial.md").read_text()
SNIPPET = re.compile(r"```(python|diff)\n# (\S+)\n(.*?)```", re.DOTALL)
SOURCE_FOLDERS = ("engine", "replay", "tests", "scripts", "benchmarks")
ARCHITECTURE_TESTS = (
    "tests/architecture/test_lifecycles.py",
    "tests/architecture/test_sizes.py",
    "tests/architecture/docs/test_docs.py::test_the_page_of_extensions_lists_the_routes_that_docker_lacks",
)
"""The part of tests/architecture that is run in the copy. The whole folder takes minutes, and contains this test."""


def patched(text: str, diff: str) -> str:
    """Apply each hunk of a diff, unless a reader of the tutorial has already done so."""
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        before, after = ("\n" + "".join(line[1:] for line in lines if line[0] != sign) for sign in "+-")
        if after not in text:
            assert text.count(before) == 1, f"the file must have these lines exactly once:{before}"
            text = text.replace(before, after)
    return text


def changed_files() -> dict[str, str]:
    """Return the content of each file that the tutorial adds or changes, by its path."""
    return {
        path: code if kind == "python" else patched((ROOT / path).read_text(), code)
        for kind, path, code in SNIPPET.findall(PAGE)
    }


def run(checkout: Path, program: str, *arguments: str) -> None:
    """Run a program of the virtual environment on the copy."""
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    command = [str(Path(sys.executable).with_name(program)), *arguments]
    result = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def named_tests(folder: str) -> list[str]:
    """Return the files below a folder that the last section gives to pytest."""
    return re.findall(rf"{folder}/\S+\.py", PAGE.partition("## Before you commit")[2])


def ignore_test_output(folder: str, _names: list[str]) -> list[str]:
    return ["output"] if Path(folder) == ROOT / "tests" else []


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the repository with the tutorial's changes."""
    copy = tmp_path_factory.mktemp("tutorial")
    for folder in (*SOURCE_FOLDERS, "docs", "deploy"):
        shutil.copytree(ROOT / folder, copy / folder, ignore=ignore_test_output)
    for file in filter(Path.is_file, ROOT.glob("[!.]*")):
        shutil.copy(file, copy)
    (copy / ".tools").symlink_to(ROOT / ".tools")
    for path, content in changed_files().items():
        (copy / path).write_text(content)
    return copy


def test_every_diff_fits_its_file() -> None:
    assert len(changed_files()) == PAGE.count("```python") + PAGE.count("```diff")


@pytest.mark.slow
def test_the_checks_pass_after_following_the_tutorial(checkout: Path) -> None:
    for page in ("actions", "events", "lifecycles"):
        run(checkout, "python", "-m", f"scripts.reference.{page}")
    modules = [path for path in changed_files() if path.endswith(".py")]
    run(checkout, "ruff", "check", *modules)
    run(checkout, "ruff", "format", "--check", *modules)
    run(checkout, "lint-imports")
    run(checkout, "pytest", *ARCHITECTURE_TESTS, *named_tests("tests/unit"))


@pytest.mark.slow
@pytest.mark.root
def test_the_filter_and_the_field_work_in_a_real_engine(checkout: Path) -> None:
    run(checkout, "pytest", *named_tests("tests/e2e"))


def test_files_that_the_tutorial_names_are_there() -> None:
    text = SNIPPET.sub("", PAGE)
    named = re.findall(r"`((?:engine|tests|scripts)/[\w/.]+)`", text)
    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


async def test_quart_lists_all_routes() -> None:
    """CONTRIBUTING.md: `quart --app scripts.routes routes`."""
    from click.testing import CliRunner
    from quart.cli import cli

    listed = CliRunner().invoke(cli, ["--app", "scripts.routes", "routes"])
    assert listed.exit_code == 0, listed.output
    assert re.search(r"containers\.create +POST +/containers/create", listed.output)
