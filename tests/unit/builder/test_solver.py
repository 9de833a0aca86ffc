"""The solver of builds: a step that is cancelled or fails in an unexpected way affects nobody else."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from trio.testing import MockClock

from engine.aggregates.builder.build import Step
from engine.builder.results import Result
from engine.builder.solver.executor import StepExecutor, StepRequest
from engine.builder.solver.slots import StepSlots
from engine.builder.solver.solver import SolveError, Solver
from tests.deadlines import DEADLINE_S

STEP: Any = SimpleNamespace(key="k" * 20, run="", ignores_cache=False)
REQUEST: Any = SimpleNamespace(inputs=(), restore=None)
VERTEX: Any = SimpleNamespace(digest="sha256:" + "1" * 64, inputs=(), operation=None)
CONTEXT: Any = SimpleNamespace(clock=SimpleNamespace(now_ns=lambda: 0))


def build(build_id: str) -> Any:
    progress = SimpleNamespace(show=lambda *_: None)
    return SimpleNamespace(
        build_id=build_id,
        snapshots=set(),
        progress=progress,
        vertices={},
        vertex_count=0,
        cache_hits={},
        changed=[],
    )


def solver(nursery: trio.Nursery) -> Any:
    nothing: Any = None
    executor = StepExecutor(nothing, nothing, nothing, StepSlots(0, 0))
    return Solver(CONTEXT, nothing, nothing, executor, nothing, nothing, nursery)


async def test_a_build_that_is_repeated_right_after_its_cancellation_works(autojump_clock: MockClock) -> None:
    async def perform(run: Any, build: Any, *_: Any) -> Result:
        try:
            await trio.sleep(100 * (build.build_id == "first"))
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.3)  # the process is killed, and its files are deleted.
        return Result(outputs=())

    async with trio.open_nursery() as nursery:
        under_test = solver(nursery)
        under_test._execute_step = perform
        with trio.move_on_after(0.1):
            await under_test._await_running_step(build("first"), VERTEX, STEP, REQUEST)
        assert await under_test._await_running_step(build("second"), VERTEX, STEP, REQUEST) == Result(outputs=())


async def test_an_unexpected_error_ends_each_request_for_the_step(autojump_clock: MockClock) -> None:
    async def solved(*_: Any) -> Result:
        raise OSError("out of the blue")

    graph: Any = SimpleNamespace(
        result=SimpleNamespace(digest=VERTEX.digest, index=0),
        vertices={VERTEX.digest: VERTEX},
        metadata={},
        name=lambda _: "RUN",
    )
    async with trio.open_nursery() as nursery:
        under_test, only_build = solver(nursery), build("one")
        under_test._source_or_step = solved
        for _ in range(2):
            with trio.fail_after(DEADLINE_S), pytest.raises(SolveError, match="out of the blue"):
                await under_test.solve(only_build, graph)


@pytest.mark.parametrize(("inputs", "starters"), [((), ["first"]), ((("other context",),), ["first", "second"])])
async def test_a_shared_step_outlives_the_build_that_started_it_only_if_its_inputs_are_available(
    autojump_clock: MockClock, inputs: Any, starters: list[str]
) -> None:
    started = []

    async def perform(run: Any, build: Any, *_: Any) -> Result:
        started.append(build.build_id)
        await trio.sleep(10)
        return Result(outputs=())

    async def leave_early() -> None:
        with trio.move_on_after(2):
            await under_test._await_running_step(build("first"), VERTEX, STEP, REQUEST)

    async with trio.open_nursery() as nursery:
        under_test = solver(nursery)
        under_test._execute_step = perform
        nursery.start_soon(leave_early)
        await trio.sleep(1)
        await under_test._await_running_step(
            build("second"), VERTEX, STEP, SimpleNamespace(inputs=inputs, restore=None)
        )
    assert started == starters


async def test_a_step_that_ends_just_after_its_cancellation_leaves_no_files(autojump_clock: MockClock) -> None:
    """Its build has ended by then, so the log would ignore the result."""
    snapshots = set()

    async def perform(_operation: Any, request: StepRequest, _on_output: Any) -> tuple[()]:
        snapshots.add(request.new_snapshot())
        with trio.CancelScope(shield=True):
            await trio.sleep(1)  # as the last call on the disk does
        return ()

    async def discard(snapshot: str) -> None:
        snapshots.discard(snapshot)

    async with trio.open_nursery() as nursery:
        under_test, only_build = solver(nursery), MagicMock(build_id="one", options={})
        under_test._store = MagicMock(log=AsyncMock(), clock=CONTEXT.clock, entropy=MagicMock(hex_id=lambda: "1" * 64))
        under_test._processes = MagicMock()
        under_test._trees = SimpleNamespace(discard=discard)
        under_test._executor.perform = perform
        step = Step(key="k" * 20, name="COPY", operation="file")
        request = StepRequest(build=only_build, vertex=VERTEX.digest, inputs=(), new_snapshot=str)
        with trio.move_on_after(0.1):
            await under_test._await_running_step(only_build, VERTEX, step, request)
    assert snapshots == set()
