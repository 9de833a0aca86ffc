"""Accepts connections on listening sockets, and closes them in an orderly way at shutdown.

connection.py handles one connection.
"""

import os
import resource
import socket
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.api.http.app import EngineApp, Restriction
from engine.api.http.connection import Connection
from engine.api.http.errors import TOO_MANY_CONNECTIONS, encode_error_response
from engine.api.http.peer import ContainerLookup, Peer
from engine.api.http.protocols import Server
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.quotas import Limits, Quotas, Slot, client_of
from engine.lib.sockets.accepting import accept_forever

if TYPE_CHECKING:
    from engine.api.http.tls import TlsTerminator

IDLE_LINGER_S = 0.1
"""An idle connection has no response that a reset could destroy."""
LAST_CALL_S = 0.25
"""A client that has just connected, or was just answered, may be sending a request. Closing at once would lose it."""
KEEPALIVE_S = 15
"""As in Go. After nine such probes without an answer, the connection of a client that has vanished ends."""
API_LIMITS = Limits()
"""Docker's clients keep idle connections for hours, and open one for each container that they follow."""
READER_LIMITS = Limits(
    connections=128,
    client_connections=32,
    memory_bytes=8 << 20,
    client_memory_bytes=1 << 20,
    first_request_s=30.0,
    head_s=30.0,
    idle_s=300.0,
    request_s=60.0,
)
"""The limits of listeners that answer only small requests, from anybody, such as that of the metrics."""
_tls_bulkhead = Bulkhead("a TLS connection")


async def serve_api(
    app: EngineApp,
    sockets: Sequence[socket.socket],
    *,
    grace_s: float = 5.0,
    answer_s: float = 0.0,
    limits: Limits = API_LIMITS,
    tls: TlsTerminator | None = None,
    restriction: Restriction | None = None,
    has_container_rules: Callable[[], bool] = lambda: False,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve an application until cancelled, then close its connections in an orderly way.

    Args:
        app: Answers the requests.
        sockets: Listening sockets, which stay the caller's.
        grace_s: How long requests in progress may continue at the end. Idle connections are closed before.
        answer_s: How long responses that have not begun may take before that. Streams begin theirs at once.
        limits: What each client may hold, and for how long.
        tls: Terminates TLS on the tcp sockets.
        restriction: Applies to every request, for unix sockets with few rights.
        has_container_rules: Whether rules limit containers at present. Each then has quotas of its own.
        task_status: Started when connections are accepted.
    """
    open_connections: set[Connection] = set()
    server = Server(app, restriction)
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    quotas = Quotas(replace(limits, connections=min(limits.connections, descriptors_max // 2)))

    listeners = [trio.SocketListener(trio.socket.fromfd(sock.fileno(), sock.family, sock.type)) for sock in sockets]
    accept = partial(accept_forever, make_room=quotas.make_room, before_accept=server.client_sockets.wait_for_capacity)
    closing = trio.Event()
    async with trio.open_nursery() as nursery:
        connections = await nursery.start(_keep_connections, closing)

        def start_connection(stream: trio.SocketStream) -> None:
            by_container = restriction is not None or has_container_rules()
            if slot := _admit(quotas, stream, server.container_lookup if by_container else None):
                connections.start_soon(_serve, server, open_connections, tls, slot, stream, name="API connection")
            else:
                server.client_sockets.close(stream.socket)

        try:
            async with trio.open_nursery() as accepting:
                for listener in listeners:
                    bulkhead = Bulkhead("API listener")
                    accepting.start_soon(accept, listener, bulkhead, start_connection, name="API listener")
                task_status.started()
        finally:
            for listener in listeners:
                listener.socket.close()
            await server.close()  # contains no checkpoint, so it is safe while cancelled
            await _wait_for_answers(open_connections, answer_s)
            connections.cancel_scope.deadline = trio.current_time() + grace_s
            with trio.CancelScope(shield=True):
                await _close_idle(open_connections, grace_s)
            closing.set()


async def _wait_for_answers(open_connections: set[Connection], answer_s: float) -> None:
    with trio.move_on_after(answer_s, shield=True):
        while any(connection.unanswered for connection in open_connections):  # noqa: ASYNC110 - once, at the end
            await trio.sleep(IDLE_LINGER_S)


async def _close_idle(open_connections: set[Connection], grace_s: float) -> None:
    if open_connections:
        await trio.sleep(min(grace_s, LAST_CALL_S))
    for connection in [connection for connection in open_connections if connection.idle]:
        await connection.linger(IDLE_LINGER_S)


def _admit(quotas: Quotas, stream: trio.SocketStream, lookup: ContainerLookup | None) -> Slot | None:
    """Return a slot for a new connection, or send it a refusal."""
    with suppress(OSError):  # the client has disconnected
        if slot := quotas.admit(_client_of(stream, lookup)):
            return slot
        os.write(stream.socket.fileno(), encode_error_response(429, TOO_MANY_CONNECTIONS))
    return None


def _client_of(stream: trio.SocketStream, lookup: ContainerLookup | None) -> Hashable:
    """Return who is charged for a connection. With a lookup it is the container, whatever its users are."""
    if lookup is None:
        return client_of(stream)
    container_id, error = Peer.of(stream.socket, lookup).origin
    return "unidentified" if error else container_id or client_of(stream)


async def _serve(
    server: Server, open_connections: set[Connection], tls: TlsTerminator | None, slot: Slot, stream: trio.SocketStream
) -> None:
    """Serve one connection until it ends or loses its slot."""

    async def serve_http(decrypted: trio.SocketStream, tls_peer: Peer | None = None) -> None:
        await Connection(server, open_connections, decrypted, slot, tls_peer).run()

    slot.scope.relative_deadline = slot.quotas.limits.first_request_s
    try:
        with slot.scope:
            if stream.socket.family != socket.AF_UNIX:
                _probe_when_idle(stream)
            if tls is None or stream.socket.family == socket.AF_UNIX:
                await serve_http(stream)
            else:
                with _tls_bulkhead.contain():
                    await tls.serve(stream, serve_http)
    finally:
        slot.quotas.release(slot)


def _probe_when_idle(stream: trio.SocketStream) -> None:
    """Turn TCP's keepalive on. An upload that never ends would keep its container from starting."""
    with suppress(OSError):  # The client has reset the connection already.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)


async def _keep_connections(closing: trio.Event, task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Keep the nursery of all connections after the listener has ended, so that requests in progress can finish."""
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as connections:
            task_status.started(connections)
            await Bulkhead("API connections").supervise(closing.wait)
