"""Ends a connection in an orderly way, or with a reset that tells the client that its stream is incomplete."""

import fcntl
import socket
import struct
import termios
from contextlib import suppress

import trio

DRAIN_S = 0.5
DRAIN_S_MAX = 30.0
"""The drain is extended up to this limit while output is on its way."""
_DISCARD_BYTES = 1 << 16


async def half_close_and_drain(sock: trio.socket.SocketType) -> None:
    """Shut down sending, and discard input until the client closes, for a limited time. The caller then closes.

    Closing a socket with unread input resets the connection. The client then sees an error, and over TCP it also loses
    the output that is still on its way.
    """
    with suppress(OSError):  # The client has disconnected.
        sock.shutdown(socket.SHUT_WR)
        deadline = trio.current_time() + DRAIN_S_MAX
        while trio.current_time() < deadline:
            with trio.move_on_after(DRAIN_S):
                await _discard_input(sock)
                return
            if not undelivered_bytes(sock.fileno()):
                break
        if sock.family == socket.AF_UNIX:  # It can refuse further input, so that none is left at the close.
            sock.shutdown(socket.SHUT_RD)
            await _discard_input(sock)


async def _discard_input(sock: trio.socket.SocketType) -> None:
    while await sock.recv(_DISCARD_BYTES):
        pass


def reset_on_close(sock: trio.socket.SocketType, *, enabled: bool) -> None:
    """Set whether closing a TCP socket resets its connection. That also applies if this process is killed."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, 0))


def undelivered_bytes(fd: int) -> int:
    """Return how much sent data the peer has not read (unix) or acknowledged (TCP); 0 if unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)))[0])
    except OSError:
        return 0
