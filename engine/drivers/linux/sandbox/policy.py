"""What a sandboxed process may do: capabilities, system calls, network and limits."""

import enum
import errno
import fcntl
import functools
import os
import socket
import termios
from pathlib import Path
from typing import Any

import msgspec

from engine.drivers.linux.seccomp.compiler import compile_filter
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement.plans import Confinement


class Capability(enum.IntFlag):
    """The capabilities that a sandboxed process can keep, as bits of the kernel's mask."""

    NONE = 0
    CHOWN = 1 << 0
    DAC_OVERRIDE = 1 << 1
    DAC_READ_SEARCH = 1 << 2
    FOWNER = 1 << 3
    FSETID = 1 << 4
    SYS_ADMIN = 1 << 21
    """For the overlay's `trusted.*` xattrs. The seccomp filter allows nothing else that this capability grants."""
    MKNOD = 1 << 27
    SETFCAP = 1 << 31


def _calls(names: str) -> frozenset[str]:
    return frozenset(names.split())


BASIC_CALLS = _calls("""
    brk clock_getres clock_gettime clock_nanosleep close close_range dup dup2 dup3 exit exit_group fstat futex
    getegid geteuid getgid getpid getppid getpriority getrandom getrusage gettid gettimeofday getuid lseek mmap mprotect
    mremap munmap nanosleep newfstatat poll ppoll pread64 prlimit64 pselect6 pwrite64 read readv restart_syscall rseq
    rt_sigaction rt_sigprocmask rt_sigreturn sched_getaffinity sched_yield select set_robust_list setpriority
    sigaltstack statx sysinfo tgkill time uname write writev
""")
"""What an interpreter needs to compute, and to use the descriptors that it has. Every policy allows them."""
_PROCESS_CALLS = _calls("getpriority prlimit64 setpriority tgkill")
"""The basic calls that reach other processes of the same user in the same PID namespace."""
FILE_CALLS = _calls("""
    access chdir copy_file_range faccessat faccessat2 fadvise64 fchdir fchmod fchown fdatasync fgetxattr flistxattr
    fstatfs fsync ftruncate getcwd getdents64 getxattr lgetxattr listxattr llistxattr lstat open openat openat2 readlink
    readlinkat sendfile stat statfs umask unlink unlinkat
""")
"""Read trees, and write regular files. They cannot create a link, a directory or a device."""
READ_CALLS = _calls("access faccessat faccessat2 getcwd getdents64 lstat open openat readlink readlinkat stat")
"""Read the files of read-only trees."""
TREE_CALLS = _calls("""
    chmod chown fchmodat fchmodat2 fchownat fsetxattr lchown link linkat lsetxattr mkdir mkdirat mknod mknodat rename
    renameat renameat2 rmdir setxattr symlink symlinkat syncfs utime utimensat utimes
""")
"""Create any kind of file, and set its attributes."""
PROGRAM_CALLS = _calls("""
    alarm arch_prctl epoll_create1 epoll_ctl epoll_pwait epoll_wait eventfd2 execve getgroups getpgid getpgrp getresgid
    getresuid getrlimit kill pipe pipe2 set_tid_address setitimer setpgid setsid socketpair times vfork
""")
"""Run other programs. Signals reach only the sandbox's own PID namespace."""
SOCKET_CALLS = _calls("""
    bind connect getpeername getsockname getsockopt recvfrom recvmmsg recvmsg sendmmsg sendmsg sendto setsockopt
    shutdown
""")
"""Allowed if a policy has socket families."""

