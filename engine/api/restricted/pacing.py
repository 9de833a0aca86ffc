"""Slows down a client that would take more than its share of the engine's time."""

import contextlib
import math
import time
from collections.abc import AsyncGenerator, Hashable, Iterator

import trio

BURST_S = 2.0
"""What a client that was quiet may spend without waiting."""
CPU_COST_FACTOR = 4
"""A JSON response or an event costs this multiple of its CPU time, so a client gets a quarter of the engine's time."""
CHUNK_COST_S = 0.0001
CLIENTS_KEPT = 1024


class Budget:
    """A token bucket of seconds for one client. Each request spends some, and it refills at one second per second.

    Attributes:
        turn: Held while a request waits, so that concurrent requests cannot spend the same time.
    """

    def __init__(self) -> None:
        self.turn = trio.Lock()
        self._spent_until = -math.inf

    @property
    def is_unused(self) -> bool:
        """Whether a new budget would behave the same."""
        return not self.turn.locked() and self._spent_until <= trio.current_time() - BURST_S

    async def wait(self) -> None:
        """Wait until the budget is no longer overdrawn. The caller holds `turn`."""
        if self._spent_until > trio.current_time():
            await trio.sleep_until(self._spent_until)

    def spend(self, seconds: float) -> None:
        self._spent_until = max(self._spent_until, trio.current_time() - BURST_S) + seconds

    @contextlib.contextmanager
    def charging(self) -> Iterator[None]:
        """Spend a multiple of the CPU time that the block takes."""
        began = time.process_time()
        try:
            yield
        finally:
            self.spend(CPU_COST_FACTOR * (time.process_time() - began))

    async def paced(self, chunks: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the chunks of a stream as fast as the budget allows. An empty one stands for work without output."""
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                yield chunk
                self.spend(CHUNK_COST_S)
                if self._spent_until > trio.current_time():
                    async with self.turn:
                        await self.wait()


class Budgets:
    """The budgets of all clients of a socket."""

    def __init__(self) -> None:
        self._budgets: dict[Hashable, Budget] = {}

    def of(self, client: Hashable) -> Budget:
        if client not in self._budgets:
            if len(self._budgets) >= CLIENTS_KEPT:
                self._budgets = {other: budget for other, budget in self._budgets.items() if not budget.is_unused}
            self._budgets[client] = Budget()
        return self._budgets[client]
