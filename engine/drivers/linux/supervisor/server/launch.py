"""Forks children: opens what must be open before, and clones. child.py has the child's steps."""

from __future__ import annotations

import errno
import os
import resource
import signal
import socket

from .. import kernel as k
from ..init import child, fresh
from ..init.child import Settings, Stdio
from ..init.report import Report, StopHandler

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ..protocol.plans import ContainerPlan, ExecPlan
    from .tracked_process import Forked

PLACEHOLDER_S = 60


def fork_container(
    plan: ContainerPlan, stdio: Stdio, netns_fd: int, joins: list[tuple[int, int]], settings: Settings
) -> Forked:
    """Fork a container's first process. joins: namespaces with their flags. Raises OSError if its user namespace no
    longer exists, or if the clone is refused."""
    with Report() as report:
        if plan["user_namespace"] is None:
            kept = {netns_fd, plan.get("gate", -1), plan.get("sources", -1), *(fd for fd, _ in joins)}
            pids = [_clone(plan["clone_flags"], plan["cgroup"]["into"])]
            _go_on(pids[0], "container", (plan, netns_fd, joins), stdio, settings, kept, report, anew=plan["traced"])
        else:
            path = plan["user_namespace"]["path"]
            owner = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if path else k.owner_of(netns_fd)
            try:
                pids = _fork_remapped(plan, stdio, netns_fd, joins, settings, report.ends, owner)
            finally:
                os.close(owner)
    return (0, report, tuple(pids)) if plan["pid_namespace"] else (pids[0], report, tuple(pids[1:]))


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
    ends: StopHandler,
    owner: int,
) -> list[int]:
    """Start a container with a user namespace (`owner`) in two processes. The container's own process may not mount its
    file tree. So a builder, which has the host's user namespace and the container's other namespaces, creates the tree
    and passes it as one detached mount. Returns both pids."""
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        pid = _clone(plan["clone_flags"], plan["cgroup"]["into"], user_namespace=owner)
        if pid == 0:
            kept = {netns_fd, near.fileno(), *(fd for fd, _ in joins)}
            far.close()
            child.guard(
                ends,
                stdio,
                settings,
                kept,
                lambda report: child.remapped(plan, stdio, netns_fd, joins, settings, report, near),
            )
        target = k.pidfd_open(pid)
        # The host's pid namespace if the container joins another's
        inside = os.open(f"/proc/{pid}/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        try:
            builder = _clone(k.CLONE_NEWNS, "", inside)
            if builder == 0:
                near.close()
                none = Stdio(-1, -1, -1)
                kept = {target, owner, far.fileno(), plan.get("sources", -1)}
                child.guard(ends, none, settings, kept, lambda _: child.build(plan, settings, pid, target, owner, far))
        finally:
            os.close(target)
            os.close(inside)
    finally:
        near.close()
        far.close()
    return [pid, builder]


def fork_exec(plan: ExecPlan, stdio: Stdio, target: int, settings: Settings, *, waits: bool) -> Forked:
    """Fork the helper of an additional process, in a container's cgroup and outside its pid namespace. target: a pidfd
    of the container's first process. waits: see prefork.py."""
    with Report() as report:
        kept = {target, *plan["cgroup"]["join"]}
        pid = _clone(0, plan["cgroup"]["into"])
        _go_on(pid, "exec", (plan, target, waits), stdio, settings, kept, report, anew=plan["traced"])
    return 0, report, (pid,)


def _go_on(
    pid: int,
    steps: str,
    request: tuple[Any, ...],
    stdio: Stdio,
    settings: Settings,
    kept: set[int],
    report: Report,
    *,
    anew: bool,
) -> None:
    """After the clone: the child (pid 0) executes its steps and never returns. anew: give it its own memory
    (fresh.py)."""
    if pid and anew:
        fresh.prepare(report, steps, request, stdio, settings, kept)
    elif not pid and anew:
        fresh.become(report.ends, kept | {stdio.stdin, stdio.stdout, stdio.stderr, settings.supervisor})
    elif not pid:
        child.guard(report.ends, stdio, settings, kept, lambda own: child.STEPS[steps](request, stdio, settings, own))


def _clone(flags: int, cgroup: str, pid_namespace: int = -1, *, user_namespace: int = -1) -> int:
    """Clone a child in a cgroup and namespaces. Only children can join a pid namespace, so the supervisor sets it for
    its children during one clone."""
    cgroup_fd = os.open(cgroup, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC) if cgroup else -1
    try:
        if user_namespace >= 0:
            return _clone_in_user_namespace(flags, cgroup_fd, user_namespace)
        if pid_namespace >= 0:
            k.setns(pid_namespace, k.CLONE_NEWPID)
        try:
            return k.clone3(flags, cgroup_fd)
        finally:
            if pid_namespace >= 0:
                own = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
                k.setns(own, k.CLONE_NEWPID)
                os.close(own)
    finally:
        if cgroup_fd >= 0:
            os.close(cgroup_fd)


def _clone_in_user_namespace(flags: int, cgroup_fd: int, user_namespace: int) -> int:
    """Clone a child whose new namespaces belong to a user namespace. A process cannot leave a user namespace again, so
    a first child enters it and creates the second one, which is also a child of the supervisor."""
    readable, writable = os.pipe2(os.O_CLOEXEC)
    helper = k.clone3(0)
    if helper == 0:
        try:
            k.setns(user_namespace, k.CLONE_NEWUSER)
            pid = k.clone3(flags | k.CLONE_PARENT, cgroup_fd)
        except BaseException as error:
            os.write(writable, b"-%d" % (getattr(error, "errno", 0) or errno.EINVAL))
            os._exit(1)
        if pid == 0:
            return 0
        os.write(writable, b"%d" % pid)
        os._exit(0)
    os.close(writable)
    answer = int(os.read(readable, 32) or b"-%d" % errno.ECHILD)
    os.close(readable)
    os.waitpid(helper, 0)
    if answer < 0:
        raise OSError(-answer, os.strerror(-answer))
    return answer
