"""A missing requirement of the host is reported in one line, with a solution."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from engine.drivers.linux.diagnostics.requirements import advice, missing_kernel, missing_right
from tests.support.checkout import python_as_nobody

EVERYTHING = (1 << 41) - 1


def test_rights_and_kernels_that_are_missing_are_named() -> None:
    assert missing_right(0, EVERYTHING) == missing_kernel("6.1.0-13-amd64") == missing_kernel("odd") == ""
    assert "root privileges" in missing_right(1000, 0)
    assert "CAP_SYS_ADMIN: in a container, run it with --privileged" in missing_right(0, EVERYTHING & ~(1 << 21))
    assert "needs Linux 5.15 or later, and this is 4.19.0-25" in missing_kernel("4.19.0-25")


def test_apparmor_without_its_parser_gives_a_warning(tmp_path: Path) -> None:
    """Containers would run unconfined without any notice."""
    (tmp_path / "sys/module/apparmor/parameters").mkdir(parents=True)
    (tmp_path / "sys/kernel/security/apparmor").mkdir(parents=True)
    enabled = tmp_path / "sys/module/apparmor/parameters/enabled"
    enabled.write_text("Y\n")
    assert [line.partition(": ")[2] for line in advice(tmp_path)] == ["install the package apparmor"]
    enabled.write_text("N\n")
    assert advice(tmp_path) == []


def start(tmp_path: Path, prefix: tuple[str, ...], python: Sequence[str] = (sys.executable,)) -> tuple[int, list[str]]:
    """Return exit status and output lines of an engine that cannot start."""
    flags = ["-H", f"unix://{tmp_path}/sock", "--pidfile", f"{tmp_path}/pid"]
    roots = ["--data-root", f"{tmp_path}/data", "--exec-root", f"{tmp_path}/exec"]
    command = [*prefix, *python, "-m", "engine", *flags, *roots]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stderr.splitlines()


@pytest.mark.root
def test_missing_libnftables_is_reported_with_its_package(tmp_path: Path) -> None:
    """Earlier versions printed a long traceback."""
    library = next(Path("/usr/lib").glob("*/libnftables.so.1"), None)
    if library is None:
        pytest.skip("libnftables is somewhere else")
    hidden = f'mount --bind /dev/null {os.path.realpath(library)} && exec "$@"'
    status, lines = start(tmp_path, ("unshare", "-m", "-n", "sh", "-c", hidden, "sh"))
    assert (status, len(lines)) == (1, 1), lines
    assert "libnftables is not installed: install the package libnftables1" in lines[0]
    assert not (tmp_path / "data").exists()


@pytest.mark.root
def test_an_engine_names_the_rights_that_it_lacks(tmp_path: Path) -> None:
    status, lines = start(tmp_path, ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-all"))
    assert (status, len(lines)) == (1, 1), lines
    assert "CAP_SYS_ADMIN" in lines[0]
    status, lines = start(tmp_path, (), python_as_nobody())
    assert (status, len(lines)) == (1, 1), lines
    assert "root privileges" in lines[0]
