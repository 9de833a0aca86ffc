"""Limits how many heavy tasks run at once, without letting slow ones block all others."""

import trio

PATIENCE_S = 5.0


class Slots:
    """Like a `trio.CapacityLimiter`, but the first waiter goes ahead without a slot after PATIENCE_S.

    A small archive can take hours to decompress. Such tasks then share the processors with later ones, and the number
    of running tasks grows by at most one in PATIENCE_S.
    """

    def __init__(self, count: int) -> None:
        self._limiter = trio.CapacityLimiter(count)
        self._first_waiter = trio.Lock()
        self._holders: set[trio.lowlevel.Task] = set()

    async def __aenter__(self) -> None:
        async with self._first_waiter:
            with trio.move_on_after(PATIENCE_S):
                await self._limiter.acquire()
                self._holders.add(trio.lowlevel.current_task())

    async def __aexit__(self, *_: object) -> None:
        task = trio.lowlevel.current_task()
        if task in self._holders:
            self._holders.remove(task)
            self._limiter.release()
