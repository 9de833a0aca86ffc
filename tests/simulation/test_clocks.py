"""The host's clock is set an hour forward or back: no delay becomes longer or shorter."""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.container.health import HealthStatus
from engine.eventlog.archive.archiver import DAY_NS
from engine.eventlog.steady_time import SteadyTime
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import IMAGE, EngineGoneError
from tests.simulation.machine import Behaviour
from tests.support.stories.engine import World, play

HOUR_NS = 3600 * 10**9
FAILS = Behaviour(after_s=0.01, code=1)

jumps = pytest.mark.parametrize("jump_ns", [-HOUR_NS, HOUR_NS], ids=["back", "forward"])


@pytest.fixture
def set_clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    monkeypatch.setattr(SimulatedClock, "set_by_ns", 0)
    return lambda by_ns: monkeypatch.setattr(SimulatedClock, "set_by_ns", by_ns)


async def until(condition: Callable[[], Any], within_s: float) -> float:
    """Return the time that it took."""
    started_at = trio.current_time()
    with trio.fail_after(within_s):
        while not condition():
            await trio.sleep(0.01)
    return trio.current_time() - started_at


@jumps
def test_a_restart_comes_after_its_delay(tmp_path: Path, set_clock: Callable[[int], None], jump_ns: int) -> None:
    async def story(world: World) -> None:
        await world.create("web", FAILS, RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/web/start", status=204)
        await until(lambda: world.state("web").restart_delay_ms == 6400, 60)
        run = world.state("web").run
        set_clock(jump_ns)
        waited = await until(lambda: world.state("web").run == run + 1, 10)
        assert waited == pytest.approx(6.4, abs=0.2)
        await world.ask("DELETE", "/containers/web?force=1", status=204)

    play(tmp_path, story)


def test_an_engine_that_starts_after_the_clock_was_set_back_keeps_the_delay(
    tmp_path: Path, set_clock: Callable[[int], None]
) -> None:
    async def story(world: World) -> None:
        await world.create("web", FAILS, RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/web/start", status=204)
        await until(lambda: world.state("web").restart_delay_ms == 6400, 60)
        run = world.state("web").run
        set_clock(-HOUR_NS)
        await restarted(world)
        await until(lambda: world.state("web").run == run + 1, 8)
        await world.ask("DELETE", "/containers/web?force=1", status=204)

    play(tmp_path, story)


async def restarted(world: World) -> None:
    number = world.lives.number
    world.lives.die()
    await until(lambda: world.lives.number > number and world.lives.engine is not None, 60)


def test_a_stop_kills_in_time_after_the_clock_was_set_back(tmp_path: Path, set_clock: Callable[[int], None]) -> None:
    async def story(world: World) -> None:
        await world.create("web", Behaviour(on_term=None))
        await world.ask("POST", "/containers/web/start", status=204)
        async with trio.open_nursery() as nursery:

            async def stop() -> None:
                with contextlib.suppress(EngineGoneError):
                    await world.ask("POST", "/containers/web/stop?t=10")

            nursery.start_soon(stop)
            await until(lambda: world.state("web").stop is not None, 5)
            set_clock(-HOUR_NS)
            await restarted(world)
        await until(lambda: world.state("web").status is Status.EXITED, 12)

    play(tmp_path, story)


@jumps
def test_the_start_period_of_a_health_check_is_as_long_as_it_was_asked_for(
    tmp_path: Path, set_clock: Callable[[int], None], jump_ns: int
) -> None:
    async def story(world: World) -> None:
        health = {"Test": ["CMD", *FAILS.words], "Interval": 10**9, "StartPeriod": 20 * 10**9, "Retries": 2}
        health["StartInterval"] = 10**9
        body = {"Image": IMAGE, "Cmd": Behaviour().words, "Healthcheck": health}
        await world.ask("POST", "/containers/create?name=web", body, status=201)
        await world.ask("POST", "/containers/web/start", status=204)
        await trio.sleep(2)
        set_clock(jump_ns)
        sick = await until(lambda: world.state("web").health.status is HealthStatus.UNHEALTHY, 60)
        assert 17 < sick < 25

    play(tmp_path, story)


def test_a_probe_that_begins_in_the_start_period_does_not_count_as_a_failure(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        times = {"StartPeriod": 3 * 10**9, "StartInterval": 2 * 10**9, "Interval": 20 * 10**9}
        health = {"Test": ["CMD", *Behaviour(after_s=2, code=1).words], "Retries": 1, **times}
        body = {"Image": IMAGE, "Cmd": Behaviour().words, "Healthcheck": health}
        await world.ask("POST", "/containers/create?name=web", body, status=201)
        await world.ask("POST", "/containers/web/start", status=204)
        assert await until(lambda: world.state("web").health.status is HealthStatus.UNHEALTHY, 90) > 20

    play(tmp_path, story)


def test_a_start_interval_ends_with_the_start_period(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        health = {"Test": ["CMD", *FAILS.words], "StartPeriod": 2 * 10**9, "StartInterval": 60 * 10**9, "Retries": 1}
        body = {"Image": IMAGE, "Cmd": Behaviour().words, "Healthcheck": health}
        await world.ask("POST", "/containers/create?name=web", body, status=201)
        await world.ask("POST", "/containers/web/start", status=204)
        assert 1 < await until(lambda: world.state("web").health.status is HealthStatus.UNHEALTHY, 90) < 5

    play(tmp_path, story)


@pytest.mark.slow
@jumps
def test_a_long_run_resets_the_restart_backoff_and_a_short_one_does_not(
    tmp_path: Path, set_clock: Callable[[int], None], jump_ns: int
) -> None:
    async def story(world: World) -> None:
        for name, after_s, delay_ms in (("long", 30.0, 100), ("short", 2.0, 200)):
            set_clock(0)
            await world.create(name, Behaviour(after_s=after_s, code=1), RestartPolicy={"Name": "always"})
            await world.ask("POST", f"/containers/{name}/start", status=204)
            await until(lambda name=name: world.state(name).run == 2 and world.state(name).alive, 60)
            set_clock(jump_ns)
            await until(lambda name=name: world.state(name).restart_count == 2, 60)
            assert world.state(name).restart_delay_ms == delay_ms
            await world.ask("DELETE", f"/containers/{name}?force=1", status=204)

    play(tmp_path, story)


def test_an_exec_can_be_asked_for_its_exit_code_when_the_clock_was_set_forward(
    tmp_path: Path, set_clock: Callable[[int], None]
) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        await trio.sleep(290)  # the next sweep is near
        created = await world.ask("POST", "/containers/web/exec", {"Cmd": FAILS.words}, status=201)
        await world.ask("POST", f"/exec/{created.json['Id']}/start", {"Detach": True}, status=200)
        await trio.sleep(1)
        set_clock(HOUR_NS)
        await trio.sleep(60)
        inspected = await world.ask("GET", f"/exec/{created.json['Id']}/json", status=200)
        assert inspected.json["ExitCode"] == 1
        await trio.sleep(600)
        await world.ask("GET", f"/exec/{created.json['Id']}/json", status=404)

    play(tmp_path, story)


async def test_retention_ignores_a_forward_clock_jump_for_a_day(
    autojump_clock: object, set_clock: Callable[[int], None]
) -> None:
    """Removed events cannot be restored when the clock is corrected."""
    clock = SimulatedClock()
    steady, started_at = SteadyTime(clock), clock.now_ns()
    assert steady.now_ns() == started_at
    set_clock(400 * DAY_NS)
    for _ in range(23):
        await trio.sleep(3600)
        assert steady.now_ns() < started_at + 2 * DAY_NS
    await trio.sleep(2 * 3600)
    assert steady.now_ns() > started_at + 400 * DAY_NS, "it was wrong before, and is right now"
    set_clock(0)
    assert steady.now_ns() == clock.now_ns(), "back is believed at once: then more is kept"


@jumps
def test_a_time_limit_holds_across_a_restart_of_the_engine(
    tmp_path: Path, set_clock: Callable[[int], None], jump_ns: int
) -> None:
    """The container is paused and ignores SIGTERM. Its restart policy does not apply, also under the next engine."""

    async def story(world: World) -> None:
        await world.create("job", Behaviour(on_term=None), SecurityOpt=["timeout=1m"], RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/job/start", status=204)
        await trio.sleep(30)
        await world.ask("POST", "/containers/job/restart?t=0", status=204)  # Each run has the whole time.
        started_at = trio.current_time()
        await trio.sleep(20)
        await restarted(world)
        await world.ask("POST", "/containers/job/pause", status=204)
        set_clock(jump_ns)
        await until(lambda: not world.state("job").alive, 100)
        assert trio.current_time() - started_at == pytest.approx(60 + 10, abs=1)
        await restarted(world)
        await trio.sleep(10)
        assert (world.state("job").status, world.state("job").run) == (Status.EXITED, 2)

    play(tmp_path, story)
