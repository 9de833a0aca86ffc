"""Bulkheads: which errors they contain, which pass, and what they log."""

import itertools

import pytest
import trio
import trio.testing

from engine.lib.concurrency.bulkhead import RETRY_S_MAX, Bulkhead


async def test_an_error_ends_only_the_block_even_if_it_comes_from_a_nursery() -> None:
    async def fail() -> None:
        raise RuntimeError("inside")

    with Bulkhead("part").contain():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            nursery.start_soon(fail)


async def test_cancellation_propagates_even_if_it_is_grouped_with_errors() -> None:
    bulkhead, went_on = Bulkhead("part"), False

    async def fail_when_cancelled() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise RuntimeError("while it ends")

    with trio.CancelScope() as scope:
        scope.cancel()
        with bulkhead.contain():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail_when_cancelled)
                nursery.start_soon(trio.sleep_forever)
        went_on = True
    assert scope.cancelled_caught
    assert not went_on


async def test_a_repeated_error_is_logged_in_full_only_once(caplog: pytest.LogCaptureFixture) -> None:
    bulkhead = Bulkhead("part")
    for number in range(100):
        with bulkhead.contain():
            raise ValueError(number)
    assert [bool(record.exc_info) for record in caplog.records] == [True, False, False]
    assert "100th" in caplog.records[-1].getMessage()


async def test_failing_work_is_restarted_with_growing_delays(autojump_clock: trio.testing.MockClock) -> None:
    begun: list[float] = []

    async def work() -> None:
        begun.append(trio.current_time())
        if len(begun) == 12:
            return
        raise RuntimeError

    await Bulkhead("part").supervise(work)
    pauses = [after - before for before, after in itertools.pairwise(begun)]
    assert pauses == sorted(pauses)
    assert pauses[0] == pytest.approx(0.1)
    assert pauses[-1] == pytest.approx(RETRY_S_MAX)
