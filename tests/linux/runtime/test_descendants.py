"""Killing the descendants of an exec."""

import signal
import subprocess
import threading

import pytest
import trio

from engine.drivers.linux.runtime import descendants
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.kernel import status_fields


def test_the_event_loop_does_not_read_the_status_of_a_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """On some kernels /proc/PID/stat waits as long as the process's execve waits for a file system."""
    readers = set()

    def read(pid: int) -> dict[int, bytes]:
        readers.add(threading.current_thread())
        return status_fields(pid)

    monkeypatch.setattr(kernel, "status_fields", read)
    with subprocess.Popen(["sleep", "30"]) as process:
        trio.run(descendants.kill, process.pid)
    assert process.returncode == -signal.SIGKILL
    assert threading.current_thread() not in readers
