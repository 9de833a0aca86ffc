"""A child of the supervisor with its own memory, for containers whose processes may trace others.

A forked child has a copy of the supervisor's memory, including environments of other containers. A process with
CAP_SYS_PTRACE could read it between the fork into its pid namespace and exec. If there is such a process, the child
executes its interpreter again before it enters the namespace. This takes about 15 ms, and other containers do not need
it.
"""

import os
import socket
import sys

from .. import kernel
from ..protocol import wire
from . import child
from .report import ChildFds, Report, Reporter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

OPTION = "--child"


def reexec(report_fds: ChildFds, keep_fds: set[int]) -> NoReturn:
    """Execute the supervisor's program again in the child, with the descriptors that it needs.

    Its instructions come over the socket.
    """
    try:
        keep_fds = {0, 1, 2, *report_fds} | {fd for fd in keep_fds if fd >= 0}
        kernel.close_all_but(keep_fds)
        for fd in keep_fds:
            os.set_inheritable(fd, True)
        script = sys.orig_argv.index(sys.argv[0])
        os.execve("/proc/self/exe", [*sys.orig_argv[: script + 1], OPTION, str(report_fds[0])], {})
    except OSError as error:
        message = f"fork/exec /proc/self/exe: {(error.strerror or '').lower()}"
        Reporter(report_fds).fail(message, 0, error.errno or 0)
    finally:
        os._exit(127)


def send_instructions(
    report: Report,
    steps: str,
    request: tuple[Any, ...],
    stdio: child.Stdio,
    settings: child.Settings,
    keep_fds: set[int],
) -> None:
    """Send the new program its instructions. If it has exited already, the end of its socket shows that."""
    streams = stdio.stdin, stdio.stdout, stdio.stderr
    settings_fields = settings.mountpoint, settings.limits, settings.ignored_signals, settings.supervisor
    try:  # noqa: SIM105 - saves an import in a process that is forked at every start
        wire.send(report.sock, (report.child_fds, steps, request, streams, settings_fields, list(keep_fds)))
    except BrokenPipeError:
        pass


def main(fd: int) -> NoReturn:
    """Receive the instructions in the new program, and run the child's steps."""
    with socket.socket(fileno=os.dup(fd)) as sock:
        message = wire.receive(sock)
    if message is None:
        os._exit(127)
    report_fds, steps, request, streams, settings_fields, keep_fds = message[0]
    stdio = child.Stdio(*streams)
    settings = child.Settings(*settings_fields)
    for inherited in (fd, *streams, *keep_fds, settings.supervisor):
        if inherited >= 0:
            os.set_inheritable(inherited, False)
    child.guard(
        report_fds, stdio, settings, set(keep_fds), lambda report: child.STEPS[steps](request, stdio, settings, report)
    )
