"""Removals at the same time as requests that bring or read the same content."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from engine.aggregates.decider import Command
from engine.aggregates.image.image import ReportImageRemoved
from engine.eventlog.write.application import Committed
from tests.deadlines import DEADLINE_S
from tests.support.images import image_of, layer_of
from tests.support.served_engine import MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root

BASE = layer_of({"bin": None, "bin/sh": b"#!" + bytes(50_000)})
TOP = layer_of({"etc": None, "etc/motd": b"hello\n"})
TAR = {"Content-Type": "application/x-tar"}
IMPORT = "/images/create?fromSrc=-&repo=app&tag=v1"


def then(method: Callable[..., Any], other: Callable[[], Awaitable[None]]) -> Callable[..., Any]:
    """Wrap a method of the archives, so that something else happens before its caller continues."""

    async def imported(*arguments: Any) -> Any:
        layer = await method(*arguments)
        await other()
        return layer

    @asynccontextmanager
    async def loading(*arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
        async with method(*arguments, **keywords) as images:
            await other()
            yield images

    return imported if inspect.iscoroutinefunction(method) else loading


async def is_empty(engine: TestEngine) -> bool:
    inventory = await engine.storage.layers.inventory()
    return not (inventory.blobs or inventory.layers)


@pytest.mark.parametrize("verb", ["load", "import_layer"])
async def test_new_content_survives_a_concurrent_removal(
    tmp_path: Path, verb: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removal ends after the blobs have arrived, but before the image is created."""
    path, body = ("/images/load", image_of(BASE, TOP).docker_archive("app:v1")) if verb == "load" else (IMPORT, BASE)
    async with running_engine(tmp_path) as engine:
        await engine.lines("POST", path, body, headers=TAR)

        async def remove() -> None:
            assert (await engine.ask("DELETE", "/images/app:v1"))[0] == 200

        with monkeypatch.context() as patched:
            patched.setattr(engine.storage.archives, verb, then(getattr(engine.storage.archives, verb), remove))
            lines = await engine.lines("POST", path, body, headers=TAR)
        assert not [line for line in lines if "error" in line]
        state = engine.store.views.images.find("app:v1")
        inventory = await engine.storage.layers.inventory()
        assert (set(inventory.blobs), set(inventory.layers)) == (
            engine.store.views.images.blobs_of(state),
            set(state.chain),
        )
        await remove()
        assert await is_empty(engine)


async def test_held_content_of_a_removed_image_is_discarded_afterwards(tmp_path: Path) -> None:
    """A push continues although its image is removed."""
    registry = MemoryRegistry()
    async with running_engine(tmp_path, registry_port=registry) as engine:
        await engine.lines("POST", "/images/load", image_of(BASE).docker_archive("app:v1"), headers=TAR)
        state = engine.store.views.images.find("app:v1")
        gate = registry.gates[state.config.digest] = trio.Event()
        pushed: list[dict[str, Any]] = []

        async def push() -> None:
            pushed.extend(await engine.lines("POST", "/images/app/push?tag=v1"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(push)
            await engine.until(lambda: (state.config.digest, 0) in registry.begun)
            assert (await engine.ask("DELETE", "/images/app:v1"))[0] == 200
            assert await engine.storage.blobs.has(state.config.digest)
            gate.set()
        assert "aux" in pushed[-1]
        with trio.fail_after(DEADLINE_S):
            while not await is_empty(engine):
                await trio.sleep(0.001)


async def test_the_later_of_two_concurrent_removals_discards_their_shared_layer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the log is slow to record the end of the first."""
    async with running_engine(tmp_path) as engine:
        for name, top in (("one", b"1"), ("two", b"2")):
            archive = image_of(BASE, layer_of({"top": top})).docker_archive(name)
            await engine.lines("POST", "/images/load", archive, headers=TAR)
        append = engine.store.log.execute

        async def slow(*commands: Command, **options: Any) -> Committed:
            if isinstance(commands[0], ReportImageRemoved):
                await trio.testing.wait_all_tasks_blocked(0.01)
            return await append(*commands, **options)

        monkeypatch.setattr(engine.store.log, "execute", slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(engine.ask, "DELETE", "/images/one")
            nursery.start_soon(engine.ask, "DELETE", "/images/two")
        assert await is_empty(engine)
