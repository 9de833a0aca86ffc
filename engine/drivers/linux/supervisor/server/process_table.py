"""The table of running processes, from the fork until their exits are forgotten.

Owns: the reports of a child until it executes its program, the handling of its exit or failure, and other children that
must be reaped (helpers: placeholders, other runtimes, builders). native_runs.py forks processes,
and copier_link.py copies their streams.
"""

import errno
import os
import signal
import time

from .. import cgroups
from ..loop import HANGUP
from .ooms import OomWatcher

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.messages import ErrorReply, OomRecord
    from ..protocol.plans import ExitRecord
    from .container_cgroups import ContainerCgroups
    from .copier_link import CopierLink
    from .engine_connections import EngineConnections
    from .external_runtime import Bundle
    from .journal import Journal
    from .tracked_process import Process

STOPPED_CHECK_S, CONTINUES_MAX = 0.5, 6
"""Other processes in a container can stop a process before it executes its program. It is continued this many times,
then killed."""
KILLED_IN_SETUP = "the process was killed before its program began"


class ProcessTable:
    """The supervisor's children, and the exits that are not forgotten.

    `clean` removes what an external runtime has stored for a container that has ended.
    """

    def __init__(
        self,
        loop: Loop,
        engines: EngineConnections,
        groups: ContainerCgroups,
        journal: Journal,
        copier: CopierLink,
        clean: Callable[[Bundle], None],
    ) -> None:
        self._loop = loop
        self._engines = engines
        self._groups = groups
        self._journal = journal
        self._copier = copier
        self._clean = clean
        self._ooms = OomWatcher(loop, self._report_oom)
        self._by_key: dict[tuple[str, str], Process] = {}
        self._starting: set[Process] = set()
        self._strays: dict[int, int] = {}
        self.by_pid: dict[int, Process] = {}
        self.exits: dict[tuple[str, str, int], ExitRecord] = {}
        """The exits by container, exec and run, until they are forgotten."""
        self.usages: dict[tuple[str, str, int], dict[str, int]] = {}
        """What the containers among them have used. The journal does not keep this."""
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
                raise ProcessLookupError(errno.ESRCH, f"container {container_id} is not running")

    def is_traced(self, namespace_owner: str) -> bool:
        """Whether any process in this container's pid namespace may trace others."""
        return any(
            process.may_trace and process.pid_namespace_owner == namespace_owner for process in self._by_key.values()
        )

    @property
    def starting(self) -> int:
        """The number of containers whose first process has not executed its program yet."""
        return sum(not process.exec_id for process in self._starting)

    def killed_execs(self, container_id: str) -> int:
        """Return how many execs of a container have got SIGKILL, and have not ended."""
        return sum(process.is_killed for process in self._by_key.values() if process.id == container_id)

    def send_signal(self, process: Process, number: int) -> bool:
        """Send a signal, and return whether there was a process. SIGKILL also ends a start."""
        if number == signal.SIGKILL:
            process.is_killed = bool(process.exec_id)
            if not process.started:
                self._kill_helpers(process)
                self._learn_pid(process)
        if not process.pid:  # pid 0 would mean the supervisor's own process group
            return False
        # The pid cannot be in use by another process: a dead child keeps it until this process has reaped it.
        os.kill(process.pid, number)
        return True

    def ooms(self, process: Process) -> int:
        return self._ooms.count(process)

    # ---- starts

    def watch_start(self, process: Process) -> None:
        """Wait until a child execs. The child exists already, or its helper will fork it."""
        assert process.report is not None
        self.helpers.update((pid, lambda status: None) for pid in process.helpers)
        if process.pid:
            self.by_pid[process.pid] = process
        self.enter(process)
        self._continue_if_stopped(process, CONTINUES_MAX)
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
        """Take over a process that an external runtime has started. It may have ended already."""
        self.by_pid[process.pid] = process
        self._on_start(process)
        if process.pid in self._strays:
            self._on_exit(process, self._strays.pop(process.pid))

    def _on_report(self, process: Process, *, reaped: bool = False) -> None:
        """Read the report of a child that has executed its program or ended.

        If it is `reaped`, its pid is free already.
        """
        self._learn_pid(process)
        report, process.report = process.report, None
        assert report is not None
        note = report.note()
        if process.stdio["tty"]:
            process.master = report.terminal()
        self._loop.unwatch(report.sock.fileno())
        self._loop.cancel(process)
        report.close()
        if note.kind == "ready":
            self._on_start(process)
        elif note.kind == "error":
            self.fail(process, note.message, note.exit_code, note.errno, reaped=reaped)
        elif note.kind == "withdrawn" and not process.helpers:  # in a shared PID namespace a tracer could forge it
            self._undo(process, reaped=reaped)
            self._reply_error(
                process, {"message": "the start was withdrawn", "errno": errno.ECANCELED, "exit_code": 128}
            )
        else:  # an OOM kill, for example: the limit was too low even for the setup
            self.fail(process, KILLED_IN_SETUP, 128, 0, reaped=reaped)

    def _continue_if_stopped(self, process: Process, attempts: int) -> None:
        """Continue a child that is stopped before it executes its program, and kill it after `attempts` times.

        Other processes in the pid namespace can see the child and send it SIGSTOP. The request would then never get a
        reply.
        """

        def check() -> None:
            self._learn_pid(process)
            stopped = bool(process.pid) and _is_stopped(process.pid)
            if stopped:
                os.kill(process.pid, signal.SIGCONT if attempts else signal.SIGKILL)
            if attempts or not stopped:
                self._continue_if_stopped(process, attempts - stopped)

        self._loop.call_later(STOPPED_CHECK_S, process, check)

    def _on_start(self, process: Process) -> None:
        process.started, process.started_ns = True, time.monotonic_ns()
        self._starting.discard(process)
        process.finish_setup()
        self._copier.open(process)
        if not process.exec_id and not process.group["trees"]:
            self._groups.claim_process(process.id, process.pid)
        while process.callers:
            self._engines.reply(process.callers.pop(), process.pid)
        self._ooms.watch(process)

    def fail(self, process: Process, message: str, exit_code: int, error_number: int, *, reaped: bool) -> None:
        """Report a failed start.

        The child failed before it executed its program: clean up, then reply.
        """
        self._undo(process, reaped=reaped)
        self._copier.abort(*process.run_key)
        self._reply_error(process, {"message": message, "errno": error_number, "exit_code": exit_code})

    def _undo(self, process: Process, *, reaped: bool) -> None:
        self._kill_helpers(process)
        if not reaped and process.pid:
            self._kill_child(process.pid)
        self._remove(process)
        self._copier.close_pipes(process.take_pipes())
        process.close()
        if process.bundle is not None and not process.exec_id:
            self._clean(process.bundle)
        if not process.exec_id:
            self._groups.discard(process.id)

    def _kill_helpers(self, process: Process) -> None:
        """End the helpers before the first process, which ends only when its pid namespace has no other process."""
        for pid in process.helpers:
            if pid in self.helpers:
                self._kill_child(pid)

    def _kill_child(self, pid: int) -> None:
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
            self._kill_helpers(process)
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
            self._kill_helpers(process)
            self._on_report(process, reaped=True)
            if not process.started:
                return
        self._remove(process)
        self._ooms.final_check(process)
        oom_killed = not process.exec_id and cgroups.oom_kills(process.group["oom"]) > 0
        # Early, because systemd is about to remove a scope that has no holder
        used = self.usages[process.run_key] = {} if process.exec_id else process.take_usage()
        self._ooms.forget(process)
        if process.kills_group and not process.exec_id:
            cgroups.kill(process.group)
        exit_: ExitRecord = {
            "container_id": process.id,
            "run": process.run,
            "exec_id": process.exec_id,
            "exit_code": os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status),
            "oom_killed": oom_killed,
            "finished_at_ns": now,
            "ran_for_ns": time.monotonic_ns() - process.started_ns,
            "signal": os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0,
        }
        self.exits[process.id, process.exec_id, process.run] = exit_
        durable = not self._engines
        # Sent before the write to disk, because a client waits for it, and a disk error cannot prevent it
        self._engines.broadcast(("exit", exit_, used))
        if not process.is_probe:  # Only the engine that has started it waits for it, and the disk may be asleep.
            self._journal.record(exit_, durable=durable)
        self._copier.exited(process)
        if process.bundle is not None and not process.exec_id:
            self._clean(process.bundle)

    def _report_oom(self, process: Process, count: int) -> None:
        oom: OomRecord = {"container_id": process.id, "run": process.run, "count": count}
        self._engines.broadcast(("oom", oom))


def _is_stopped(pid: int) -> bool:
    """Whether a signal or a tracer has stopped a child that was not reaped.

    Not from /proc/PID/stat: that needs a lock which execve may hold while it waits for a file system.
    """
    with open(f"/proc/{pid}/status", "rb") as status:
        return status.read().partition(b"\nState:\t")[2].startswith((b"T", b"t"))
