"""Limits the connections and flows that containers and their clients can make a process serve.

Each one takes a slot in the name of its client. When no slot is free, the client that holds the most loses the one that
was idle longest. A client therefore cannot lock others out, and cannot end their connections by opening more.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager

import trio

from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.sockets.accepting import accept_forever


class Slot:
    """One connection's slot. Call `used` for all transferred data."""

    def __init__(self, limiter: ConnectionLimiter, client: Hashable) -> None:
        self.scope = trio.CancelScope()
        self.client = client
        self._limiter = limiter

    def used(self) -> None:
        self._limiter.move_to_end(self)


class ConnectionLimiter:
    """Limits the number of concurrent connections, for any number of ports. All operations take constant time."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._total = 0
        self._by_client: dict[Hashable, dict[Slot, None]] = {}
        """The slots of each client, least recently used first."""
        self._clients_by_count: dict[int, dict[Hashable, None]] = {}
        """The clients that hold a given number of slots, least recently active first."""
        self._highest_count = 0

    def held_by(self, client: Hashable) -> int:
        """Return the number of slots that a client holds."""
        return len(self._by_client.get(client, ()))

    @contextmanager
    def take(self, client: Hashable) -> Iterator[Slot]:
        """Take a slot during the block, which is cancelled if another connection needs it."""
        if self._total >= self._limit:
            self.free_one()
        slot = Slot(self, client)
        self._by_client.setdefault(client, {})[slot] = None
        self._recount(client, +1)
        try:
            with slot.scope:
                yield slot
        finally:
            self._release(slot)

    def free_one(self) -> None:
        """Cancel the least recently used slot of the client that holds the most."""
        if self._total:
            client = next(iter(self._clients_by_count[self._highest_count]))
            slot = next(iter(self._by_client[client]))
            self._release(slot)
            slot.scope.cancel()

    def move_to_end(self, slot: Slot) -> None:
        slots = self._by_client.get(slot.client, {})
        if slot in slots:
            slots[slot] = slots.pop(slot)
            clients = self._clients_by_count[len(slots)]
            clients[slot.client] = clients.pop(slot.client)

    def _release(self, slot: Slot) -> None:
        slots = self._by_client.get(slot.client, {})
        if slot in slots:
            del slots[slot]
            self._recount(slot.client, -1)

    def _recount(self, client: Hashable, change: int) -> None:
        """Update the indexes after a client has gained or lost one slot."""
        self._total += change
        count = self.held_by(client)
        if previous := count - change:
            del self._clients_by_count[previous][client]
        if count:
            self._clients_by_count.setdefault(count, {})[client] = None
        else:
            del self._by_client[client]
        if count > self._highest_count or not self._clients_by_count[self._highest_count]:
            self._highest_count = count


async def serve_connections(
    listener: trio.SocketListener,
    serve: Callable[[trio.SocketStream, Slot], Awaitable[None]],
    limiter: ConnectionLimiter,
    client_of: Callable[[trio.SocketStream], Hashable],
    bulkhead: Bulkhead,
    intake: trio.CancelScope | None = None,
) -> None:
    """Serve each connection in its own task, until cancelled. An error ends only its connection.

    Args:
        listener: Where the connections arrive.
        serve: Serves one connection.
        limiter: Gives each connection a slot.
        client_of: Returns the client in whose name a connection takes its slot.
        bulkhead: Contains and reports errors.
        intake: Cancel it to accept no more connections. The call then returns when the open ones have ended.
    """

    async def serve_one(stream: trio.SocketStream) -> None:
        with bulkhead.contain():
            async with stream:
                with limiter.take(client_of(stream)) as slot:
                    await serve(stream, slot)

    async with trio.open_nursery() as nursery:

        def begin(stream: trio.SocketStream) -> None:
            nursery.start_soon(serve_one, stream, name="connection")

        with intake or trio.CancelScope():
            await accept_forever(listener, bulkhead, begin, limiter.free_one)