_NOBODY = (65534, 65534)
_ALL_IDS = ["0", "0", "4294967295"]
_CLONE_THREAD = 0x00010000
_CLONE_NAMESPACES = 0x7E020000
_MADV_HWPOISON = 100
_TCGETS2 = 0x802C542A
FIEMAP = 0xC020660B
"""Reads where a file's blocks are, for the size of a tree with reflink clones."""
_IOCTLS = (
    FIEMAP,
    termios.FIOCLEX,
    termios.FIONCLEX,
    termios.FIONBIO,
    termios.FIONREAD,
    termios.TIOCOUTQ,
    termios.TCGETS,
    _TCGETS2,
)
_SOCKET_TYPE_MASK = 0xF
_HEAP_BYTES = 1 << 30
_HOST_MEMORY_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
HOST_SHARE_BYTES = _HEAP_BYTES + _HOST_MEMORY_BYTES // 4
"""A limit for needs that grow with the host, such as those of a process that all containers share."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The rights and limits of a sandboxed process. The default allows nothing but computing.

    Attributes:
        syscalls: Allowed in addition to BASIC_CALLS. All others fail with ENOSYS.
        may_fork: Whether it may create processes. Threads are always allowed.
        may_import: Whether it may import modules later. Only for a process that sees no foreign files.
        shares_pids: Whether it stays in the engine's PID namespace. It then gets no call that reaches a process.
        socket_families: The kinds of sockets that it may create. With any, it stays in the engine's network namespace.
        tcp_ports: If there are any, it may connect only to these TCP ports. Enforced since Linux 6.7.
        user: uid and gid to change to, or None to stay the engine's user.
        heap_bytes: RLIMIT_DATA of each process.
        memory_bytes: The limit of the cgroup, which also counts the page cache and files in a tmpfs. The default is
            above the kernel's threshold for dirty pages, so writing a large layer is not throttled.
        shared_memory_bytes: A limit for all workers together whose policy has the same value; 0 for none.
        cpu_s: The CPU time after which a worker is killed; 0 for no limit.
        processes: The limit of the cgroup for processes and threads.
    """

    capabilities: Capability = Capability.NONE
    syscalls: frozenset[str] = frozenset()
    may_fork: bool = False
    may_import: bool = False
    shares_pids: bool = False
    socket_families: tuple[int, ...] = ()
    tcp_ports: tuple[int, ...] = ()
    user: tuple[int, int] | None = None
    heap_bytes: int = _HEAP_BYTES
    memory_bytes: int = HOST_SHARE_BYTES
    shared_memory_bytes: int = 0
    cpu_s: int = 0
    processes: int = 16

    def encode(self) -> Confinement:
        """Return the argument of `confine`."""
        syscalls = (BASIC_CALLS - _PROCESS_CALLS if self.shares_pids else BASIC_CALLS) | self.syscalls
        return {
            "capabilities": int(self.capabilities),
            "seccomp": _seccomp_program(syscalls, self.may_fork, self.socket_families),
            "heap_bytes": self.heap_bytes,
            "has_network": bool(self.socket_families),
            "may_fork": self.may_fork,
            "may_import": self.may_import,
            "tcp_ports": self.tcp_ports,
            "user": self.user,
        }


def unprivileged_user() -> tuple[int, int] | None:
    """Return the ids of nobody, as the `user` of a process that needs none of root's files.

    In a user namespace it is None: the process keeps its user, so that an engine in a later namespace can still end it.
    """
    return _NOBODY if Path("/proc/self/uid_map").read_text().split() == _ALL_IDS else None


@functools.cache
def _seccomp_program(syscalls: frozenset[str], may_fork: bool, socket_families: tuple[int, ...]) -> str:
    """clone3 is never allowed, because a filter cannot see its flags. libc falls back to clone."""
    allowed = {*syscalls, *(SOCKET_CALLS if socket_families else ())}
    if may_fork:
        allowed |= {"wait4", "waitid"}
    required_flags = 0 if may_fork else _CLONE_THREAD
    rules = [
        {"names": sorted(allowed - {"socketpair"}), "action": "SCMP_ACT_ALLOW"},
        # Flags and locks, but no lease: it would make the engine wait when it opens the file.
        _allow_if("fcntl", 1, "LE", fcntl.F_SETLKW),
        _allow_if("fcntl", 1, "EQ", fcntl.F_DUPFD_CLOEXEC),
        _allow_if("fcntl", 1, "EQ", kernel.F_ADD_SEALS),
        _allow_if("clone", 0, "MASKED_EQ", _CLONE_NAMESPACES | required_flags, required_flags),
        _allow_if("madvise", 2, "LT", _MADV_HWPOISON),
        *(_allow_if("ioctl", 1, "EQ", request) for request in _IOCTLS),
        *(_allow_if("socket", 0, "EQ", family) for family in socket_families),
    ]
    if "socketpair" in allowed:  # A datagram socket could also send to other addresses.
        rules.append(_allow_if("socketpair", 1, "MASKED_EQ", _SOCKET_TYPE_MASK, socket.SOCK_STREAM))
    profile = {"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": errno.ENOSYS, "syscalls": rules}
    return compile_filter(profile, os.uname().machine).hex()


def _allow_if(name: str, index: int, operator: str, value: int, second_value: int = 0) -> dict[str, Any]:
    condition = {"index": index, "op": f"SCMP_CMP_{operator}", "value": value, "valueTwo": second_value}
    return {"names": [name], "action": "SCMP_ACT_ALLOW", "args": [condition]}
