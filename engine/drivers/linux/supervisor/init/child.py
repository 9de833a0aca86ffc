"""The steps of a child process from the clone to exec, in the order that the kernel requires.

Covers a container's first process, additional processes (execs), and the builder of a remapped container's file tree.
Forking and reaping are done elsewhere (launch.py, process_table.py). steps.py has the same steps as a list for the
runner; a change here needs the same change there.

The child's report (report.py) says whether the program runs. Children never return: they exec or `_exit`.

Until it execs, a child has a copy of the supervisor's memory. Therefore it first closes all descriptors that it does
not need, cannot be traced or inspected, and no longer imports modules, because an import could load code from the
container (`guard`).

No child that processes of a container can see has access to anything of the host. A process that joins an existing pid
namespace is therefore created in two steps. The first child stays outside that namespace, where processes inside cannot
see, signal or stop it. It does everything that needs the host or its privileges: namespaces, cgroups, terminal, user,
filter and capabilities. Then it forks the process itself inside the namespace, which inherits all that and only has to
exec (`_fork_inside`).
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys

from .. import kernel as k
from ..protocol import wire
from . import process as p
from . import rootfs
from .report import Reporter, StopHandler

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from ..protocol.plans import ContainerPlan, ExecPlan, GroupPlan, ProcessPlan, UserNamespace


class Stdio:
    """The child's three descriptors; -1 if it has a terminal."""

    __slots__ = ("stderr", "stdin", "stdout")

    def __init__(self, stdin: int, stdout: int, stderr: int) -> None:
        self.stdin, self.stdout, self.stderr = stdin, stdout, stderr


class Settings:
    """The settings that all children share. mountpoint: an empty directory, on which each child mounts only in its own
    mount namespace. limits: those with which the engine was started. ignored_signals: to be restored. supervisor: a
    pidfd of the supervisor. title: the memory that /proc/PID/cmdline and environ show."""

    __slots__ = ("ignored_signals", "limits", "mountpoint", "supervisor", "title")

    def __init__(
        self,
        mountpoint: bytes,
        limits: list[tuple[int, int, int]],
        ignored_signals: tuple[int, ...],
        supervisor: int,
    ) -> None:
        self.mountpoint, self.limits, self.ignored_signals = mountpoint, limits, ignored_signals
        self.supervisor, self.title = supervisor, k.title_memory()


def guard(
    ends: StopHandler, stdio: Stdio, settings: Settings, kept: set[int], steps: Callable[[Reporter], None]
) -> NoReturn:
    """Run the child's steps, and report a failure to the supervisor. kept: descriptors that the child needs."""
    try:
        k.prctl(k.PR_SET_DUMPABLE, 0)
        report = Reporter(ends)
        k.erase(settings.title)
        own = {0, 1, 2, report.sock.fileno(), stdio.stdin, stdio.stdout, stdio.stderr, settings.supervisor}
        k.close_all_but({fd for fd in own | kept if fd >= 0})
        sys.path.clear()
        sys.meta_path.clear()
        steps(report)
    except p.ExecError as error:
        report.fail(str(error), error.exit_code, error.number)
    except OSError as error:
        report.fail(_words(error), 0, error.errno or 0)
    except BaseException as error:
        report.fail(f"{type(error).__name__}: {error}", 128, 0)
    finally:
        os._exit(127)
    raise AssertionError


def _words(error: OSError) -> str:
    if isinstance(error, rootfs.MountError):
        return str(error.strerror)
    text = (error.strerror or "").lower()
    name = error.filename.decode(errors="replace") if isinstance(error.filename, bytes) else error.filename
    return f"{name}: {text}" if name else text


def container(request: tuple[Any, ...], stdio: Stdio, settings: Settings, report: Reporter) -> None:
    """request: the plan, the network namespace or -1, and other namespaces to join with their flags."""
    plan, netns_fd, joins = request
    label = _settle(plan, netns_fd, joins, settings)
    if plan["loopback"]:
        _raise_loopback()
    if plan["oom_score_adj"] is not None:
        _write("/proc/self/oom_score_adj", str(plan["oom_score_adj"]).encode())
    if "gate" in plan:
        _pass_gate(plan["gate"], report)
    _build_tree(plan, settings.mountpoint)
    _name(plan)
    _write_sysctls(plan)
    slave = _terminal(plan, report, console=True)
    _restrict(plan)
    p.confine(plan["process"], label)
    _run(plan["process"], stdio, slave, settings, report, inside=not plan["pid_namespace"])


