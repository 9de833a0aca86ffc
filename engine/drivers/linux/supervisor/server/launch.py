"""Forks children: opens what must be open before, and clones. child.py has the child's steps."""

import errno
import os
import resource
import signal
import socket

from .. import clone, kernel, remedies
from ..init import child, fresh
from ..init.child import Settings, Stdio
from ..init.report import ChildFds, Report

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ..protocol.plans import ContainerPlan, ExecPlan
    from .tracked_process import Forked

PLACEHOLDER_S = 60


def fork_container(
    plan: ContainerPlan, stdio: Stdio, netns_fd: int, joins: list[tuple[int, int]], settings: Settings
) -> Forked:
    """Fork a container's first process, which enters the namespaces `joins`, given as (descriptor, flag).

    Raises:
        OSError: Its user namespace no longer exists, or the clone is refused.
    """
    with Report() as report:
        if plan["user_namespace"] is None:
            keep_fds = {netns_fd, plan.get("gate", -1), *_mount_fds(plan), *(fd for fd, _ in joins)}
            pids = [_clone(plan["clone_flags"], plan["cgroup"]["into"])]
            _after_clone(
                pids[0], "container", (plan, netns_fd, joins), stdio, settings, keep_fds, report, reexec=plan["traced"]
            )
        else:
            path = plan["user_namespace"]["path"]
            user_namespace_fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if path else kernel.owner_of(netns_fd)
            try:
                pids = _fork_remapped(plan, stdio, netns_fd, joins, settings, report.child_fds, user_namespace_fd)
            finally:
                os.close(user_namespace_fd)
    return (0, report, tuple(pids)) if plan["pid_namespace"] else (pids[0], report, tuple(pids[1:]))


def _mount_fds(plan: ContainerPlan) -> list[int]:
    """Return the descriptors that are needed to mount the container's file tree."""
    return [plan.get("sources", -1), *(mount["id_map"]["namespace"] for mount in plan["mounts"] if "id_map" in mount)]


