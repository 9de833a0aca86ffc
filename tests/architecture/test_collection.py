"""`make test-all` runs every file of tests, and each stands alone."""

import re
from fnmatch import fnmatch
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]


def test_no_setting_hides_a_test_file(pytestconfig: pytest.Config) -> None:
    """Asks pytest's own hook for each file and its folders, which is much faster than a second collection."""
    files = set(TESTS.rglob("test_*.py"))
    paths = files | {folder for file in files for folder in file.parents if folder.is_relative_to(TESTS)}
    ignored = [
        path for path in paths if pytestconfig.hook.pytest_ignore_collect(collection_path=path, config=pytestconfig)
    ]
    patterns = pytestconfig.getini("python_files")
    unmatched = [file for file in files if not any(fnmatch(file.name, pattern) for pattern in patterns)]
    assert pytestconfig.getini("testpaths") == [TESTS.name]
    assert ignored + unmatched == []


def test_nothing_imports_a_test_module() -> None:
    """What tests share belongs in tests/support."""
    pattern = re.compile(r"^\s*(from|import) tests\b.*[. ]test_\w+", re.MULTILINE)
    assert [path for path in TESTS.rglob("*.py") if pattern.search(path.read_text())] == []
