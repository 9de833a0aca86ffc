"""The last steps before exec: limits, capabilities, user, seccomp, terminal, and finding the program.

Their order is important. A narrow filter is loaded as late as the capabilities for it allow: only capset and execve
follow, so it need not allow more than for any other runtime. A wide one is loaded early (`apply_seccomp_early`).
"""

import errno
import fcntl
import os
import resource
import signal
import stat
import struct
import termios

from .. import kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

    from ..protocol.plans import Confinement, ProcessPlan

TIOCSPTLCK, TIOCGPTPEER = 0x40045431, 0x5441
PTMX = os.makedev(5, 2)
SIOCSIFFLAGS, LOOPBACK_UP = 0x8914, struct.pack("16sh22x", b"lo", 1)
LAST_CAPABILITY = 40
SECCOMP_CAPABILITIES = 1 << 21 | 1 << 8
"""CAP_SYS_ADMIN and CAP_SETPCAP, which a user other than root needs to load a filter."""


EXEC_FAILED = 255
"""The exit code of a process that the kernel has refused to execute its program, as with runc."""


class ExecError(Exception):
    """The program cannot be run.

    The message is runc's, which clients know. `exit_code` is 126, 127 or 128.
    """

    def __init__(self, message: str, exit_code: int, error_number: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.errno = error_number


def open_terminal(process: ProcessPlan, height: int, width: int, *, console: bool) -> tuple[int, int]:
    """Open a pseudo-terminal of the container's own devpts, and return (master, slave).

    With `console`, the slave is also bound to /dev/console.

    The container may have replaced these files (with a volume on /dev). So the master is checked, the slave is opened
    through it and not by path, and no link to the console is followed (CVE-2025-52565).
    """
    master = _open_master()
    fcntl.ioctl(master, TIOCSPTLCK, struct.pack("i", 0))
    slave = fcntl.ioctl(master, TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    if process["uid"]:
        os.fchown(slave, process["uid"], -1)
    if height or width:
        fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("4H", height, width, 0, 0))
    if console:
        bind_console(slave)
    return master, slave


def _open_master() -> int:
    flags = os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC
    try:
        master = os.open("/dev/pts/ptmx", flags)
        is_of_devpts = kernel.filesystem_type(master) == kernel.DEVPTS_MAGIC
    except PermissionError:  # The host's has the mode 0, which root of a user namespace cannot override.
        master = os.open("/dev/ptmx", flags | os.O_NOFOLLOW)
        is_of_devpts = True  # The kernel opens a multiplexer here only if a devpts is mounted beside it.
    if os.fstat(master).st_rdev != PTMX or not is_of_devpts:
        raise ExecError("/dev/pts/ptmx is not a terminal multiplexer", 128, errno.ENOTTY)
    return master


def bind_console(slave: int) -> None:
    try:
        created = os.open("/dev/console", os.O_CREAT | os.O_EXCL | os.O_RDONLY | os.O_CLOEXEC, 0o666)
    except FileExistsError:
        created = -1
    if created >= 0:
        os.close(created)
    target = os.open("/dev/console", os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    if stat.S_ISLNK(os.fstat(target).st_mode):
        raise ExecError("/dev/console is a symbolic link", 128, errno.ELOOP)
    tree = kernel.open_tree(b"", recursive=False, dir_fd=slave)
    kernel.move_mount(tree, target)
    os.close(tree)
    os.close(target)


def set_controlling_terminal(slave: int) -> None:
    fcntl.ioctl(slave, termios.TIOCSCTTY, 0)


def set_limits(process: ProcessPlan, *, forks: bool) -> None:
    """Set the plan's rlimits.

    If this process `forks` the one that the limits are for, the limit of processes is set here only if it must be
    raised, which needs privileges. `limit_processes` does the rest.
    """
    for number, soft, hard in process["rlimits"]:
        if forks and number == resource.RLIMIT_NPROC:
            if not _is_above(hard, resource.getrlimit(number)[1]):
                continue
            soft = hard
        try:
            resource.setrlimit(number, (soft, hard))
        except (ValueError, OSError) as error:  # ValueError: above the system's maximum
            message = f"error setting rlimits for ready process: error setting rlimit type {number}"
            raise ExecError(f"{message}: operation not permitted", 128, errno.EPERM) from error


def _is_above(limit: int, other: int) -> bool:
    return other != resource.RLIM_INFINITY and (limit == resource.RLIM_INFINITY or limit > other)


def limit_processes(process: ProcessPlan) -> None:
    for number, soft, hard in process["rlimits"]:
        if number == resource.RLIMIT_NPROC:
            resource.setrlimit(number, (soft, hard))


def drop_bounding_set(process: ProcessPlan) -> None:
    """Drop the capabilities that no program may regain."""
    for capability in capabilities_in(~process["bounding"]):
        try:
            kernel.prctl(kernel.PR_CAPBSET_DROP, capability)
        except OSError as error:
            if error.errno != errno.EINVAL:  # this kernel does not have the capability yet
                raise


def capabilities_in(bits: int) -> list[int]:
    return [capability for capability in range(LAST_CAPABILITY + 1) if bits >> capability & 1]


def switch_user(process: ProcessPlan) -> None:
    """Switch to the user, and keep the capabilities that are needed to load the filter."""
    if kernel.MAY_SET_GROUPS:
        os.setgroups(process["groups"])
    os.setresgid(process["gid"], process["gid"], process["gid"])
    if process["uid"]:
        kernel.prctl(kernel.PR_SET_KEEPCAPS, 1)
        os.setresuid(process["uid"], process["uid"], process["uid"])
    if process["umask"] >= 0:
        os.umask(process["umask"])
    kernel.prctl(kernel.PR_SET_DUMPABLE, 0)  # a change of user resets it to fs.suid_dumpable


def apply_seccomp_early(process: ProcessPlan) -> None:
    """Load the filter before the last steps if it allows them; otherwise `apply_seccomp` loads it.

    The steps include the fork of the program's process, which then needs no privilege to load a filter.
    """
    if not process["seccomp"] or not process["seccomp_early"]:
        return
    if process["no_new_privileges"]:
        kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    kernel.load_seccomp(process["seccomp"], process["seccomp_flags"])
    process["seccomp"] = b""


def drop_capabilities(process: ProcessPlan) -> None:
    """Drop the capabilities that the program will not have, except those that a pending filter needs."""
    if process["no_new_privileges"]:
        kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    if process["seccomp"] and not process["no_new_privileges"]:
        kernel.capset(SECCOMP_CAPABILITIES | process["effective"], SECCOMP_CAPABILITIES | process["permitted"], 0)
    else:
        _set_capabilities(process)


def apply_seccomp(process: ProcessPlan) -> None:
    """Load the filter and set the final capabilities. Only execve follows."""
    if process["no_new_privileges"]:
        kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
        _set_capabilities(process)
        if process["seccomp"]:
            kernel.load_seccomp(process["seccomp"], process["seccomp_flags"])
        return
    if process["seccomp"]:
        _load_filter(process)
    _set_capabilities(process)


def _load_filter(process: ProcessPlan) -> None:
    if process["uid"]:
        kernel.capset(SECCOMP_CAPABILITIES | process["permitted"], SECCOMP_CAPABILITIES | process["permitted"], 0)
    kernel.load_seccomp(process["seccomp"], process["seccomp_flags"])


def _set_capabilities(process: ProcessPlan) -> None:
    kernel.capset(process["effective"], process["permitted"], process["inheritable"])
    for capability in capabilities_in(process["ambient"]):
        kernel.prctl(kernel.PR_CAP_AMBIENT, kernel.PR_CAP_AMBIENT_RAISE, capability)


def set_selinux_label(process: Confinement) -> None:
    """Label the keyring and the next program, while /proc is still the host's."""
    label = process["selinux"]
    for name in ("keycreate", "exec") if label else ():
        try:
            with open(f"/proc/self/attr/{name}", "wb", buffering=0) as file:
                file.write(label.encode())
        except OSError as error:
            message = f"failed to set the SELinux label {label}: {(error.strerror or '').lower()}"
            raise ExecError(message, 128, error.errno or 0) from error


def open_label(process: Confinement) -> int:
    """Open the file that takes the AppArmor profile of the next exec, while /proc is still the host's.

    Returns:
        A descriptor; -1 if the process has no profile.
    """
    if not process["apparmor"]:
        return -1
    try:
        return os.open("/proc/self/attr/apparmor/exec", os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError:  # before Linux 5.8
        return os.open("/proc/self/attr/exec", os.O_WRONLY | os.O_CLOEXEC)


def apply_apparmor(process: Confinement, label_fd: int) -> None:
    if label_fd < 0:
        return
    try:
        os.write(label_fd, b"exec " + process["apparmor"].encode())
    except OSError as error:
        message = "apparmor failed to apply profile: write /proc/self/attr/apparmor/exec"
        text = f"unable to apply apparmor profile: {message}: {(error.strerror or '').lower()}"
        raise ExecError(text, 128, error.errno or 0) from error


def change_directory(process: ProcessPlan, *, as_user: bool) -> bool:
    """Enter the working directory.

    The first attempt is made as root, because the user may not have access. If root is refused (on a file system of
    another host), a second one is made `as_user`. Source: runc libcontainer/init_linux.go, finalizeNamespace.

    Returns:
        False if the second attempt is needed.
    """
    cwd = process["cwd"]
    try:
        os.chdir(cwd)
    except OSError as error:
        if isinstance(error, PermissionError) and not as_user:
            return False
        code = {errno.ENOENT: 127, errno.EACCES: 126, errno.ENOTDIR: 126}.get(error.errno or 0, 128)
        text = (error.strerror or "").lower()
        raise ExecError(f'chdir to cwd ("{cwd}") set in config.json failed: {text}', code, error.errno or 0) from error
    try:
        os.getcwd()
    except FileNotFoundError:  # the kernel's "(unreachable)": a magic link led out of the root (CVE-2024-21626)
        message = "current working directory is outside of container mount namespace root"
        raise ExecError(f"{message} -- possible container breakout detected", 128, errno.ENOENT) from None
    return True


def environment_of(process: ProcessPlan) -> dict[str, str]:
    """Return the variables by name. The last value of a name counts."""
    return {name: value for name, _, value in (item.partition("=") for item in process["env"])}


def _candidates(name: str, search_path: str) -> list[str]:
    """Return the paths at which a program may be, in the order of `search_path`, which is the value of PATH."""
    return [f"{directory or '.'}/{name}" for directory in search_path.split(":")]


def find_program(name: str, environment: dict[str, str]) -> str:
    """Find a program as Go's exec.LookPath does, with its error messages, which clients match."""
    if "/" in name:
        _check_executable(name, name)
        return name
    for candidate in _candidates(name, environment.get("PATH", "")):
        try:
            _check_executable(name, candidate)
        except ExecError:
            continue
        return candidate
    raise ExecError(f'exec: "{name}": executable file not found in $PATH', 127, errno.ENOENT)


def _check_executable(name: str, path: str) -> None:
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        text = (error.strerror or "").lower()
        code = 127 if error.errno == errno.ENOENT else 126
        raise ExecError(f'exec: "{name}": stat {path}: {text}', code, error.errno or 0) from error
    if stat.S_ISDIR(mode):
        raise ExecError(f'exec: "{name}": is a directory: permission denied', 126, errno.EACCES)
    if not mode & 0o111 or not os.access(path, os.X_OK):
        raise ExecError(f'exec: "{name}": permission denied', 126, errno.EACCES)


def execute(path: str, process: ProcessPlan, environment: dict[str, str]) -> NoReturn:
    try:
        os.execve(path, process["args"], environment)
    except OSError as error:
        text = (error.strerror or "").lower()
        if process.get("prints_exec_error"):
            try:
                os.write(2, os.fsencode(f"exec {path}: {text}\n"))
            finally:
                os._exit(EXEC_FAILED)
        code = {errno.ENOENT: 127, errno.ENOTDIR: 127}.get(error.errno or 0, 126)
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENOEXEC, errno.EISDIR, errno.EPERM):
            code = 128
        raise ExecError(f"exec {path}: {text}", code, error.errno or 0) from error


def ignored_signals() -> tuple[int, ...]:
    """Return the signals that Python, the supervisor or its parent process ignores."""
    return tuple(number for number in range(1, signal.NSIG) if signal.getsignal(number) == signal.SIG_IGN)


def restore_signals(ignored: tuple[int, ...]) -> None:
    """Restore the default actions, because ignored signals stay ignored after exec."""
    for number in ignored:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
