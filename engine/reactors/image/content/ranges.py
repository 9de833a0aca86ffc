"""Fetches a large blob over several connections, because registries and long routes limit the speed of each one."""

import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import islice

import trio

from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.images")

RANGE_BYTES = 16 << 20
CONNECTIONS = 3
"""The connections for one blob. Each has at most one range in memory."""
RANGED_BYTES_MIN = 4 * RANGE_BYTES
"""A smaller blob is fetched with one request."""
_CHUNK_BYTES = 1 << 20
"""The blob store writes this much at a time, so waking the reader for less would only cost time."""

FetchRange = Callable[[int, int], AsyncGenerator[bytes]]
"""Takes the first offset and the one after the last."""


async def read_ranges(fetch: FetchRange, offset: int, size: int, nursery: trio.Nursery) -> AsyncGenerator[bytes]:
    """Yield a blob's bytes from `offset` on, in order.

    The stream ends early at the first range that fails. The caller fetches the rest with an ordinary request, which
    retries and reports errors.

    Args:
        fetch: Requests one range.
        offset: The first byte.
        size: The size of the whole blob, in bytes.
        nursery: Runs the requests. They are cancelled when the generator is closed.
    """
    starts = iter(range(offset, size, RANGE_BYTES))
    requests: deque[_Request] = deque()
    try:
        while offset < size:
            for start in islice(starts, CONNECTIONS - len(requests)):
                requests.append(_Request(start, min(start + RANGE_BYTES, size)))
                nursery.start_soon(requests[-1].run, fetch, name=f"range from {start}")
            while chunk := await requests[0].take():
                offset += len(chunk)
                yield chunk
            if offset != requests.popleft().end:
                return
    finally:
        for request in requests:
            request.scope.cancel()


class _Request:
    """The request for one range, and the bytes that wait for the ranges before it."""

    def __init__(self, start: int, end: int) -> None:
        self._start = start
        self.end = end
        self.scope = trio.CancelScope()
        self._buffer = bytearray()
        self._has_ended = False
        self._changed = Notifier()

    async def run(self, fetch: FetchRange) -> None:
        try:
            with self.scope:
                async with aclosing(fetch(self._start, self.end)) as chunks:
                    async for chunk in chunks:
                        self._buffer += chunk
                        if len(self._buffer) >= _CHUNK_BYTES:
                            self._changed.notify()
        except DriverError as error:
            logger.debug("continuing a download without ranges: %s", error.message)
        finally:
            self._has_ended = True
            self._changed.notify()

    async def take(self) -> bytes:
        """Return the next bytes, or b"" when the request has ended."""
        while len(self._buffer) < _CHUNK_BYTES and not self._has_ended:
            await self._changed.next.wait()
        chunk = bytes(memoryview(self._buffer)[:_CHUNK_BYTES])
        del self._buffer[:_CHUNK_BYTES]
        return chunk
