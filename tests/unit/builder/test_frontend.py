"""The Dockerfile frontend beside the engine's other work."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import trio

from engine.builder.frontends.builtin import FrontendRunner
from engine.dockerfile.interface import Request
from engine.llb.operations import Platform

LONG = "FROM scratch\nENV a0=x\n" + "".join(f"ENV a{n}=$a{n - 1}x\n" for n in range(1, 1000))


async def test_a_long_dockerfile_delays_nothing_else() -> None:
    """BLD-02."""

    async def solve(*_: Any) -> tuple[str, ...]:
        return ()

    async def read(tree: Any, paths: tuple[str, ...], **_: Any) -> Mapping[str, bytes]:
        return {path: LONG.encode() for path in paths if path.endswith("Dockerfile")}

    nothing: Any = None
    solver: Any = SimpleNamespace(solve=solve)
    trees: Any = SimpleNamespace(read=read)
    build: Any = SimpleNamespace(progress=SimpleNamespace(show=lambda *_: None))
    turns = 0

    async def work() -> None:
        nonlocal turns
        while True:
            await trio.sleep(0.001)
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        request = Request(options={}, session="s", platform=Platform(os="linux", architecture="amd64"))
        outcome = await FrontendRunner(solver, nothing, trees, nothing).run(build, request)
        nursery.cancel_scope.cancel()
    assert b"a999=" in outcome.images[0].config
    assert turns > 5
