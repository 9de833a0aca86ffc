"""A step that holds the event loop is reported with its task. A task that awaits is not."""

import time

import pytest
import trio

from engine.daemon.stalls import MESSAGE, WAIT_MESSAGE, StallReporter
from tests.support.cpu_time import collector_paused


def test_only_the_busy_step_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def busy() -> None:
        until = time.thread_time() + 0.2
        while time.thread_time() < until:
            pass

    async def main() -> None:
        await trio.sleep(0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(busy, name="culprit")

    with collector_paused():
        trio.run(main, instruments=[StallReporter(step_s_max=0.15)])
    assert ["culprit" in message for message in caplog.messages if MESSAGE in message] == [True]


def test_the_work_before_the_start_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    """A slow host needs seconds to start the engine, in many short steps."""

    async def main() -> None:
        stalls = StallReporter(step_s_max=0.15)
        until = time.thread_time() + 0.2
        while time.thread_time() < until:
            await trio.lowlevel.checkpoint()
        stalls.start()
        await trio.sleep(0.1)

    with collector_paused():
        trio.run(main)
    assert not [message for message in caplog.messages if MESSAGE in message]


def test_a_step_that_waits_in_a_system_call_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def blocked() -> None:
        time.sleep(0.2)  # noqa: ASYNC251 - the fault under test

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(blocked, name="culprit")

    trio.run(main, instruments=[StallReporter(step_s_max=0.15)])
    assert any(WAIT_MESSAGE in message and "culprit" in message for message in caplog.messages)
