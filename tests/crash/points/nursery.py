"""Forks engines with points from one process that has imported everything.

Starting Python with all imports of the engine takes most of the time of a test; a fork takes a twentieth of it. The
program (`python -m tests.crash.points.nursery`) reads a line of JSON for each engine, forks it, and replies with its
pid. The engine's files, its processes and its death are the same as usual.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO


class Forked:
    """An engine that another process forked, with the part of Popen's interface that tests use.

    Its exit code is not known, and is reported as 0.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        try:
            self._fd = os.pidfd_open(pid)
        except ProcessLookupError:
            self._fd = -1

    def poll(self) -> int | None:
        if self._fd >= 0 and select.select([self._fd], [], [], 0)[0]:
            os.close(self._fd)
            self._fd = -1
        return None if self._fd >= 0 else 0

    def wait(self, timeout_s: float = 60.0) -> int:
        deadline = time.monotonic() + timeout_s
        while self.poll() is None:
            if not select.select([self._fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise subprocess.TimeoutExpired(f"engine {self.pid}", timeout_s)
        return 0

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._fd, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Nursery:
    """The test's end of the connection."""

    def __init__(self, namespace: str, environment: Mapping[str, str]) -> None:
        command = ["nsenter", f"--net=/run/netns/{namespace}", sys.executable, "-m", __name__]
        self._process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def fork(self, arguments: Sequence[str], log: Path) -> Forked:
        """Start an engine with these arguments, which writes to `log`."""
        requests, replies = self._process.stdin, self._process.stdout
        assert requests is not None
        assert replies is not None
        requests.write(json.dumps([list(arguments), str(log)]) + "\n")
        requests.flush()
        return Forked(int(replies.readline()))

    def close(self) -> None:
        self._process.communicate(timeout=30)


def serve(all_asked: IO[str]) -> None:
    """Serve until the input ends. The kernel reaps exited engines."""
    from engine.cli.main import main  # here, because the test's end does not need it
    from tests.crash.points.control import VARIABLE, Control
    from tests.crash.points.engine import with_points

    importlib.import_module("engine.builder.facade")
    with_points(Control(os.environ[VARIABLE]))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for request_line in all_asked:
        arguments, log = json.loads(request_line)
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _write_to(log)
            os._exit(main(arguments))
        print(pid, flush=True)


def _write_to(log: str) -> None:
    nothing, file = os.open(os.devnull, os.O_RDONLY), os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    for fd, at in ((nothing, 0), (file, 1), (file, 2)):
        os.dup2(fd, at)
    os.close(nothing)
    os.close(file)


if __name__ == "__main__":
    serve(sys.stdin)
