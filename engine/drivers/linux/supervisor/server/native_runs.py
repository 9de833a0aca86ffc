"""Starts containers and execs without an external OCI runtime.

Each process begins as a child of this interpreter: launch.py forks it, and init/child.py has its steps.
"""

import os

from .. import cgroups, id_maps, kernel
from ..init import rootfs
from . import launch, scope_holder
from .tracked_process import Process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..init.child import Settings, Stdio
    from ..protocol.plans import ContainerPlan, ExecPlan
    from .container_cgroups import ContainerCgroups
    from .process_table import ProcessTable
    from .tracked_process import Forked

CAP_SYS_MODULE, CAP_SYS_PTRACE = 1 << 16, 1 << 19


class NativeRuns:
    """Forks the processes of the native runtime. `null` is an open /dev/null."""

    def __init__(self, settings: Settings, null: int, groups: ContainerCgroups, table: ProcessTable) -> None:
        self._settings = settings
        self._null = null
        self._groups = groups
        self._table = table
        self._capabilities = 0

    def prepare(self) -> None:
        self._capabilities = kernel.own_capabilities()

    def start(self, fds: list[int], plan: ContainerPlan) -> Process:
        """Begin a container's first process. Raises OSError."""
        container_id = plan["container_id"]
        self._groups.create(container_id, plan["cgroup"])
        process = Process(container_id, "", plan["run"], plan["stdio"])
        process.group = plan["cgroup"]
        process.kills_group = plan.get("needs_holder", False) or not plan["own_pid_namespace"]
        process.filter = {
            "seccomp": plan["process"]["seccomp"],
            "seccomp_flags": plan["process"]["seccomp_flags"],
            "seccomp_early": plan["process"]["seccomp_early"],
        }
        if plan["pid_namespace"]:
            namespace_owner = self._table.by_pid.get(int(plan["pid_namespace"].split("/")[2]))
            process.pid_namespace_owner = namespace_owner.pid_namespace_owner if namespace_owner else ""

        def fork(stdio: Stdio) -> Forked:
            rootfs.allow_another_mount(plan["rootfs"])
            plan["traced"] = self._table.is_traced(process.pid_namespace_owner)
            return launch.fork_container(plan, stdio, netns, joins, self._settings)

        try:
            netns = process.take_descriptors(fds)
            if "gate" in plan:
                plan["gate"] = process.hold(os.dup(plan["gate"]))
            if "sources" in plan:
                plan["sources"] = process.hold(os.dup(plan["sources"]))
            for id_map in (mount["id_map"] for mount in plan["mounts"] if "id_map" in mount):
                id_map["namespace"] = process.hold(id_maps.new_user_namespace(id_map["uids"], id_map["gids"]))
            _pin_namespace_owners(process, plan)
            # Joining a pid namespace affects only children of the process; see child.py.
            paths = (*plan["joins"], (plan["pid_namespace"], kernel.CLONE_NEWPID))
            joins = [(process.hold(os.open(path, os.O_RDONLY | os.O_CLOEXEC)), flag) for path, flag in paths if path]
            if plan.get("needs_holder"):
                scope_holder.start(cgroups.unified_directory(plan["cgroup"]), self._settings)
            self._fork(process, plan, fork)
        except BaseException:
            process.close()
            self._groups.discard(container_id)
            raise
        self._table.watch_start(process)
        return process

    def execute(self, target: Process, plan: ExecPlan) -> Process:
        """Begin an additional process in the container whose first process is `target`. Raises OSError."""
        process = Process(target.id, plan["exec_id"], target.run, plan["stdio"])
        process.is_probe = plan["is_probe"]
        process.pid_namespace_owner = target.pid_namespace_owner
        plan["process"] = {**plan["process"], **target.filter}
        plan["user_namespace"] = target.user

        def fork(stdio: Stdio) -> Forked:
            plan["cgroup"] = {"into": target.group["into"], "join": self._groups.join_files(target.id)}
            plan["namespaces"] = kernel.namespaces_to_enter(target.pid)
            plan["traced"] = self._table.is_traced(target.pid_namespace_owner)
            pidfd = process.hold(kernel.pidfd_open(target.pid))
            return launch.fork_exec(plan, stdio, pidfd, self._settings)

        try:
            self._fork(process, plan, fork)
        except BaseException:
            process.close()
            raise
        self._table.watch_start(process)
        return process

    def _fork(self, process: Process, plan: ContainerPlan | ExecPlan, fork: Callable[[Stdio], Forked]) -> None:
        for name in ("bounding", "permitted", "effective", "inheritable", "ambient"):
            plan["process"][name] &= self._capabilities  # as in runc, no more than the supervisor has
        process.user = plan["user_namespace"]
        process.may_trace = _may_trace(plan["process"]["bounding"], has_user_namespace=process.user is not None)
        process.fork(self._null, plan["process"]["uid"], fork)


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


def _may_trace(capabilities: int, *, has_user_namespace: bool) -> bool:
    """Whether a process may inspect others.

    Processes with the host's privileges do not count, because they have access to the whole kernel anyway.
    """
    return bool(capabilities & CAP_SYS_PTRACE) and (has_user_namespace or not capabilities & CAP_SYS_MODULE)
