"""The sealer does not outlive its engine: it could overwrite the segment that the next engine's sealer writes."""

import contextlib
import os
import select
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

from engine.drivers.linux.supervisor import kernel
from tests.architecture.imports import ROOT
from tests.deadlines import DEADLINE_S

ENGINE = """
import sys, trio
from engine.eventlog.archive.archiver import run_worker
trio.run(run_worker, sys.argv[1:])
"""


def child_with(parent: int, file: Path) -> int:
    """Wait until a child of the process has opened the file, and return its pid."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            for children in Path(f"/proc/{parent}/task").glob("*/children"):
                for child in children.read_text().split():
                    if any(fd.resolve() == file for fd in Path(f"/proc/{child}/fd").iterdir()):
                        return int(child)
        time.sleep(0.01)
    raise AssertionError("the sealer has not opened the log")


def test_the_archive_worker_dies_with_its_engine(tmp_path: Path) -> None:
    """The sealer is stopped while it waits for the locked log, so it cannot end by itself."""
    log = tmp_path.resolve() / "events.db"
    with contextlib.closing(sqlite3.connect(log, isolation_level=None)) as locked:
        locked.execute("BEGIN EXCLUSIVE")
        with subprocess.Popen([sys.executable, "-c", ENGINE, log, "--events=1"], cwd=ROOT) as engine:
            try:
                sealer = kernel.pidfd_open(child_with(engine.pid, log))
                kernel.pidfd_send_signal(sealer, signal.SIGSTOP)
            finally:
                engine.kill()
        has_ended = bool(select.select([sealer], [], [], DEADLINE_S)[0])
        if not has_ended:
            kernel.pidfd_send_signal(sealer, signal.SIGKILL)
        os.close(sealer)
        assert has_ended
