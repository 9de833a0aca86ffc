"""Keeps the clients of a unix socket from blocking the event loop with the file descriptors that they send.

The kernel closes unwanted descriptors in the thread that reads or closes the connection, even a non-blocking one. A TCP
socket with SO_LINGER and unsent data stops that thread for as long as the client likes.
"""

import errno
import os
import socket
from contextlib import suppress
from typing import override

import trio

_SO_PASSRIGHTS = 83
_DISCARD_BYTES = 1 << 16
CLOSING_THREADS_MAX = 16


def refuse_descriptors(listener: socket.socket | trio.socket.SocketType) -> None:
    """Keep the future clients of a unix socket from sending descriptors. Before Linux 6.16, this does nothing."""
    if listener.family != socket.AF_UNIX:
        return
    try:
        listener.setsockopt(socket.SOL_SOCKET, _SO_PASSRIGHTS, 0)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise


class ClientSockets:
    """Reads and closes the connections of one listener."""

    def read(self, fd: int, size: int) -> bytes:
        """Like `os.read` on a non-blocking descriptor."""
        return os.read(fd, size)

    def close(self, sock: trio.socket.SocketType) -> None:
        sock.close()

    async def wait_for_capacity(self) -> None:
        """Wait until the listener may accept another connection."""


class UntrustedClientSockets(ClientSockets):
    """Protects the loop on kernels on which `refuse_descriptors` does nothing.

    Data that comes with descriptors is never read, and its connection is closed in a thread. While all those threads
    are stuck, the listener accepts nothing, so a client can hold up only the socket that it was given. The connections
    must not be shared with another process.
    """

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(CLOSING_THREADS_MAX)

    @override
    def read(self, fd: int, size: int) -> bytes:
        """Like `os.read`, but raises ConnectionAbortedError and reads nothing if the data comes with descriptors."""
        sock = socket.socket(fileno=fd)
        try:
            # Without this option, a read drops an out-of-band byte, and its descriptors, that the peek has not shown.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
            data, _, flags, _ = sock.recvmsg(size, 0, socket.MSG_PEEK)
        finally:
            sock.detach()
        if flags & socket.MSG_CTRUNC:
            raise ConnectionAbortedError("the client has sent file descriptors")
        return os.read(fd, len(data))

    @override
    def close(self, sock: trio.socket.SocketType) -> None:
        if sock.fileno() < 0:
            return
        try:
            sock.shutdown(socket.SHUT_RDWR)  # From here on, the client can send nothing.
            while self.read(sock.fileno(), _DISCARD_BYTES):
                pass
        except OSError:
            self.close_in_thread(sock)
        else:
            sock.close()

    async def receive(self, sock: trio.socket.SocketType, size: int) -> bytes:
        """Like `read`, but wait for data."""
        while True:
            await trio.lowlevel.wait_readable(sock)
            with suppress(BlockingIOError):
                return self.read(sock.fileno(), size)

    def close_in_thread(self, sock: trio.socket.SocketType) -> None:
        """Close a socket in which descriptors may wait. In a listener, they wait with connections not yet accepted."""
        trio.lowlevel.notify_closing(sock)
        trio.lowlevel.spawn_system_task(self._close_in_thread, sock.detach())

    @override
    async def wait_for_capacity(self) -> None:
        async with self._threads:
            pass

    async def _close_in_thread(self, fd: int) -> None:
        # An error in a system task would end the engine. If the host has no thread left, the descriptor stays open.
        with suppress(OSError, RuntimeError):
            await trio.to_thread.run_sync(os.close, fd, abandon_on_cancel=True, limiter=self._threads)
