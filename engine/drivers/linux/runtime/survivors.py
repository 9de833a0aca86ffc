"""Finds out whether processes that SIGKILL has not ended are stuck, or only wait for a slow disk.

The last unmount of a container's overlay syncs the data root's whole file system, inside the exit of the container's
last process. That takes as long as the disk needs for all that any program has written. No time limit can tell it from
a wait for a dead network share, so the engine waits for the same disk, and then looks again.

Source: proc_pid_status(5), proc_pid_wchan(5).
"""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from engine.drivers.linux import libc
from engine.drivers.linux.host import listing, user_paths

DESCRIBED_MAX = 3
SETTLE_S = 1.0
"""The time in which a process ends once the disk is idle. A sync that takes longer shows that the disk is busy."""


class Thread(NamedTuple):
    """A thread that has not ended.

    Attributes:
        state: The kernel's letter, such as `D`.
        description: For example `cat (pid 412) waits in the kernel in request_wait_answer (state D)`.
        waits: How often it has begun to wait. It has made progress if this changes.
    """

    state: str
    description: str
    waits: int


async def describe_stuck(list_threads: Callable[[], Awaitable[list[Thread]]], data_root: str) -> str:
    """Describe the threads that are stuck; "" if all have ended, or if they make progress while the disk is busy.

    It takes as long as a sync of the data root. Threads in state D are the cause, if there are any: the first process
    of a container only waits for the others.
    """
    before = await list_threads()
    if not before:
        return ""
    began = trio.current_time()
    with suppress(OSError):  # The disk has answered.
        await user_paths.run_apart(f"sync {data_root}", partial(libc.syncfs, data_root), math.inf)
    is_disk_busy = trio.current_time() - began > SETTLE_S
    await trio.sleep(SETTLE_S)
    threads = await list_threads()
    if is_disk_busy and threads != before:
        return ""
    causes = [
        thread.description for thread in [candidate for candidate in threads if candidate.state == "D"] or threads
    ]
    more = f"; and {len(causes) - DESCRIBED_MAX} more" if len(causes) > DESCRIBED_MAX else ""
    return "; ".join(causes[:DESCRIBED_MAX]) + more


def threads_of(pids: Sequence[int]) -> list[Thread]:
    """Return the threads of these processes that have not ended. Blocking."""
    return [thread for pid in pids for thread in _threads(pid)]


def _threads(pid: int) -> Iterator[Thread]:
    with suppress(OSError):
        for task in listing.read_each(f"/proc/{pid}/task", Path):
            with suppress(OSError):
                lines = (task / "status").read_text(errors="replace").split("\n")
                status = {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
                state = status.get("State", "X")[:1]
                if state in "ZX":
                    continue
                name = "".join(character for character in status.get("Name", "") if character.isprintable())
                function = (task / "wchan").read_text()
                place = f"waits in the kernel in {function}" if function not in ("", "0") else "is in the kernel"
                waits = int(status.get("voluntary_ctxt_switches", 0))
                yield Thread(state, f"{name} (pid {pid}) {place} (state {state})", waits)
