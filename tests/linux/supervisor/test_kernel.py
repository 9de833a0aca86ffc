"""The system calls that the engine makes by their numbers."""

import fcntl
import json
import os
import signal
import subprocess
from importlib import resources
from pathlib import Path

import pytest

from engine.drivers.linux.supervisor import kernel


def test_system_call_numbers_match_the_kernels() -> None:
    tables = json.loads((resources.files("engine.drivers.linux.seccomp") / "data/syscalls.json").read_text())
    for name, numbers in kernel.NUMBERS_BY_MACHINE.items():
        assert numbers == tuple(tables[f"SCMP_ARCH_{machine.upper()}"][name] for machine in kernel.MACHINES)


def test_a_file_in_memory_is_not_inherited_and_can_be_sealed() -> None:
    with open(kernel.memfd_create("test", kernel.MFD_ALLOW_SEALING), "wb", buffering=0) as file:
        assert not os.get_inheritable(file.fileno())
        fcntl.fcntl(file, kernel.F_ADD_SEALS, kernel.F_SEAL_WRITE)
        with pytest.raises(PermissionError):
            file.write(b"late")


def test_a_process_is_signalled_through_its_pidfd_until_it_has_been_reaped() -> None:
    with subprocess.Popen(["sleep", "60"]) as process, open(kernel.pidfd_open(process.pid), "rb") as pidfd:
        kernel.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)
        assert process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            kernel.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)


def test_a_range_beyond_4_gib_is_copied_to_the_same_offset_and_read_from_the_cache(tmp_path: Path) -> None:
    offset = 5 << 30
    with open(tmp_path / "source", "w+b") as source, open(tmp_path / "target", "w+b") as target:
        os.pwrite(source.fileno(), b"abcdef", offset)
        assert kernel.copy_file_range(source.fileno(), target.fileno(), offset + 1, 3) == 3
        assert (source.tell(), target.tell()) == (0, 0)
        assert os.pread(target.fileno(), 10, offset) == b"\0bcd"
        assert kernel.pread_cached(source.fileno(), 10, offset + 2) == b"cdef"
