"""The collector of unused blobs and layers continues after errors."""

from types import SimpleNamespace
from typing import Any, cast

import trio

from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.image.content.holds import Holds
from engine.reactors.image.removal import LEASE_CHECK_INTERVAL_S, ContentCollector


class Refusing(ContentCollector):
    """Each of its operations fails the first time."""

    def __init__(self, holds: Holds) -> None:
        store = SimpleNamespace(clock=SimpleNamespace(now_ns=lambda: 0))
        super().__init__(*cast("Any", (store, None, holds, None)))
        self.done: list[str] = []
        self._refused: set[str] = set()

    async def expire(self, now_ns: int) -> None:
        self._once("expire")

    async def collect(self, occasion: str) -> int:
        self._once("collect")
        return 0

    def _once(self, verb: str) -> None:
        if verb not in self._refused:
            self._refused.add(verb)
            raise DriverError(verb, "no space left on device", kind=ErrorKind.DISK_FULL, retriable=True)
        self.done.append(verb)


async def test_a_failed_collection_is_repeated(autojump_clock: object) -> None:
    collector = Refusing(Holds())
    with trio.move_on_after(1.5 * LEASE_CHECK_INTERVAL_S):
        await collector.run()
    assert sorted(set(collector.done)) == ["collect", "expire"]
    assert collector.done.count("collect") == 1
