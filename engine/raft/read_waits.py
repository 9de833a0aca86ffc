"""Callers that wait for a read index. One request at a time serves all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from engine.raft.core.ready import ReadIndex

READ_TICKS = 5
"""After this time, a read index is requested again, because the message or its leader was lost."""


class ReadWaits:
    """ask(key): requests an index. first_key: random, so that a reply to an earlier process matches no request."""

    def __init__(self, ask: Callable[[int], None], first_key: int) -> None:
        self._ask = ask
        self._key = first_key
        self._ticks = 0
        self._index: int | None = None
        self._asked: trio.Event | None = None
        self._gathering: trio.Event | None = None

    async def wait(self) -> None:
        """Return when an index that was requested after this call has been applied."""
        if self._gathering is None:
            self._gathering = trio.Event()
        done = self._gathering
        self._ask_for_the_next()
        await done.wait()

    def tick(self) -> None:
        self._ticks += 1
        if self._ticks >= READ_TICKS:
            self.repeat()

    def repeat(self) -> None:
        """Send the request again if it has no reply. A late reply to an earlier attempt is as good."""
        if self._asked is not None and self._index is None:
            self._ticks = 0
            self._ask(self._key)

    def answer(self, replies: Sequence[ReadIndex], applied: int) -> None:
        if self._asked is None:
            return
        self._index = next((one.index for one in replies if one.key == self._key), self._index)
        if self._index is not None and self._index <= applied:
            self._asked.set()
            self._asked = None
            self._ask_for_the_next()

    def _ask_for_the_next(self) -> None:
        if self._asked is None and self._gathering is not None:
            self._asked, self._gathering, self._index = self._gathering, None, None
            self._key += 1
            self.repeat()
