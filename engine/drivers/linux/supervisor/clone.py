"""The system calls that fork, for processes with one thread. The functions raise OSError.

`PyDLL` keeps the interpreter lock during a call; with a normal call, taking the lock again would also happen in the
child. In a process with threads, such a call would stop them all while it waits. An import contract therefore keeps
this module out of the engine.
"""

import ctypes
import os
import signal
import struct

from . import kernel

CLONE_INTO_CGROUP = 0x200000000

_libc = ctypes.PyDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def clone3(flags: int, cgroup_fd: int = -1) -> int:
    """Fork, and return the child's pid, or 0 in the child.

    With `cgroup_fd` the child is created in that v2 cgroup, which avoids the wait for an RCU grace period when writing
    cgroup.procs. With CLONE_PARENT it is a sibling, with the same exit signal as the caller.
    """
    if cgroup_fd >= 0:
        flags |= CLONE_INTO_CGROUP
    exit_signal = 0 if flags & kernel.CLONE_PARENT else signal.SIGCHLD
    arguments = struct.pack("11Q", flags, 0, 0, 0, exit_signal, 0, 0, 0, 0, 0, max(cgroup_fd, 0))
    return _call("clone3", arguments, len(arguments))


def clone_sibling(pid_address: int) -> int:
    """Fork a child of this process's parent.

    The kernel writes its pid to the address before it runs. This is the older system call, whose arguments seccomp
    profiles can check, so that they may allow it.
    """
    return _call("clone", kernel.SIBLING_FLAGS, 0, pid_address, 0, 0)


def _call(name: str, *arguments: int | bytes) -> int:
    converted = [ctypes.c_long(a) if isinstance(a, int) else a for a in (kernel.NUMBERS[name], *arguments)]
    pid: int = _libc.syscall(*converted)
    if pid < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return pid
