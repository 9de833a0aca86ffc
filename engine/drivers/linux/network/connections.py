"""Accepts TCP connections of containers and their clients, up to a limit.

Owns: closing the connection that was idle longest when the limit is reached. A client therefore cannot block a port by
holding connections open.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from engine.bulkhead import Bulkhead
from engine.sockets.accepting import accept_forever


class Place:
    """One connection's place. Call `used` for all transferred data."""

    def __init__(self, places: Places) -> None:
        self.scope = trio.CancelScope()
        self._places = places

    def used(self) -> None:
        self._places.move_to_end(self)


class Places:
    """Limits the number of concurrent connections, for any number of ports."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._taken: dict[Place, None] = {}
        """In the order of their last use, the oldest first."""

    @contextmanager
    def take(self) -> Iterator[Place]:
        """Take a place during the block, which is cancelled if another connection needs it."""
        if len(self._taken) >= self._limit:
            self.free_one()
        place = Place(self)
        self._taken[place] = None
        try:
            with place.scope:
                yield place
        finally:
            self._taken.pop(place, None)

    def free_one(self) -> None:
        if self._taken:
            silent = next(iter(self._taken))
            del self._taken[silent]
            silent.scope.cancel()

    def move_to_end(self, place: Place) -> None:
        if place in self._taken:
            del self._taken[place]
            self._taken[place] = None


async def serve_connections(
    listener: trio.SocketListener,
    serve: Callable[[trio.SocketStream, Place], Awaitable[None]],
    places: Places,
    bulkhead: Bulkhead,
) -> None:
    """Serve each connection in its own task, until cancelled. An error ends only its connection."""

    async def serve_one(stream: trio.SocketStream) -> None:
        with bulkhead.contain():
            async with stream:
                with places.take() as place:
                    await serve(stream, place)

    async with trio.open_nursery() as nursery:

        def begin(stream: trio.SocketStream) -> None:
            nursery.start_soon(serve_one, stream, name="connection")

        await accept_forever(listener, bulkhead, begin, places.free_one)
