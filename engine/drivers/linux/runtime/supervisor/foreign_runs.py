"""Starts processes through another OCI runtime, waits for it, takes the processes over, and cleans up.

foreign.py has the runtime's command line, and process_table.py tracks the processes afterwards.
"""

from __future__ import annotations

import os
import socket

from . import foreign
from .child import Stdio
from .tracked_process import Process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from .child import Settings
    from .engine_connections import Connection
    from .groups import Groups
    from .plans import ExecPlan, ForeignPlan
    from .process_table import ProcessTable


class ForeignRuns:
    """null: an open /dev/null."""

    def __init__(self, exec_root: str, settings: Settings, null: int, groups: Groups, table: ProcessTable) -> None:
        self._exec_root, self._settings, self._null = exec_root, settings, null
        self._groups, self._table = groups, table
        self._cleaning: dict[str, Callable[[], None] | None] = {}
        """Containers whose last run the runtime is deleting, each with the start that waits for that."""

    def start(self, caller: tuple[Connection, int], fds: list[int], plan: ForeignPlan) -> None:
        """Start a container's first process. `caller` gets the reply."""
        container = plan["container_id"]
        process = Process(container, "", plan["run"], plan["stdio"])
        process.group, process.kills_group = plan["cgroup"], not plan["own_pid_namespace"]
        bundle = process.bundle = foreign.Bundle(self._exec_root, container, plan["runtime"], plan["runtime_flags"])
        process.callers.append(caller)
        netns = process.take_descriptors(fds)

        def begin() -> None:
            try:
                bundle.write(plan["config"])
                self._groups.claim(container, plan["cgroup"])
                self._run(process, bundle, "run", "init", ["--bundle", bundle.path], plan, netns)
            except OSError as error:
                self._table.fail(process, error.strerror or str(error), 0, error.errno or 0, reaped=True)

        if container in self._cleaning:  # `delete --force` would kill the new run
            self._table.enter(process)
            self._cleaning[container] = begin
        else:
            begin()

    def execute(self, caller: tuple[Connection, int], target: Process, plan: ExecPlan) -> None:
        """Start an additional process."""
        assert target.bundle is not None
        process = Process(target.id, plan["exec_id"], target.run, plan["stdio"])
        process.bundle, process.callers = target.bundle, [caller]
        document = f"{target.bundle.path}/{process.exec_id}.json"
        with open(document, "wb") as file:
            file.write(plan["document"])
        self._run(process, target.bundle, "exec", process.exec_id, ["--process", document], None, -1)

    def clean(self, bundle: foreign.Bundle) -> None:
        stdio = Stdio(self._null, self._null, self._null)
        pid = foreign.fork_runtime(bundle.delete_command(), stdio, self._settings, bundle, None, -1)
        self._table.helpers[pid] = lambda status: self._cleaned(bundle)
        self._cleaning[bundle.container_id] = None

    def _cleaned(self, bundle: foreign.Bundle) -> None:
        (self._cleaning.pop(bundle.container_id) or bundle.remove)()

    def _run(
        self,
        process: Process,
        bundle: foreign.Bundle,
        verb: str,
        tag: str,
        options: list[str],
        plan: ForeignPlan | None,
        netns_fd: int,
    ) -> None:
        """Fork the runtime. Its exit is evaluated when it is reaped."""
        tty = process.shape["tty"]
        command = bundle.command(verb, tag, *options, terminal=tty)
        theirs: list[int] = []
        try:
            console = bundle.console(tag) if tty else None
            stdio = process.open_stdio(self._null, theirs)
            pid = foreign.fork_runtime(command, stdio, self._settings, bundle, plan, netns_fd)
        except BaseException:
            process.close()
            if not process.exec_id:
                self._groups.discard(process.id)
            raise
        finally:
            for fd in theirs:
                os.close(fd)
        self._table.enter(process)
        self._table.helpers[pid] = lambda status: self._on_end(process, bundle, tag, console, status)

    def _on_end(
        self, process: Process, bundle: foreign.Bundle, tag: str, console: socket.socket | None, status: int
    ) -> None:
        if console is not None:
            process.master = foreign.received_master(console)
            console.close()
        process.pid = 0 if status else bundle.pid(tag)
        if process.pid:
            self._table.adopt(process)
        else:
            self._table.fail(process, "runtime log: " + bundle.complaint(tag), 0, 0, reaped=True)
        if process.exec_id:
            bundle.forget(tag)
