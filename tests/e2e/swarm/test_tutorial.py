"""Follows the tutorial docs/guides/three-managers.md step by step."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes import everybody
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/guides/three-managers.md"
NAMESPACES = ("host1", "host2", "host3", "switch")


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with a short path, because the path of a socket has at most 107 bytes. Afterwards, end all processes
    that the tutorial leaves behind: supervisors would end by themselves after a minute."""
    folder = Path(tempfile.mkdtemp(prefix="managers-"))
    yield folder
    for pid, title in everybody("cmdline"):
        if str(folder).encode() in title:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    shutil.rmtree(folder, ignore_errors=True)
    for name in NAMESPACES:
        subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


def test_the_page_works_as_it_is_written(folder: Path) -> None:
    """SWM-01, SWM-02, SWM-19."""
    script = "\n".join(re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL))
    path = f"{Path(sys.executable).parent}:{Path(tool('docker')).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "TMPDIR": str(folder), "DOCKER_CONFIG": str(folder), "PATH": path}
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert "now a manager" in done.stdout
    assert done.stdout.count("joined a swarm as a manager") == 2
    assert "both logs are the same" in done.stdout
    assert "It went on alone" in done.stdout
    assert list(folder.glob("tmp.*")) == []
