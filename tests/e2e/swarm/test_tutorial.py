"""Follows the exercise with three managers in docs/guides/swarm-practice.md."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.guides import Guide
from tests.support.processes import everybody

pytestmark = pytest.mark.root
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


@pytest.mark.slow
def test_the_page_works_as_it_is_written(folder: Path) -> None:
    with Guide("guides/swarm-practice.md", folder) as guide:
        output = guide.run(None, TMPDIR=str(folder), DOCKER_CONFIG=str(folder))
    assert "now a manager" in output
    assert output.count("joined a swarm as a manager") == 2
    assert "both logs are the same" in output
    assert "It forced a new cluster" in output
    assert list(folder.glob("tmp.*")) == []
