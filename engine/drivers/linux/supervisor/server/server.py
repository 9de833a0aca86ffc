"""The supervisor: starts processes, keeps their descriptors, reaps them, and keeps their exits.

Owns the requests that an engine can send. Plans come ready to execute. Other modules track processes
(process_table.py), start them (native_runs.py, external_runs.py), copy streams (copier_link.py) and talk to engines
(engine_connections.py). Single-threaded, so that forking is safe and nothing needs a lock.
"""

import errno
import os
import resource
import signal
import socket
import time

from .. import kernel
from ..init import pre_exec
from ..init.child import Settings
from ..loop import Loop
from ..occupancy import Occupancy
from ..protocol.wire import EXTENSIONS, PROTOCOL_VERSION
from . import launch
from .container_cgroups import ContainerCgroups
from .copier_link import CopierLink
from .engine_connections import LATER, Call, EngineConnections
from .external_runs import ExternalRuns
from .journal import Journal
from .native_runs import NativeRuns
from .process_table import ProcessTable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..confinement.plans import Sandbox
    from ..protocol import messages
    from ..protocol.plans import CheckpointPlan, ContainerPlan, ExecPlan, ExternalRuntimePlan
    from .engine_connections import Handler
    from .external_runtime import Bundle
    from .tracked_process import Process

IDLE_S = 60.0
SWEEP_S = 0.2
SHUTDOWN_S = 5.0
KILLED_EXECS_MAX = 2
"""Health probes repeat for ever, so those that cannot be killed would pile up."""


