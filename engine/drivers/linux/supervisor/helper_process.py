"""Runs work in a child process that would block the loop, such as compressing a file or waiting for a name server.

The child has only standard streams and a socket for the result. If it had a copy of a container's pipe, that pipe would
stay open.
"""

from __future__ import annotations

import os
import signal
import socket

from . import kernel
from .protocol import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .loop import Loop


def in_helper_process(
    loop: Loop, work: Callable[[], tuple[Any, tuple[int, ...]]], done: Callable[[Any, list[int]], None]
) -> None:
    """Fork. `work` returns a value and descriptors, with which `done` is called in the loop. If the child dies or
    cannot be created, `done` gets None and no descriptors."""
    try:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    except OSError:
        done(None, [])
        return
    try:
        pid = os.fork()
    except OSError:
        ours.close()
        theirs.close()
        done(None, [])
        return
    if pid == 0:
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            kernel.close_all_but({0, 1, 2, theirs.fileno()})
            wire.send(theirs, *work())
        finally:
            os._exit(0)
    theirs.close()

    def ended(events: int) -> None:
        loop.unwatch(ours.fileno())
        try:
            answer = wire.receive(ours)
        except OSError:
            answer = None
        ours.close()
        os.waitpid(pid, 0)
        done(*(answer or (None, [])))

    loop.watch(ours.fileno(), ended)
