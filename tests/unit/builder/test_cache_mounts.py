"""Which directory a step gets for a cache mount, and when. Each step takes ten seconds."""

from contextlib import AsyncExitStack
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from engine.builder.cache.mounts import CacheMounts, with_cache_names
from engine.formats.llb import operations as op

SHARED, PRIVATE, LOCKED = op.Sharing.SHARED, op.Sharing.PRIVATE, op.Sharing.LOCKED
FIRST, SECOND, THIRD = "apt", "apt private 0", "apt private 1"


class Trees:
    async def cache_directory(self, name: str, tree: object, selector: str) -> str:
        return name


async def uses(*steps: list[op.Sharing], apart_s: float = 0.001) -> list[tuple[int, str]]:
    """Start steps with mounts of one id. Return for each mount the second of its use, and its directory."""
    trees: Any = Trees()
    caches = CacheMounts(trees)
    outcomes: list[list[tuple[int, str]]] = [[] for _ in steps]

    async def perform(number: int, modes: list[op.Sharing]) -> None:
        options = [op.CacheOptions(id="apt", sharing=sharing) for sharing in modes]
        mounts = tuple(op.Mount(dest="/m", input=op.NONE, type=op.MountType.CACHE, cache=cache) for cache in options)
        operation = with_cache_names(op.Exec(mounts=mounts), ())
        await trio.sleep(number * apart_s)
        async with caches.locked(operation, lambda reason: None), AsyncExitStack() as stack:
            for mount in operation.mounts:
                directory = await stack.enter_async_context(caches.mounted(mount, ()))
                outcomes[number].append((int(trio.current_time()), directory))
            await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        for number, modes in enumerate(steps):
            nursery.start_soon(perform, number, modes)
    assert caches.names() == ()
    return [use for outcome in outcomes for use in outcome]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (SHARED, SHARED, (0, FIRST)),
        (SHARED, PRIVATE, (0, SECOND)),
        (SHARED, LOCKED, (10, FIRST)),
        (PRIVATE, SHARED, (0, SECOND)),
        (PRIVATE, PRIVATE, (0, SECOND)),
        (PRIVATE, LOCKED, (10, FIRST)),
        (LOCKED, SHARED, (0, SECOND)),
        (LOCKED, PRIVATE, (0, SECOND)),
        (LOCKED, LOCKED, (10, FIRST)),
    ],
)
async def test_only_shared_mounts_are_used_together(
    autojump_clock: MockClock, first: op.Sharing, second: op.Sharing, expected: tuple[int, str]
) -> None:
    assert await uses([first], [second]) == [(0, FIRST), expected]


async def test_steps_in_a_row_get_the_same_files_in_every_mode(autojump_clock: MockClock) -> None:
    assert await uses([PRIVATE], [SHARED], [LOCKED], apart_s=20) == [(0, FIRST), (20, FIRST), (40, FIRST)]


async def test_later_steps_do_not_starve_one_that_waits_for_the_lock(autojump_clock: MockClock) -> None:
    steps = [SHARED], [LOCKED], [SHARED], [SHARED], [PRIVATE]
    assert await uses(*steps, apart_s=1) == [(0, FIRST), (10, FIRST), (2, SECOND), (3, SECOND), (4, THIRD)]


@pytest.mark.parametrize("modes", [[LOCKED, SHARED], [SHARED, LOCKED]])
async def test_a_step_does_not_lock_itself_out(autojump_clock: MockClock, modes: list[op.Sharing]) -> None:
    assert await uses(modes) == [(0, FIRST), (0, FIRST)]
