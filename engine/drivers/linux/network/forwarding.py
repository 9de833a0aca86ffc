"""Forwards DNS queries unchanged to upstream servers, one after the other.

Owns: the order and the deadlines. Source: moby daemon/libnetwork/resolver.go (forwardExtDNS).
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence

import trio

from engine.drivers.linux.network.questions import failure

UPSTREAMS_MAX = 3
TIMEOUT_S = 4.0
_PORT = 53
_LENGTH = struct.Struct(">H")
_ANSWER_BYTES_MAX = 65535
_SERVFAIL, _REFUSED = 2, 5
"""RFC 1035, 4.1.1."""


Open = Callable[[socket.AddressFamily, socket.SocketKind], Awaitable[trio.socket.SocketType]]
"""Creates a socket in the namespace from which an upstream is queried."""


async def open_here(family: socket.AddressFamily, kind: socket.SocketKind) -> trio.socket.SocketType:
    """Create a socket in the engine's namespace."""
    return trio.socket.socket(family, kind)


class Forwarder:
    """The upstream servers of one sandbox."""

    def __init__(self, upstreams: Sequence[str], open_socket: Open = open_here) -> None:
        self._open = open_socket
        self._upstreams = tuple(upstreams)[:UPSTREAMS_MAX]

    async def forward(self, packet: bytes, *, stream: bool) -> bytes:
        """Return the first reply of the upstreams, in order, that is neither SERVFAIL nor REFUSED; else SERVFAIL."""
        for upstream in self._upstreams:
            answer = None
            with trio.move_on_after(TIMEOUT_S):
                try:
                    answer = await (_ask_tcp if stream else _ask_udp)(self._open, upstream, packet)
                except (OSError, trio.BrokenResourceError, EOFError):
                    continue
            if answer is not None and answer[3] & 0xF not in (_SERVFAIL, _REFUSED):
                return answer
        return failure(packet, _SERVFAIL)


async def _ask_udp(open_socket: Open, upstream: str, packet: bytes) -> bytes:
    """A connected socket receives only replies of that server; the query's id must match, too."""
    with await open_socket(_family(upstream), socket.SOCK_DGRAM) as client:
        await client.connect((upstream, _PORT))
        await client.send(packet)
        while True:
            answer = await client.recv(_ANSWER_BYTES_MAX)
            if len(answer) >= 12 and answer[:2] == packet[:2] and answer[2] & 0x80:
                return answer


async def _ask_tcp(open_socket: Open, upstream: str, packet: bytes) -> bytes:
    with await open_socket(_family(upstream), socket.SOCK_STREAM) as client:
        await client.connect((upstream, _PORT))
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


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
