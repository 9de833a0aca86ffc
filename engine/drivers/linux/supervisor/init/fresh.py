"""A child of the supervisor with its own memory, for containers whose processes may trace others.

A forked child has a copy of the supervisor's memory, including environments of other containers. A process with
CAP_SYS_PTRACE could read it between the fork into its pid namespace and exec. If there is such a process, the child
executes its interpreter again before it enters the namespace. This takes about 15 ms, and other containers do not need
it.
"""

from __future__ import annotations

import os
import socket
import sys

from .. import kernel as k
from ..protocol import wire
from . import child
from .report import Report, Reporter, StopHandler

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

OPTION = "--child"


def become(ends: StopHandler, kept: set[int]) -> NoReturn:
    """Called in the child: execute the supervisor's program again, with the descriptors that it needs. Its instructions
    come over the socket."""
    try:
        kept = {0, 1, 2, *ends} | {fd for fd in kept if fd >= 0}
        k.close_all_but(kept)
        for fd in kept:
            os.set_inheritable(fd, True)
        script = sys.orig_argv.index(sys.argv[0])
        os.execve("/proc/self/exe", [*sys.orig_argv[: script + 1], OPTION, str(ends[0])], {})
    except OSError as error:
        words = f"fork/exec /proc/self/exe: {(error.strerror or '').lower()}"
        Reporter(ends).fail(words, 0, error.errno or 0)
    finally:
        os._exit(127)


def prepare(
    report: Report,
    steps: str,
    request: tuple[Any, ...],
    stdio: child.Stdio,
    settings: child.Settings,
    kept: set[int],
) -> None:
    """Send the new program its instructions. If it has exited already, the end of its socket shows that."""
    streams = stdio.stdin, stdio.stdout, stdio.stderr
    same = settings.mountpoint, settings.limits, settings.ignored_signals, settings.supervisor
    try:  # noqa: SIM105 - saves an import in a process that is forked at every start
        wire.send(report.sock, (report.ends, steps, request, streams, same, list(kept)))
    except BrokenPipeError:
        pass


def main(fd: int) -> NoReturn:
    """Called in the new program."""
    with socket.socket(fileno=os.dup(fd)) as sock:
        message = wire.receive(sock)
    if message is None:
        os._exit(127)
    ends, steps, request, streams, same, kept = message[0]
    stdio, settings = child.Stdio(*streams), child.Settings(*same)
    for each in (fd, *streams, *kept, settings.supervisor):
        if each >= 0:
            os.set_inheritable(each, False)
    child.guard(ends, stdio, settings, set(kept), lambda report: child.STEPS[steps](request, stdio, settings, report))
