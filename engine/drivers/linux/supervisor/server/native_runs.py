"""Starts containers and execs without another OCI runtime, in one of two ways.

The first way is a list of system calls (steps.py) that a child of the runner follows (runner/client.py). The second is
a child of this interpreter (launch.py, child.py). It is used if there is no runner, if the plan has no list, and after
a step of the list has failed. So only the second way has error messages and rare cases.
"""

from __future__ import annotations

import os
import struct

from .. import kernel as k
from ..init import rootfs
from ..protocol import wire
from ..runner import steps
from ..runner.client import Runner
from . import launch
from .prefork import Prefork
from .tracked_process import Process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..init.child import Settings, Stdio
    from ..loop import Loop
    from ..protocol.plans import ContainerPlan, ExecPlan
    from .container_cgroups import Groups
    from .process_table import ProcessTable
    from .tracked_process import Forked

CAP_SYS_MODULE, CAP_SYS_PTRACE = 1 << 16, 1 << 19


class NativeRuns:
    """null: an open /dev/null."""

    def __init__(self, loop: Loop, settings: Settings, null: int, groups: Groups, table: ProcessTable) -> None:
        self._settings, self._null, self._groups, self._table = settings, null, groups, table
        self._runner = Runner(table.helpers, settings)
        self._prefork = Prefork(loop, table.helpers)
        self._capabilities = 0
        table.on_container_end = self._prefork.end_all

    @property
    def runner_pid(self) -> int:
        return self._runner.pid

    def prepare(self) -> None:
        self._capabilities = _own_capabilities()
        self._runner.find()

    def end(self) -> None:
        """End the children that belong to no container."""
        self._prefork.end_all()
        self._runner.end()

    def start(self, fds: list[int], plan: ContainerPlan) -> Process:
        """Begin a container's first process. Raises OSError."""
        container = plan["container_id"]
        self._groups.make(container, plan["cgroup"])
        process = Process(container, "", plan["run"], plan["stdio"])
        process.group, process.kills_group = plan["cgroup"], not plan["own_pid_namespace"]
        process.filter = {
            "seccomp": plan["process"]["seccomp"],
            "seccomp_flags": plan["process"]["seccomp_flags"],
            "seccomp_early": plan["process"]["seccomp_early"],
        }
        if plan["pid_namespace"]:
            donor = self._table.by_pid.get(int(plan["pid_namespace"].split("/")[2]))
            process.pids_of = donor.pids_of if donor else ""

        def by_list(stdio: Stdio) -> Forked:
            joined = joins + [(netns, k.CLONE_NEWNET)] * (netns >= 0)
            listed = steps.container(plan, [flag for _, flag in joined], self._settings)
            given = (stdio.stdin, stdio.stdout, stdio.stderr, *(fd for fd, _ in joined))
            given += (plan["gate"],) if "gate" in plan else ()
            pid, report = self._runner.create(plan["clone_flags"], plan["cgroup"]["into"], given, listed)
            return (0, report, (pid,)) if plan["pid_namespace"] else (pid, report, ())

        def by_interpreter(stdio: Stdio) -> Forked:
            rootfs.allow_another_mount(plan["rootfs"])
            plan["traced"] = self._table.is_traced(process.pids_of)
            return launch.fork_container(plan, stdio, netns, joins, self._settings)

        try:
            netns = process.take_descriptors(fds)
            if "gate" in plan:
                plan["gate"] = process.hold(os.dup(plan["gate"]))
            if "sources" in plan:
                plan["sources"] = process.hold(os.dup(plan["sources"]))
            _pin_namespace_owners(process, plan)
            # Joining a pid namespace affects only children of the process; see child.py.
            paths = (*plan["joins"], (plan["pid_namespace"], k.CLONE_NEWPID))
            joins = [(process.hold(os.open(path, os.O_RDONLY | os.O_CLOEXEC)), flag) for path, flag in paths if path]
            self._fork(process, plan, by_list, by_interpreter)
        except BaseException:
            process.close()
            self._groups.discard(container)
            raise
        self._table.hear(process)
        return process

    def prepare_exec(self, target: Process, plan: ExecPlan) -> None:
        """Prepare for an `execute` with the same plan. Raises OSError."""
        key, given = (target.id, plan["exec_id"]), self._given(target, plan)
        if self._prefork.wants(key, given):
            self._prefork.keep(self._fork_exec(target, plan, waits=True), given)

    def execute(self, target: Process, plan: ExecPlan) -> Process:
        """Begin an additional process in the container whose first process is `target`. Raises OSError."""
        process = self._prefork.release((target.id, plan["exec_id"]), self._given(target, plan))
        process = process or self._fork_exec(target, plan, waits=False)
        self._table.hear(process)
        return process

    def _given(self, target: Process, plan: ExecPlan) -> bytes:
        """Return everything on which the child of an exec depends."""
        return wire.encode((plan, target.pid, self._table.is_traced(target.pids_of)))

    def _fork_exec(self, target: Process, plan: ExecPlan, *, waits: bool) -> Process:
        process = Process(target.id, plan["exec_id"], target.run, plan["stdio"])
        process.pids_of = target.pids_of
        plan["process"] = {**plan["process"], **target.filter}
        plan["user_namespace"] = target.user

        def entrance() -> int:
            if self._table.find(target.id) is not target:  # its pid may be another process's by now
                raise ProcessLookupError(3, f"container {target.id} is not running")
            plan["cgroup"] = {"into": target.group["into"], "join": self._groups.join_files(target.id)}
            plan["namespaces"] = k.namespaces_to_enter(target.pid)
            return process.hold(k.pidfd_open(target.pid))

        def by_list(stdio: Stdio) -> Forked:
            given = (stdio.stdin, stdio.stdout, stdio.stderr, entrance(), *plan["cgroup"]["join"])
            listed = steps.exec_process(plan, self._settings, waits=waits)
            pid, report = self._runner.create(0, plan["cgroup"]["into"], given, listed)
            return 0, report, (pid,)

        def by_interpreter(stdio: Stdio) -> Forked:
            plan["traced"] = self._table.is_traced(target.pids_of)
            is_ordered = self._table.find(*process.key) is process
            return launch.fork_exec(plan, stdio, entrance(), self._settings, waits=waits and not is_ordered)

        try:
            self._fork(process, plan, by_list, by_interpreter)
        except BaseException:
            process.close()
            raise
        return process

    def _fork(
        self,
        process: Process,
        plan: ContainerPlan | ExecPlan,
        by_list: Callable[[Stdio], Forked],
        by_interpreter: Callable[[Stdio], Forked],
    ) -> None:
        for name in ("bounding", "permitted", "effective", "inheritable", "ambient"):
            plan["process"][name] &= self._capabilities  # as in runc, no more than the supervisor has
        process.user, process.traces = plan["user_namespace"], _traces(plan["process"]["bounding"])

        def second_way() -> None:
            process.fork(self._null, plan["process"]["uid"], by_interpreter)

        if not self._runner.is_there:
            second_way()
            return
        try:
            process.fork(self._null, plan["process"]["uid"], by_list)
        except (OSError, ValueError, OverflowError, struct.error):
            second_way()
        else:
            process.second_way = second_way


