"""The script `run-job` of docs/guides/sandboxes.md, when something goes wrong.

Busybox stands in for docker:dind. tests/programs/test_ci_jobs.py runs the script with an engine inside.
"""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import COMMAND_S, Engine
from tests.support.guides import DOCS, read_steps
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
STAND_IN = "cd /bin; echo '#!/bin/sh' | tee docker > dockerd; echo 'exec sleep 1000' >> dockerd; chmod +x docker*"


@contextlib.contextmanager
def job(engine: Engine, checkout: Path) -> Iterator[subprocess.Popen[str]]:
    """Start the job `job-1`."""
    (script,) = (step.text for step in read_steps(DOCS / "guides/sandboxes.md") if step.file == "run-job")
    environment = {**engine.environment, "PATH": f"{Path(tool('docker')).parent}:{engine.environment['PATH']}"}
    command = ["sh", "-c", script, "run-job", "job-1", str(checkout)]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def objects(engine: Engine) -> list[str]:
    listings = (("ps", "-aq"), ("volume", "ls", "-q"), ("network", "ls", "-qf", "name=job-1"))
    return [name for listing in listings for name in engine.out(*listing).split()]


def test_a_job_without_the_warm_volume_fails_and_leaves_nothing(engine: Engine, tmp_path: Path) -> None:
    with job(engine, tmp_path) as process:
        assert process.wait(COMMAND_S) != 0
    assert objects(engine) == []


def test_a_job_survives_a_second_one_of_its_name_and_leaves_nothing_if_cancelled(
    engine: Engine, tmp_path: Path
) -> None:
    engine.cli("run", "--name=stand-in", "busybox", "sh", "-ec", STAND_IN)
    engine.cli("commit", "stand-in", "docker:dind")
    engine.cli("rm", "stand-in")
    engine.cli("volume", "create", "warm")
    (tmp_path / "ci.sh").write_text("echo started; sleep 1000")
    with job(engine, tmp_path) as first:
        assert first.stdout is not None
        assert first.stdout.readline() == "started\n"
        with job(engine, tmp_path) as second:
            assert second.wait(COMMAND_S) != 0
        assert engine.out("ps", "--format={{.Names}}") == "job-1"
        first.terminate()
        assert first.wait(COMMAND_S) != 0
    assert objects(engine) == ["warm"]

    (tmp_path / "ci.sh").write_text("exit 7")
    with job(engine, tmp_path) as retry:
        assert retry.wait(COMMAND_S) == 7
