"""Runs work in a child process that would block the loop, such as compressing a file or waiting for a name server.

The child has only standard streams and a socket for the result. If it had a copy of a container's pipe, that pipe would
stay open. The supervisor reaps it like any other child.
"""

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
    """Run a function in a forked child.

    Args:
        loop: The loop in which `done` is called.
        work: Returns a value and descriptors.
        done: Gets that value and those descriptors; or None and no descriptors, if the child dies or cannot be created.
    """
    try:
        parent_sock, child_sock = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    except OSError:
        done(None, [])
        return
    try:
        pid = os.fork()
    except OSError:
        parent_sock.close()
        child_sock.close()
        done(None, [])
        return
    if pid == 0:
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            kernel.close_all_but({0, 1, 2, child_sock.fileno()})
            wire.send(child_sock, *work())
        finally:
            os._exit(0)
    child_sock.close()

    def on_result(events: int) -> None:
        loop.unwatch(parent_sock.fileno())
        try:
            result = wire.receive(parent_sock)
        except OSError:
            result = None
        parent_sock.close()
        done(*(result or (None, [])))

    loop.watch(parent_sock.fileno(), on_result)
