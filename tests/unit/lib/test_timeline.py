"""Recorded times on a monotonic clock."""

from __future__ import annotations

from unittest.mock import Mock

import trio
import trio.testing

from engine.lib.clock import SECOND_NS
from engine.lib.timeline import Timeline


def test_only_the_stamps_of_an_earlier_process_are_trusted_and_none_in_the_future() -> None:
    async def main() -> None:
        timeline = Timeline(Mock(now_ns=lambda: 100))
        timeline.trust([90, 110])
        await trio.sleep(1)
        timeline.note([5])
        await trio.sleep(1)
        assert list(map(timeline.moment_of, (0, 90, 110, 5))) == [0, 90, 100, 100 + SECOND_NS]
        timeline.retain([90])
        assert (timeline.moment_of(90), timeline.moment_of(5)) == (90, timeline.now())

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
