"""Accepts connections on listening sockets, and closes them in an orderly way at shutdown.

connection.py handles one connection.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from engine.api.http.app import EngineApp
from engine.api.http.connection import Connection
from engine.api.http.peer import Peer
from engine.api.http.protocols import Server
from engine.bulkhead import Bulkhead
from engine.sockets.accepting import accept_forever

if TYPE_CHECKING:
    from engine.api.http.tls import TlsTerminator

IDLE_LINGER_S = 0.1
"""An idle connection has no response that a reset could destroy."""
LAST_CALL_S = 0.25
"""A client that has just connected, or was just answered, may be sending a request. Closing at once would lose it."""
_broken_tls = Bulkhead("a TLS connection")


async def serve_api(
    app: EngineApp,
    sockets: Sequence[socket.socket],
    *,
    grace_s: float = 5.0,
    answer_s: float = 0.0,
    connections_max: float = math.inf,
    tls: TlsTerminator | None = None,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled. Then accept no more connections, close idle ones, give requests in progress `grace_s`, and
    close the rest. The caller keeps the sockets (close_listeners removes their files). `started` is called when
    connections are accepted. connections_max: for sockets that strangers reach; one more ends another. answer_s: the
    time before the grace for responses that have not begun. Streams begin theirs at once, so they do not use it."""
    live: set[Connection] = set()
    server = Server(app)

    async def handle(stream: trio.SocketStream, relayed: Peer | None = None) -> None:
        if len(live) >= connections_max:
            live.pop().abort()
        if tls is None or stream.socket.family == socket.AF_UNIX:
            await Connection(server, live, stream, relayed).run()
        else:
            with _broken_tls.contain():
                await tls.serve(stream, handle)

    listeners = [trio.SocketListener(trio.socket.fromfd(sock.fileno(), sock.family, sock.type)) for sock in sockets]
    closing = trio.Event()
    async with trio.open_nursery() as nursery:
        connections = await nursery.start(_keep_connections, closing)
        begin = partial(connections.start_soon, handle)
        try:
            async with trio.open_nursery() as accepting:
                for listener in listeners:
                    accepting.start_soon(accept_forever, listener, Bulkhead("API listener"), begin, name="API listener")
                task_status.started()
        finally:
            for listener in listeners:
                listener.socket.close()
            await server.close()  # contains no checkpoint, so it is safe while cancelled
            with trio.move_on_after(answer_s, shield=True):
                while any(connection.unanswered for connection in live):  # noqa: ASYNC110 - once, at the end
                    await trio.sleep(IDLE_LINGER_S)
            connections.cancel_scope.deadline = trio.current_time() + grace_s
            with trio.CancelScope(shield=True):
                if live:
                    await trio.sleep(min(grace_s, LAST_CALL_S))
                for connection in [connection for connection in live if connection.idle]:
                    await connection.linger(IDLE_LINGER_S)
            closing.set()


async def _keep_connections(closing: trio.Event, task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Keep the nursery of all connections after the listener has ended, so that requests in progress can finish."""
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as connections:
            task_status.started(connections)
            await Bulkhead("API connections").keep_up(closing.wait)
