"""A leader's recent replies, so that a change which another manager sends twice is decided once."""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable

import trio

KEEP_S = 120.0
"""Much longer than a request stays on its way."""


class _Entry[R]:
    def __init__(self) -> None:
        self.began_at = trio.current_time()
        self.done = trio.Event()
        self.reply: R  # set before `done`


class Replies[R]:
    """Computes each reply once. The work runs in `nursery`, because the connection of its caller may break.

    Args:
        is_final: Returns False for a reply which says that nothing was decided. Such a reply is not kept.
    """

    def __init__(self, nursery: trio.Nursery, is_final: Callable[[R], bool]) -> None:
        self._nursery = nursery
        self._is_final = is_final
        self._entries: OrderedDict[Hashable, _Entry[R]] = OrderedDict()

    async def get(self, key: Hashable, decide: Callable[[], Awaitable[R]]) -> R:
        """Return the reply for a key, and call `decide` if there is none yet."""
        entries = self._entries
        if (entry := entries.get(key)) is None:
            while entries and next(iter(entries.values())).began_at < trio.current_time() - KEEP_S:
                entries.popitem(last=False)
            entry = entries[key] = _Entry()
            self._nursery.start_soon(self._decide, key, entry, decide, name="decide a change")
        await entry.done.wait()
        return entry.reply

    async def _decide(self, key: Hashable, entry: _Entry[R], decide: Callable[[], Awaitable[R]]) -> None:
        entry.reply = await decide()
        if not self._is_final(entry.reply):
            self._entries.pop(key, None)
        entry.done.set()
