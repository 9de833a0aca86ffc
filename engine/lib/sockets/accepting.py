"""Accepts connections as long as a listener exists. The failure of one connection does not affect others."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

import trio

from engine.lib.concurrency.bulkhead import Bulkhead

SHORT_OF_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_AGAIN_S = 0.1
_SO_PASSRIGHTS = 83


def refuse_descriptors(listener: socket.socket | trio.socket.SocketType) -> None:
    """Keep the future clients of a unix socket from sending descriptors. Before Linux 6.16, this does nothing.

    The kernel closes unwanted descriptors in the thread that reads or closes the connection, even a non-blocking one.
    A TCP socket with SO_LINGER and unsent data would stop that thread for as long as the client likes.
    """
    if listener.family != socket.AF_UNIX:
        return
    try:
        listener.setsockopt(socket.SOL_SOCKET, _SO_PASSRIGHTS, 0)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise


async def accept_forever(
    listener: trio.SocketListener,
    bulkhead: Bulkhead,
    on_connection: Callable[[trio.SocketStream], object],
    make_room: Callable[[], object] = lambda: None,
) -> None:
    """Accept connections until cancelled.

    Args:
        listener: The listening socket.
        bulkhead: Contains unexpected errors.
        on_connection: Called with each new connection.
        make_room: Called when the process has no free file descriptor.
    """

    async def accept() -> None:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                if error.errno not in SHORT_OF_DESCRIPTORS:
                    raise
                with bulkhead.contain():
                    raise
                make_room()
                await trio.sleep(_AGAIN_S)
            else:
                on_connection(stream)

    await bulkhead.supervise(accept)
