"""Forwards DNS queries to upstream servers, one after the other. Only the id of a query may change.

Owns: the order and the deadlines. Source: moby daemon/libnetwork/resolver.go (forwardExtDNS).
"""

import contextlib
import os
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

from engine.drivers.linux import libc
from engine.drivers.linux.network.dns.questions import failure

TIMEOUT_S = 4.0
_PORT = 53
_LENGTH = struct.Struct(">H")
_ANSWER_BYTES_MAX = 65535
_SERVFAIL, _REFUSED = 2, 5
"""RFC 1035, 4.1.1."""


@dataclass
class _PendingQuery:
    """A query that waits inside `scope` until its answer has arrived, or its socket has failed."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    answer: bytes | None = None


class _UdpConnection:
    """A UDP socket that is connected to a server, and so receives only its replies. Queries may share it.

    Each query gets a random id of its own. The query that has waited longest reads the replies of all.
    """

    def __init__(self, sock: socket.socket, server: str) -> None:
        sock.setblocking(False)
        sock.connect(_address_of(server, sock))
        self._socket = sock
        self._reading = trio.Lock()
        self.pending: dict[bytes, _PendingQuery] = {}

    def close(self) -> None:
        self._socket.close()

    async def ask(self, packet: bytes) -> bytes | None:
        """Return the server's reply, or None if the server cannot be reached."""
        while (query_id := os.urandom(2)) in self.pending:
            pass
        query = self.pending[query_id] = _PendingQuery()
        try:
            with query.scope:
                self._socket.send(query_id + packet[2:])
                async with self._reading:
                    while True:
                        await trio.lowlevel.wait_readable(self._socket)
                        self._receive()
        except OSError:  # The kernel reports an ICMP error only once, but it concerns all queries to that server.
            for other in self.pending.values():
                other.scope.cancel()
        finally:
            del self.pending[query_id]
        return query.answer and packet[:2] + query.answer[2:]

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            answer = self._socket.recv(_ANSWER_BYTES_MAX)
            if len(answer) >= 12 and answer[2] & 0x80 and (query := self.pending.get(answer[:2])):
                query.answer = answer
                query.scope.cancel()


class _HostUpstream:
    """A server that is queried from the process's own namespace, with a new socket for each query."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._family = socket.AF_INET6 if ":" in server else socket.AF_INET

    async def ask_udp(self, packet: bytes) -> bytes | None:
        with socket.socket(self._family, socket.SOCK_DGRAM) as sock:
            return await _UdpConnection(sock, self._server).ask(packet)

    async def ask_tcp(self, packet: bytes) -> bytes:
        return await _ask_tcp(socket.socket(self._family, socket.SOCK_STREAM), self._server, packet)


class _ContainerUpstream:
    """A server that is queried with a few sockets of a container's namespace, in which the resolver cannot open any."""

    def __init__(self, server: str, sockets: Sequence[socket.socket]) -> None:
        self._server = server
        self._idle_udp = [sock for sock in sockets if sock.type == socket.SOCK_DGRAM]
        self._busy_udp: list[tuple[socket.socket, _UdpConnection]] = []
        self._idle_tcp = [sock for sock in sockets if sock.type == socket.SOCK_STREAM]
        self._available_tcp = trio.Semaphore(len(self._idle_tcp))

    async def ask_udp(self, packet: bytes) -> bytes | None:
        """Ask from an idle socket, which gets a new port, or else share the socket that was connected last.

        The others then take no queries, so one of them is idle within TIMEOUT_S. No port is therefore in use for more
        than twice that time under any load, which is too short for a forger to find it.
        """
        if self._idle_udp:
            with contextlib.ExitStack() as on_error:
                connection = _UdpConnection(on_error.enter_context(self._idle_udp[-1].dup()), self._server)
                on_error.pop_all()
            self._busy_udp.append((self._idle_udp.pop(), connection))
        sock, connection = self._busy_udp[-1]
        try:
            return await connection.ask(packet)
        finally:
            if not connection.pending:
                self._busy_udp.remove((sock, connection))
                connection.close()
                _disconnect(sock)
                self._idle_udp.append(sock)

    async def ask_tcp(self, packet: bytes) -> bytes:
        async with self._available_tcp:
            sock = self._idle_tcp.pop()
            try:
                # A duplicate, because trio closes a socket whose `connect` is cancelled.
                return await _ask_tcp(sock.dup(), self._server, packet)
            finally:
                _disconnect(sock)
                self._idle_tcp.append(sock)