def _settle(plan: ContainerPlan, netns_fd: int, joins: list[tuple[int, int]], settings: Settings) -> int:
    """The first steps of a container's own process: join namespaces, cgroup and a new session. Returns the result of
    `open_label`."""
    _die_with_supervisor(settings)
    p.restore_signals(settings.ignored_signals)
    for fd, flag in joins:
        k.setns(fd, flag)
    if netns_fd >= 0:
        k.setns(netns_fd, k.CLONE_NEWNET)
    p.set_selinux_label(plan["process"])
    label = p.open_label(plan["process"])
    _join_cgroup(plan["cgroup"])
    if plan["cgroup_namespace"]:
        k.unshare(k.CLONE_NEWCGROUP)
    os.setsid()
    k.join_session_keyring(plan["keyring"])
    return label


def _pass_gate(gate: int, report: Reporter) -> None:
    """Wait for the engine (../gate.py). Nothing that the process has done so far outlives it."""
    if not os.read(gate, 1):
        report.write("withdrawn")
        os._exit(127)
    os.close(gate)


def _restrict(plan: ContainerPlan) -> None:
    if plan["readonly"]:
        k.set_mount_attributes(k.AT_FDCWD, b"/", k.MOUNT_ATTR_RDONLY, recursive=False)
    rootfs.make_readonly(plan["readonly_paths"])
    rootfs.mask(plan["masked_paths"])


