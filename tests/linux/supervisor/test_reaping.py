"""Child processes that end at the same time: an error with one does not affect the others."""

import os
import socket
from pathlib import Path

import pytest

from engine.drivers.linux.runtime.copier_policy import copier_sandbox
from engine.drivers.linux.supervisor.server.server import Supervisor


def test_an_error_in_reaping_one_child_does_not_hide_the_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One signal may stand for several children, so there is no further signal for those after the failed one."""
    readable, writable = os.pipe()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        supervisor = Supervisor(listener, str(tmp_path), str(tmp_path), copier_sandbox(), "")
        ended, reported = ["bad", "good", "another"], []

        def reap() -> None:
            while ended:
                if (child := ended.pop(0)) == "bad":
                    raise ValueError(child)
                reported.append(child)

        monkeypatch.setattr(supervisor._table, "reap", reap)
        supervisor._loop.watch(readable, lambda events: supervisor._on_child(readable))
        os.write(writable, b"\0")
        supervisor._loop.run_once(0)
        assert reported == ["good", "another"]
    os.close(readable)
    os.close(writable)
