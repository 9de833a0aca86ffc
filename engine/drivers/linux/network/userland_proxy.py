"""A relay in the engine from a host port to a container port, for connections that DNAT cannot serve
(docs/design/network.md).

Owns: copying TCP streams with half-close, and UDP datagrams with one upstream socket per client. Does not know:
hostports.py, which binds the socket, and closes it after the relay was cancelled.
"""

from __future__ import annotations

import contextlib
import ipaddress
import resource
import socket
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from engine.bulkhead import Bulkhead
from engine.drivers.linux.network.connections import Place, Places, serve_connections
from engine.sockets.accepting import SHORT_OF_DESCRIPTORS

_CHUNK_BYTES = 65536
_UDP_IDLE_S = 90
"""The same as moby's UDPConnTrackTimeout."""
OpenSocket = Callable[[int, int], Awaitable[trio.socket.SocketType]]
"""By family and kind."""
Connect = Callable[[], Awaitable[trio.socket.SocketType]]


class Relays:
    """The common part of all relays of an engine: the limit of their connections."""

    def __init__(self, open_socket: OpenSocket) -> None:
        self._open_socket = open_socket
        self._places = Places(_connections_max())
        self._bulkhead = Bulkhead("port relay")

    async def run(self, scope: trio.CancelScope, bound: socket.socket, target: tuple[str, int]) -> None:
        """Serve until `scope` is cancelled. A client's error ends only that client. SCTP is not relayed."""
        served = trio.socket.from_stdlib_socket(bound)
        connect = partial(_connected, self._open_socket, served.type, target)

        async def serve(client: trio.SocketStream, place: Place) -> None:
            with contextlib.suppress(OSError, trio.BrokenResourceError):
                await _join_streams(client, connect, place)

        with scope:
            if served.type == socket.SOCK_DGRAM:
                await self._bulkhead.keep_up(partial(_serve_udp, served, connect, self._places, self._bulkhead))
            elif served.proto in (0, socket.IPPROTO_TCP):
                await serve_connections(trio.SocketListener(served), serve, self._places, self._bulkhead)


def _connections_max() -> int:
    """With two descriptors each, this is half of the engine's limit."""
    return max(resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4, 16)


async def _join_streams(client: trio.SocketStream, connect: Connect, place: Place) -> None:
    upstream = trio.SocketStream(await connect())
    async with client, upstream, trio.open_nursery() as nursery:
        nursery.start_soon(_copy, client, upstream, place)
        nursery.start_soon(_copy, upstream, client, place)


async def _copy(source: trio.SocketStream, sink: trio.SocketStream, place: Place) -> None:
    try:
        while data := await source.receive_some(_CHUNK_BYTES):
            place.used()
            await sink.send_all(data)
        await sink.send_eof()
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        await sink.aclose()
        await source.aclose()


class _UdpClient:
    """upstream: the socket for this client's datagrams."""

    __slots__ = ("address", "place", "upstream")

    def __init__(self, address: tuple[object, ...], upstream: trio.socket.SocketType) -> None:
        self.address = address
        self.upstream = upstream
        self.place: Place | None = None


async def _serve_udp(listener: trio.socket.SocketType, connect: Connect, places: Places, bulkhead: Bulkhead) -> None:
    clients: dict[tuple[object, ...], _UdpClient] = {}

    async def answer(client: _UdpClient) -> None:
        with bulkhead.contain():
            try:
                with client.upstream, places.take() as client.place:
                    await _answer_udp(listener, client)
            finally:
                clients.pop(client.address, None)

    async with trio.open_nursery() as nursery:
        while True:
            try:
                data, address = await listener.recvfrom(_CHUNK_BYTES)
            except ConnectionError:
                continue
            client = clients.get(address)
            if client is None:
                try:
                    client = clients[address] = _UdpClient(address, await connect())
                except OSError as error:
                    if error.errno in SHORT_OF_DESCRIPTORS:
                        places.free_one()
                    continue
                nursery.start_soon(answer, client)
            elif client.place is not None:
                client.place.used()
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                await client.upstream.send(data)


async def _answer_udp(listener: trio.socket.SocketType, client: _UdpClient) -> None:
    with contextlib.suppress(OSError, trio.TooSlowError):
        while True:
            with trio.fail_after(_UDP_IDLE_S):
                data = await client.upstream.recv(_CHUNK_BYTES)
            await listener.sendto(data, client.address)


async def _connected(open_socket: OpenSocket, kind: int, target: tuple[str, int]) -> trio.socket.SocketType:
    family = socket.AF_INET if ipaddress.ip_address(target[0]).version == 4 else socket.AF_INET6
    opened = await open_socket(family, kind)
    try:
        await opened.connect(target)
    except BaseException:
        opened.close()
        raise
    return opened
