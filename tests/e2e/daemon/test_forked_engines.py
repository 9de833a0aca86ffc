"""The engines that other tests fork behave like new programs, and the checks for leaks find them."""

import importlib
import signal
from pathlib import Path

import pytest

from tests.support.engine import running_engine
from tests.support.servers.fork_server import ForkedProcess

pytestmark = pytest.mark.root


def test_the_preparation_of_forks_works() -> None:
    """The fork server ignores its errors, which would only make the suite slower."""
    importlib.import_module("tests.support.servers.warm_engine")


@pytest.mark.parametrize("is_fork", [True, pytest.param(False, marks=[pytest.mark.real_processes, pytest.mark.slow])])
def test_an_engine_has_its_environment_namespaces_title_and_exit_status(
    is_fork: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with running_engine() as engine:
        assert engine.stop() == 0
        monkeypatch.setenv("NO_PROXY", "changed.example")
        engine.hostname = "pequod"
        engine.covers["/mnt"] = tmp_path
        engine.start()
        assert engine.process is not None
        assert isinstance(engine.process, ForkedProcess) == is_fork
        process = Path(f"/proc/{engine.process.pid}")
        info = engine.json("/info")
        assert (info["Name"], info["NoProxy"]) == ("pequod", "changed.example")
        assert (process / "root/mnt").samefile(tmp_path)
        assert (process / "ns/net").samefile(f"/run/netns/{engine.name}")
        assert any(leak.startswith(f"process {engine.process.pid}:") for leak in engine.leaks())
        assert "intact" in engine.replay("verify").stdout
        refused = engine.replay("no-such-command")
        assert (refused.returncode, "invalid choice" in refused.stderr) == (2, True)
        engine.process.kill()
        assert engine.process.wait() == -signal.SIGKILL
