"""The steps of a child process from the clone to exec, in the order that the kernel requires.

Covers a container's first process, additional processes (execs), and the builder of a remapped container's file tree.
Forking and reaping are done elsewhere (server/launch.py, server/process_table.py).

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

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys

from .. import clone, kernel, remedies
from ..protocol import wire
from . import binfmt, pre_exec, rootfs
from .report import ChildFds, Reporter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from ..protocol.plans import ContainerPlan, ExecPlan, GroupPlan, ProcessPlan, UserNamespace


class Stdio:
    """The child's three descriptors; -1 if it has a terminal."""

    __slots__ = ("stderr", "stdin", "stdout")

    def __init__(self, stdin: int, stdout: int, stderr: int) -> None:
        self.stdin = stdin
        self.stdout = stdout
        self.stderr = stderr


class Settings:
    """The settings that all children share.

    Attributes:
        mountpoint: An empty directory, on which each child mounts only in its own mount namespace.
        limits: The rlimits with which the engine was started, as (resource, soft, hard).
        ignored_signals: The signals whose default action a child restores.
        supervisor: A pidfd of the supervisor.
        title: The address and length of the memory that /proc/PID/cmdline and environ show.
    """

    __slots__ = ("ignored_signals", "limits", "mountpoint", "supervisor", "title")

    def __init__(
        self,
        mountpoint: bytes,
        limits: list[tuple[int, int, int]],
        ignored_signals: tuple[int, ...],
        supervisor: int,
    ) -> None:
        self.mountpoint = mountpoint
        self.limits = limits
        self.ignored_signals = ignored_signals
        self.supervisor = supervisor
        self.title = kernel.title_memory()


def guard(
    report_fds: ChildFds, stdio: Stdio, settings: Settings, keep_fds: set[int], steps: Callable[[Reporter], None]
) -> NoReturn:
    """Shield the child, run its steps, and report a failure to the supervisor.

    All descriptors are closed except those of the report, of `stdio`, and `keep_fds`.
    """
    try:
        kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
        report = Reporter(report_fds)
        kernel.erase(settings.title)
        standard_fds = {0, 1, 2, report.sock.fileno(), stdio.stdin, stdio.stdout, stdio.stderr, settings.supervisor}
        kernel.close_all_but({fd for fd in standard_fds | keep_fds if fd >= 0})
        sys.path.clear()
        sys.meta_path.clear()
        steps(report)
    except pre_exec.ExecError as error:
        report.fail(str(error), error.exit_code, error.errno)
    except OSError as error:
        report.fail(_describe_error(error), 0, error.errno or 0)
    except BaseException as error:
        report.fail(f"{type(error).__name__}: {error}", 128, 0)
    finally:
        os._exit(127)
    raise AssertionError


def _describe_error(error: OSError) -> str:
    if isinstance(error, rootfs.MountError):
        return str(error.strerror)
    text = (error.strerror or "").lower()
    name = error.filename.decode(errors="replace") if isinstance(error.filename, bytes) else error.filename
    return f"{name}: {text}" if name else text


def container(request: tuple[Any, ...], stdio: Stdio, settings: Settings, report: Reporter) -> None:
    """Run the steps of a container's first process.

    `request` has the plan, the network namespace or -1, and other namespaces to join with their flags.
    """
    plan, netns_fd, joins = request
    label_fd = _join_namespaces(plan, netns_fd, joins, settings)
    if plan["loopback"]:
        _raise_loopback()
    if plan["oom_score_adj"] is not None:
        _write("/proc/self/oom_score_adj", str(plan["oom_score_adj"]).encode())
    if "gate" in plan:
        _pass_gate(plan["gate"], report)
    _build_tree(plan, settings)
    _set_hostname(plan)
    _write_sysctls(plan)
    slave = _open_terminal(plan, report, console=True)
    _restrict_paths(plan)
    pre_exec.apply_apparmor(plan["process"], label_fd)
    _run(plan["process"], stdio, slave, settings, report, in_pid_namespace=not plan["pid_namespace"])