class Forwarder:
    """The upstream servers of one sandbox.

    Args:
        sockets: The sockets from which they are queried, an equal number for each, so that a silent server cannot use
            up those of the next. With None, each query gets a new socket in the process's own namespace.
    """

    def __init__(self, upstreams: Sequence[str], sockets: Sequence[socket.socket] | None = None) -> None:
        self._sockets = sockets or ()
        self._upstreams: list[_HostUpstream | _ContainerUpstream] = []
        for index, server in enumerate(upstreams):
            count = len(self._sockets) // len(upstreams)
            share = self._sockets[index * count : (index + 1) * count]
            self._upstreams.append(_ContainerUpstream(server, share) if share else _HostUpstream(server))

    def close(self) -> None:
        """Close the sockets. Queries in progress go on, because they use duplicates."""
        for sock in self._sockets:
            sock.close()

    async def forward(self, packet: bytes, *, stream: bool) -> bytes:
        """Return the first reply of the upstreams, in order, that is neither SERVFAIL nor REFUSED; else SERVFAIL."""
        for upstream in self._upstreams:
            answer = None
            with trio.move_on_after(TIMEOUT_S), contextlib.suppress(OSError, trio.BrokenResourceError, EOFError):
                answer = await (upstream.ask_tcp(packet) if stream else upstream.ask_udp(packet))
            if answer is not None and answer[3] & 0xF not in (_SERVFAIL, _REFUSED):
                return answer
        return failure(packet, _SERVFAIL)


def _address_of(server: str, sock: socket.socket) -> tuple[object, ...]:
    """Resolve a server's address here, because trio would start a thread for one that it cannot parse."""
    return socket.getaddrinfo(server, _PORT, sock.family, sock.type, flags=socket.AI_NUMERICHOST)[0][-1]


async def _ask_tcp(sock: socket.socket, server: str, packet: bytes) -> bytes:
    """Connect a socket, ask one question, and close the socket."""
    with trio.socket.from_stdlib_socket(sock) as client:
        await client.connect(_address_of(server, sock))
        stream = trio.SocketStream(client)
        await send_message(stream, packet)
        answer = await receive_message(stream)
    if len(answer) < 12:
        raise EOFError
    return answer


async def send_message(stream: trio.SocketStream, message: bytes) -> None:
    """Send a DNS message over TCP, preceded by its length (RFC 1035, 4.2.2)."""
    await stream.send_all(_LENGTH.pack(len(message)) + message)


async def receive_message(stream: trio.SocketStream) -> bytes:
    """Receive one DNS message over TCP, and nothing after it.

    Raises:
        EOFError: The peer has closed the connection.
    """
    (length,) = _LENGTH.unpack(await _receive_exactly(stream, _LENGTH.size))
    return await _receive_exactly(stream, length)


async def _receive_exactly(stream: trio.SocketStream, size: int) -> bytes:
    received = bytearray()
    while len(received) < size:
        data = await stream.receive_some(size - len(received))
        if not data:
            raise EOFError
        received += data
    return bytes(received)


def _disconnect(sock: socket.socket) -> None:
    """Make a socket like a new one: its next `connect` picks another random port, which hinders forged replies."""
    libc.disconnect(sock.fileno())
    with contextlib.suppress(OSError):
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # Reading the pending error clears it.
        while sock.type == socket.SOCK_DGRAM:
            sock.recv(1, socket.MSG_DONTWAIT)  # Discards late replies, until it raises BlockingIOError.
