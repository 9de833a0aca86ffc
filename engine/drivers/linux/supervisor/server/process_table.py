"""The table of running processes, from the fork until their exits are forgotten.

Owns: the reports of a child until it executes its program, the handling of its exit or failure, and other children that
must be reaped (helpers: placeholders, other runtimes, builders, pre-forked children). native_runs.py forks processes,
and copier_link.py copies their streams.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
import time

from .. import cgroups
from ..loop import HANGUP
from .ooms import Ooms

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.messages import ErrorReply, OomRecord
    from ..protocol.plans import ExitRecord
    from .container_cgroups import Groups
    from .copier_link import CopierLink
    from .engine_connections import EngineConnections
    from .external_runtime import Bundle
    from .journal import Journal
    from .tracked_process import Process

STOPPED_LOOK_S, STOPPED_LOOKS = 0.5, 6
"""Other processes in a container can stop a process before it executes its program. It is continued this many times,
then killed."""
DECLINED_LINES_MAX = 64
KILLED_IN_SETUP = "the process was killed before its program began"


class ProcessTable:
    """clean: removes what a foreign runtime stored for a container that has ended."""

    def __init__(
        self,
        loop: Loop,
        engines: EngineConnections,
        groups: Groups,
        journal: Journal,
        copier: CopierLink,
        clean: Callable[[Bundle], None],
    ) -> None:
        self._loop, self._engines, self._groups, self._journal = loop, engines, groups, journal
        self._copier, self._clean = copier, clean
        self._ooms = Ooms(loop, self._tell_oom)
        self._by_key: dict[tuple[str, str], Process] = {}
        self._starting: set[Process] = set()
        self._declined: set[str] = set()
        self._strays: dict[int, int] = {}
        self.by_pid: dict[int, Process] = {}
        self.exits: dict[tuple[str, str, int], ExitRecord] = {}
        """By container, exec and run, until they are forgotten."""
        self.on_container_end: Callable[[str], None] = lambda container: None
        self.helpers: dict[int, Callable[[int], None]] = {}
        """Functions by pid, called with the exit status of a reaped child that is not a process of a container."""

    def find(self, container_id: str, exec_id: str = "") -> Process | None:
        return self._by_key.get((container_id, exec_id))

    def require_first_processes(self, containers: dict[int, str]) -> None:
        """Check that each pid still belongs to its container. That stays true until this process reaps it.

        Raises:
            ProcessLookupError: One does not.
        """
        for pid, container_id in containers.items():
            process = self.find(container_id)
            if process is None or process.pid != pid:
                raise ProcessLookupError(3, f"container {container_id} is not running")

    def is_traced(self, pids: str) -> bool:
        """Whether any process in this container's pid namespace may trace others."""
        return any(process.traces and process.pids_of == pids for process in self._by_key.values())

    @property
    def starting(self) -> int:
        """The number of containers whose first process has not executed its program yet."""
        return sum(not process.exec_id for process in self._starting)

    def ooms(self, process: Process) -> int:
        return self._ooms.count(process)

    # ---- starts

    def hear(self, process: Process) -> None:
        """Wait until a child execs. The child exists already, or its helper will fork it."""
        assert process.report is not None
        self.helpers.update((pid, lambda status: None) for pid in process.helpers)
        if process.pid:
            self.by_pid[process.pid] = process
        self.enter(process)
        self._keep_going(process, STOPPED_LOOKS)
        self._loop.watch(process.report.sock.fileno(), lambda events: self._on_report(process), HANGUP)

    def _learn_pid(self, process: Process) -> None:
        """Find out whether the helper of a process has forked it."""
        if not process.pid and process.report is not None and (pid := process.report.pid()):
            process.pid = pid
            self.by_pid[pid] = process

    def enter(self, process: Process) -> None:
        """Add a process to the table, possibly without a pid."""
        self._by_key[process.key] = process
        self._starting.add(process)

    def adopt(self, process: Process) -> None:
        """Take over a process that a foreign runtime has started. It may have ended already."""
        self.by_pid[process.pid] = process
        self._on_start(process)
        if process.pid in self._strays:
            self._on_exit(process, self._strays.pop(process.pid))

    def _on_report(self, process: Process, *, reaped: bool = False) -> None:
        """The child has executed its program, or it has ended. reaped: its pid is free already."""
        self._learn_pid(process)
        report, process.report = process.report, None
        assert report is not None
        note = report.note()
        if process.shape["tty"]:
            process.master = report.terminal()
        self._loop.unwatch(report.sock.fileno())
        self._loop.forget(process)
        report.close()
        if note.kind == "ready":
            self._on_start(process)
        elif note.kind == "error":
            self.fail(process, note.words, note.exit_code, note.number, reaped=reaped)
        elif note.kind == "withdrawn" and not process.helpers:  # in a shared PID namespace a tracer could forge it
            self._undo(process, reaped=reaped)
            self._reply_error(
                process, {"message": "the start was withdrawn", "errno": errno.ECANCELED, "exit_code": 128}
            )
        elif note.kind == "declined" and process.second_way is not None:
            step = f"system call {note.words[:8]!r}, errno {note.number}"
            self._log_once(f"a list of steps ended ({step}), so the interpreter starts such processes, more slowly")
            self._fork_again(process, process.second_way, reaped=reaped)
        else:  # an OOM kill, for example: the limit was too low even for the setup
            self.fail(process, KILLED_IN_SETUP, 128, 0, reaped=reaped)

    def _log_once(self, line: str) -> None:
        if line not in self._declined and len(self._declined) < DECLINED_LINES_MAX:
            self._declined.add(line)
            print(line, file=sys.stderr, flush=True)

    def _fork_again(self, process: Process, second_way: Callable[[], None], *, reaped: bool) -> None:
        """Fork a process in the second way, when the children of the first are gone, and their overlay with them."""
        left = {pid for pid in process.helpers if pid in self.helpers}
        left |= {process.pid} if process.pid and not reaped else set()
        self._remove(process)
        self._copier.close_pipes(process.take_pipes())
        process.pid, process.helpers, process.second_way = 0, (), None
        self.enter(process)

        def go_on(status: int = 0) -> None:
            if not left.isdisjoint(self.helpers):
                return
            try:
                second_way()
            except OSError as error:
                self.fail(process, error.strerror or str(error), 0, error.errno or 0, reaped=True)
            except Exception as error:  # a request waits for the outcome
                self.fail(process, f"{type(error).__name__}: {error}", 128, 0, reaped=True)
            else:
                self.hear(process)

        for pid in left:
            self._end(pid)
            self.helpers[pid] = go_on
        go_on()

    def _keep_going(self, process: Process, looks: int) -> None:
        """Other processes in the pid namespace can see the child, and may send SIGSTOP before it executes its program.
        The request would then never get a reply."""

        def look() -> None:
            self._learn_pid(process)
            stopped = bool(process.pid) and _is_stopped(process.pid)
            if stopped:
                os.kill(process.pid, signal.SIGCONT if looks else signal.SIGKILL)
            if looks or not stopped:
                self._keep_going(process, looks - stopped)

        self._loop.after(STOPPED_LOOK_S, process, look)

    def _on_start(self, process: Process) -> None:
        process.started, process.begun_ns = True, time.monotonic_ns()
        self._starting.discard(process)
        process.settle()
        self._copier.open(process)
        if not process.exec_id and not process.group["trees"]:
            self._groups.claim_process(process.id, process.pid)
        while process.callers:
            self._engines.reply(process.callers.pop(), process.pid)
        self._ooms.watch(process)

    def fail(self, process: Process, message: str, exit_code: int, number: int, *, reaped: bool) -> None:
        """The child failed before it executed its program: clean up, then reply."""
        self._undo(process, reaped=reaped)
        self._copier.abort(*process.run_key)
        self._reply_error(process, {"message": message, "errno": number, "exit_code": exit_code})

    def _undo(self, process: Process, *, reaped: bool) -> None:
        self._end_helpers(process)
        if not reaped and process.pid:
            self._end(process.pid)
        self._remove(process)
        self._copier.close_pipes(process.take_pipes())
        process.close()
        if process.bundle is not None and not process.exec_id:
            self._clean(process.bundle)
        if not process.exec_id:
            self._groups.discard(process.id)

    def _end_helpers(self, process: Process) -> None:
        """End the helpers before the first process, which ends only when its pid namespace has no other process."""
        for pid in process.helpers:
            if pid in self.helpers:
                self._end(pid)

    def _end(self, pid: int) -> None:
        """Kill a child that is reaped later. It cannot exit while its cgroup is frozen, so do not wait for it here."""
        os.kill(pid, signal.SIGKILL)
        self.helpers[pid] = lambda status: None

    def _reply_error(self, process: Process, error: ErrorReply) -> None:
        while process.callers:
            self._engines.reply_error(process.callers.pop(), error)

    def _remove(self, process: Process) -> None:
        self.by_pid.pop(process.pid, None)
        self._starting.discard(process)
        if self._by_key.get(process.key) is process:
            del self._by_key[process.key]

    # ---- exits

    def reap(self) -> None:
        """Reap all children that have ended."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if pid == self._copier.pid:
                self._copier.replace()
                continue
            helper = self.helpers.pop(pid, None)
            if helper is None and pid not in self.by_pid:
                for starting in self._starting:
                    self._learn_pid(starting)
            process = self.by_pid.get(pid)
            if helper is not None:
                helper(status)
            elif process is not None:
                self._on_exit(process, status)
            else:
                # A process that the subreaper inherited, or a container's process that ended before its runtime did.
                self._strays[pid] = status
            if not any(starting.bundle for starting in self._starting):
                self._strays.clear()

    def kill(self) -> None:
        """Kill all processes of containers, and wait for all children."""
        for process in self._starting:
            self._end_helpers(process)
            self._learn_pid(process)
        for pid in self.by_pid:
            os.kill(pid, signal.SIGKILL)
        waiting = {*self.by_pid, *self.helpers}
        while waiting:
            # In any order: the first process of a pid namespace ends only after all others in it were reaped.
            waiting.discard(os.waitpid(-1, 0)[0])

    def _on_exit(self, process: Process, status: int) -> None:
        now = time.time_ns()
        if not process.started:
            self._end_helpers(process)
            self._on_report(process, reaped=True)
            if not process.started:
                return
        self._remove(process)
        self._ooms.last_look(process)
        self._ooms.forget(process)
        if not process.exec_id:
            self.on_container_end(process.id)
        if process.kills_group and not process.exec_id:
            cgroups.kill(process.group)  # without its own pid namespace, nothing else ends the other processes
        exit_: ExitRecord = {
            "container_id": process.id,
            "run": process.run,
            "exec_id": process.exec_id,
            "exit_code": os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status),
            "oom_killed": not process.exec_id and cgroups.oom_kills(process.group["oom"]) > 0,
            "finished_at_ns": now,
            "ran_for_ns": time.monotonic_ns() - process.begun_ns,
            "signal": os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0,
        }
        self.exits[process.id, process.exec_id, process.run] = exit_
        durable = not self._engines
        # Sent before the write to disk, because a client waits for it, and a disk error cannot prevent it
        self._engines.broadcast(("exit", exit_))
        self._journal.record(exit_, durable=durable)
        self._copier.exited(process)
        if process.bundle is not None and not process.exec_id:
            self._clean(process.bundle)

    def _tell_oom(self, process: Process, count: int) -> None:
        oom: OomRecord = {"container_id": process.id, "run": process.run, "count": count}
        self._engines.broadcast(("oom", oom))


def _is_stopped(pid: int) -> bool:
    """Whether a signal or a tracer has stopped a process. pid: of a child that was not reaped."""
    with open(f"/proc/{pid}/stat") as stat:
        return stat.read().rpartition(")")[2].split()[0] in "Tt"
