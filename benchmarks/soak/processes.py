"""The processes of a soak test, and the CPU time that they have used together."""

import contextlib
import ctypes
import os
import re
import time
from collections.abc import Collection
from pathlib import Path

from tests.support.processes import content

PR_SET_CHILD_SUBREAPER = 36
CONTAINER_CGROUP = re.compile(rb"/docker[/-][0-9a-f]{64}")
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
HELPER_AGE_S_MIN = 5.0
FORK_SERVER_NAME = b"ishmael-sandbox"
"""The name of the sandbox's fork server, and of its spare children until they get a task."""


def adopt_orphans() -> None:
    """Become the parent of the helpers that detach from the engine, so that all processes are below this one."""
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError("cannot become a subreaper")


def reap_orphans(own_children: Collection[int]) -> None:
    """Reap the adopted processes that have ended."""
    for pid in set(children(os.getpid())).difference(own_children):
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def children(pid: int) -> list[int]:
    pids: list[int] = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                pids += map(int, (thread / "children").read_text().split())
    return pids


def family() -> list[int]:
    """Return this process and all below it: engine, helpers, containers, registry and clients."""
    pids = [os.getpid()]
    for pid in pids:
        pids += children(pid)
    return pids


def family_cpu_seconds() -> float:
    """Return the CPU time of the family, including its processes that have ended."""
    ticks = 0
    for pid in family():
        with contextlib.suppress(OSError):
            ticks += sum(map(int, content(pid, "stat").rpartition(b")")[2].split()[11:15]))
    return ticks / TICKS_PER_SECOND


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of one process, to the nanosecond."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def helpers(engine_pid: int) -> dict[int, bytes]:
    """Return the command lines of the engine's helper processes, by pid. No client may be running."""
    titles = {}
    for pid in set(family()) - {os.getpid(), engine_pid}:
        with contextlib.suppress(OSError):
            title = content(pid, "cmdline")
            if title and b"docker-registry" not in title and not _is_in_container(pid):
                titles[pid] = title
    return titles


def lasting_helpers(engine_pid: int) -> list[int]:
    """Return the pids of the helpers, without young processes that have a single task.

    One that stays is returned by a later call. The fork server's spare children count at any age, because every task
    replaces one of them.
    """
    return [pid for pid in helpers(engine_pid) if name(pid) == FORK_SERVER_NAME or age_seconds(pid) >= HELPER_AGE_S_MIN]


def name(pid: int) -> bytes:
    """Return the name of a process, as in /proc/PID/comm; empty if it has ended."""
    with contextlib.suppress(OSError):
        return content(pid, "comm").strip()
    return b""


def _is_in_container(pid: int) -> bool:
    """Whether a process is in a container's cgroup, other than one in which this test itself runs."""
    own, other = (set(CONTAINER_CGROUP.findall(content(process_id, "cgroup"))) for process_id in (os.getpid(), pid))
    return bool(other - own)


def age_seconds(pid: int) -> float:
    """Return the time since a process was created; 0 if it has ended."""
    with contextlib.suppress(OSError):
        created = int(content(pid, "stat").rpartition(b")")[2].split()[19]) / TICKS_PER_SECOND
        return time.clock_gettime(time.CLOCK_BOOTTIME) - created
    return 0


def status(pid: int, *fields: str) -> int:
    """Return the sum of some fields of /proc/PID/status; 0 if the process has ended."""
    with contextlib.suppress(OSError):
        rows = (line.partition(":") for line in content(pid, "status").decode(errors="replace").splitlines())
        return sum(int(value.split()[0]) for field, _, value in rows if field in fields)
    return 0


def descriptors(pid: int) -> int:
    with contextlib.suppress(OSError):
        return len(os.listdir(f"/proc/{pid}/fd"))
    return 0
