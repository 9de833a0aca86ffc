"""The outage of one remote host delays only the transfers that need it, and only once."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import trio
from trio.testing import MockClock

from engine.aggregates.values.image.descriptor import descriptor_of
from engine.aggregates.values.image.reference import Reference, parse
from engine.builder.content.stores import Content, RegistryStore
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.image.content.downloads import Downloads

OUTAGE_S = 76


class Drivers:
    """A blob store, and registries of which `down.test` gives up after its retries."""

    def __init__(self) -> None:
        self._stored: set[str] = set()

    async def has_blob(self, reference: Reference, *_: object) -> bool:
        if reference.domain == "down.test":
            await trio.sleep(OUTAGE_S)
            raise DriverError("pull blob", "503", kind=ErrorKind.UNAVAILABLE, retriable=True)
        return True

    async def blob(self, reference: Reference, *_: object) -> AsyncIterator[bytes]:
        await self.has_blob(reference)
        yield b"0"

    async def has(self, digest: str) -> bool:
        return digest in self._stored

    async def partial(self, digest: str) -> int:
        return 0

    async def ingest(self, chunks: AsyncIterator[bytes], digest: str, **_: object) -> None:
        async for _chunk in chunks:
            self._stored.add(digest)


async def test_an_outage_of_one_registry_does_not_delay_downloads_from_another(autojump_clock: MockClock) -> None:
    drivers: Any = Drivers()
    downloads = Downloads(drivers, drivers, parallel=1)
    ended_s: dict[str, float] = {}

    async def fetch(name: str, number: int) -> None:
        blob = descriptor_of(b"%d" % number, "")
        async with downloads.fetching(parse(name), blob, None, is_layer="config" not in name) as download:
            with suppress(DriverError):
                await download.wait()
        ended_s[name] = trio.current_time()

    async with trio.open_nursery() as service:
        await service.start(downloads.run)
        async with trio.open_nursery() as nursery:
            for number, name in enumerate(("down.test/layer", "down.test/config", "up.test/layer")):
                nursery.start_soon(fetch, name, number)
                await trio.sleep(1)
        service.cancel_scope.cancel()
    assert ended_s == {"down.test/layer": OUTAGE_S, "down.test/config": 1 + OUTAGE_S, "up.test/layer": 2}


async def test_the_caches_of_builds(autojump_clock: MockClock) -> None:
    drivers: Any = Drivers()
    content = Content(drivers, drivers)
    down, up = (RegistryStore(drivers, parse(name), None) for name in ("down.test/cache", "up.test/cache"))
    blob = descriptor_of(b"0", "")
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(content.send, down, blob)
        await trio.sleep(1)
        await content.send(up, blob)
        nursery.cancel_scope.cancel()
    assert trio.current_time() == 1
