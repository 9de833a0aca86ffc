"""The port on which managers listen. The first frame of each connection defines its purpose.

Owns accepting connections, handshakes with their deadlines, and the limit for unknown nodes. Does not know the
permissions of nodes, which the handler checks.
"""

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Caller, Credentials, PeerGone, PeerListener
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.quotas import host_of
from engine.lib.errors import DriverError, ungrouped
from engine.raft.peers.frames import (
    FIRST_FRAME,
    FRAME_BYTES_MAX,
    UNAUTHENTICATED_BYTES_MAX,
    WORKER_BYTES_MAX,
    ExcludedError,
    FirstFrame,
    Refusal,
)
from engine.raft.peers.secure import SecureStream, identified

GREETING_S = 5.0
BYTES_MAX = {Role.MANAGER: FRAME_BYTES_MAX, Role.WORKER: WORKER_BYTES_MAX, None: UNAUTHENTICATED_BYTES_MAX}
"""The maximal length of a frame after the first, by the role in the certificate."""
CONNECTIONS_MAX = 64
"""The connections of one node with a certificate."""
UNAUTHENTICATED_MAX = 64
"""The maximal number of connections without a first frame or a certificate. A further one ends another of them."""

logger = logging.getLogger("ishmael.swarm")


class Handler(Protocol):
    """Serves the connections that a `PeerServer` has accepted."""

    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        """Serve a connection until it ends. Raises PeerGone; any other DriverError is reported to the other side."""
        ...


class _Unauthenticated:
    """A connection whose node has shown no certificate yet."""

    def __init__(self, host: str) -> None:
        self.host = host_of(host)
        self.has_first_frame = False
        self.scope = trio.CancelScope()


class PeerServer:
    """Accepts connections of other nodes.

    Args:
        credentials: Returns this node's newest certificate and key.
    """

    def __init__(self, credentials: Callable[[], Credentials], handler: Handler) -> None:
        self._credentials = credentials
        self._handler = handler
        self._unauthenticated: list[_Unauthenticated] = []
        self._connected_nodes: list[str] = []
        self._bulkhead = Bulkhead("other nodes")

    async def run(self, listener: PeerListener) -> None:
        """Until cancelled. The caller closes the listener."""
        async with trio.open_nursery() as nursery:
            await listener.serve(lambda caller: nursery.start_soon(self._serve, caller, name="another node"))

    async def _serve(self, caller: Caller) -> None:
        pending = _Unauthenticated(caller.host)
        self._make_room()
        self._unauthenticated.append(pending)
        try:
            with self._bulkhead.contain(), pending.scope:
                try:
                    connection, first = await self._greet(caller)
                    pending.has_first_frame = True
                    if connection.identity is not None:
                        self._forget(pending)
                    await self._answer(first, connection)
                except PeerGone as error:
                    logger.debug("another node: %s", error.message)
        finally:
            self._forget(pending)

    def _forget(self, pending: _Unauthenticated) -> None:
        with suppress(ValueError):  # it may have made room for another one
            self._unauthenticated.remove(pending)

    def _make_room(self) -> None:
        """End the oldest connection of the host that has most, preferably one without a first frame.

        So a host with many connections, silent or not, cannot lock the others out.
        """
        if len(self._unauthenticated) < UNAUTHENTICATED_MAX:
            return
        counts = Counter(other.host for other in self._unauthenticated)
        evicted = max(self._unauthenticated, key=lambda other: (counts[other.host], not other.has_first_frame))
        self._forget(evicted)
        evicted.scope.cancel()

    async def _greet(self, caller: Caller) -> tuple[SecureStream, FirstFrame]:
        """Complete the handshake and receive the first frame, or raise PeerGone."""
        with trio.move_on_after(GREETING_S):
            connection = await identified(await caller.handshake(self._credentials()))
            frames = connection.frames
            role = connection.identity.role if connection.identity is not None else None
            frames.bytes_max = UNAUTHENTICATED_BYTES_MAX
            try:
                first = await frames.receive(FIRST_FRAME)
            except BaseException:
                await frames.aclose()
                raise
            frames.bytes_max = BYTES_MAX[role]
            return connection, first
        raise PeerGone("it sent no request")

    async def _answer(self, first: FirstFrame, connection: SecureStream) -> None:
        node_id = connection.identity.node_id if connection.identity is not None else ""
        self._connected_nodes.append(node_id)
        try:
            if node_id and self._connected_nodes.count(node_id) > CONNECTIONS_MAX:
                await connection.frames.send(Refusal(f"this node has {CONNECTIONS_MAX} connections already"))
                return
            with ungrouped():
                await self._handler.handle(first, connection)
        except PeerGone:
            raise
        except DriverError as error:
            exclusion = error.exclusion if isinstance(error, ExcludedError) else None
            with trio.move_on_after(GREETING_S):
                await connection.frames.send(Refusal(error.message, exclusion=exclusion))
        finally:
            self._connected_nodes.remove(node_id)
            await connection.frames.aclose()
