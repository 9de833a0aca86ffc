"""The repository holds nothing that a reviewer cannot read: no compiled programs, and few large or executable files."""

import stat
import subprocess
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.architecture.imports import ROOT

FILE_BYTES_MAX = 150 << 10
LARGE_FILES = ("requirements*.lock",)
SCRIPTS = (".ci/run", "deploy/debian/p*", "deploy/dind/*.sh", "deploy/lifecycle", "scripts/*.sh")
BINARY_FILES = ("docs/images/*.png", "tests/fuzz/corpus/*", "tests/*.msgpack", "tests/*.tar.xz")
ELF_MAGIC = b"\x7fELF"


@pytest.fixture(scope="module")
def files() -> list[Path]:
    """The regular files that git tracks."""
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    names = subprocess.check_output(["git", "-c", f"safe.directory={ROOT}", "ls-files", "-z"], cwd=ROOT, text=True)
    return [ROOT / name for name in names.split("\0") if (ROOT / name).is_file()]


def unlisted(paths: list[Path], patterns: tuple[str, ...]) -> list[str]:
    names = [str(path.relative_to(ROOT)) for path in paths]
    return [name for name in names if not any(fnmatch(name, pattern) for pattern in patterns)]


def test_only_listed_files_are_large(files: list[Path]) -> None:
    assert unlisted([path for path in files if path.stat().st_size > FILE_BYTES_MAX], LARGE_FILES) == []


def test_only_listed_scripts_are_executable(files: list[Path]) -> None:
    assert unlisted([path for path in files if path.stat().st_mode & stat.S_IXUSR], SCRIPTS) == []


def test_only_images_and_test_data_are_binary(files: list[Path]) -> None:
    assert unlisted([path for path in files if b"\0" in path.read_bytes()], BINARY_FILES) == []


def test_no_file_is_a_compiled_program(files: list[Path]) -> None:
    assert [path for path in files if path.read_bytes().startswith(ELF_MAGIC)] == []
