"""The fast path: the steps of a start or an exec as a list of system calls (step_list.py). Pure.

The steps are those of init/child.py and init/pre_exec.py in their order, and those modules give the reasons. The fast
path has no error messages and no rare cases. If its steps cannot be written or one of them fails, the fallback starts
again from the beginning (server/native_runs.py).

The process gets these descriptors: the three of its report, its three streams, the namespaces to join, and then its
gate, or for an exec the files through which it joins cgroups.
"""

from __future__ import annotations

import errno
import os
import resource
import signal
import socket
import stat
import struct
import termios
from functools import lru_cache

from .. import kernel
from ..init import pre_exec
from ..init import report as reports
from ..protocol import wire
from . import rootfs_steps
from . import step_list as s
from .step_list import (
    FILE,
    LABEL,
    MASTER,
    RESULT,
    SAVED,
    SLAVE,
    TARGET,
    USERS,
    Register,
    UnsupportedError,
    branch,
    call,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..init.child import Settings
    from ..protocol.plans import ContainerPlan, ExecPlan, ProcessPlan, UserNamespace

REPORT, _NOTE, PID, STDIN, STDOUT, STDERR, FIRST_NAMESPACE = map(Register, range(7))
REPORT_FD = 3
"""The runner has only 0, 1 and 2 open when it receives the descriptors."""
NAMESPACE_CAPABILITIES = 1 << 15 | 1 << 21 | 1 << 22 | 1 << 24 | 1 << 40
"""IPC_OWNER, SYS_ADMIN, SYS_BOOT, SYS_RESOURCE and CHECKPOINT_RESTORE: they apply to PID, IPC, UTS or cgroup
namespaces, if those belong to the process's user namespace."""
PATH_ENTRIES_MAX = 64

_DIE_WITH_SUPERVISOR = call("prctl", kernel.PR_SET_PDEATHSIG, signal.SIGKILL)
# The socket has hung up if the supervisor died before it could trigger the signal.
_IS_SUPERVISOR_WAITING = call("ppoll", (REPORT,), 1, (0, 0)) + s.require(RESULT, 0)
_BEGIN = s.require(REPORT, REPORT_FD) + _DIE_WITH_SUPERVISOR + _IS_SUPERVISOR_WAITING
_SETSID, _NO_NEW_PRIVILEGES = call("setsid"), call("prctl", kernel.PR_SET_NO_NEW_PRIVS, 1)
_AWAIT_ORDER = call("read", REPORT, s.BUFFER, 1) + s.require(RESULT, 1)
_WITHDRAW = s.note(reports.note("withdrawn")) + call("exit_group", 127)
_MAP_PID = call("mmap", 0, reports.PID_BYTES, kernel.PROT_READ_WRITE, kernel.MAP_SHARED, PID, to=PID)
_MAP_PID += call("madvise", PID, reports.PID_BYTES, kernel.MADV_DONTFORK)
_FORK_INSIDE = call("clone", kernel.SIBLING_FLAGS, 0, PID)
_FORK_INSIDE += branch(s.require(RESULT, 0), otherwise=s.close(REPORT) + call("exit_group", 0))
_FORK_INSIDE += _DIE_WITH_SUPERVISOR + _SETSID
_READY = _IS_SUPERVISOR_WAITING + s.note(reports.note("ready")) + call("prctl", kernel.PR_SET_PDEATHSIG, 0)
_JOIN_FILE = s.write(FILE, b"0") + s.close(FILE)
_RENEW_GUARD = call("prctl", kernel.PR_SET_DUMPABLE, 0) + _DIE_WITH_SUPERVISOR + _IS_SUPERVISOR_WAITING
_BECOME_ROOT = call("setgroups", 0) + call("setresgid", 0, 0, 0) + call("setresuid", 0, 0, 0) + _RENEW_GUARD
# A mount namespace that is copied for another user namespace has locked mounts, which no capability can undo.
_ENTER_USER_NAMESPACE = call("setns", USERS, kernel.CLONE_NEWUSER) + call("unshare", kernel.CLONE_NEWNS) + _BECOME_ROOT


def container(plan: ContainerPlan, namespaces: list[int], settings: Settings) -> bytes:
    """Return the step list of a container's first process.

    `namespaces` has the flags of those that it joins, in the order of their descriptors.

    Raises:
        UnsupportedError: The plan needs the fallback.
    """
    user = plan["user_namespace"]
    if plan["rootfs"]["label"]:
        raise UnsupportedError("SELinux labels")
    steps = [_BEGIN, *(call("setns", Register(index), flag) for index, flag in enumerate(namespaces, FIRST_NAMESPACE))]
    steps.append(_open_label(plan["process"]))
    steps.append(s.shared(_join_groups, plan["cgroup"]["join"], plan["container_id"]))
    if plan["cgroup_namespace"]:
        steps.append(call("unshare", kernel.CLONE_NEWCGROUP))
    steps += _SETSID, _oom_score(plan["oom_score_adj"])
    steps.append(_keyring(plan["keyring"]) if user is None else _act_as_root_of(user, plan, namespaces))
    if plan["loopback"]:
        steps.append(call("socket", socket.AF_INET, socket.SOCK_DGRAM, to=FILE))
        steps += call("ioctl", FILE, pre_exec.SIOCSIFFLAGS, pre_exec.LOOPBACK_UP), s.close(FILE)
    if "gate" in plan:
        steps.append(_pass_gate(Register(FIRST_NAMESPACE + len(namespaces))))
    steps.append(rootfs_steps.tree(plan, os.fsdecode(settings.mountpoint)))
    if plan["hostname"]:
        steps.append(call("sethostname", plan["hostname"], len(os.fsencode(plan["hostname"]))))
    steps += (_write_proc(path, value) for path, value in plan["sysctls"])
    terminal = _terminal(plan) + _console() if plan["stdio"]["tty"] else b""
    paths = tuple(plan["readonly_paths"]), tuple(plan["masked_paths"])
    restrictions = rootfs_steps.restrictions(plan["readonly"], *paths)
    if user is None:
        steps += terminal, restrictions
    else:
        steps += restrictions, _ENTER_USER_NAMESPACE, _keyring(plan["keyring"]), terminal
    steps.append(_apparmor_profile(plan["process"]))
    joins_pid_namespace = bool(plan["pid_namespace"])
    return _join_steps(*steps, _run(plan, settings, in_pid_namespace=not joins_pid_namespace, waits=False))


def _act_as_root_of(user: UserNamespace, plan: ContainerPlan, namespaces: list[int]) -> bytes:
    """Return the steps that make USERS the container's user namespace, and its root the owner of new files.

    The fallback needs a builder beside the container's process. Here one process builds the tree with the host's
    privileges, and enters the user namespace last. Its PID, IPC, UTS and cgroup namespaces then belong to the host's
    user namespace. That only matters to a process with certain capabilities, and to a container that joins them.
    """
    if not user.get("exclusive") or namespaces != [kernel.CLONE_NEWNET]:
        raise UnsupportedError("a user namespace that can be shared")
    if plan["process"]["bounding"] & NAMESPACE_CAPABILITIES:
        raise UnsupportedError("capabilities over the namespaces of a user namespace")
    uid, gid = map(s.unsigned, user["root"])
    steps = call("ioctl", FIRST_NAMESPACE, kernel.NS_GET_USERNS, to=USERS)
    # This keeps the capabilities. Entering the user namespace clears the bit.
    steps += call("prctl", kernel.PR_SET_SECUREBITS, kernel.SECBIT_NO_SETUID_FIXUP)
    return steps + call("setfsgid", gid) + call("setfsuid", uid) + _RENEW_GUARD


def exec_process(plan: ExecPlan, settings: Settings, *, waits: bool) -> bytes:
    """Return the step list of an exec, whose one namespace descriptor is a pidfd of the container.

    If it `waits`, it does not touch the container's files before an order on its socket.

    Raises:
        UnsupportedError: The plan needs the fallback.
    """
    if plan["process"]["selinux"]:
        raise UnsupportedError("SELinux labels")
    steps = [_BEGIN, _open_label(plan["process"]), _apparmor_profile(plan["process"])]
    namespaces = plan["namespaces"] | (0 if plan["user_namespace"] is None else kernel.CLONE_NEWUSER)
    steps.append(_enter(len(plan["cgroup"]["join"]), plan["oom_score_adj"], namespaces, plan["keyring"]))
    if plan["stdio"]["tty"]:
        steps.append(_terminal(plan))
    return _join_steps(*steps, _run(plan, settings, in_pid_namespace=False, waits=waits))


def _join_steps(*steps: bytes) -> bytes:
    step_list = b"".join(steps)
    if len(step_list) > s.BYTES_MAX:
        raise UnsupportedError("the list is too long")
    return step_list


@lru_cache(maxsize=16)
def _enter(groups: int, oom_score: int | None, namespaces: int, keyring: bytes) -> bytes:
    joins = b"".join(s.write(Register(FIRST_NAMESPACE + 1 + index), b"0") for index in range(groups))
    become_root = _BECOME_ROOT if namespaces & kernel.CLONE_NEWUSER else b""
    return joins + _oom_score(oom_score) + call("setns", FIRST_NAMESPACE, namespaces) + become_root + _keyring(keyring)


@lru_cache(maxsize=16)
def _write_proc(path: str, value: str) -> bytes:
    """Return the steps that write to a file of /proc."""
    checked = s.open_file(path, os.O_WRONLY) + s.require_filesystem(FILE, kernel.PROC_MAGIC)
    return checked + s.write(FILE, value.encode()) + s.close(FILE)


@lru_cache(maxsize=4)
def _pass_gate(gate: Register) -> bytes:
    return call("read", gate, s.BUFFER, 1) + branch(s.require(RESULT, 1), otherwise=_WITHDRAW) + s.close(gate)


@lru_cache(maxsize=4)
def _join_groups(encoded: bytes) -> bytes:
    return b"".join(s.open_file(path, os.O_WRONLY) + _JOIN_FILE for path in wire.decode(encoded))


def _oom_score(score: int | None) -> bytes:
    return b"" if score is None else _write_proc("/proc/self/oom_score_adj", str(score))


def _keyring(name: bytes) -> bytes:
    permit = call("keyctl", kernel.KEYCTL_SETPERM, RESULT, kernel.KEYRING_PERMISSIONS)
    return branch(call("keyctl", kernel.KEYCTL_JOIN_SESSION_KEYRING, name), errno.ENOSYS, then=permit)


def _open_label(process: ProcessPlan) -> bytes:
    return s.open_file("/proc/self/attr/apparmor/exec", os.O_WRONLY, LABEL) if process["apparmor"] else b""


def _apparmor_profile(process: ProcessPlan) -> bytes:
    return s.write(LABEL, b"exec " + process["apparmor"].encode()) if process["apparmor"] else b""


def _terminal(plan: ContainerPlan | ExecPlan) -> bytes:
    """Return the steps that open a terminal, make it the three streams, and send its master to the supervisor."""
    flags = os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC
    uid = plan["process"]["uid"]
    stdio = plan["stdio"]
    steps = [s.open_file("/dev/pts/ptmx", flags, MASTER), s.examine(MASTER), s.is_device(pre_exec.PTMX)]
    steps += s.require_filesystem(MASTER, kernel.DEVPTS_MAGIC), call("ioctl", MASTER, pre_exec.TIOCSPTLCK, (0,))
    steps.append(call("ioctl", MASTER, pre_exec.TIOCGPTPEER, flags, to=SLAVE))
    if uid:
        steps.append(call("fchownat", SLAVE, "", s.unsigned(uid), -1, kernel.AT_EMPTY_PATH))
    steps.append(call("ioctl", MASTER, termios.TIOCSWINSZ, struct.pack("4H", stdio["height"], stdio["width"], 0, 0)))
    rights = (socket.CMSG_LEN(4), socket.SOL_SOCKET | socket.SCM_RIGHTS << 32, MASTER)  # a struct cmsghdr
    steps.append(call("sendmsg", REPORT, (0, 0, ("t", 1), 1, rights, socket.CMSG_SPACE(4), 0)))
    steps += (s.assign(stream, SLAVE) for stream in (STDIN, STDOUT, STDERR))
    return b"".join(steps)


def _console() -> bytes:
    """Return the steps that bind the terminal to /dev/console. The file must be a new one, so that it is no link."""
    flags = os.O_CREAT | os.O_EXCL | os.O_RDONLY | os.O_CLOEXEC
    create = call("openat", kernel.AT_FDCWD, "/dev/console", flags, 0o666, to=TARGET)
    return create + rootfs_steps.copy_mount(SLAVE) + rootfs_steps.ATTACH


def _run(plan: ContainerPlan | ExecPlan, settings: Settings, *, in_pid_namespace: bool, waits: bool) -> bytes:
    """Return the last steps. A process that is not `in_pid_namespace` forks one that is."""
    process = plan["process"]
    limits = (*settings.limits, *process["rlimits"])
    if not in_pid_namespace and any(number == resource.RLIMIT_NPROC for number, _, _ in limits):
        raise UnsupportedError("a limit of processes, which could forbid the fork")
    environment = pre_exec.environment_of(process)
    if "" in environment or not process["args"][0]:
        raise UnsupportedError("a variable or a program without a name")
    early = not in_pid_namespace and process["seccomp_early"]
    late = bool(process["seccomp"]) and not early
    load = _filter(process["seccomp"], process["seccomp_flags"])
    rights = _set_capabilities(process)
    steps = [b"" if in_pid_namespace else _MAP_PID, _restrict_process(limits, process["bounding"])]
    steps += load if early else b"", _AWAIT_ORDER if waits else b""
    groups = tuple(process["groups"])
    steps.append(_cwd_and_user(process["cwd"], process["uid"], process["gid"], groups, process["umask"]))
    if late and not process["no_new_privileges"]:
        retained = pre_exec.SECCOMP_CAPABILITIES | process["permitted"]
        steps.append(call("capset", kernel.CAPABILITY_HEADER, kernel.capability_sets(retained, retained, 0)))
        last = load + rights
    else:
        steps.append(rights)
        last = load if late else b""
    if not in_pid_namespace:
        steps.append(_FORK_INSIDE)
    if plan["stdio"]["tty"]:
        steps.append(call("ioctl", 0, termios.TIOCSCTTY, 0))
    steps += _find_program(process["args"][0], environment.get("PATH", "")), _READY, last
    variables = (f"{name}={value}" for name, value in environment.items())
    return b"".join(steps) + call("execve", SAVED, (*process["args"], 0), (*variables, 0))


@lru_cache(maxsize=8)
def _restrict_process(limits: tuple[tuple[int, int, int], ...], bounding: int) -> bytes:
    """Return the steps that leave the process its streams and its socket, its limits and its bounding set."""
    steps = [call("dup3", stream, number) for number, stream in enumerate((STDIN, STDOUT, STDERR))]
    steps += call("close_range", REPORT_FD + 1, 0xFFFFFFFF), call("shutdown", REPORT, socket.SHUT_WR)
    steps += (call("prlimit64", 0, number, (soft, hard)) for number, soft, hard in limits)
    steps += (
        branch(call("prctl", kernel.PR_CAPBSET_DROP, capability), errno.EINVAL)
        for capability in pre_exec.capabilities_in(~bounding)
    )
    return b"".join(steps)


@lru_cache(maxsize=8)
def _cwd_and_user(cwd: str, uid: int, gid: int, groups: tuple[int, ...], umask: int) -> bytes:
    steps = [call("chdir", cwd), s.require_reachable_directory()]
    steps.append(call("setgroups", len(groups), struct.pack(f"{len(groups)}I", *map(s.unsigned, groups))))
    steps.append(call("setresgid", s.unsigned(gid), gid, gid))
    if uid:
        steps += call("prctl", kernel.PR_SET_KEEPCAPS, 1), call("setresuid", s.unsigned(uid), uid, uid)
    if umask >= 0:
        steps.append(call("umask", umask))
    return b"".join(steps) + call("prctl", kernel.PR_SET_DUMPABLE, 0)


@lru_cache(maxsize=4)
def _filter(program: bytes, flags: int) -> bytes:
    return call("seccomp", kernel.SECCOMP_SET_MODE_FILTER, flags, (len(program) // 8, program)) if program else b""


def _set_capabilities(process: ProcessPlan) -> bytes:
    """Return the steps that leave the process the capabilities of its program."""
    sets = kernel.capability_sets(process["effective"], process["permitted"], process["inheritable"])
    steps = [
        _NO_NEW_PRIVILEGES if process["no_new_privileges"] else b"",
        call("capset", kernel.CAPABILITY_HEADER, sets),
    ]
    ambient = pre_exec.capabilities_in(process["ambient"])
    steps += (call("prctl", kernel.PR_CAP_AMBIENT, kernel.PR_CAP_AMBIENT_RAISE, capability) for capability in ambient)
    return b"".join(steps)


@lru_cache(maxsize=16)
def _find_program(name: str, search_path: str) -> bytes:
    """Return the steps that make SAVED the path of the first executable file."""
    paths = pre_exec.candidates(name, search_path)
    if len(paths) > PATH_ENTRIES_MAX or len(name) + len(search_path) > s.BUFFER_BYTES:
        raise UnsupportedError("a long PATH")
    steps = s.FAIL
    for path in reversed(paths):
        accept = branch(
            call("faccessat", kernel.AT_FDCWD, path, os.X_OK), then=s.assign(SAVED, path) + s.jump(len(steps))
        )
        steps = branch(s.examine(kernel.AT_FDCWD, path), then=branch(s.has_type(stat.S_IFREG), then=accept)) + steps
    return steps
