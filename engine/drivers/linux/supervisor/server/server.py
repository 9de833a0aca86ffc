"""The supervisor: starts processes, keeps their descriptors, reaps them, and keeps their exits.

Owns the requests that an engine can send. Plans come ready to execute. Other modules track processes
(process_table.py), start them (native_runs.py, external_runs.py), copy streams (copier_link.py) and talk to engines
(engine_connections.py). Single-threaded, so that forking is safe and nothing needs a lock.

Each `_do_` method handles one request; its keyword parameters are the request's arguments.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import time

from .. import kernel as k
from ..init import process as p
from ..init.child import Settings
from ..loop import Loop
from . import launch
from .container_cgroups import Groups
from .copier_link import CopierLink
from .engine_connections import LATER, Connection, EngineConnections
from .external_runs import ForeignRuns
from .journal import Journal
from .native_runs import NativeRuns
from .process_table import ProcessTable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ..protocol.plans import CheckpointPlan, ContainerPlan, ExecPlan, ForeignPlan, GroupPlan
    from .external_runtime import Bundle

IDLE_S = 60.0
SWEEP_S = 0.2
SHUTDOWN_S = 5.0


class Supervisor:
    def __init__(self, listener: socket.socket, exec_root: str, data_root: str) -> None:
        self._listener = listener
        self._exec_root = exec_root
        self._settings = Settings(os.fsencode(exec_root + "/rootfs"), [], (), k.pidfd_open(os.getpid()))
        self._journal = Journal(data_root + "/supervisor/exits")
        self._groups = Groups(exec_root + "/groups")
        self._loop = Loop()
        self._engines = EngineConnections(self._loop, listener, self._dispatch)
        self._copier = CopierLink(
            self._loop,
            self._engines,
            lambda process: process.pid in self._table.by_pid,
            lambda key: key in self._table.exits,
        )
        self._table = ProcessTable(self._loop, self._engines, self._groups, self._journal, self._copier, self._clean)
        self._null = k.open_null()
        self._foreign = ForeignRuns(exec_root, self._settings, self._null, self._groups, self._table)
        self._native = NativeRuns(self._loop, self._settings, self._null, self._groups, self._table)
        self._placeholders: set[int] = set()
        self._idle_since = time.monotonic()
        self._stopping = False

    # ---- start and end

    def prepare(self) -> None:
        """Do everything with an effect that is done once: folders, limits, signals."""
        os.makedirs(self._settings.mountpoint, 0o700, exist_ok=True)
        os.makedirs(self._exec_root + "/groups", 0o700, exist_ok=True)
        for exit_ in self._journal.read():
            self._table.exits[exit_["container_id"], exit_["exec_id"], exit_["run"]] = exit_
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Containers get the limit with which the engine was started. The supervisor itself needs many descriptors.
        self._settings.limits = [(resource.RLIMIT_NOFILE, soft, hard)]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        self._native.prepare()
        self._take_signals()
        self._engines.listen()

    def _take_signals(self) -> None:
        readable, writable = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
        for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
            # Only `shutdown` or SIGKILL end the supervisor, not a signal from a terminal
            signal.signal(ignored, signal.SIG_IGN)
        self._settings.ignored_signals = p.ignored_signals()
        self._loop.watch(readable, lambda events: self._on_child(readable))

    def _on_child(self, wakeup: int) -> None:
        os.read(wakeup, 4096)
        self._reap()

    def _reap(self) -> None:
        try:
            self._table.reap()
        except Exception:
            # Other children may have ended too, and there will be no further signal for them
            self._loop.after(0, "reap", self._reap)
            raise

    def run(self) -> None:
        swept = True
        while not self._stopping and not self._is_abandoned():
            self._loop.turn(IDLE_S if swept else SWEEP_S)
            # Call both each time, because they wait for different things: the disk and the kernel.
            written = self._journal.write()
            swept = self._groups.sweep() and written
        os.unlink(self._listener.getsockname())

    def _has_processes(self) -> bool:
        """Whether one starts or runs, or has left an exit or output."""
        return bool(self._table.starting or self._table.by_pid or self._table.exits or self._copier.has_output)

    def _is_spare(self) -> bool:
        """Whether nothing would be lost with this supervisor. Only a request can change that."""
        helpers = self._table.helpers.keys() - {self._native.runner_pid}
        return not (self._has_processes() or helpers or self._copier.is_needed or self._groups)

    def _is_abandoned(self) -> bool:
        """The supervisor ends after a time without engines and processes."""
        if self._engines or self._has_processes():
            self._idle_since = time.monotonic()
            return False
        return time.monotonic() - self._idle_since >= IDLE_S

    def _dispatch(self, connection: Connection, sequence: int, verb: str, arguments: Any, fds: list[int]) -> object:
        return getattr(self, "_do_" + verb)((connection, sequence), fds, **arguments)

    # ---- requests

    def _do_hello(self, caller: tuple[Connection, int], fds: list[int]) -> object:
        return {"pid": os.getpid(), "copier": self._copier.pid, "spare": self._is_spare()}

    def _do_start(self, caller: tuple[Connection, int], fds: list[int], *, plan: ContainerPlan) -> object:
        """Start a container's first process. Idempotent by (id, run): a second request returns the same pid."""
        try:
            return self._start(caller, fds, plan)
        finally:
            process, placeholder = self._table.find(plan["container_id"]), plan["placeholder"]
            if process is not None and process.second_way is not None:  # the cgroup must outlive its first child
                process.releases.append(lambda: self._release(placeholder))
            else:
                self._release(placeholder)

    def _do_start_gated(self, caller: tuple[Connection, int], fds: list[int], *, plan: ContainerPlan) -> object:
        """Like `start`, but the process waits at the gate (../gate.py), which is the first descriptor."""
        plan["gate"] = fds[0]
        return self._do_start(caller, fds[1:], plan=plan)

    def _do_start_with_sources(self, caller: tuple[Connection, int], fds: list[int], *, plan: ContainerPlan) -> object:
        """Like `start`, but the first descriptor is a detached mount with the sources of some bind mounts."""
        plan["sources"] = fds[0]
        return self._do_start(caller, fds[1:], plan=plan)

    def _start(self, caller: tuple[Connection, int], fds: list[int], plan: ContainerPlan) -> object:
        container, run = plan["container_id"], plan["run"]
        known = self._table.find(container)
        if known is not None:
            if known.run != run:
                raise FileExistsError(17, f"container {container} runs already")
            if not known.started:
                known.callers.append(caller)
            return known.pid if known.started else LATER
        if (container, "", run) in self._table.exits:
            return 0
        self._table.require_first_processes(plan["namespace_owners"])
        self._native.start(fds, plan).callers.append(caller)
        return LATER

    def _do_confirm(self, caller: tuple[Connection, int], fds: list[int], *, container_id: str, pid: int) -> None:
        self._table.require_first_processes({pid: container_id})

    def _do_hold(self, caller: tuple[Connection, int], fds: list[int]) -> int:
        """Fork a process that does nothing, around which a service manager can create a cgroup. The container's start
        replaces it; otherwise it ends by itself."""
        pid = launch.fork_placeholder()
        self._placeholders.add(pid)
        self._table.helpers[pid] = lambda status: self._placeholders.discard(pid)
        return pid

    def _do_release(self, caller: tuple[Connection, int], fds: list[int], *, pid: int) -> None:
        self._release(pid)

    def _release(self, pid: int) -> None:
        if pid in self._placeholders:  # it is not reaped yet, so the pid still belongs to it
            os.kill(pid, signal.SIGKILL)

    def _do_execute(self, caller: tuple[Connection, int], fds: list[int], *, plan: ExecPlan) -> object:
        container, exec_id = plan["container_id"], plan["exec_id"]
        target = self._table.find(container)
        if target is None or not target.started:
            raise ProcessLookupError(3, f"container {container} is not running")
        known = self._table.find(container, exec_id)
        if known is not None:
            if not known.started:
                known.callers.append(caller)
            return known.pid if known.started else LATER
        if (container, exec_id, target.run) in self._table.exits:
            return 0
        self._table.require_first_processes({plan["container_pid"] or target.pid: container})
        if target.bundle is not None:
            self._foreign.execute(caller, target, plan)
        else:
            self._native.execute(target, plan).callers.append(caller)
        return LATER

    def _do_expect(self, caller: tuple[Connection, int], fds: list[int], *, plan: ExecPlan) -> None:
        """Prepare for an `execute` with the same plan."""
        target = self._table.find(plan["container_id"])
        if target is not None and target.can_be_entered and self._table.find(target.id, plan["exec_id"]) is None:
            self._native.prepare_exec(target, plan)

    def _do_start_foreign(self, caller: tuple[Connection, int], fds: list[int], *, plan: ForeignPlan) -> object:
        """Like `start`, with another OCI runtime. `plan["config"]` is its config.json."""
        container, run = plan["container_id"], plan["run"]
        known = self._table.find(container)
        if known is not None and known.run == run and known.started:
            return known.pid
        if known is not None:
            raise FileExistsError(17, f"container {container} runs already")
        if (container, "", run) in self._table.exits:
            return 0
        self._table.require_first_processes(plan["namespace_owners"])
        self._foreign.start(caller, fds, plan)
        return LATER

    def _do_checkpoint(self, caller: tuple[Connection, int], fds: list[int], *, plan: CheckpointPlan) -> object:
        """The reply is None, or the runtime's log after a failure."""
        self._foreign.checkpoint(plan, lambda log: self._engines.answer(*caller, True, log))
        return LATER

    def _clean(self, bundle: Bundle) -> None:
        self._foreign.clean(bundle)

    def _do_signal(
        self, caller: tuple[Connection, int], fds: list[int], *, container_id: str, exec_id: str, number: int
    ) -> object:
        process = self._table.find(container_id, exec_id)
        if process is None or not process.pid:  # pid 0 would mean the supervisor's own process group
            return False
        # The pid cannot be in use by another process: a dead child keeps it until this process has reaped it.
        os.kill(process.pid, number)
        return True

    def _do_list(self, caller: tuple[Connection, int], fds: list[int]) -> object:
        running = [
            {
                "container_id": process.id,
                "run": process.run,
                "exec_id": process.exec_id,
                "pid": process.pid,
                "ooms": self._table.ooms(process),
                "group": process.group["trees"][0]["path"] if process.group["trees"] else "",
            }
            for process in self._table.by_pid.values()
            if process.started
        ]
        exits = list(self._table.exits.values())
        return {"running": running, "exits": exits, "starting": self._table.starting}

    def _do_forget(
        self, caller: tuple[Connection, int], fds: list[int], *, container_id: str, run: int, exec_id: str,
        group: GroupPlan | None,
    ) -> None:  # fmt: skip
        """`group`: for a container that an earlier supervisor started; its leftovers are killed and removed too.
        Clients that wait for an exec which will not run are disconnected."""
        self._table.exits.pop((container_id, exec_id, run), None)
        self._journal.forget(container_id, run, exec_id)
        self._copier.known((container_id, exec_id, run))
        if self._table.find(container_id, exec_id) is not None:
            return
        if exec_id:
            self._copier.abort(container_id, exec_id, run)
        else:
            self._groups.discard(container_id, group)

    def _do_attach(
        self, caller: tuple[Connection, int], fds: list[int], *, container_id: str, exec_id: str,
        want: dict[str, bool], detach_keys: bytes, early_input: bytes,
    ) -> object:  # fmt: skip
        return self._copier.attach(caller[0], fds[0], container_id, exec_id, want, detach_keys, early_input)

    def _do_cancel(self, caller: tuple[Connection, int], fds: list[int], *, ident: int) -> None:
        self._copier.cancel(ident)

    def _do_resize(
        self,
        caller: tuple[Connection, int],
        fds: list[int],
        *,
        container_id: str,
        exec_id: str,
        height: int,
        width: int,
    ) -> None:
        process = self._table.find(container_id, exec_id)
        if process is None:
            raise ProcessLookupError(3, "no such process")
        process.resize(height, width)

    def _do_drained(
        self, caller: tuple[Connection, int], fds: list[int], *, container_id: str, run: int, exec_id: str
    ) -> object:
        key = (container_id, exec_id, run)
        process = self._table.find(container_id, exec_id)
        if not self._copier.is_undrained(key) and (process is None or process.run != run):
            return None
        self._copier.when_drained(key, *caller)
        return LATER

    def _do_leave(self, caller: tuple[Connection, int], fds: list[int]) -> None:
        """End if nothing is lost by that. In any case the engine's connection ends."""
        self._stopping = self._is_spare()
        if self._stopping:
            self._native.end()
        else:
            self._engines.drop(caller[0])

    def _do_shutdown(self, caller: tuple[Connection, int], fds: list[int]) -> None:
        """Kill everything and end the supervisor. For `teardown` and tests; an engine that stops never does it."""
        self._native.end()
        for pid in list(self._placeholders):
            self._release(pid)
        self._table.kill()
        self._groups.discard_all()
        deadline = time.monotonic() + SHUTDOWN_S
        while not self._groups.sweep() and time.monotonic() < deadline:
            time.sleep(0.01)
        self._stopping = True
