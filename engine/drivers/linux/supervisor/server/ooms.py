"""Watches for containers that run out of memory.

Uses an eventfd per container on cgroup v1, which has no other way, and one inotify instance for all on v2. Counts
belong to the current run. They are the number of killed processes; with `--oom-kill-disable`, the times that a
container was short of memory.
"""

import os
import struct

from .. import cgroups, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from .tracked_process import Process

EVENT = struct.Struct("iIII")
READ_BYTES = 4096
CONTROL = "memory.oom_control"
POLL_MIN_S, POLL_MAX_S = 0.001, 10.0


class OomWatcher:
    """Counts the OOM kills of containers, and calls `on_oom` with a process and its count whenever that has grown."""

    def __init__(self, loop: Loop, on_oom: Callable[[Process, int], None]) -> None:
        self._loop = loop
        self._on_oom = on_oom
        self._counts: dict[int, int] = {}
        self._eventfds: dict[int, int] = {}
        self._watches: dict[int, Process] = {}
        self._inotify = -1

    def count(self, process: Process) -> int:
        return self._counts.get(process.pid, 0)

    def watch(self, process: Process) -> None:
        """Watch a container, and report what happened before.

        Execs are ignored, and so is a cgroup that cannot be watched (a kernel without the controller).
        """
        path = process.group["oom"]
        if process.exec_id or not path:
            return
        try:
            if path.endswith("/" + CONTROL):
                self._watch_control(process, path)
            else:
                self._watch_events(process, path)
        except OSError:
            return
        self._check(process)

    def final_check(self, process: Process) -> None:
        """Report a kill of v1 before the exit that it caused."""
        if process.pid in self._eventfds:
            self._check(process)

    def forget(self, process: Process) -> None:
        """Stop counting for a process.

        The process has ended; its exit has the final count.
        """
        self._loop.cancel((self, process))
        fd = self._eventfds.pop(process.pid, -1)
        if fd >= 0:
            self._loop.unwatch(fd)
            os.close(fd)
        for watch in [watch for watch, watched in self._watches.items() if watched is process]:
            del self._watches[watch]
            kernel.inotify_remove(self._inotify, watch)
        self._counts.pop(process.pid, None)

    def _watch_control(self, process: Process, path: str) -> None:
        fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        try:
            control = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                cgroups.write(os.path.dirname(path) + "/cgroup.event_control", b"%d %d" % (fd, control))
            finally:
                os.close(control)
        except OSError:
            os.close(fd)
            raise
        self._eventfds[process.pid] = fd
        self._loop.watch(fd, lambda events: self._on_control(process, fd))

    def _on_control(self, process: Process, fd: int) -> None:
        """Handle an event of v1.

        The kernel sends it before it has counted the kill, and may send several for one kill.
        """
        shortages = os.eventfd_read(fd)
        if cgroups.is_oom_kill_disabled(process.group["oom"]):
            self._update_count(process, self.count(process) + shortages)
        else:
            self._poll(process, POLL_MIN_S)

    def _poll(self, process: Process, pause_s: float) -> None:
        self._check(process)
        if pause_s < POLL_MAX_S:
            self._loop.call_later(pause_s, (self, process), lambda: self._poll(process, 2 * pause_s))

    def _watch_events(self, process: Process, path: str) -> None:
        if self._inotify < 0:
            self._inotify = kernel.inotify()
            self._loop.watch(self._inotify, lambda events: self._on_events())
        self._watches[kernel.inotify_add(self._inotify, os.fsencode(path), kernel.IN_MODIFY)] = process

    def _on_events(self) -> None:
        data = os.read(self._inotify, READ_BYTES)
        changed = {watch for watch, _, _, _ in EVENT.iter_unpack(data)}  # events of single files have no names
        for watch in changed & self._watches.keys():
            self._check(self._watches[watch])

    def _check(self, process: Process) -> None:
        self._update_count(process, cgroups.oom_kills(process.group["oom"]))

    def _update_count(self, process: Process, count: int) -> None:
        if count > self.count(process):
            self._counts[process.pid] = count
            self._on_oom(process, count)
