"""The confinement of the copier, which the supervisor gets when it starts.

The copier works only with descriptors that it is given. It sees the host's libraries and certificate authorities,
because it imports `ssl` only when a log server needs it.
"""

import os

from engine.drivers.linux import supervisor
from engine.drivers.linux.sandbox.host_files import interpreter_mounts
from engine.drivers.linux.sandbox.policy import HOST_SHARE_BYTES, READ_CALLS, Policy, unprivileged_user
from engine.drivers.linux.supervisor.confinement.plans import Sandbox

_CALLS = """
    epoll_create1 epoll_ctl epoll_pwait epoll_wait ftruncate getsockname getsockopt memfd_create pipe2 recvfrom recvmsg
    sendmsg sendto shutdown socketpair
""".split()
_THREADS = "/proc/self/task"
"""The copier looks there whether a thread is stuck in a pipe."""


def copier_sandbox() -> Sandbox:
    """Return the copier's mounts and rights."""
    policy = Policy(
        syscalls=READ_CALLS.union(_CALLS),
        may_import=True,
        shares_pids=True,
        user=unprivileged_user(),
        heap_bytes=HOST_SHARE_BYTES,
    )
    mounts = interpreter_mounts([os.path.dirname(supervisor.__file__)], [_THREADS])
    return {"mounts": mounts, "confinement": policy.encode()}
