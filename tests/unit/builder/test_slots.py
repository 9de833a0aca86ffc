"""Which steps wait, and what they say. Each step takes ten seconds."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from engine.builder.solver.executor import StepExecutor
from engine.builder.solver.slots import StepSlots
from engine.config.builder import BuilderConfig, read
from engine.formats.llb import operations as op

RUN, COPY = op.Exec(), op.File()
LOCKED = op.Exec(
    mounts=(op.Mount(dest="/m", type=op.MountType.CACHE, cache=op.CacheOptions(id="apt", sharing=op.Sharing.LOCKED)),)
)


class Build:
    """Only the identity of a build counts."""


async def starts(config: BuilderConfig, *steps: tuple[Any, object]) -> list[tuple[int, str]]:
    """Return for each step the second of its start, and what it said that it waits for."""
    nothing: Any = None
    executor = StepExecutor(nothing, nothing, nothing, StepSlots(config.steps_max, config.builds_max))
    outcomes: dict[int, tuple[int, str]] = {}

    async def perform(number: int, build: Any, operation: object) -> None:
        reasons: list[str] = []
        await trio.sleep(number / 1000)
        async with executor.admitted(operation, build, reasons.append):
            outcomes[number] = (int(trio.current_time()), ", ".join(reasons))
            await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        for number, step in enumerate(steps):
            nursery.start_soon(perform, number, *step)
    return [outcomes[number] for number in range(len(steps))]


async def test_a_build_runs_32_processes_and_delays_no_other_build(autojump_clock: MockClock) -> None:
    wide = Build()
    *first, last, copy, other = await starts(read({}), *[(wide, RUN)] * 33, (wide, COPY), (Build(), RUN))
    assert {*first, copy, other} == {(0, "")}
    assert last == (10, "another step of this build (builder.max-concurrent-steps is 32)")


async def test_a_step_that_waits_for_a_lock_takes_no_slot(autojump_clock: MockClock) -> None:
    build = Build()
    assert await starts(read({"max-concurrent-steps": 1}), (Build(), LOCKED), (build, LOCKED), (build, RUN)) == [
        (0, ""),
        (10, "the cache mount apt, which another step has locked, another step of this build "
             "(builder.max-concurrent-steps is 1)"),
        (0, ""),
    ]  # fmt: skip


async def test_the_number_of_builds_can_be_limited(autojump_clock: MockClock) -> None:
    first, second = Build(), Build()
    steps = (first, RUN), (second, RUN), (second, RUN), (second, COPY), (first, RUN)
    waited = (10, "another build (builder.max-concurrent-builds is 1)")
    assert await starts(read({"max-concurrent-builds": 1}), *steps) == [(0, ""), waited, waited, (0, ""), (0, "")]


@pytest.mark.parametrize("limit", [-1, "2", True, 1.5])
def test_an_invalid_limit_is_refused(limit: object) -> None:
    with pytest.raises(ValueError, match="max-concurrent-steps"):
        read({"max-concurrent-steps": limit})
