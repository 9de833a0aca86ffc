"""Takes away the privileges of a process, after it has imported its code and entered its root (root.py)."""

import errno
import os
import resource
import sys

from .. import kernel
from . import landlock

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from .plans import Confinement, Mount

_PR_CAPBSET_READ = 23
_CAP_SETPCAP = 8


def confine(confinement: Confinement, mounts: Sequence[Mount]) -> None:
    """Restrict this process for good. It must have one thread.

    Args:
        confinement: The restrictions, from `Policy.encode`.
        mounts: The trees that it may use.
    Raises:
        OSError: The kernel refused a step. The process must then exit.
    """
    if not confinement["may_import"]:  # An import could load code from a foreign tree (CVE-2019-14271).
        sys.path.clear()
        sys.meta_path.clear()
    _lower_limit(resource.RLIMIT_DATA, confinement["heap_bytes"])
    _lower_limit(resource.RLIMIT_CORE, 0)
    kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    landlock.restrict(mounts, has_network=confinement["has_network"], tcp_ports=confinement["tcp_ports"])
    capabilities = confinement["capabilities"] & kernel.permitted_capabilities()
    clear_bounding_set()
    if confinement["user"] is not None:
        uid, gid = confinement["user"]
        os.setgroups(())
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
        capabilities = 0
    if not confinement.get("may_fork"):  # Children, such as ssh, open their parent's descriptors through /proc.
        # Otherwise a container with `--pid host`, the same user and more capabilities could trace the process.
        kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
    kernel.capset(capabilities, capabilities, 0)
    kernel.load_seccomp(bytes.fromhex(confinement["seccomp"]), 0)


def _lower_limit(kind: int, value: int) -> None:
    current = resource.getrlimit(kind)[1]
    if current != resource.RLIM_INFINITY:
        value = min(value, current)
    resource.setrlimit(kind, (value, value))


def clear_bounding_set() -> None:
    """Keep programs that root runs from getting any capability. The process keeps its own. Idempotent."""
    if not kernel.prctl(_PR_CAPBSET_READ, _CAP_SETPCAP):  # It is dropped last.
        return
    for number in range(64):
        try:
            if number != _CAP_SETPCAP:
                kernel.prctl(kernel.PR_CAPBSET_DROP, number)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            break  # The kernel knows no further capability.
    kernel.prctl(kernel.PR_CAPBSET_DROP, _CAP_SETPCAP)
