"""Slow tasks delay later ones, but do not block them."""

import trio
import trio.testing

from engine.drivers.linux.storage.slots import PATIENCE_S, Slots


async def test_long_waiters_are_admitted_one_at_a_time_even_if_all_slots_are_taken(
    autojump_clock: trio.testing.MockClock,
) -> None:
    slots, started = Slots(2), []

    async def work(seconds: float) -> None:
        async with slots:
            started.append(trio.current_time())
            await trio.sleep(seconds)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(work, 3600)
    end = trio.current_time()
    await work(1)
    assert started == [0, 0, PATIENCE_S, 2 * PATIENCE_S, end]
