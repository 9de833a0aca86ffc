"""The connected engines: receives their requests, and sends replies and notifications (protocol/messages.py)."""

import os
import socket

from ..loop import WRITE, Loop
from ..protocol import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

    from ..protocol.messages import ErrorReply, Notification

    Handler = Callable[[Any, "Call"], object]
    """Takes a request's arguments, and returns the reply or LATER."""

OUTBOX_MAX = 100_000
LATER = object()
"""Returned by a handler whose reply comes later."""


class Connection:
    """A connected engine.

    Replies are queued while its socket is full. An engine that never reads is disconnected; its exits stay in the
    journal.
    """

    __slots__ = ("closed", "outbox", "sock")

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.outbox: list[object] = []
        self.closed = False


class Call:
    """A request that awaits its reply. Its descriptors are closed when the handler returns."""

    __slots__ = ("connection", "fds", "sequence")

    def __init__(self, connection: Connection, sequence: int, fds: list[int]) -> None:
        self.connection = connection
        self.sequence = sequence
        self.fds = fds


class EngineConnections:
    """Accepts engines, and passes each request to the handler of its verb. True while an engine is connected.

    `on_drop` is called after an engine's connection has ended.
    """

    def __init__(
        self, loop: Loop, listener: socket.socket, handlers: Mapping[str, Handler], on_drop: Callable[[], None]
    ) -> None:
        self._on_drop = on_drop
        self._loop = loop
        self._listener = listener
        self._handlers = handlers
        self._connections: list[Connection] = []

    def listen(self) -> None:
        self._loop.watch(self._listener.fileno(), self._on_connect)

    def __bool__(self) -> bool:
        return bool(self._connections)

    def broadcast(self, notification: Notification) -> None:
        for connection in list(self._connections):
            self.notify(connection, notification)

    def notify(self, connection: Connection, notification: Notification) -> None:
        self._send(connection, 0, True, notification)

    def reply(self, call: Call, value: object) -> None:
        self._send(call.connection, call.sequence, True, value)

    def reply_with_descriptors(self, call: Call, fds: tuple[int, ...]) -> None:
        """Reply before everything that is queued. Raises OSError if the engine's socket is full."""
        wire.send(call.connection.sock, (call.sequence, True, None), fds)

    def reply_error(self, call: Call, error: ErrorReply) -> None:
        self._send(call.connection, call.sequence, False, error)

    def _send(self, connection: Connection, sequence: int, ok: bool, value: object) -> None:
        if connection.closed:
            return
        connection.outbox.append((sequence, ok, value))
        if len(connection.outbox) == 1:
            self._flush(connection)
        elif len(connection.outbox) > OUTBOX_MAX:
            self.drop(connection)

    def _on_connect(self, events: int) -> None:
        sock, _ = self._listener.accept()
        sock.setblocking(False)
        connection = Connection(sock)
        self._connections.append(connection)
        self._loop.watch(sock.fileno(), lambda events: self._on_ready(connection, events))

    def _on_ready(self, connection: Connection, events: int) -> None:
        if events & WRITE:
            self._flush(connection)
        if connection.closed or not events & ~WRITE:
            return
        try:
            message = wire.receive(connection.sock)
        except BlockingIOError:
            return
        except OSError:
            message = None
        if message is None:
            self.drop(connection)
            return
        (sequence, verb, arguments), fds = message
        call = Call(connection, sequence, fds)
        try:
            value = self._handlers[verb](arguments, call)
        except OSError as error:
            self.reply_error(call, {"message": error.strerror or str(error), "errno": error.errno or 0, "exit_code": 0})
        except Exception as error:
            # An invalid request must not end the parent of all containers.
            self.reply_error(call, {"message": f"{type(error).__name__}: {error}", "errno": 0, "exit_code": 128})
        else:
            if value is not LATER:
                self.reply(call, value)
        finally:
            for fd in fds:
                os.close(fd)

    def _flush(self, connection: Connection) -> None:
        while connection.outbox:
            try:
                wire.send(connection.sock, connection.outbox[0])
            except BlockingIOError:
                self._loop.watch_writable(connection.sock.fileno(), True)
                return
            except OSError:
                self.drop(connection)
                return
            del connection.outbox[0]
        self._loop.watch_writable(connection.sock.fileno(), False)

    def drop(self, connection: Connection) -> None:
        if not connection.closed:
            connection.closed = True
            self._loop.unwatch(connection.sock.fileno())
            connection.sock.close()
            self._connections.remove(connection)
            self._on_drop()
