"""Starts the holder of a systemd scope: a process that does nothing, so that the scope is not empty.

systemd removes a cgroup as soon as its last process has ended, and with it the counters that the exit must report. The
holder is killed after they have been read. It has a cgroup of its own below the scope, because a container that manages
its cgroups, such as Docker in Docker, must be able to move every process out of the scope itself.
"""

import os
import sys

from .. import cgroups, clone, kernel
from ..init import pre_exec

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..init.child import Settings


def start(scope: str, settings: Settings) -> None:
    """Start a holder in the scope whose cgroup is the directory `scope`. It ends when that cgroup is killed.

    An error is only logged, because the container can run without a holder.
    """
    directory = f"{scope}/{cgroups.HOLDER}"
    try:
        os.mkdir(directory)
        _start_sleep(directory, settings)
    except OSError as error:
        print(f"cannot start a process in {directory}: {error}", file=sys.stderr, flush=True)


def _start_sleep(directory: str, settings: Settings) -> None:
    """Run sleep(1) in a cgroup. A plain fork of the interpreter would use megabytes."""
    cgroup_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if clone.clone3(0, cgroup_fd) == 0:
            try:
                pre_exec.restore_signals(settings.ignored_signals)
                kernel.close_all_but(set())
                os.execve("/bin/sleep", ["sleep", "infinity"], {})
            finally:
                os._exit(127)
    finally:
        os.close(cgroup_fd)
