"""The supervisor's own table of system calls."""

from __future__ import annotations

import json
from importlib import resources

from engine.drivers.linux.supervisor import kernel


def test_system_call_numbers_match_the_kernels() -> None:
    tables = json.loads((resources.files("engine.drivers.linux.seccomp") / "data/syscalls.json").read_text())
    for name, numbers in kernel.NUMBERS_BY_MACHINE.items():
        assert numbers == tuple(tables[f"SCMP_ARCH_{machine.upper()}"][name] for machine in kernel.MACHINES)
