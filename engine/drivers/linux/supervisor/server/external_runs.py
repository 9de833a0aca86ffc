"""Starts processes through an external OCI runtime, waits for it, takes the processes over, and cleans up.

external_runtime.py has the runtime's command line, and process_table.py tracks the processes afterwards.
"""

import errno
import os

from ..init.child import Stdio
from . import external_runtime
from .tracked_process import Process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..init.child import Settings
    from ..protocol.plans import CheckpointPlan, ExecPlan, ExternalRuntimePlan
    from .container_cgroups import ContainerCgroups
    from .engine_connections import Call
    from .process_table import ProcessTable


class ExternalRuns:
    """Starts and checkpoints processes with external runtimes. `null` is an open /dev/null."""

    def __init__(
        self, exec_root: str, settings: Settings, null: int, groups: ContainerCgroups, table: ProcessTable
    ) -> None:
        self._exec_root = exec_root
        self._settings = settings
        self._null = null
        self._groups = groups
        self._table = table
        self._cleaning: dict[str, Callable[[], None] | None] = {}
        """Containers whose last run the runtime is deleting, each with the start that waits for that."""
        self._saving: dict[str, list[Callable[[str | None], None]]] = {}
        """Containers whose checkpoint is in progress, each with the functions that wait for its end."""

    def start(self, caller: Call, plan: ExternalRuntimePlan) -> None:
        """Start a container's first process. `caller` gets the reply.

        The runtime gets `create` and then `start`, as from containerd. Wrappers such as NVIDIA's do not know `run`.
        """
        container_id = plan["container_id"]
        process = Process(container_id, "", plan["run"], plan["stdio"])
        process.group = plan["cgroup"]
        process.kills_group = not plan["own_pid_namespace"]
        bundle = process.bundle = external_runtime.Bundle(
            self._exec_root, container_id, plan["runtime"], plan["runtime_flags"]
        )
        process.callers.append(caller)
        netns = process.take_descriptors(caller.fds)

        verb = "create"
        options = ["--bundle", bundle.path]
        if folder := plan["checkpoint"]:
            verb = "restore"
            options += ["--detach", *bundle.criu_options(folder)]

        def begin() -> None:
            try:
                bundle.write(plan["config"])
                self._groups.claim(container_id, plan["cgroup"])
                self._run(process, bundle, verb, "init", options, plan, netns)
            except OSError as error:
                self._table.fail(process, error.strerror or str(error), 0, error.errno or 0, reaped=True)

        if container_id not in self._cleaning and os.path.isdir(bundle.path):  # left by a supervisor that was killed
            self.clean(bundle)
        if container_id in self._cleaning:  # `delete --force` would kill the new run
            self._table.enter(process)
            self._cleaning[container_id] = begin
        else:
            begin()

    def execute(self, caller: Call, target: Process, plan: ExecPlan) -> None:
        """Start an additional process."""
        assert target.bundle is not None
        process = Process(target.id, plan["exec_id"], target.run, plan["stdio"])
        process.is_probe = plan["is_probe"]
        process.bundle = target.bundle
        process.callers = [caller]
        document = f"{target.bundle.path}/{process.exec_id}.json"
        with open(document, "wb") as file:
            file.write(plan["document"])
        self._run(process, target.bundle, "exec", process.exec_id, ["--detach", "--process", document], None, -1)

    def checkpoint(self, plan: CheckpointPlan, done: Callable[[str | None], None]) -> None:
        """Save a container's processes. `done` gets None, or the log of a failure. Idempotent. Raises OSError."""
        container_id = plan["container_id"]
        if container_id not in self._saving:
            if os.path.isdir(plan["path"]):
                done(None)
                return
            self._save(plan)
        self._saving.setdefault(container_id, []).append(done)

    def _save(self, plan: CheckpointPlan) -> None:
        process = self._table.find(plan["container_id"])
        if process is None or process.run != plan["run"] or (bundle := process.bundle) is None:
            raise ProcessLookupError(errno.ESRCH, "the container does not run with an OCI runtime")

        def ended(status: int) -> None:
            log = bundle.read_log("dump") + bundle.criu_errors("dump")
            for waiting in self._saving.pop(process.id):
                waiting(log if status else None)

        bundle.remove_files("dump")
        command = bundle.checkpoint_command(plan)
        stdio = Stdio(self._null, self._null, self._null)
        with open(f"/proc/{process.pid}/ns/net", "rb") as netns:
            pid = external_runtime.fork_runtime(command, stdio, self._settings, bundle, None, netns.fileno())
        self._table.helpers[pid] = ended

    def clean(self, bundle: external_runtime.Bundle) -> None:
        if bundle.container_id in self._saving:  # the runtime still uses its state
            self._cleaning[bundle.container_id] = None
            self._saving[bundle.container_id].append(lambda log: self.clean(bundle))
            return
        stdio = Stdio(self._null, self._null, self._null)
        pid = external_runtime.fork_runtime(bundle.delete_command(), stdio, self._settings, bundle, None, -1)
        self._table.helpers[pid] = lambda status: self._cleaned(bundle)
        self._cleaning.setdefault(bundle.container_id)

    def _cleaned(self, bundle: external_runtime.Bundle) -> None:
        (self._cleaning.pop(bundle.container_id) or bundle.remove)()

    def _run(
        self,
        process: Process,
        bundle: external_runtime.Bundle,
        verb: str,
        tag: str,
        options: list[str],
        plan: ExternalRuntimePlan | None,
        netns_fd: int,
    ) -> None:
        """Fork the runtime. Its exit is evaluated when it is reaped."""
        tty = process.stdio["tty"]
        command = bundle.command(verb, tag, *options, terminal=tty)
        child_fds: list[int] = []
        try:
            console = bundle.listen_for_console(tag) if tty else None
            stdio = process.open_stdio(self._null, child_fds)
            pid = external_runtime.fork_runtime(command, stdio, self._settings, bundle, plan, netns_fd)
        except BaseException:
            process.close()
            if process.exec_id:
                bundle.remove_files(tag)
            else:
                self._groups.discard(process.id)
            raise
        finally:
            for fd in child_fds:
                os.close(fd)
        self._table.enter(process)

        def ended(status: int) -> None:
            if console is not None:
                process.master = external_runtime.receive_pty_master(console)
                console.close()
            if verb == "create" and not status:
                self._start_created(process, bundle)
            else:
                self._on_end(process, bundle, tag, status)

        self._table.helpers[pid] = ended

    def _start_created(self, process: Process, bundle: external_runtime.Bundle) -> None:
        stdio = Stdio(self._null, self._null, self._null)
        try:
            pid = external_runtime.fork_runtime(bundle.start_command(), stdio, self._settings, bundle, None, -1)
        except OSError as error:
            self._table.fail(process, error.strerror or str(error), 0, error.errno or 0, reaped=True)
        else:
            self._table.helpers[pid] = lambda status: self._on_end(process, bundle, "init", status)

    def _on_end(self, process: Process, bundle: external_runtime.Bundle, tag: str, status: int) -> None:
        process.pid = 0 if status else bundle.pid(tag)
        if process.pid:
            self._table.adopt(process)
        else:
            log = bundle.read_log(tag) + bundle.criu_errors("restore")
            self._table.fail(process, "runtime log: " + log, 0, 0, reaped=True)
        if process.exec_id:
            bundle.remove_files(tag)
