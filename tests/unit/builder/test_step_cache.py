"""Which of the local and imported results a step gets."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from engine.aggregates.builder.build import BuildFailed, BuildFinished, BuildStepDone, Step
from engine.builder.build import Build, ClientCommand, Settings
from engine.builder.cache.import_export import CacheTransfers
from engine.builder.cache.step_cache import StepCache
from engine.builder.documents.cache_format import RESULTS_MAX, CachedOutput, CachedStep, bounded, distinct
from engine.builder.results import ImportedStep, SolvedStep
from engine.formats.llb.graph import Graph, vertex
from engine.formats.llb.operations import Exec, Mount, MountType, Process
from engine.projections.steps import Steps

NOW = 100
STEP = Step(key="key", name="RUN make", operation="make", refresh_key="make")
VERTEX = vertex(Exec(process=Process()))


def result(made_at: int, not_before: int = 0) -> CachedStep:
    return CachedStep(key=STEP.key, run=f"run {made_at}", made_at=made_at, refresh_key="make", not_before=not_before)


class Runner:
    """An engine whose cache has the results of one step."""

    def __init__(self) -> None:
        self.steps = Steps()
        store: Any = SimpleNamespace(views=SimpleNamespace(steps=self.steps), clock=SimpleNamespace(now_ns=lambda: NOW))
        self._cache = StepCache(store, AsyncMock())
        self._transfers = CacheTransfers(store, *[Mock()] * 6)
        self.progress = Mock()

    def keep(self, kept: CachedStep, *, fails: bool = False, **fields: Any) -> None:
        """Record a build that has made this result."""
        step = replace(STEP, run=kept.run, made_at=kept.made_at, parts=(kept.run,), is_provisional=True)
        self._record(BuildStepDone(at=NOW, step=replace(step, **fields)))
        self._record(BuildFailed(at=NOW, error="") if fails else BuildFinished(at=NOW))

    def _record(self, event: object) -> None:
        self.steps.apply(Mock(key="build", event=event))

    def outdated(self) -> tuple[str, ...]:
        return self.steps.outdated(lambda _: False)

    async def choose(self, *imported: CachedStep, has_files: bool = True) -> int | None:
        """Return the time of the result that a new build gets, or None if the step has to run."""
        build = Build("build", Mock(), Settings(), Mock(), self.progress)
        self._transfers._add_steps(build, [ImportedStep(step=step, blobs={}, fetch=AsyncMock()) for step in imported])
        if not has_files:
            build.imports.withdrawals.update((step.key, step.run) for step in imported)
        graph = Graph(vertices={VERTEX.digest: VERTEX})
        solved, is_cached = await self._cache.choose(build, graph, VERTEX, SolvedStep(step=STEP, readings={}))
        if not is_cached:
            return None
        self._record(BuildStepDone(at=NOW, step=solved.step, found=True))
        return solved.step.made_at


@pytest.mark.parametrize(
    ("local", "imported", "chosen"),
    [(20, (10,), 20), (20, (10, 30), 30), (20, (30, 10), 30), (20, (NOW + 1,), 20), (NOW + 1, (10,), 10)],
)
async def test_the_newest_result_that_is_not_from_the_future_wins(
    local: int, imported: tuple[int, ...], chosen: int
) -> None:
    runner = Runner()
    runner.keep(result(local))
    assert await runner.choose(*map(result, imported)) == chosen


async def test_a_not_before_time_in_the_future_invalidates_no_result() -> None:
    runner = Runner()
    runner.keep(result(20))
    assert await runner.choose(result(10, not_before=NOW + 1)) == 20
    assert await runner.choose() == 20


async def test_a_result_without_a_run_id_is_not_used_for_a_process() -> None:
    assert await Runner().choose(replace(result(10), run="")) is None


@pytest.mark.parametrize(("not_before", "chosen"), [(30, None), (20, 20)])
async def test_the_local_result_replaces_one_without_files_unless_that_is_a_refresh(
    not_before: int, chosen: int | None
) -> None:
    runner = Runner()
    runner.keep(result(20))
    assert await runner.choose(result(30, not_before), has_files=False) == chosen


async def test_the_local_result_stays_out_of_date_after_a_refresh_was_imported() -> None:
    runner = Runner()
    runner.keep(result(20))
    assert await runner.choose(result(30, not_before=30)) == 30
    assert await runner.choose() is None


async def test_an_import_that_ends_after_a_refresh_does_not_undo_it() -> None:
    runner = Runner()
    runner.keep(result(30), ignores_cache=True)
    runner.keep(result(20))
    assert runner.outdated() == ("run 20",)
    assert await runner.choose() == 30


def test_a_refresh_that_runs_a_step_in_two_stages_keeps_both_results() -> None:
    runner = Runner()
    first = replace(STEP, key="in another stage", run="first", made_at=20, parts=("first",), ignores_cache=True)
    runner._record(BuildStepDone(at=NOW, step=first))
    runner.keep(result(30), ignores_cache=True)
    assert runner.outdated() == ()


async def test_a_failed_refresh_does_not_replace_a_result() -> None:
    runner = Runner()
    runner.keep(result(20))
    runner.keep(result(30), ignores_cache=True, fails=True)
    assert runner.outdated() == ("run 30",)
    assert await runner.choose() == 20


@pytest.mark.parametrize("ignores_cache", [False, True])
async def test_the_result_of_a_failed_build_is_used_only_if_there_is_no_other(ignores_cache: bool) -> None:
    runner = Runner()
    runner.keep(result(30), ignores_cache=ignores_cache, fails=True)
    assert await runner.choose(result(20)) == 20
    assert await runner.choose() == 30


def test_an_earlier_run_of_a_file_operation_is_kept_only_while_a_result_lies_on_it() -> None:
    runner = Runner()
    runner.keep(result(10), refresh_key="")
    runner.keep(result(11), key="above", outputs=(("run 10", "run 11"),))
    for made_at in (20, 30):
        runner.keep(result(made_at), refresh_key="", ignores_cache=True)
    assert runner.outdated() == ("run 20",)
    assert runner.steps.outdated(lambda _: False, in_use=["run 20"]) == ()


async def test_a_record_of_an_earlier_version_is_kept_and_not_used() -> None:
    runner = Runner()
    runner.keep(result(0))
    assert await runner.choose() is None
    assert runner.progress.show.call_args.args[0].data.startswith(b"WARNING: ignoring the build cache")
    assert len(runner.steps.all()) == 1


def test_an_export_keeps_each_result_once_with_its_files() -> None:
    with_files = replace(result(10), outputs={0: CachedOutput(layers=("sha256:1",), stack="")}, readings={"a": "1"})
    steps = distinct([replace(result(10), readings={"b": "2"}), result(20), with_files])
    assert steps == (replace(with_files, readings={"a": "1", "b": "2"}), result(20))


def test_only_the_latest_results_of_a_key_are_imported() -> None:
    assert [step.made_at for step in bounded(map(result, range(1, 1001)))] == [1000 - n for n in range(RESULTS_MAX)]


@pytest.mark.parametrize(
    ("made_at", "is_refresh", "mount_type", "is_shared"),
    [
        (20, True, MountType.TMPFS, True),
        (5, True, MountType.TMPFS, False),
        (NOW + 1, True, MountType.TMPFS, False),
        (20, False, MountType.TMPFS, False),
        (20, True, MountType.SECRET, False),
    ],
)
async def test_no_cache_takes_what_another_refresh_has_made_since_the_build_began(
    made_at: int, is_refresh: bool, mount_type: MountType, is_shared: bool
) -> None:
    runner = Runner()
    build = Build("build", Mock(), Settings(), Mock(), runner.progress)
    build.command = ClientCommand(started_at=10)
    runner.keep(result(made_at), ignores_cache=is_refresh)
    with_mount = replace(VERTEX, operation=Exec(mounts=(Mount(dest="/m", type=mount_type),)))
    uncached = SolvedStep(step=replace(STEP, ignores_cache=True), readings={})
    solved, is_cached = await runner._cache.choose(build, Graph(), with_mount, uncached)
    assert is_cached == is_shared
    assert solved.step.ignores_cache
