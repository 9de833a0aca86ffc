"""The connected engines: receives requests, sends replies and pushed messages.

`dispatch` executes the requests. A request is `(sequence, verb, arguments)`, its reply `(sequence, ok, value)`. Pushed
messages have sequence 0.
"""

from __future__ import annotations

import os
import socket

from ..loop import WRITE, Loop
from ..protocol import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

OUTBOX_MAX = 100_000
LATER = object()
"""Returned by a request whose reply comes later."""


class Connection:
    """A connected engine. Replies are queued while its socket is full. An engine that never reads is disconnected; its
    exits stay in the journal."""

    __slots__ = ("closed", "outbox", "sock")

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.outbox: list[object] = []
        self.closed = False


class EngineConnections:
    def __init__(
        self, loop: Loop, listener: socket.socket, dispatch: Callable[[Connection, int, str, Any, list[int]], object]
    ) -> None:
        self._loop, self._listener, self._dispatch = loop, listener, dispatch
        self._connections: list[Connection] = []

    def listen(self) -> None:
        self._loop.watch(self._listener.fileno(), self._on_connect)

    def __bool__(self) -> bool:
        return bool(self._connections)

    def push(self, kind: str, value: object) -> None:
        for connection in list(self._connections):
            self.answer(connection, 0, True, (kind, value))

    def answer(self, connection: Connection, sequence: int, ok: bool, value: object) -> None:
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
        try:
            value = self._dispatch(connection, sequence, verb, arguments, fds)
        except OSError as error:
            text = error.strerror or str(error)
            self.answer(connection, sequence, False, {"message": text, "errno": error.errno or 0, "exit_code": 0})
        except Exception as error:
            # An invalid request must not end the parent of all containers.
            words = f"{type(error).__name__}: {error}"
            self.answer(connection, sequence, False, {"message": words, "errno": 0, "exit_code": 128})
        else:
            if value is not LATER:
                self.answer(connection, sequence, True, value)
        finally:
            for fd in fds:
                os.close(fd)

    def _flush(self, connection: Connection) -> None:
        while connection.outbox:
            try:
                wire.send(connection.sock, connection.outbox[0])
            except BlockingIOError:
                self._loop.want_write(connection.sock.fileno(), True)
                return
            except OSError:
                self.drop(connection)
                return
            del connection.outbox[0]
        self._loop.want_write(connection.sock.fileno(), False)

    def drop(self, connection: Connection) -> None:
        if not connection.closed:
            connection.closed = True
            self._loop.unwatch(connection.sock.fileno())
            connection.sock.close()
            self._connections.remove(connection)
