"""Callers that wait for a read index. One request at a time serves all of them."""

from collections.abc import Callable, Sequence

import trio

from engine.raft.core.ready import ReadIndex

READ_TICKS = 5
"""After this time, a read index is requested again, because the message or its leader was lost."""


class ReadWaits:
    """Batches the callers of `Node.read_index`.

    Args:
        request: Requests a read index under a key.
        first_key: A random first key, so that a reply to an earlier process matches no request.
    """

    def __init__(self, request: Callable[[int], None], first_key: int) -> None:
        self._request = request
        self._key = first_key
        self._ticks = 0
        self.waited_ticks = 0
        """How long the oldest request has waited, also if its callers have given up."""
        self._index: int | None = None
        self._current_batch: trio.Event | None = None
        self._next_batch: trio.Event | None = None

    async def wait(self) -> None:
        """Return when an index that was requested after this call has been applied."""
        if self._next_batch is None:
            self._next_batch = trio.Event()
        done = self._next_batch
        self._start_next_batch()
        await done.wait()

    def tick(self) -> None:
        self._ticks += 1
        self.waited_ticks += self._current_batch is not None
        if self._ticks >= READ_TICKS:
            self.repeat()

    def repeat(self) -> None:
        """Send the request again if it has no reply. A late reply to an earlier attempt is as good."""
        if self._current_batch is not None and self._index is None:
            self._ticks = 0
            self._request(self._key)

    def answer(self, replies: Sequence[ReadIndex], applied: int) -> None:
        if self._current_batch is None:
            return
        self._index = next((reply.index for reply in replies if reply.key == self._key), self._index)
        if self._index is not None and self._index <= applied:
            self._current_batch.set()
            self._current_batch = None
            self.waited_ticks = 0
            self._start_next_batch()

    def _start_next_batch(self) -> None:
        if self._current_batch is None and self._next_batch is not None:
            self._current_batch, self._next_batch = self._next_batch, None
            self._index = None
            self._key += 1
            self.repeat()
