"""Ends the connection of a client without a reset: a last message, a half-close, a bounded drain, and the close.

Closing a socket with unread input resets the connection. The client then sees an error, and over TCP it also loses the
output that is still on its way.

The engine that has attached a client ends its connection in this way too (engine/lib/sockets/closing.py). The copier
does it if that engine is gone, and for the clients of a copier that has died.
"""

import socket
import time

from ..loop import READ, WRITE
from .clients import undelivered_bytes
from .pipes import READ_SIZE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop

DRAIN_S = 0.5
DRAIN_S_MAX = 30.0
"""The drain is extended up to this limit while output is on its way."""


class Closing:
    """A connection that is being ended.

    Args:
        last_message: Sent before the half-close. Like other output, it waits for a slow client without limit.
        on_closed: Called with this object after the close.
    """

    def __init__(
        self, loop: Loop, sock: socket.socket, last_message: bytes, on_closed: Callable[[Closing], None]
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._unsent = last_message
        self._on_closed = on_closed
        self._has_input = True
        self._deadline = 0.0
        sock.setblocking(False)
        loop.watch(sock.fileno(), self._on_ready, READ | WRITE if last_message else READ)
        if not last_message:
            self._half_close()

    def _on_ready(self, events: int) -> None:
        try:
            if self._has_input and events & READ:
                self._has_input = bool(self._sock.recv(READ_SIZE))
            if self._unsent:
                self._loop.set_events(self._sock.fileno(), READ | WRITE if self._has_input else WRITE)
                self._unsent = self._unsent[self._sock.send(self._unsent) :]
                if not self._unsent:
                    self._half_close()
        except BlockingIOError:
            return
        except OSError:
            self._close()
            return
        if not self._unsent and not self._has_input:
            self._close()

    def _half_close(self) -> None:
        try:
            self._sock.shutdown(socket.SHUT_WR)
        except OSError:
            self._has_input = False  # The client has disconnected.
        self._loop.set_events(self._sock.fileno(), READ)
        self._deadline = time.monotonic() + DRAIN_S_MAX
        self._loop.call_later(DRAIN_S, self, self._on_timeout)

    def _on_timeout(self) -> None:
        if undelivered_bytes(self._sock.fileno()) and time.monotonic() < self._deadline:
            self._loop.call_later(DRAIN_S, self, self._on_timeout)
        elif self._sock.family == socket.AF_UNIX:
            self._sock.shutdown(socket.SHUT_RD)  # Its input now ends, so that none is left at the close.
        else:
            self._close()

    def _close(self) -> None:
        self._loop.cancel(self)
        self._loop.unwatch(self._sock.fileno())
        self._sock.close()
        self._on_closed(self)
