"""The userland proxy for UDP. Each client gets its own socket towards the container, and a task for the replies."""

import contextlib
import select
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import trio

from engine.drivers.linux.network.connections import ConnectionLimiter, Slot
from engine.drivers.linux.network.proxy.hostports import let_in
from engine.drivers.linux.network.proxy.routes import Route, client_of
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.waiting import Yielding
from engine.lib.sockets.accepting import SHORT_OF_DESCRIPTORS
from engine.lib.sockets.local_addresses import CONTROL_BYTES, ControlMessage, reply_source

_DATAGRAM_BYTES = 65536
_IDLE_S = 90
"""How long an idle flow is kept: moby's UDPConnTrackTimeout."""


class _FlowKey(NamedTuple):
    """Identifies the datagrams of one client to one port.

    Attributes:
        source: Selects the address that the client has asked, because it discards replies from any other.
    """

    route: Route
    address: tuple[object, ...]
    source: tuple[ControlMessage, ...]


class _Flow:
    """The socket through which a client's datagrams reach the container, and its slot once its task runs."""

    __slots__ = ("slot", "upstream")

    def __init__(self, upstream: trio.socket.SocketType) -> None:
        self.upstream = upstream
        self.slot: Slot | None = None


class UdpRelay:
    """Relays any number of ports. One epoll instance watches them all, so a port without clients has no task.

    Args:
        connect: Opens a socket to a route's target.
    """

    def __init__(
        self,
        routes: Sequence[Route],
        connect: Callable[[Route], Awaitable[trio.socket.SocketType]],
        limiter: ConnectionLimiter,
        bulkhead: Bulkhead,
    ) -> None:
        self._routes = {route.bound.fileno(): route for route in routes}
        self._connect = connect
        self._limiter = limiter
        self._bulkhead = bulkhead
        self._flows: dict[_FlowKey, _Flow] = {}

    async def run(self) -> None:
        """Serve until cancelled. The sockets may be closed from then on, so a checkpoint precedes each use."""
        await trio.lowlevel.checkpoint_if_cancelled()
        with select.epoll() as poller:
            async for route in Yielding(self._routes.values()):
                let_in(route.bound)
                poller.register(route.bound, select.EPOLLIN)
            async with trio.open_nursery() as nursery:
                while True:
                    await trio.lowlevel.wait_readable(poller)
                    for fd, _ in poller.poll(0):
                        await trio.lowlevel.checkpoint_if_cancelled()
                        await self._forward(self._routes[fd], nursery)

    async def _forward(self, route: Route, nursery: trio.Nursery) -> None:
        """Send a port's next datagram to the container."""
        try:
            data, control, _, address = route.bound.recvmsg(_DATAGRAM_BYTES, CONTROL_BYTES)
        except BlockingIOError, ConnectionError:
            return
        key = _FlowKey(route, address, reply_source(control))
        flow = self._flows.get(key)
        if flow is None:
            try:
                flow = self._flows[key] = _Flow(await self._connect(route))
            except OSError as error:
                if error.errno in SHORT_OF_DESCRIPTORS:
                    self._limiter.free_one()
                return
            nursery.start_soon(self._keep_flow, key, flow)
        elif flow.slot is not None:
            flow.slot.used()
        with contextlib.suppress(OSError, trio.ClosedResourceError):
            await flow.upstream.send(data)

    async def _keep_flow(self, key: _FlowKey, flow: _Flow) -> None:
        with self._bulkhead.contain():
            try:
                with flow.upstream, self._limiter.take(client_of(str(key.address[0]))) as flow.slot:
                    await _return_replies(key, flow.upstream)
            finally:
                del self._flows[key]


async def _return_replies(key: _FlowKey, upstream: trio.socket.SocketType) -> None:
    with contextlib.suppress(OSError, trio.TooSlowError):
        listener = trio.socket.from_stdlib_socket(key.route.bound)
        while True:
            with trio.fail_after(_IDLE_S):
                data = await upstream.recv(_DATAGRAM_BYTES)
            await listener.sendmsg([data], key.source, 0, key.address)
            del data  # An idle flow must not hold its last datagram.
