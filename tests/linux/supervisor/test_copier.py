"""How the copier ends when its heap is full."""

import subprocess
import sys

from tests.support.engine import ROOT

COPIER_WITH_FULL_HEAP = """
import socket
from engine.drivers.linux.supervisor.copier.copier import Copier

class CopierWithFullHeap(Copier):
    def _next_timeout(self):
        raise MemoryError

control, supervisor = socket.socketpair()
CopierWithFullHeap(control).run()
"""


def test_a_copier_that_runs_out_of_memory_outside_a_handler_says_so() -> None:
    done = subprocess.run(
        [sys.executable, "-c", COPIER_WITH_FULL_HEAP], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (1, "the copier is out of memory, and is replaced\n")