def _pin_namespace_owners(process: Process, plan: ContainerPlan) -> None:
    """Make the paths that are opened later lead through a descriptor of `/proc/PID`.

    Like a pidfd, it refers to one process, even if that is reaped meanwhile and its pid is used again.
    """
    for pid in plan["namespace_owners"]:
        by_pid = f"/proc/{pid}/"
        fd = process.hold(os.open(by_pid, os.O_PATH | os.O_CLOEXEC))
        pinned = f"/proc/{os.getpid()}/fd/{fd}/"
        for mount in plan["mounts"]:
            if mount["source"].startswith(by_pid + "root/"):
                mount["source"] = pinned + mount["source"].removeprefix(by_pid)
        if (user := plan["user_namespace"]) and user["path"].startswith(by_pid):
            user["path"] = pinned + user["path"].removeprefix(by_pid)


def _traces(capabilities: int) -> bool:
    """Whether a process may inspect others. Privileged processes do not count, because they have access to the whole
    kernel anyway."""
    return capabilities & (CAP_SYS_MODULE | CAP_SYS_PTRACE) == CAP_SYS_PTRACE


def _own_capabilities() -> int:
    with open("/proc/self/status") as status:
        for line in status:
            if line.startswith("CapPrm:"):
                return int(line[7:], 16)
    return 0