class Supervisor:
    """Serves the engines that connect to `listener`."""

    def __init__(
        self, listener: socket.socket, exec_root: str, data_root: str, copier_sandbox: Sandbox, build: str
    ) -> None:
        self._build = build
        self._listener = listener
        self._exec_root = exec_root
        self._settings = Settings(os.fsencode(exec_root + "/rootfs"), [], (), kernel.pidfd_open(os.getpid()))
        self._journal = Journal(data_root + "/supervisor/exits")
        self._groups = ContainerCgroups(exec_root + "/groups")
        self._loop = Loop()
        self._engines = EngineConnections(self._loop, listener, self._request_handlers(), self._on_engine_dropped)
        self._copier = CopierLink(
            self._loop,
            self._engines,
            lambda process: process.pid in self._table.by_pid,
            lambda key: key in self._table.exits,
            copier_sandbox,
        )
        self._table = ProcessTable(self._loop, self._engines, self._groups, self._journal, self._copier, self._clean)
        self._null = kernel.open_null()
        self._external = ExternalRuns(exec_root, self._settings, self._null, self._groups, self._table)
        self._native = NativeRuns(self._settings, self._null, self._groups, self._table)
        self._occupancy = Occupancy(data_root)
        self._placeholders: set[int] = set()
        self._kept_listeners: tuple[int, ...] = ()
        self._idle_since = time.monotonic()
        self._stopping = False
        self._got_sigterm = False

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
        self._install_signal_handlers()
        self._engines.listen()

    def _install_signal_handlers(self) -> None:
        readable, writable = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        for from_terminal in (signal.SIGHUP, signal.SIGINT):
            signal.signal(from_terminal, signal.SIG_IGN)
        self._settings.ignored_signals = pre_exec.ignored_signals()
        self._loop.watch(readable, lambda events: self._on_child(readable))

    def _on_sigterm(self, number: int, frame: object) -> None:
        """End as soon as no engine and no container is left. A host that shuts down waits for that."""
        self._got_sigterm = True

    def _on_child(self, wakeup: int) -> None:
        os.read(wakeup, 4096)
        self._reap()

    def _reap(self) -> None:
        try:
            self._table.reap()
        except Exception:
            # Other children may have ended too, and there will be no further signal for them
            self._loop.call_later(0, "reap", self._reap)
            raise

    def run(self) -> None:
        swept = True
        while not self._stopping and not self._is_abandoned():
            self._loop.run_once(IDLE_S if swept else SWEEP_S)
            self._occupancy.update(has_containers=bool(self._table.starting or self._table.by_pid))
            # Call both each time, because they wait for different things: the disk and the kernel.
            written = self._journal.write()
            swept = self._groups.sweep() and written
        os.unlink(self._listener.getsockname())

    def _has_processes(self) -> bool:
        """Whether one starts or runs, or has left an exit or output."""
        return bool(self._table.starting or self._table.by_pid or self._table.exits or self._copier.has_output)

    def _is_spare(self) -> bool:
        """Whether nothing would be lost with this supervisor. Only a request can change that."""
        return not (self._has_processes() or self._table.helpers or self._copier.is_needed or self._groups)

    def _is_abandoned(self) -> bool:
        """Whether it has had no engines and processes for some time, or has none after a SIGTERM."""
        if self._got_sigterm:  # The next supervisor finds the exits in the journal.
            return not (self._engines or self._table.starting or self._table.by_pid or self._copier.has_output)
        if self._engines or self._has_processes():
            self._idle_since = time.monotonic()
            return False
        return time.monotonic() - self._idle_since >= IDLE_S

    def _on_engine_dropped(self) -> None:
        self._copier.cancel_orphans()
        # The next engine cannot do this for a repeated exec, which is not in its log.
        for container_id, exec_id in self._copier.execs_of_orphans():
            if self._table.find(container_id, exec_id) is None:
                self._copier.abort(container_id, exec_id, 0)

    def _clean(self, bundle: Bundle) -> None:
        self._external.clean(bundle)

    # ---- requests

    def _request_handlers(self) -> dict[str, Handler]:
        """Return the handlers by verb. protocol/messages.py has the types of their arguments and replies."""
        return {
            "hello": self._on_hello,
            "leave": self._on_leave,
            "shutdown": self._on_shutdown,
            "list": self._on_list,
            "start": self._on_start,
            "start_external": self._on_start_external,
            "execute": self._on_execute,
            "checkpoint": self._on_checkpoint,
            "fork_placeholder": self._on_fork_placeholder,
            "kill_placeholder": self._on_kill_placeholder,
            "confirm": self._on_confirm,
            "signal": self._on_signal,
            "forget": self._on_forget,
            "attach": self._on_attach,
            "cancel_attachment": self._on_cancel_attachment,
            "resize": self._on_resize,
            "wait_drained": self._on_wait_drained,
            "keep_listeners": self._on_keep_listeners,
            "return_listeners": self._on_return_listeners,
        }

    def _on_hello(self, request: messages.NoArguments, call: Call) -> messages.HelloReply:
        self._got_sigterm = False  # An engine starts, so the host was not shutting down.
        return {
            "protocol": PROTOCOL_VERSION,
            "pid": os.getpid(),
            "copier": self._copier.pid,
            "spare": self._is_spare(),
            "extensions": EXTENSIONS,
            "build": self._build,
        }

    def _on_leave(self, request: messages.NoArguments, call: Call) -> None:
        """End if nothing is lost by that. In any case the engine's connection ends."""
        self._stopping = self._is_spare()
        if not self._stopping:
            self._engines.drop(call.connection)

    def _on_shutdown(self, request: messages.NoArguments, call: Call) -> None:
        """Kill everything and end the supervisor. For `teardown` and tests; an engine that stops never does it."""
        for pid in list(self._placeholders):
            self._kill_placeholder(pid)
        self._table.kill()
        self._groups.discard_all()
        deadline = time.monotonic() + SHUTDOWN_S
        while not self._groups.sweep() and time.monotonic() < deadline:
            time.sleep(0.01)
        self._stopping = True

    def _on_keep_listeners(self, request: messages.NoArguments, call: Call) -> None:
        previous, self._kept_listeners = self._kept_listeners, tuple(map(os.dup, call.fds))
        for fd in previous:
            os.close(fd)

    def _on_return_listeners(self, request: messages.NoArguments, call: Call) -> object:
        self._engines.reply_with_descriptors(call, self._kept_listeners)
        return LATER

    def _on_list(self, request: messages.NoArguments, call: Call) -> messages.ListReply:
        running: list[messages.RunningProcess] = [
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
        return {"running": running, "exits": exits, "starting": self._table.starting, "usages": self._table.usages}

    def _on_start(self, request: messages.StartRequest, call: Call) -> object:
        """Start a container's first process, and reply with its pid, or 0 if that run has ended.

        Idempotent by container and run: a second request gets the same pid.
        """
        plan = request["plan"]
        fds = list(call.fds)
        if request["has_gate"]:
            plan["gate"] = fds.pop(0)
        if request["has_sources"]:
            plan["sources"] = fds.pop(0)
        try:
            return self._start(plan, fds, call)
        finally:
            self._kill_placeholder(plan["placeholder"])

    def _start(self, plan: ContainerPlan, fds: list[int], call: Call) -> object:
        container_id = plan["container_id"]
        existing = self._table.find(container_id)
        if existing is not None:
            if existing.run != plan["run"]:
                raise FileExistsError(errno.EEXIST, f"container {container_id} is already running")
            return _pid_when_started(existing, call)
        if (container_id, "", plan["run"]) in self._table.exits:
            return 0
        self._table.require_first_processes(plan["namespace_owners"])
        self._native.start(fds, plan).callers.append(call)
        return LATER

    def _on_start_external(self, plan: ExternalRuntimePlan, call: Call) -> object:
        """Like `start`, with an external OCI runtime."""
        container_id = plan["container_id"]
        existing = self._table.find(container_id)
        if existing is not None and existing.run == plan["run"] and existing.started:
            return existing.pid
        if existing is not None:
            raise FileExistsError(errno.EEXIST, f"container {container_id} is already running")
        if (container_id, "", plan["run"]) in self._table.exits:
            return 0
        self._table.require_first_processes(plan["namespace_owners"])
        self._external.start(call, plan)
        return LATER

    def _on_execute(self, plan: ExecPlan, call: Call) -> object:
        """Like `start`, for an additional process in a running container."""
        container_id = plan["container_id"]
        target = self._table.find(container_id)
        if target is None or not target.started:
            raise ProcessLookupError(errno.ESRCH, f"container {container_id} is not running")
        existing = self._table.find(container_id, plan["exec_id"])
        if existing is not None:
            return _pid_when_started(existing, call)
        if (container_id, plan["exec_id"], target.run) in self._table.exits:
            return 0
        self._table.require_first_processes({plan["container_pid"] or target.pid: container_id})
        if plan["is_probe"] and self._table.killed_execs(container_id) >= KILLED_EXECS_MAX:
            raise TimeoutError(errno.ETIMEDOUT, "earlier processes were killed, but still wait in the kernel")
        if target.bundle is not None:
            self._external.execute(call, target, plan)
        else:
            self._native.execute(target, plan).callers.append(call)
        return LATER

    def _on_checkpoint(self, plan: CheckpointPlan, call: Call) -> object:
        """Save a container's processes. The reply is None, or the runtime's log after a failure."""
        self._external.checkpoint(plan, lambda log: self._engines.reply(call, log))
        return LATER

    def _on_fork_placeholder(self, request: messages.NoArguments, call: Call) -> int:
        """Fork a process that does nothing, around which a service manager can create a cgroup.

        The container's start replaces it; otherwise it ends by itself.
        """
        pid = launch.fork_placeholder()
        self._placeholders.add(pid)
        self._table.helpers[pid] = lambda status: self._placeholders.discard(pid)
        return pid

    def _on_kill_placeholder(self, pid: int, call: Call) -> None:
        self._kill_placeholder(pid)

    def _kill_placeholder(self, pid: int) -> None:
        if pid in self._placeholders:  # it is not reaped yet, so the pid still belongs to it
            os.kill(pid, signal.SIGKILL)

    def _on_confirm(self, request: messages.ConfirmRequest, call: Call) -> None:
        self._table.require_first_processes({request["pid"]: request["container_id"]})

    def _on_signal(self, request: messages.SignalRequest, call: Call) -> bool:
        """Send a signal, and reply whether there was a process."""
        process = self._table.find(request["container_id"], request["exec_id"])
        return process is not None and self._table.send_signal(process, request["number"])

    def _on_forget(self, request: messages.ForgetRequest, call: Call) -> None:
        """Drop an exit and the container's cgroup, or disconnect the clients of an exec that will not run."""
        container_id, exec_id, run = key = _run_key(request)
        self._table.exits.pop(key, None)
        self._table.usages.pop(key, None)
        self._journal.forget(container_id, run, exec_id)
        self._copier.on_exit_logged(key)
        if self._table.find(container_id, exec_id) is not None:
            return
        if exec_id:
            self._copier.abort(container_id, exec_id, run)
        else:
            self._groups.discard(container_id, request["group"])

    def _on_attach(self, request: messages.AttachRequest, call: Call) -> int:
        return self._copier.attach(call.connection, call.fds[0], request)

    def _on_cancel_attachment(self, attachment_id: int, call: Call) -> None:
        self._copier.cancel(attachment_id)

    def _on_resize(self, request: messages.ResizeRequest, call: Call) -> None:
        process = self._table.find(request["container_id"], request["exec_id"])
        if process is None:
            raise ProcessLookupError(errno.ESRCH, "no such process")
        process.resize(request["height"], request["width"])

    def _on_wait_drained(self, request: messages.RunRef, call: Call) -> object:
        """Reply when the process has ended and all its output is written."""
        key = _run_key(request)
        process = self._table.find(request["container_id"], request["exec_id"])
        if not self._copier.is_undrained(key) and (process is None or process.run != request["run"]):
            return None
        self._copier.when_drained(key, call)
        return LATER


def _run_key(request: messages.RunRef) -> tuple[str, str, int]:
    return request["container_id"], request["exec_id"], request["run"]


def _pid_when_started(process: Process, call: Call) -> object:
    """Return the reply to a repeated request for a process."""
    if process.started:
        return process.pid
    process.callers.append(call)
    return LATER
