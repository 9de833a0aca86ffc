"""Accepts connections as long as a listener exists. The failure of one connection does not affect others."""

import errno
from collections.abc import Awaitable, Callable

import trio

from engine.lib.concurrency.bulkhead import Bulkhead

SHORT_OF_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_AGAIN_S = 0.1


async def accept_forever(
    listener: trio.SocketListener,
    bulkhead: Bulkhead,
    on_connection: Callable[[trio.SocketStream], object],
    make_room: Callable[[], object] = lambda: None,
    before_accept: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Accept connections until cancelled.

    Args:
        listener: The listening socket.
        bulkhead: Contains unexpected errors.
        on_connection: Called with each new connection.
        make_room: Called when the process has no free file descriptor.
        before_accept: Awaited before each connection is accepted.
    """

    async def accept() -> None:
        while True:
            if before_accept is not None:
                await before_accept()
            try:
                stream = await listener.accept()
            except trio.ClosedResourceError:
                # A client can wake this task just before the listener's owner cancels it and closes the socket.
                await trio.lowlevel.checkpoint_if_cancelled()
                raise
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
