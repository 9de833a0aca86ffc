"""`make demo`, the first thing that a new user runs."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.demo import COMPOSE_FILE
from tests.support.engine import ROOT

pytestmark = pytest.mark.root
MEMORY_CONTROLLER = Path("/sys/fs/cgroup/memory")


@pytest.mark.slow
def test_the_demo_tells_its_story_and_cleans_up(tmp_path_factory: pytest.TempPathFactory) -> None:
    scratch = tmp_path_factory.mktemp("demo")
    environment = os.environ | {"TMPDIR": str(scratch)}
    command = [sys.executable, "scripts/demo.py"]
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as demo:
        output, _ = demo.communicate()

    assert demo.returncode == 0, output
    assert "report ran out of memory" in output
    assert "the old version works again" in output
    assert "Restored what root removed" in output
    assert output.count("/orders\n  order 1: a harpoon\n") == 4
    assert "make install" in output
    assert str(scratch) not in output
    assert list(scratch.iterdir()) == []
    assert not Path(f"/run/netns/ishmael-demo-{demo.pid}").exists()


@pytest.mark.slow
@pytest.mark.skipif(not MEMORY_CONTROLLER.is_mount(), reason="needs cgroup v1")
def test_the_demo_explains_a_failure_on_a_host_without_memory_limits() -> None:
    chapter = "from scripts import demo\nwith demo.temporary_host() as host: demo.explain_a_failure(host)"
    script = f'umount {MEMORY_CONTROLLER} && exec "$0" -c "$1"'
    command = ["unshare", "--mount", "sh", "-c", script, sys.executable, chapter]
    output = subprocess.check_output(command, cwd=ROOT, text=True)

    assert "This host cannot limit memory" in output
    assert "report failed" in output
    assert "No such file or directory" in output.partition("docker why report")[2]


@pytest.mark.slow
def test_the_demo_cleans_up_when_its_terminal_is_closed(tmp_path_factory: pytest.TempPathFactory) -> None:
    scratch = tmp_path_factory.mktemp("demo")
    environment = os.environ | {"TMPDIR": str(scratch)}
    command = [sys.executable, "scripts/demo.py"]
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, process_group=0) as demo:
        assert any(line.startswith(b"1. A container fails") for line in demo.stdout)
        os.killpg(demo.pid, signal.SIGHUP)
        demo.wait()

    assert demo.returncode == 128 + signal.SIGHUP
    assert list(scratch.iterdir()) == []
    assert not Path(f"/run/netns/ishmael-demo-{demo.pid}").exists()


def test_the_demo_and_the_first_steps_have_the_same_project() -> None:
    assert COMPOSE_FILE in (ROOT / "docs/getting-started/first-steps.md").read_text()
