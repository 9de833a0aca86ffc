"""The userland proxy: relays from a host port to a container port what DNAT cannot serve.

See docs/internals/design/network.md.

Owns: copying TCP streams with half-close. UDP is in udp_relay.py. The caller binds the socket (hostports.py), and
closes it after the relay was cancelled.
"""

import contextlib
import errno
import fcntl
import ipaddress
import os
import resource
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from engine.drivers.linux.network.connections import ConnectionLimiter, Slot
from engine.drivers.linux.network.proxy.hostports import let_in
from engine.drivers.linux.network.proxy.relay_holds import Connect, RelayHolds
from engine.drivers.linux.network.proxy.routes import Route, client_of
from engine.drivers.linux.network.proxy.udp_relay import UdpRelay
from engine.drivers.linux.supervisor import kernel
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.files import closing_fd
from engine.lib.sockets.accepting import accept_forever

_CONNECTIONS_MAX = 8192
"""The limit for TCP, and again for UDP. A connection costs the engine about 15 KiB."""
_DRAIN_S = 10
_ORDERLY_CLOSE = struct.pack("ii", 0, 0)
_PIPE_BYTES = 1 << 20
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_SPLICE_BYTES_MAX = 4 << 20
"""A pipe counts pages, and those of a socket are often larger than 4 KiB."""
OpenSocket = Callable[[int, int], Awaitable[trio.socket.SocketType]]
"""Opens a socket, given its family and kind."""


class Relays:
    """Runs the relays of an engine, which share the limits on connections."""

    def __init__(self, open_socket: OpenSocket) -> None:
        self._open_socket = open_socket
        self._tcp_limiter = ConnectionLimiter(_connections_max())
        # The sender of a datagram can be forged, so UDP flows must not displace TCP connections.
        self._udp_limiter = ConnectionLimiter(_connections_max())
        self._bulkhead = Bulkhead("port relay")
        self.holds = RelayHolds()

    def start(self, nursery: trio.Nursery, routes: Sequence[Route]) -> list[trio.CancelScope]:
        """Relay ports until the returned scopes are cancelled. SCTP is not relayed.

        A client's error ends only that client. All UDP ports share one task, because media servers publish thousands.
        """
        scopes = []
        for route in routes:
            if route.port.protocol == "tcp":
                scopes.append(trio.CancelScope())
                nursery.start_soon(self._relay_tcp, scopes[-1], route, name="port-relay")
            elif route.port.protocol == "sctp":
                let_in(route.bound)
        if udp_routes := [route for route in routes if route.port.protocol == "udp"]:
            scopes.append(trio.CancelScope())
            nursery.start_soon(self._relay_udp, scopes[-1], udp_routes, name="port-relay")
        return scopes

    async def _connect(self, scope: trio.CancelScope, route: Route) -> trio.socket.SocketType:
        upstream = await _connected(self._open_socket, route.bound.type, route.target)
        if scope.cancel_called:  # The address may be another container's by now.
            upstream.close()
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the port is no longer published")
        return upstream

    async def _relay_udp(self, scope: trio.CancelScope, routes: Sequence[Route]) -> None:
        relay = UdpRelay(routes, partial(self._connect, scope), self._udp_limiter, self._bulkhead)
        with scope:
            await self._bulkhead.supervise(relay.run)

    async def _relay_tcp(self, scope: trio.CancelScope, route: Route) -> None:
        """Serve until `scope` is cancelled.

        Open connections then get some time to deliver what the container has sent before its exit. Those that arrived
        while the port was held have no such limit, because they may be for the next container.
        """
        if scope.cancel_called:  # The socket is closed already.
            return
        port = route.port
        let_in(route.bound)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(route.bound))
        connect = partial(self._connect, scope, route)

        def begin(client: trio.SocketStream) -> None:
            if self.holds.is_held(port):
                held_connections.start_soon(self._serve, client, partial(self.holds.connect, port), name="connection")
            else:
                connections.start_soon(self._serve, client, connect, name="connection")

        async with trio.open_nursery() as held_connections, trio.open_nursery() as connections:
            with scope, self.holds.leading_to(port, connect):
                await accept_forever(listener, self._bulkhead, begin, self._tcp_limiter.free_one)
            connections.cancel_scope.deadline = trio.current_time() + _DRAIN_S

    async def _serve(self, client: trio.SocketStream, connect: Connect) -> None:
        with (
            self._bulkhead.contain(),
            contextlib.suppress(OSError),
            client.socket,
            self._tcp_limiter.take(_peer_of(client)) as slot,
        ):
            await _join_streams(client, connect, slot)


