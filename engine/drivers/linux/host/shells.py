"""Passes a signal on to the programs of a shell that would not do so itself, as in `sh -c "redis-server; echo"`."""

import os
from collections.abc import Sequence
from contextlib import suppress

from engine.drivers.linux.supervisor import kernel
from engine.lib.files import closing_fd

_SHELLS = ("sh", "ash", "bash", "busybox", "dash")
_PROCESSES_MAX = 4096


def signal_programs(first_pid: int, pids: Sequence[int], signal: int) -> None:
    """Signal the children of a shell without a handler for the signal. For a child that is one too, its children."""
    if not _is_shell_without_handler(first_pid, signal):
        return
    parents = {pid: _status_field(pid, "PPid") for pid in pids[:_PROCESSES_MAX]}
    shells = [first_pid]
    while shells:
        shell = str(shells.pop())
        for pid in [pid for pid, parent in parents.items() if parent == shell]:
            del parents[pid]
            if _is_shell_without_handler(pid, signal) and str(pid) in parents.values():
                shells.append(pid)
                continue
            with suppress(OSError), closing_fd(kernel.pidfd_open(pid)) as pidfd:
                if _status_field(pid, "PPid") == shell:  # Otherwise another process has got its pid.
                    kernel.pidfd_send_signal(pidfd, signal)


def _is_shell_without_handler(pid: int, signal: int) -> bool:
    try:
        program = os.path.basename(os.readlink(f"/proc/{pid}/exe"))
    except OSError:
        return False
    return program in _SHELLS and not int(_status_field(pid, "SigCgt") or "0", 16) >> (signal - 1) & 1


def _status_field(pid: int, name: str) -> str:
    """Return a field of /proc/PID/status, or "" if the process has ended."""
    with suppress(OSError), open(f"/proc/{pid}/status", errors="replace") as lines:
        return next((line.split()[1] for line in lines if line.startswith(f"{name}:")), "")
    return ""
