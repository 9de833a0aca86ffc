"""The device program of a v2 cgroup."""

import os
import secrets
import subprocess
import sys

import pytest

from engine.drivers.linux.host.cgroups import discover
from tests.support.engine import ROOT

pytestmark = pytest.mark.root
AMID_SIGNALS = """
import signal, sys
from engine.drivers.linux.runtime import cgroup_plan, device_program
from engine.drivers.linux.supervisor import devices_bpf
program = device_program.compile_rules(cgroup_plan.device_rules([{"allow": False}]))
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.005, 0.005)
for _ in range(50):
    devices_bpf.attach(sys.argv[1], program)
signal.setitimer(signal.ITIMER_REAL, 0)
"""


def test_a_signal_does_not_fail_the_load() -> None:
    """The supervisor gets one whenever any process of any container ends. Linux 6.12 gives up then."""
    root = discover().unified or pytest.skip("no unified hierarchy")
    os.mkdir(group := f"{root}/devices-{secrets.token_hex(4)}")
    try:
        done = subprocess.run([sys.executable, "-c", AMID_SIGNALS, group], cwd=ROOT, capture_output=True, text=True)
    finally:
        os.rmdir(group)
    assert (done.returncode, done.stderr) == (0, "")