def _connections_max() -> int:
    """With up to six descriptors for TCP and one for UDP, this is at most half of the engine's limit."""
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return min(max(descriptors_max // 14, 16), _CONNECTIONS_MAX)


def _peer_of(stream: trio.SocketStream) -> str | bytes:
    try:
        return client_of(stream.socket.getpeername()[0])
    except OSError:  # The client has reset the connection already.
        return ""


class _SinkResetError(Exception):
    """The receiver of a relayed stream has reset its connection."""


async def _join_streams(client: trio.SocketStream, connect: Connect, slot: Slot) -> None:
    upstream = trio.SocketStream(await connect())
    with _detached(upstream) as inner, _detached(client) as outer:
        reset = trio.Event()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, outer, inner, slot, reset, nursery.cancel_scope)
                nursery.start_soon(_copy, inner, outer, slot, reset, nursery.cancel_scope)
        except* OSError:  # One side has reset its connection, which ends both directions.
            reset.set()
        if reset.is_set():
            with trio.move_on_after(_DRAIN_S):
                await _flush(outer)
                await _flush(inner)


def _detached(stream: trio.SocketStream) -> socket.socket:
    """Take the socket out of a stream, for calls that never wait."""
    sock = socket.socket(fileno=stream.socket.detach())
    sock.setblocking(False)
    return sock


async def _copy(
    source: socket.socket, sink: socket.socket, slot: Slot, reset: trio.Event, both_directions: trio.CancelScope
) -> None:
    """Relay one direction. If the sink resets its connection, what it has sent before still goes the other way."""
    # Until the source has ended, an orderly close would let the receiver take a part of the stream for all of it.
    # The option is set beforehand, so that it also applies if the engine is killed.
    sink.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    while True:
        await trio.lowlevel.wait_readable(source)
        try:
            if not await _move(source, sink, slot):
                break
        except BlockingIOError:
            continue
        except _SinkResetError:
            reset.set()
            both_directions.deadline = trio.current_time() + _DRAIN_S
            return
    if not reset.is_set():  # The failed write has taken the socket's error, so the reset now reads like an end.
        sink.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ORDERLY_CLOSE)
        sink.shutdown(socket.SHUT_WR)


async def _flush(sock: socket.socket) -> None:
    """Wait until a socket has sent what it has accepted, which a reset would discard."""
    sock.setsockopt(socket.IPPROTO_TCP, kernel.TCP_NOTSENT_LOWAT, 1)
    await trio.lowlevel.wait_writable(sock)


async def _move(source: socket.socket, sink: socket.socket, slot: Slot) -> bool:
    """Move the bytes that have arrived through a pipe, which exists only that long. They stay in the kernel.

    Returns:
        False at the end of the stream.

    Raises:
        BlockingIOError: No bytes have arrived.
        _SinkResetError: The sink takes no more.
    """
    read_fd, write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    with closing_fd(read_fd), closing_fd(write_fd):
        with contextlib.suppress(PermissionError):  # The user's pipes have reached their limit.
            fcntl.fcntl(write_fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        if not (waiting_bytes := _fill(write_fd, source)):
            return False
        while True:
            slot.used()
            try:
                waiting_bytes -= os.splice(read_fd, sink.fileno(), waiting_bytes)
            except BlockingIOError:
                pass
            except ConnectionError as error:
                raise _SinkResetError from error
            if not waiting_bytes:
                return True
            await trio.lowlevel.wait_writable(sink)


def _fill(pipe_fd: int, source: socket.socket) -> int:
    """Fill an empty pipe. Return the number of bytes, or 0 at the end of the stream. Raises BlockingIOError."""
    with contextlib.suppress(BlockingIOError):
        if moved_bytes := os.splice(source.fileno(), pipe_fd, _SPLICE_BYTES_MAX):
            return moved_bytes
    # splice(2) stops at urgent data, and reports that like an empty socket or the end of the stream. recv(2) passes it.
    return os.write(pipe_fd, source.recv(1))


async def _connected(open_socket: OpenSocket, kind: int, target: tuple[str, int]) -> trio.socket.SocketType:
    family = socket.AF_INET if ipaddress.ip_address(target[0]).version == 4 else socket.AF_INET6
    sock = await open_socket(family, kind)
    try:
        await sock.connect(target)
    except BaseException:
        sock.close()
        raise
    return sock