def _join_namespaces(plan: ContainerPlan, netns_fd: int, joins: list[tuple[int, int]], settings: Settings) -> int:
    """Join the namespaces, the cgroup and a new session. Return the result of `open_label`."""
    _die_with_supervisor(settings)
    pre_exec.restore_signals(settings.ignored_signals)
    for fd, flag in joins:
        kernel.setns(fd, flag)
    if netns_fd >= 0:
        kernel.setns(netns_fd, kernel.CLONE_NEWNET)
    pre_exec.set_selinux_label(plan["process"])
    label_fd = pre_exec.open_label(plan["process"])
    _join_cgroup(plan["cgroup"])
    if plan["cgroup_namespace"]:
        try:
            kernel.unshare(kernel.CLONE_NEWCGROUP)
        except OSError as error:
            raise remedies.for_namespaces(error, "a cgroup namespace") from error
    os.setsid()
    try:
        kernel.join_session_keyring(plan["keyring"])
    except OSError as error:
        raise remedies.for_keyring(error) from error
    return label_fd


def _pass_gate(gate: int, report: Reporter) -> None:
    """Wait for the engine (runtime/gate.py). Nothing that the process has done so far outlives it."""
    if not os.read(gate, 1):
        report.write("withdrawn")
        os._exit(127)
    os.close(gate)


