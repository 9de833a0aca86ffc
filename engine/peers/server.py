"""The port on which managers listen. The first frame of each connection defines its purpose.

Owns accepting connections, handshakes with their deadlines, and the limit for unknown nodes. Does not know the
permissions of nodes, which the handler checks.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.concurrency.bulkhead import Bulkhead
from engine.concurrency.quotas import host_of
from engine.drivers.interfaces.peers import Caller, Credentials, PeerListener
from engine.errors import DriverError, ungrouped
from engine.peers.frames import (
    FIRST_FRAME,
    FRAME_BYTES_MAX,
    UNAUTHENTICATED_BYTES_MAX,
    WORKER_BYTES_MAX,
    ExcludedError,
    FirstFrame,
    PeerGone,
    Refusal,
)
from engine.peers.secure import SecureStream, identified

GREETING_S = 5.0
BYTES_MAX = {Role.MANAGER: FRAME_BYTES_MAX, Role.WORKER: WORKER_BYTES_MAX, None: UNAUTHENTICATED_BYTES_MAX}
"""The maximal length of a frame after the first, by the role in the certificate."""
CONNECTIONS_MAX = 64
"""Of one node with a certificate."""
UNAUTHENTICATED_MAX = 64
"""The maximal number of connections without a first frame or a certificate. A further one ends another of them."""

logger = logging.getLogger("ishmael.swarm")


class Handler(Protocol):
    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        """Serve a connection until it ends. Raises PeerGone; any other DriverError is reported to the other side."""
        ...


class _Stranger:
    """A connection of a node that has shown no certificate yet. has_asked: whether its first frame has arrived."""

    def __init__(self, host: str) -> None:
        self.host = host_of(host)
        self.has_asked = False
        self.scope = trio.CancelScope()


class PeerServer:
    """credentials: returns this node's newest certificate."""

    def __init__(self, credentials: Callable[[], Credentials], handler: Handler) -> None:
        self._credentials = credentials
        self._handler = handler
        self._strangers: list[_Stranger] = []
        self._open: list[str] = []
        self._bulkhead = Bulkhead("other nodes")

    async def run(self, listener: PeerListener) -> None:
        """Until cancelled. The caller closes the listener."""
        async with trio.open_nursery() as nursery:
            await listener.serve(lambda caller: nursery.start_soon(self._serve, caller, name="another node"))

    async def _serve(self, caller: Caller) -> None:
        stranger = _Stranger(caller.host)
        self._make_room()
        self._strangers.append(stranger)
        try:
            with self._bulkhead.contain(), stranger.scope:
                try:
                    connection, first = await self._greet(caller)
                    stranger.has_asked = True
                    if connection.identity is not None:
                        self._forget(stranger)
                    await self._answer(first, connection)
                except PeerGone as gone:
                    logger.debug("another node: %s", gone.message)
        finally:
            self._forget(stranger)

    def _forget(self, stranger: _Stranger) -> None:
        with suppress(ValueError):  # it may have made room for another one
            self._strangers.remove(stranger)

    def _make_room(self) -> None:
        """End the oldest connection of the host that has most, and rather one that has not asked for anything. So a
        host with many connections, silent or not, cannot lock the others out."""
        if len(self._strangers) < UNAUTHENTICATED_MAX:
            return
        counts = Counter(each.host for each in self._strangers)
        ended = max(self._strangers, key=lambda each: (counts[each.host], not each.has_asked))
        self._forget(ended)
        ended.scope.cancel()

    async def _greet(self, caller: Caller) -> tuple[SecureStream, FirstFrame]:
        """Raises PeerGone."""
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
        raise PeerGone("it did not say what it wants")

    async def _answer(self, first: FirstFrame, connection: SecureStream) -> None:
        node_id = connection.identity.node_id if connection.identity is not None else ""
        self._open.append(node_id)
        try:
            if node_id and self._open.count(node_id) > CONNECTIONS_MAX:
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
            self._open.remove(node_id)
            await connection.frames.aclose()
