"""A process that crashes in C code leaves its Python stack in a log."""

import contextlib
import os
import signal

import pytest

from tests.support.engine import Engine
from tests.support.processes import content, descendants

TRACE = "Fatal Python error: Segmentation fault"


@pytest.mark.root
@pytest.mark.slow
def test_each_long_lived_process_logs_a_segmentation_fault() -> None:
    with contextlib.closing(Engine()) as engine:
        engine.start()
        engine.load_busybox()
        engine.cli("network", "create", "named")
        engine.cli("run", "-d", "--name=web", "--network=named", "busybox", "sleep", "999")
        engine.cli("exec", "web", "nslookup", "-type=a", "web")
        assert engine.process is not None
        helpers = {content(pid, "comm").strip(): pid for pid in reversed(descendants(engine.process.pid))}
        supervisor, copier = engine.supervisor_and_copier()
        supervisor_log = engine.exec_root / "supervisor.log"
        for pid, log in (
            (helpers[b"ishmael-dns"], engine.exec_root / "resolver.log"),
            (helpers[b"ishmael-sandbox"], engine.log),
            (copier, supervisor_log),
            (supervisor, supervisor_log),
            (engine.process.pid, engine.log),
        ):
            traces = log.read_text().count(TRACE)
            os.kill(pid, signal.SIGSEGV)
            engine.wait_for(lambda log=log, traces=traces: log.read_text().count(TRACE) > traces)
        engine.process.wait(60)
        supervisor_log.write_text("")  # The check for leaks would report the crashes.
