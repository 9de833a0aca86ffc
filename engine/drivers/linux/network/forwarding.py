"""Forwards DNS queries unchanged to upstream servers, one after the other.

Owns: the order, deadlines and limits. Source: moby daemon/libnetwork/resolver.go (forwardExtDNS).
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
CONCURRENT_MAX = 1024
_PORT = 53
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
        self._outstanding = 0

    async def forward(self, packet: bytes, send: Callable[[bytes], Awaitable[None]], stream: bool) -> None:
        """Query the upstreams in order until one returns neither SERVFAIL nor REFUSED; else return SERVFAIL. With more
        than 1024 concurrent queries, return REFUSED immediately."""
        if self._outstanding >= CONCURRENT_MAX:
            await send(failure(packet, _REFUSED))
            return
        self._outstanding += 1
        try:
            answer = await self._ask_all(packet, stream=stream)
        finally:
            self._outstanding -= 1
        await send(answer if answer is not None else failure(packet, _SERVFAIL))

    async def _ask_all(self, packet: bytes, *, stream: bool) -> bytes | None:
        for upstream in self._upstreams:
            answer = None
            with trio.move_on_after(TIMEOUT_S):
                try:
                    answer = await (_ask_tcp if stream else _ask_udp)(self._open, upstream, packet)
                except (OSError, trio.BrokenResourceError, EOFError):
                    continue
            if answer is not None and answer[3] & 0xF not in (_SERVFAIL, _REFUSED):
                return answer
        return None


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
        await stream.send_all(struct.pack(">H", len(packet)) + packet)
        buffered = bytearray()
        while len(buffered) < 2 or len(buffered) < 2 + int.from_bytes(buffered[:2], "big"):
            data = await stream.receive_some(_ANSWER_BYTES_MAX)
            if not data:
                raise EOFError
            buffered += data
        answer = bytes(buffered[2 : 2 + int.from_bytes(buffered[:2], "big")])
        if len(answer) < 12:
            raise EOFError
        return answer


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
