"""Tasks by key: one at a time for each key, repeated as long as they are needed."""

import itertools
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from engine.eventlog.store import follow_log
from engine.lib.concurrency.backoff import RETRY_S_MAX, RETRY_S_MIN, STUCK_AFTER_S
from engine.lib.concurrency.keyed_tasks import KeyedTasks


@pytest.fixture
async def tasks() -> AsyncIterator[KeyedTasks]:
    async with trio.open_nursery() as nursery:
        yield KeyedTasks(nursery)
        nursery.cancel_scope.cancel()


class Work:
    """Fails `failures` times; is needed until it has succeeded."""

    def __init__(self, failures: int = 0) -> None:
        self.failures = failures
        self.times: list[float] = []
        self.hold: trio.Event | None = None
        self.is_needed = True

    async def __call__(self) -> None:
        self.times.append(trio.current_time())
        if self.hold is not None:
            await self.hold.wait()
        if len(self.times) <= self.failures:
            raise RuntimeError("the world refuses")
        self.is_needed = False


async def test_failed_work_is_retried_with_growing_delays(tasks: KeyedTasks, autojump_clock: object) -> None:
    work = Work(failures=12)
    tasks.start("key", work, lambda: work.is_needed)
    await tasks.settled("key")
    pauses = [later - sooner for sooner, later in zip(work.times, work.times[1:], strict=False)]
    assert len(work.times) == 13
    assert pauses[0] == pytest.approx(RETRY_S_MIN)
    assert sum(pauses[:10]) == pytest.approx(STUCK_AFTER_S)
    del pauses[9]  # It is cut short, for an attempt at the end of the minute.
    assert all(sooner <= later + 1e-6 for sooner, later in itertools.pairwise(pauses))
    assert pauses[-1] == pytest.approx(RETRY_S_MAX)


async def test_work_that_is_no_longer_wanted_is_not_retried(tasks: KeyedTasks, autojump_clock: object) -> None:
    work = Work(failures=100)
    tasks.start("key", work, lambda: len(work.times) < 3)
    await tasks.settled("key")
    assert len(work.times) == 3
    tasks.start("key", work, lambda: False)
    await tasks.settled("key")
    assert len(work.times) == 3


async def test_a_task_without_a_condition_is_tried_once(tasks: KeyedTasks) -> None:
    work = Work(failures=1)
    tasks.start("key", work)
    await tasks.settled("key")
    assert len(work.times) == 1
    assert "key" not in tasks


async def test_starting_a_running_task_runs_it_once_more_if_it_is_still_wanted(tasks: KeyedTasks) -> None:
    work = Work()
    work.hold = trio.Event()
    tasks.start("key", work, lambda: True)
    await trio.testing.wait_all_tasks_blocked()
    tasks.start("key", work, lambda: True)
    tasks.start("key", work, lambda: True)
    assert "key" in tasks
    work.hold.set()
    await tasks.settled("key")
    assert len(work.times) == 2


async def test_a_condition_that_raises_ends_only_its_task(tasks: KeyedTasks) -> None:
    def broken() -> bool:
        raise RuntimeError("a state that nobody expects")

    tasks.start("broken", Work(), broken)
    await tasks.settled("broken")
    work = Work()
    tasks.start("key", work)
    await tasks.settled("key")
    assert len(work.times) == 1


async def test_an_event_that_a_reactor_fails_on_does_not_keep_others_waiting(autojump_clock: object) -> None:
    seen: list[int] = []

    async def subscribe(after: int, *topics: str) -> AsyncIterator[Any]:
        for position in range(after + 1, 6):
            yield SimpleNamespace(position=position)
            if position == 4 and after < 4:
                raise RuntimeError("the pump fails, too")
        await trio.sleep_forever()

    def handle(recorded: Any) -> None:
        seen.append(recorded.position)
        if recorded.position == 2:
            raise ValueError("poison")

    store = cast("Any", SimpleNamespace(pump=SimpleNamespace(subscribe=subscribe)))
    with trio.move_on_after(5):
        await follow_log(store, "part", 0, handle=handle)
    assert seen == [1, 2, 3, 4, 5]