def _restrict_paths(plan: ContainerPlan) -> None:
    if plan["readonly"]:
        kernel.set_mount_attributes(kernel.AT_FDCWD, b"/", kernel.MOUNT_ATTR_RDONLY, recursive=False)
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
    """Run the steps of a container's first process in a user namespace.

    Until it becomes the namespace's root, it has the host's root id, with no privileges except access to files of the
    host's root (the cgroups).
    """
    label_fd = _join_namespaces(plan, netns_fd, joins, settings)
    wire.send(builder, ("joined",))
    message = wire.receive(builder)
    if message is None:
        os._exit(127)  # the builder has reported the error
    (_, binfmt_rules), (tree,) = message
    handlers = -1 if binfmt_rules is None else binfmt.create(binfmt_rules)
    kernel.mount(None, b"/", None, kernel.MS_SLAVE | kernel.MS_REC)
    target = os.open(settings.mountpoint, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    kernel.move_mount(tree, target)
    for fd in (tree, target):
        os.close(fd)
    rootfs.enter(settings.mountpoint)
    # Mounts of shared volumes must not propagate to the host.
    kernel.mount(None, b"/", None, kernel.MS_SLAVE | kernel.MS_REC)
    binfmt.keep_mounted(handlers)
    _become_root(settings)
    slave = _open_terminal(plan, report, console=False)
    if slave >= 0:
        pre_exec.bind_console(slave)
    pre_exec.apply_apparmor(plan["process"], label_fd)
    _run(plan["process"], stdio, slave, settings, report, in_pid_namespace=not plan["pid_namespace"])


def _become_root(settings: Settings) -> None:
    """Switch from the host's root id, which does not exist in the user namespace, to the namespace's root."""
    os.setgroups(())
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    _renew_guard(settings)


def _renew_guard(settings: Settings) -> None:
    """Make the process undumpable and tie it to the supervisor again. A change of credentials resets both."""
    kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
    _die_with_supervisor(settings)


def build_remapped_tree(
    plan: ContainerPlan, settings: Settings, pid: int, pidfd: int, user_namespace_fd: int, container_sock: socket.socket
) -> None:
    """Run the steps of the builder, which creates the file tree of a remapped container.

    What the builder creates belongs to the container's root.

    Args:
        plan: The container's plan.
        settings: The settings that all children share.
        pid: The container's first process.
        pidfd: A pidfd of that process.
        user_namespace_fd: The user namespace of that process.
        container_sock: The connection on which it waits for the tree.
    """
    _die_with_supervisor(settings)
    pre_exec.restore_signals(settings.ignored_signals)
    if wire.receive(container_sock) is None:
        os._exit(127)  # the container's process has reported the error
    if plan["oom_score_adj"] is not None:
        _write(f"/proc/{pid}/oom_score_adj", str(plan["oom_score_adj"]).encode())
    kernel.setns(pidfd, kernel.CLONE_NEWIPC | kernel.CLONE_NEWUTS | kernel.CLONE_NEWNET | kernel.CLONE_NEWCGROUP)
    user = plan["user_namespace"]
    assert user is not None, "only a container with a user namespace has a builder"
    binfmt_rules = binfmt.host_rules() if user.get("is_sandbox") else None
    kernel.act_as(*user["root"])
    _renew_guard(settings)
    if plan["loopback"]:
        _raise_loopback()
    _build_tree(plan, settings, user_namespace_fd)
    _set_hostname(plan)
    if plan["sysctls"]:
        _write_sysctls_as_root(plan, user, settings)
    if user.get("exclusive"):  # An image can have a node for any device of the host.
        kernel.set_mount_attributes(kernel.AT_FDCWD, b"/", kernel.MS_NODEV, recursive=False)
    _restrict_paths(plan)
    # Mounts that are copied to another user's mount namespace are locked there. Whatever capabilities the container
    # has, it cannot make a read-only bind writable or remove a mask.
    kernel.setns(user_namespace_fd, kernel.CLONE_NEWUSER)
    kernel.unshare(kernel.CLONE_NEWNS)
    wire.send(container_sock, ("tree", binfmt_rules), (kernel.open_tree(b"/", recursive=True),))
    os._exit(0)


def _write_sysctls(plan: ContainerPlan) -> None:
    for path, value in plan["sysctls"]:
        if kernel.UNPRIVILEGED and path == "/proc/sys/kernel/domainname":  # the file belongs to the host's root
            kernel.setdomainname(value.encode())
        else:
            _write(path, value.encode(), magic=kernel.PROC_MAGIC)


def _write_sysctls_as_root(plan: ContainerPlan, user: UserNamespace, settings: Settings) -> None:
    """Write sysctls as the container's root, with capabilities.

    Those of an IPC namespace check the writer's user, and those of a network namespace check capabilities.
    """
    uid, gid = user["root"]
    os.setegid(gid)
    os.seteuid(uid)
    kernel.raise_capabilities()
    _write_sysctls(plan)
    os.seteuid(0)
    os.setegid(0)
    kernel.act_as(uid, gid)
    _renew_guard(settings)


def _die_with_supervisor(settings: Settings) -> None:
    """Exit if the supervisor dies before the child executes its program.

    Otherwise the child would finish its setup after a recovery has run, and stay unnoticed.
    """
    kernel.prctl(kernel.PR_SET_PDEATHSIG, signal.SIGKILL)
    watch = select.poll()
    watch.register(settings.supervisor, select.POLLIN)
    if watch.poll(0):  # it died before it could be the parent that triggers the signal
        os._exit(127)


def exec_process(request: tuple[Any, ...], stdio: Stdio, settings: Settings, report: Reporter) -> None:
    """Run the steps of an exec. `request` has the plan and a pidfd of the container's first process."""
    plan, target = request
    _enter(plan, target, settings)
    slave = _open_terminal(plan, report, console=False)
    _run(plan["process"], stdio, slave, settings, report, in_pid_namespace=False)


STEPS = {"container": container, "exec": exec_process}
"""The lists of steps, by the names that are sent to a child with its own memory (fresh.py)."""


def _enter(plan: ExecPlan, target: int, settings: Settings) -> None:
    """Enter the container for an additional process.

    Only its children are created in the pid namespace. They inherit the cgroup, the OOM score, the keyring and the
    AppArmor profile for the next exec.
    """
    _die_with_supervisor(settings)
    pre_exec.restore_signals(settings.ignored_signals)
    pre_exec.set_selinux_label(plan["process"])
    pre_exec.apply_apparmor(plan["process"], pre_exec.open_label(plan["process"]))
    _join_opened_cgroup(plan["cgroup"]["join"])
    if plan["oom_score_adj"] is not None:
        _write("/proc/self/oom_score_adj", str(plan["oom_score_adj"]).encode())
    remapped = plan["user_namespace"] is not None
    kernel.setns(target, plan["namespaces"] | (kernel.CLONE_NEWUSER if remapped else 0))
    if remapped:
        _become_root(settings)
    kernel.join_session_keyring(plan["keyring"])


def _fork_inside(report: Reporter) -> None:
    """Continue as a new process inside the pid namespace, as a child of the supervisor. This process exits."""
    if clone.clone_sibling(report.pid_address):
        report.sock.close()  # the supervisor waits for the hang-up, which comes when the new process execs
        os._exit(0)
    kernel.prctl(kernel.PR_SET_PDEATHSIG, signal.SIGKILL)
    os.setsid()


def _build_tree(plan: ContainerPlan, settings: Settings, user_namespace_fd: int = -1) -> None:
    """Mount the container's file tree and enter it. The root of `user_namespace_fd`, if any, owns the layers' files."""
    mountpoint = settings.mountpoint
    # Only these copies stay peers of the host's mounts. With any other peer, such as a bind of a plugin's root, what is
    # mounted on it for the container would appear on the host.
    shared_trees = rootfs.clone_shared_binds(plan["mounts"])
    is_shared = plan["propagation"] & kernel.MS_SHARED
    kernel.mount(None, b"/", None, kernel.MS_SLAVE | kernel.MS_REC if is_shared else plan["propagation"])
    sources = plan.get("sources", -1)
    if sources >= 0:
        # Only attached mounts can be copied. The overlay hides this one, and it goes with the host's tree.
        rootfs.attach(sources, mountpoint)
    layers = (
        plan["rootfs"] if user_namespace_fd < 0 else rootfs.shift_layers(plan["rootfs"], mountpoint, user_namespace_fd)
    )
    rootfs.mount_overlay(layers, mountpoint)
    root_fd = os.open(mountpoint, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    uids = () if plan["user_namespace"] is None else plan["user_namespace"]["uids"]
    for index, entry in enumerate(plan["mounts"]):
        is_shared_mqueue = entry["type"] == "mqueue" and not plan["clone_flags"] & kernel.CLONE_NEWIPC
        label = "" if is_shared_mqueue else layers["label"]
        rootfs.mount_one(root_fd, entry, uids, user_namespace_fd, label, sources, tree=shared_trees.get(index, -1))
    if sources >= 0:
        os.close(sources)
    if plan["devices"] is not None:
        rootfs.make_devices(root_fd, plan["devices"], uids)
    # Created before the root becomes read-only
    rootfs.make_working_directory(root_fd, os.fsencode(plan["process"]["cwd"]), uids)
    os.close(root_fd)
    _renew_guard(settings)  # after `id_maps.create_in`
    rootfs.enter(mountpoint)
    if plan["root_propagation"]:
        kernel.mount(None, b"/", None, plan["root_propagation"])


def _set_hostname(plan: ContainerPlan) -> None:
    if plan["hostname"]:
        socket.sethostname(plan["hostname"])


def _open_terminal(plan: ContainerPlan | ExecPlan, report: Reporter, *, console: bool) -> int:
    """Open the terminal and send its master to the supervisor. Return the slave; -1 if the plan has no terminal."""
    stdio = plan["stdio"]
    if not stdio["tty"]:
        return -1
    master, slave = pre_exec.open_terminal(plan["process"], stdio["height"], stdio["width"], console=console)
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
    in_pid_namespace: bool,
) -> None:
    """Drop privileges and execute the program.

    If this process is not `in_pid_namespace`, it forks one that is, after everything that needs privileges of the host.
    """
    for number, soft, hard in settings.limits:
        resource.setrlimit(number, (soft, hard))
    pre_exec.set_limits(process, forks=not in_pid_namespace)
    if slave >= 0:
        stdio = Stdio(slave, slave, slave)
    environment = pre_exec.environment_of(process)
    install_stdio((stdio.stdin, stdio.stdout, stdio.stderr))
    kernel.close_all_but({0, 1, 2, report.sock.fileno()})
    report.sock.shutdown(socket.SHUT_WR)
    pre_exec.drop_bounding_set(process)
    if not in_pid_namespace:
        pre_exec.apply_seccomp_early(process)
    entered = pre_exec.change_directory(process, as_user=False)
    pre_exec.switch_user(process)
    if not entered:
        pre_exec.change_directory(process, as_user=True)
    if not in_pid_namespace:
        pre_exec.drop_capabilities(process)
        _fork_inside(report)
        pre_exec.limit_processes(process)
    if slave >= 0:
        pre_exec.set_controlling_terminal(0)
    path = pre_exec.find_program(process["args"][0], environment)
    if not report.is_supervisor_waiting():
        os._exit(127)
    report.write("ready")
    kernel.prctl(kernel.PR_SET_PDEATHSIG, 0)  # programs outlive the supervisor; a change of user has cleared it already
    pre_exec.apply_seccomp(process)
    pre_exec.execute(path, process, environment)


def install_stdio(sources: tuple[int, int, int]) -> None:
    """Move the three descriptors to 0, 1 and 2, through higher numbers, so that none overwrites another."""
    duplicates = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 10) for fd in sources]
    for number, fd in enumerate(duplicates):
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
    """Write a file. With `magic`, it must be on that type of file system, because the container could replace it."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        if magic and kernel.filesystem_type(fd) != magic:
            raise OSError(errno.EPERM, "not the kernel's file")
        os.write(fd, data)
    except OSError as error:
        raise OSError(error.errno, f"write {path}: {(error.strerror or '').lower()}") from error
    finally:
        os.close(fd)


def _raise_loopback() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, pre_exec.SIOCSIFFLAGS, pre_exec.LOOPBACK_UP)