def remapped(
    plan: ContainerPlan,
    stdio: Stdio,
    netns_fd: int,
    joins: list[tuple[int, int]],
    settings: Settings,
    report: Reporter,
    builder: socket.socket,
) -> None:
    """The container's own process in its user namespace. Until it becomes the namespace's root, it has the host's root
    id, with no privileges except access to files of the host's root (the cgroups)."""
    label = _settle(plan, netns_fd, joins, settings)
    wire.send(builder, ("joined",))
    message = wire.receive(builder)
    if message is None:
        os._exit(127)  # the builder has reported the error
    tree = message[1][0]
    k.mount(None, b"/", None, k.MS_SLAVE | k.MS_REC)
    target = os.open(settings.mountpoint, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    k.move_mount(tree, target)
    for fd in (tree, target):
        os.close(fd)
    rootfs.enter(settings.mountpoint, shared=False)
    # Mounts of shared volumes must not propagate to the host.
    k.mount(None, b"/", None, k.MS_SLAVE | k.MS_REC)
    _become_root(settings)
    slave = _terminal(plan, report, console=False)
    if slave >= 0:
        p.bind_console(slave)
    p.confine(plan["process"], label)
    _run(plan["process"], stdio, slave, settings, report, inside=not plan["pid_namespace"])


def _become_root(settings: Settings) -> None:
    """Switch from the host's root id, which does not exist in the user namespace, to the namespace's root."""
    os.setgroups(())
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    _hide(settings)


def _hide(settings: Settings) -> None:
    """Both settings are reset by a change of credentials."""
    k.prctl(k.PR_SET_DUMPABLE, 0)
    _die_with_supervisor(settings)


def build(plan: ContainerPlan, settings: Settings, pid: int, target: int, owner: int, container: socket.socket) -> None:
    """The builder: creates the container's file tree. `target`, `pid`: the container's process. `owner`: its user
    namespace. What the builder creates belongs to the container's root."""
    _die_with_supervisor(settings)
    p.restore_signals(settings.ignored_signals)
    if wire.receive(container) is None:
        os._exit(127)  # the container's process has reported the error
    if plan["oom_score_adj"] is not None:
        _write(f"/proc/{pid}/oom_score_adj", str(plan["oom_score_adj"]).encode())
    k.setns(target, k.CLONE_NEWIPC | k.CLONE_NEWUTS | k.CLONE_NEWNET | k.CLONE_NEWCGROUP)
    user = plan["user_namespace"]
    assert user is not None, "only a container with a user namespace has a builder"
    k.act_as(*user["root"])
    _hide(settings)
    if plan["loopback"]:
        _raise_loopback()
    _build_tree(plan, settings.mountpoint, owner)
    _name(plan)
    if plan["sysctls"]:
        _write_sysctls_as_root(plan, user, settings)
    _restrict(plan)
    # Mounts that are copied to another user's mount namespace are locked there. Whatever capabilities the container
    # has, it cannot make a read-only bind writable or remove a mask.
    k.setns(owner, k.CLONE_NEWUSER)
    k.unshare(k.CLONE_NEWNS)
    wire.send(container, ("tree",), (k.open_tree(b"/", recursive=True),))
    os._exit(0)


def _write_sysctls(plan: ContainerPlan) -> None:
    for path, value in plan["sysctls"]:
        if k.UNPRIVILEGED and path == "/proc/sys/kernel/domainname":  # the file belongs to the host's root
            k.setdomainname(value.encode())
        else:
            _write(path, value.encode(), magic=k.PROC_MAGIC)


def _write_sysctls_as_root(plan: ContainerPlan, user: UserNamespace, settings: Settings) -> None:
    """Write sysctls as the container's root with capabilities: those of an IPC namespace check the writer's user, those
    of a network namespace check capabilities."""
    uid, gid = user["root"]
    os.setegid(gid)
    os.seteuid(uid)
    k.raise_capabilities()
    _write_sysctls(plan)
    os.seteuid(0)
    os.setegid(0)
    k.act_as(uid, gid)
    _hide(settings)


def _die_with_supervisor(settings: Settings) -> None:
    """Exit if the supervisor dies before the child executes its program. Otherwise the child would finish its setup
    after a recovery has run, and stay unnoticed."""
    k.prctl(k.PR_SET_PDEATHSIG, signal.SIGKILL)
    watch = select.poll()
    watch.register(settings.supervisor, select.POLLIN)
    if watch.poll(0):  # it died before it could be the parent that triggers the signal
        os._exit(127)


def exec_process(request: tuple[Any, ...], stdio: Stdio, settings: Settings, report: Reporter) -> None:
    """request: the plan, a pidfd of the container's first process, and whether the child waits (prefork.py)."""
    plan, target, waits = request
    _enter(plan, target, settings)
    slave = _terminal(plan, report, console=False)
    _run(plan["process"], stdio, slave, settings, report, inside=False, waits=waits)


STEPS = {"container": container, "exec": exec_process}
"""By the names that are sent to a child with its own memory (fresh.py)."""


def _enter(plan: ExecPlan, target: int, settings: Settings) -> None:
    """Enter the container for an additional process. Only its children are created in the pid namespace; they inherit
    the cgroup, the OOM score, the keyring and the AppArmor profile for the next exec."""
    _die_with_supervisor(settings)
    p.restore_signals(settings.ignored_signals)
    p.set_selinux_label(plan["process"])
    p.confine(plan["process"], p.open_label(plan["process"]))
    _join_opened_cgroup(plan["cgroup"]["join"])
    if plan["oom_score_adj"] is not None:
        _write("/proc/self/oom_score_adj", str(plan["oom_score_adj"]).encode())
    remapped = plan["user_namespace"] is not None
    k.setns(target, plan["namespaces"] | (k.CLONE_NEWUSER if remapped else 0))
    if remapped:
        _become_root(settings)
    k.join_session_keyring(plan["keyring"])


def _fork_inside(report: Reporter) -> None:
    """Continue as a new process inside the pid namespace, as a child of the supervisor. This process exits."""
    if k.clone_sibling(report.pid_address):
        report.sock.close()  # the supervisor waits for the hang-up, which comes when the new process execs
        os._exit(0)
    k.prctl(k.PR_SET_PDEATHSIG, signal.SIGKILL)
    os.setsid()


def _build_tree(plan: ContainerPlan, mountpoint: bytes, owner: int = -1) -> None:
    """owner: the user namespace whose root owns the files of layers."""
    propagation = plan["propagation"]
    shared = bool(propagation & k.MS_SHARED)
    k.mount(None, b"/", None, propagation)
    if shared:
        rootfs.make_parent_private(mountpoint)
    sources = plan.get("sources", -1)
    if sources >= 0:
        # Only attached mounts can be copied. The overlay hides this one, and it goes with the host's tree.
        rootfs.attach(sources, mountpoint)
    layers = plan["rootfs"] if owner < 0 else rootfs.shift_layers(plan["rootfs"], mountpoint, owner)
    rootfs.mount_overlay(layers, mountpoint)
    root_fd = os.open(mountpoint, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for entry in plan["mounts"]:
        is_borrowed = entry["type"] == "mqueue" and not plan["clone_flags"] & k.CLONE_NEWIPC
        rootfs.mount_one(root_fd, entry, owner, "" if is_borrowed else layers["label"], sources)
    if sources >= 0:
        os.close(sources)
    if plan["devices"] is not None:
        rootfs.make_devices(root_fd, plan["devices"])
    # Created before the root becomes read-only
    rootfs.make_working_directory(root_fd, os.fsencode(plan["process"]["cwd"]))
    os.close(root_fd)
    rootfs.enter(mountpoint, shared=shared)
    if plan["root_propagation"]:
        k.mount(None, b"/", None, plan["root_propagation"])


def _name(plan: ContainerPlan) -> None:
    if plan["hostname"]:
        socket.sethostname(plan["hostname"])


def _terminal(plan: ContainerPlan | ExecPlan, report: Reporter, *, console: bool) -> int:
    stdio = plan["stdio"]
    if not stdio["tty"]:
        return -1
    master, slave = p.open_terminal(plan["process"], stdio["height"], stdio["width"], console=console)
    report.sock.sendmsg([b"t"], wire.ancillary((master,)))
    os.close(master)
    return slave


def _run(
    process: ProcessPlan,
    stdio: Stdio,
    slave: int,
    settings: Settings,
    report: Reporter,
    *,
    inside: bool,
    waits: bool = False,
) -> None:
    """Execute the program. waits: for the supervisor's order to run it; until then, nothing touches the
    container's files. inside: whether this process is in its pid namespace. Otherwise it forks one that is, after
    everything that needs privileges of the host."""
    for number, soft, hard in settings.limits:
        resource.setrlimit(number, (soft, hard))
    p.set_limits(process, forks=not inside)
    if slave >= 0:
        stdio = Stdio(slave, slave, slave)
    environment = p.environment_of(process)
    place((stdio.stdin, stdio.stdout, stdio.stderr))
    k.close_all_but({0, 1, 2, report.sock.fileno()})
    report.sock.shutdown(socket.SHUT_WR)
    p.bound(process)
    if not inside:
        p.filter_early(process)
    if waits and not os.read(report.sock.fileno(), 1):
        os._exit(0)
    entered = p.change_directory(process, as_user=False)
    p.become(process)
    if not entered:
        p.change_directory(process, as_user=True)
    if not inside:
        p.leave_rights(process)
        _fork_inside(report)
        p.limit_processes(process)
    if slave >= 0:
        p.take_terminal(0)
    path = p.find_program(process["args"][0], environment)
    if not report.is_heard():
        os._exit(127)
    report.write("ready")
    k.prctl(k.PR_SET_PDEATHSIG, 0)  # programs outlive the supervisor; a change of user has cleared it already
    p.seal(process)
    p.execute(path, process["args"], environment)


def place(sources: tuple[int, int, int]) -> None:
    """Move the three descriptors to 0, 1 and 2, through higher numbers, so that none overwrites another."""
    high = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 10) for fd in sources]
    for number, fd in enumerate(high):
        os.dup2(fd, number, inheritable=True)


def _join_cgroup(cgroup: GroupPlan) -> None:
    # Writing "0" to a v1 `tasks` file moves only the writing thread. This avoids the wait for an RCU grace period of
    # cgroup.procs.
    for path in cgroup["join"]:
        _write(path, b"0")


def _join_opened_cgroup(join_files: tuple[int, ...]) -> None:
    """Like `_join_cgroup`, with files that are open already."""
    for fd in join_files:
        os.write(fd, b"0")


def _write(path: str, data: bytes, *, magic: int = 0) -> None:
    """magic: of the file system that the path must be on, because the container could have replaced the file."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        if magic and k.filesystem_type(fd) != magic:
            raise OSError(errno.EPERM, "not the kernel's file")
        os.write(fd, data)
    except OSError as error:
        raise OSError(error.errno, f"write {path}: {(error.strerror or '').lower()}") from error
    finally:
        os.close(fd)


def _raise_loopback() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, p.SIOCSIFFLAGS, p.LOOPBACK_UP)