def fork_placeholder() -> int:
    """Fork a process without descriptors that sleeps for at most a minute."""
    pid = os.fork()
    if pid == 0:
        signal.set_wakeup_fd(-1)
        os.closerange(0, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        signal.alarm(PLACEHOLDER_S)
        while True:
            signal.pause()
    return pid


def _fork_remapped(
    plan: ContainerPlan,
    stdio: Stdio,
    netns_fd: int,
    joins: list[tuple[int, int]],
    settings: Settings,
    report_fds: ChildFds,
    user_namespace_fd: int,
) -> list[int]:
    """Start a container with a user namespace in two processes, and return both pids.

    The container's own process may not mount its file tree. So a builder, which has the host's user namespace and the
    container's other namespaces, creates the tree and passes it as one detached mount.
    """
    container_sock, builder_sock = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        pid = _clone(plan["clone_flags"], plan["cgroup"]["into"], user_namespace=user_namespace_fd)
        if pid == 0:
            keep_fds = {netns_fd, container_sock.fileno(), *(fd for fd, _ in joins)}
            builder_sock.close()
            child.guard(
                report_fds,
                stdio,
                settings,
                keep_fds,
                lambda report: child.remapped(plan, stdio, netns_fd, joins, settings, report, container_sock),
            )
        pidfd = kernel.pidfd_open(pid)
        # The host's pid namespace if the container joins another's
        pid_namespace = os.open(f"/proc/{pid}/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        try:
            builder = _clone(kernel.CLONE_NEWNS, "", pid_namespace)
            if builder == 0:
                container_sock.close()
                no_stdio = Stdio(-1, -1, -1)
                keep_fds = {pidfd, user_namespace_fd, builder_sock.fileno(), *_mount_fds(plan)}
                child.guard(
                    report_fds,
                    no_stdio,
                    settings,
                    keep_fds,
                    lambda _: child.build_remapped_tree(plan, settings, pid, pidfd, user_namespace_fd, builder_sock),
                )
        finally:
            os.close(pidfd)
            os.close(pid_namespace)
    finally:
        container_sock.close()
        builder_sock.close()
    return [pid, builder]


def fork_exec(plan: ExecPlan, stdio: Stdio, target: int, settings: Settings) -> Forked:
    """Fork the helper of an additional process, in a container's cgroup and outside its pid namespace.

    `target` is a pidfd of the container's first process.
    """
    with Report() as report:
        keep_fds = {target, *plan["cgroup"]["join"]}
        try:
            pid = _clone(0, plan["cgroup"]["into"])
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            pid = _clone(0, _subgroup_of(target, plan["cgroup"]["into"]))
        _after_clone(pid, "exec", (plan, target), stdio, settings, keep_fds, report, reexec=plan["traced"])
    return 0, report, (pid,)


def _subgroup_of(pidfd: int, cgroup: str) -> str:
    """Return the v2 cgroup below a container's `cgroup` to which its first process has moved; else `cgroup` itself.

    Once systemd or an engine inside has enabled controllers, the container's own takes no process. runc does the same.
    """
    with open(f"/proc/self/fdinfo/{pidfd}", "rb") as info:
        pid = int(info.read().partition(b"\nPid:")[2].split()[0])
    with open(f"/proc/{pid}/cgroup", "rb") as cgroups:
        path = os.fsdecode(cgroups.read()).rpartition("0::")[2].removesuffix("\n")
    below = path.partition(f"/{os.path.basename(cgroup)}/")[2]
    return f"{cgroup}/{below}" if below else cgroup


def _after_clone(
    pid: int,
    steps: str,
    request: tuple[Any, ...],
    stdio: Stdio,
    settings: Settings,
    keep_fds: set[int],
    report: Report,
    *,
    reexec: bool,
) -> None:
    """Continue after the clone. The child (pid 0) executes its steps and never returns.

    With `reexec`, it gets its own memory first (init/fresh.py).
    """
    if pid and reexec:
        fresh.send_instructions(report, steps, request, stdio, settings, keep_fds)
    elif not pid and reexec:
        fresh.reexec(report.child_fds, keep_fds | {stdio.stdin, stdio.stdout, stdio.stderr, settings.supervisor})
    elif not pid:
        child.guard(
            report.child_fds,
            stdio,
            settings,
            keep_fds,
            lambda reporter: child.STEPS[steps](request, stdio, settings, reporter),
        )


def _clone(flags: int, cgroup: str, pid_namespace: int = -1, *, user_namespace: int = -1) -> int:
    """Clone a child in a cgroup and namespaces.

    Only children can join a pid namespace, so the supervisor sets it for its children during one clone.
    """
    cgroup_fd = os.open(cgroup, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC) if cgroup else -1
    try:
        if user_namespace >= 0:
            return _clone_in_user_namespace(flags, cgroup_fd, user_namespace)
        if pid_namespace >= 0:
            kernel.setns(pid_namespace, kernel.CLONE_NEWPID)
        try:
            return clone.clone3(flags, cgroup_fd)
        except OSError as error:
            if not flags:
                raise
            raise remedies.for_namespaces(error, "the container's namespaces") from error
        finally:
            if pid_namespace >= 0:
                own_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
                kernel.setns(own_namespace, kernel.CLONE_NEWPID)
                os.close(own_namespace)
    finally:
        if cgroup_fd >= 0:
            os.close(cgroup_fd)


def _clone_in_user_namespace(flags: int, cgroup_fd: int, user_namespace: int) -> int:
    """Clone a child whose new namespaces belong to a user namespace.

    A process cannot leave a user namespace again, so a first child enters it and creates the second one, which is also
    a child of the supervisor.
    """
    readable, writable = os.pipe2(os.O_CLOEXEC)
    helper = clone.clone3(0)
    if helper == 0:
        try:
            kernel.setns(user_namespace, kernel.CLONE_NEWUSER)
            pid = clone.clone3(flags | kernel.CLONE_PARENT, cgroup_fd)
        except BaseException as error:
            os.write(writable, b"-%d" % (getattr(error, "errno", 0) or errno.EINVAL))
            os._exit(1)
        if pid == 0:
            return 0
        os.write(writable, b"%d" % pid)
        os._exit(0)
    os.close(writable)
    result = int(os.read(readable, 32) or b"-%d" % errno.ECHILD)
    os.close(readable)
    os.waitpid(helper, 0)
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result
