"""Confines the shipper, which reads the output of containers and the answers of log services.

It keeps the engine's user and the right to read, because credentials are private files. Of those it sees only the ones
that its command line names (logging/shipped.py).
"""

import os
import signal
import socket
import sys
from collections.abc import Sequence

import httpcore  # It imports trio, which runs ldconfig. That is only possible before the confinement.

import engine
from engine.drivers.linux.sandbox.host_files import interpreter_mounts
from engine.drivers.linux.sandbox.policy import HOST_SHARE_BYTES, READ_CALLS, Capability, Policy
from engine.drivers.linux.sandbox.root import enter_empty_root
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement.privileges import confine

POLICY = Policy(
    capabilities=Capability.DAC_READ_SEARCH,
    syscalls=READ_CALLS | {"accept4", "ftruncate"},
    may_import=True,
    socket_families=(socket.AF_INET, socket.AF_INET6),
    heap_bytes=HOST_SHARE_BYTES,
)


def enter_sandbox(files: Sequence[str]) -> list[str]:
    """Continue as a confined child in a PID namespace of its own. The calling process exits.

    Args:
        files: What it must see besides code and settings. Missing ones are left out.
    Returns:
        The paths of all that it sees.
    Raises:
        OSError: The kernel refused a step.
    """
    kernel.unshare(kernel.CLONE_NEWPID)
    if os.fork():
        os._exit(0)
    # Process 1 of a PID namespace would ignore the signal.
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    # Not all of sys.path, which can have the engine's working directory.
    code = [*engine.__path__, os.path.dirname(httpcore.__path__[0]), *(p for p in sys.path if p.endswith("-packages"))]
    mounts = interpreter_mounts(code, files)
    enter_empty_root(mounts, with_descriptors=False)
    confine(POLICY.encode(), mounts)
    return [mount["target"] for mount in mounts if os.path.exists(mount["target"])]


def is_replaced(path: str) -> bool:
    """Whether the host has deleted or replaced a mounted file. The mount still shows the old one."""
    try:
        return os.stat(path).st_nlink == 0
    except OSError:
        return True
