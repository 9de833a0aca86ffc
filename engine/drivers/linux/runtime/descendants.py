"""Kills what a process has started. It looks only at the host's /proc, so nothing in a container takes part.

A cgroup for each exec would also hold daemons. But it would slow down every exec, and a container that manages its own
cgroups could move processes out of it. Source: proc_pid_stat(5), credentials(7).
"""

import signal
from contextlib import suppress

import trio

from engine.drivers.linux.host import listing
from engine.drivers.linux.supervisor import cgroups, kernel
from engine.lib.files import closing_fd

_PARENT, _SESSION, _START_TIME = 4, 6, 22
_ROUNDS_MAX = 100
"""Another process of the container could continue the stopped ones for ever."""
_SCANS = trio.CapacityLimiter(2)


async def kill(leader: int, freezer: str = "") -> None:
    """Kill a process, its descendants, and the members of the sessions that they lead.

    Each is first moved into `freezer`, a cgroup of v1, because it cannot end in one that it has frozen.
    """
    with suppress(ProcessLookupError):
        with closing_fd(kernel.pidfd_open(leader)) as pidfd:
            await trio.to_thread.run_sync(_kill, leader, pidfd, freezer, limiter=_SCANS)


def _kill(leader: int, pidfd: int, freezer: str) -> None:
    """Blocking, because /proc/PID/stat needs a lock which execve may hold while it waits for a file system.

    Raises:
        ProcessLookupError: The leader has ended.
    """
    start_time = kernel.status_fields(leader).get(_START_TIME, b"")
    # All are stopped first, because the children of a killed process get another parent.
    start_times = {leader: start_time}
    kernel.pidfd_send_signal(pidfd, signal.SIGSTOP)  # This also proves that the start time is the leader's.
    for _ in range(_ROUNDS_MAX):
        known = len(start_times)
        others = listing.read_processes(lambda pid: {} if pid in start_times else kernel.status_fields(pid))
        for pid, fields in others.items():
            if fields and (int(fields[_PARENT]) in start_times or int(fields[_SESSION]) in start_times):
                start_times[pid] = fields[_START_TIME]
                _send(pid, fields[_START_TIME], signal.SIGSTOP)
        if len(start_times) == known:
            break
    for pid, start_time in reversed(start_times.items()):
        _send(pid, start_time, signal.SIGKILL, freezer)


def _send(pid: int, start_time: bytes, number: signal.Signals, freezer: str = "") -> None:
    """Send a signal, unless the pid belongs to another process by now."""
    with suppress(ProcessLookupError):
        with closing_fd(kernel.pidfd_open(pid)) as pidfd:
            if kernel.status_fields(pid).get(_START_TIME) == start_time:
                if freezer:
                    with suppress(OSError):  # It has ended.
                        cgroups.write(f"{freezer}/cgroup.procs", b"%d" % pid)
                kernel.pidfd_send_signal(pidfd, number)
