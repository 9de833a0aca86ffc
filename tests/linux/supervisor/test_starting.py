"""The start of a supervisor, and processes that die during it."""

import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from engine.drivers.linux.runtime.copier_policy import copier_sandbox
from engine.drivers.linux.supervisor import __main__ as program
from engine.drivers.linux.supervisor.protocol import wire
from tests.deadlines import DEADLINE_S

pytestmark = pytest.mark.root


def wait_for(path: Path) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not path.exists():
        assert time.monotonic() < deadline
        time.sleep(0.0005)


def test_a_supervisor_survives_its_parent(tmp_path: Path) -> None:
    """Otherwise the next engine would find its lock, but no supervisor."""
    command = [sys.executable, "-S", "-E", "-I", str(program.__file__), str(tmp_path / "exec"), str(tmp_path / "data")]
    (tmp_path / "sandbox").write_bytes(wire.encode(copier_sandbox()))
    with (tmp_path / "sandbox").open("rb") as sandbox, subprocess.Popen(command, stdin=sandbox) as starter:
        wait_for(tmp_path / "exec" / "supervisor.lock")
        starter.send_signal(signal.SIGKILL)
    wait_for(tmp_path / "exec" / "supervisor.sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as engine:
        engine.settimeout(DEADLINE_S)
        deadline = time.monotonic() + DEADLINE_S
        while engine.connect_ex(str(tmp_path / "exec" / "supervisor.sock")):
            assert time.monotonic() < deadline, (tmp_path / "exec" / "supervisor.log").read_text()
            time.sleep(0.01)
        for verb in ("hello", "shutdown"):
            wire.send(engine, (1, verb, {}))
            answer = wire.receive(engine)
            assert answer is not None, (tmp_path / "exec" / "supervisor.log").read_text()
            assert answer[0][1], answer
    assert (tmp_path / "exec" / "supervisor.log").read_text() == ""
