"""A host with low limits in /proc/sys/user, on which a sandbox uses them up. The host is a user namespace.

The program takes the kind of object, and `exclusive` or `shared` for the sandbox's ids. It prints whether the host's
root can still create such an object. Start it as the root of a user namespace with 131,072 ids.
"""

import ctypes
import json
import os
import resource
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

from engine.aggregates.values.container.id_map import own_range
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_namespaces
from engine.drivers.linux.supervisor import kernel

LIMIT = 4
_FAN_REPORT_FID = 0x200
_libc = ctypes.CDLL(None, use_errno=True)
_numbers = count()


def checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def hold_in_child(create: Callable[[], object]) -> None:
    """Call a function in a process that lives as long as this one. Raises OSError if the function does."""
    reader, writer = os.pipe()
    if os.fork() == 0:
        try:
            create()
            kernel.prctl(kernel.PR_SET_PDEATHSIG, signal.SIGKILL)
            os.write(writer, b"ok")
            time.sleep(600)
        finally:
            os._exit(0)
    os.close(writer)
    if not os.read(reader, 2):
        raise OSError("refused")


def fanotify_group() -> int:
    return checked(_libc.fanotify_init(_FAN_REPORT_FID, 0))


def fanotify_mark() -> None:
    checked(_libc.fanotify_mark(fanotify_group(), 1, ctypes.c_uint64(kernel.IN_MODIFY), -1, b"/etc"))


def interpreter() -> None:
    number = next(_numbers)
    if number == 0:
        kernel.unshare(kernel.CLONE_NEWNS)
        kernel.mount(b"none", b"/mnt", b"binfmt_misc", 0)
    Path("/mnt/register").write_text(f":rule{number}:E::never::/bin/true:F")


def queued_signal() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
    checked(_libc.sigqueue(os.getpid(), signal.SIGRTMIN, 0))


NAMESPACES = {
    "cgroup": kernel.CLONE_NEWCGROUP,
    "ipc": kernel.CLONE_NEWIPC,
    "mnt": kernel.CLONE_NEWNS,
    "net": kernel.CLONE_NEWNET,
    "pid": kernel.CLONE_NEWPID,
    "time": 0x80,
    "user": kernel.CLONE_NEWUSER,
    "uts": kernel.CLONE_NEWUTS,
}
CREATORS: dict[str, Callable[[], object]] = {
    **{
        f"{kind}_namespaces": partial(hold_in_child, partial(kernel.unshare, flag)) for kind, flag in NAMESPACES.items()
    },
    "inotify_instances": libc.inotify_init,
    "inotify_watches": lambda: libc.inotify_add_watch(libc.inotify_init(), "/etc", kernel.IN_MODIFY),
    "fanotify_groups": fanotify_group,
    "fanotify_marks": fanotify_mark,
    "binfmt_misc_interpreters": interpreter,
    "signals": queued_signal,
}


def enter(user_namespace: int) -> None:
    kernel.setns(user_namespace, kernel.CLONE_NEWUSER)
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


def can_create(kind: str) -> bool:
    try:
        CREATORS[kind]()
    except OSError:
        return False
    return True


def root_is_untouched(kind: str, *, is_exclusive: bool) -> bool:
    """Let a sandbox reach a limit, and return whether root can then create an object. Changes this process for good."""
    if kind == "signals":
        resource.setrlimit(resource.RLIMIT_SIGPENDING, (LIMIT, LIMIT))
    else:
        Path(f"/proc/sys/user/max_{kind}").write_text(str(LIMIT))
    network = user_namespaces.new_network_namespace(own_range(1 << 16), is_exclusive=is_exclusive)

    def use_up() -> None:
        enter(kernel.owner_of(network))
        outcomes = [can_create(kind) for _ in range(LIMIT + 1)]
        assert (outcomes[0], outcomes[-1]) == (True, False)

    hold_in_child(use_up)
    return can_create(kind)


def main() -> None:
    kind, ids = sys.argv[1:]
    print(json.dumps(root_is_untouched(kind, is_exclusive=ids == "exclusive")))


if __name__ == "__main__":
    main()
