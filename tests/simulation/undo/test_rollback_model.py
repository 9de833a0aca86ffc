"""Rollback against its reference model, on the simulated engine. `ISHMAEL_SAMPLES` is the number of histories."""

from __future__ import annotations

import queue
import tempfile
from collections.abc import Awaitable, Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import aclosing, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule, run_state_machine_as_test

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.deployment import RollbackRequested
from engine.config.disk import DiskConfig
from tests.sampling import sample_size
from tests.simulation.drivers.storage import FREE_BYTES
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import EngineGoneError
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import MEMORY
from tests.simulation.undo.shop import FOLDER, PAUSE_S, Shop, body_of
from tests.support.rollback.machine import ComposeFile, Histories
from tests.support.stories.engine import World, play
from tests.support.stories.updates import up_without_a_snapshot

OBSERVATION_S = 4500
"""Longer than all commands of a history and than the retries of an update; a small part of undo's day."""
TIMEOUT_S = 400
"""Longer than `dependency-timeout`."""
MONTH_S = 30 * 86_400
LABELS = st.sampled_from(("", "rollback-with-data", "", "rollback"))


class SimulatedHost:
    """Runs a simulation in a thread. Its time stands still between calls."""

    def __init__(self, *, has_folder: bool) -> None:
        self.has_folder = has_folder
        SimulatedClock.set_by_ns = 0
        self.crash_after_events: int | None = None
        self._folder = tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None)
        self._calls: queue.Queue[tuple[Callable[[], Awaitable[Any]], Future[Any]] | None] = queue.Queue()
        self._pool = ThreadPoolExecutor(1)
        self._simulation = self._pool.submit(
            play,
            Path(self._folder.name),
            self._serve,
            DiskConfig(keep_free="10%"),
            deployment_observation_s=OBSERVATION_S,
        )
        self._rows: list[dict[str, Any]] | None = None

    async def _serve(self, world: World) -> None:
        self._world, self._shop = world, Shop(world, has_folder=self.has_folder)
        while (call := self._calls.get()) is not None:
            function, result = call
            try:
                result.set_result(await function())
            except Exception as error:
                result.set_exception(error)

    def _run(self, function: Callable[[], Awaitable[Any]]) -> Any:
        result: Future[Any] = Future()
        self._calls.put((function, result))
        self._rows = None
        return wait((result, self._simulation), return_when=FIRST_COMPLETED).done.pop().result()

    def close(self) -> None:
        self._calls.put(None)
        self._pool.shutdown()
        self._folder.cleanup()
        SimulatedClock.set_by_ns = 0
        self._simulation.result()

    def up(self, file: ComposeFile, *, recreate: bool, start: bool) -> None:
        self._run(lambda: self._shop.up(file, recreate=recreate, start=start))

    def up_until(self, file: ComposeFile, name: str) -> None:
        self._run(lambda: self._shop.up(file, until=name))

    def run_backup(self, code: int) -> None:
        async def run() -> None:
            body = body_of("backup", Behaviour(after_s=1, code=code), binds=(f"{self._shop.source}:/data:ro",))
            await self._world.ask("POST", "/containers/create?name=shop-backup-1", body, status=201)
            await self._world.ask("POST", "/containers/shop-backup-1/start", status=204)

        self._run(run)

    def end(self, name: str, code: int) -> None:
        async def end() -> None:
            self._shop.end(name, code)
            await trio.sleep(1)

        self._run(end)

    def set_sidecar(self, *, is_broken: bool) -> None:
        self._shop.overrides = {("shop-sidecar-1", False): Behaviour(after_s=0.01, code=1)} if is_broken else {}
        if is_broken:
            self.end("shop-sidecar-1", 1)

    def set_folder(self, *, is_exchanged: bool) -> None:
        self._world.machine.folder_identities[FOLDER] = "2" if is_exchanged else "1"

    def errors(self) -> set[str]:
        """Return the kinds of the conditions with the severity error."""
        conditions = self._run(lambda: self._world.ask("GET", "/health")).json["Conditions"]
        return {each["Kind"] for each in conditions if each["Severity"] == "error"}

    def up_without_a_snapshot(self, file: ComposeFile) -> None:
        self._run(lambda: up_without_a_snapshot(self._shop, file))
        self._shop.start_errors = None

    def down(self, *, volumes: bool) -> None:
        self._run(lambda: self._shop.down(volumes=volumes))

    def request(self, method: str, path: str) -> tuple[int, Any]:
        return self._run(lambda: self._request(method, path))

    async def _request(self, method: str, path: str) -> tuple[int, Any]:
        async with trio.open_nursery() as nursery:
            if self.crash_after_events is not None:
                nursery.start_soon(self._crash, self.crash_after_events)
            try:
                answer = await self._world.ask(method, path)
                result = answer.status, answer.json
            except EngineGoneError:
                result = 0, None
            nursery.cancel_scope.cancel()
        await self._finish_rollback()
        await trio.sleep(PAUSE_S if result[0] else 3 * PAUSE_S)
        return result

    async def _finish_rollback(self) -> None:
        """Wait until a crashed engine is back, and has ended a rollback. That can take up to `dependency-timeout`."""
        await self._world.ask("GET", "/_ping")
        await self._world.lives.engine.store.pump.until(DEPLOYMENT, "project/shop", lambda now: not now.rollback)

    def leave_alone(self, crash_after_events: int | None) -> None:
        """Give the engine the time for an automatic rollback."""

        async def wait() -> None:
            with trio.move_on_after(5 * PAUSE_S):
                if crash_after_events is not None:
                    await self._crash(crash_after_events)
                await trio.sleep_forever()
            await self._finish_rollback()

        self._run(wait)

    async def _crash(self, events: int) -> None:
        pump = self._world.lives.engine.store.pump
        last = float("inf")
        async with aclosing(pump.subscribe(pump.position)) as log:
            async for recorded in log:
                if isinstance(recorded.event, RollbackRequested):
                    last = recorded.position + events
                if recorded.position >= last:
                    self._world.lives.die()
                    return

    def containers(self) -> list[dict[str, Any]]:
        if self._rows is None:
            self._rows = self._run(lambda: self._shop.containers())  # The thread may not have made the shop yet.
        return self._rows

    def read(self) -> int | None:
        return self._shop.data

    def write(self, data: int) -> None:
        self._shop.write(data)

    def let_observation_pass(self, verdicts: dict[int, str]) -> None:
        self.skip_time(OBSERVATION_S)

    def skip_time(self, seconds: int) -> None:
        self._run(lambda: self._shop.skip_time(seconds))

    def run_out_of_space(self) -> None:
        self._world.machine.foreign_bytes = FREE_BYTES
        self._run(partial(trio.sleep, 3 * PAUSE_S))
        self._world.machine.foreign_bytes = 0

    def expect(self, verdicts: dict[int, str]) -> None:
        assert self._run(self._shop.verdicts) == verdicts


class SimulatedHistories(Histories):
    host: SimulatedHost

    def __init__(self, *, has_folder: bool = False) -> None:
        super().__init__(SimulatedHost(has_folder=has_folder))
        self.crash_in_response: int | None = None

    def up(self, *, recreate: bool = False, start: bool = True) -> None:
        before = self.model.deployments[-1:]
        super().up(recreate=recreate, start=start)
        labels = {row["Labels"].get("ishmael.on-failed-update") for row in self.host.containers()} - {None}
        if labels and self.model.deployments[-1:] != before:
            self.host.leave_alone(self.crash_in_response)
            if self.model.respond(labels.pop(), self.removed_volume):
                self.pruned -= self.model.containers
                assert self.not_running() == self.jobs()
                self.note_states()

    def observe(self) -> None:
        super().observe()
        self.model.let_hours_pass()

    @initialize(label=LABELS)
    def choose_label(self, label: str) -> None:
        self.file = replace(self.file, on_failure=label)

    @rule(fault=st.sampled_from(("failed migration", "crash")), label=LABELS, events=st.none() | st.integers(0, 120))
    def fail_with_a_label(self, fault: str, label: str, events: int | None) -> None:
        """The label stays for later updates."""
        self.file, self.crash_in_response = replace(self.file, on_failure=label), events
        self.update(fault)

    @rule(label=LABELS.filter(bool))
    def remove_the_job_before_the_response(self, label: str) -> None:
        self.file = replace(self.file, version=next(self.numbers), fault="crash", on_failure=label)
        super().up()
        self.write()
        self.model.containers -= self.ids(service="migrate")
        assert self.host.request("DELETE", "/containers/shop-migrate-1")[0] == 204
        self.host.leave_alone(None)
        self.model.deploy(fails=True)

    def begin_update(self, fault: str, label: str, until: str = "") -> None:
        """Update a good deployment, and leave the update alone. The client dies before it starts `until`."""
        self.file = replace(self.file, version=next(self.numbers), fault=fault, on_failure=label)
        self.host.up_until(self.file, until)
        self.model.containers, self.last_down = self.ids(), None
        self.started |= self.ids(other_than="created")
        self.note_labels()
        self.model.deploy(fails=False)
        self.note_states()
        self.write()
        self.host.leave_alone(None)

    @precondition(Histories.is_good)
    @rule(label=LABELS, is_long=st.booleans())
    def interrupt_an_update_and_repeat_it(self, label: str, is_long: bool) -> None:
        self.begin_update("", label, until="shop-app-1")
        if is_long:
            self.host.skip_time(TIMEOUT_S)
        self.engine_agrees_with_the_model()
        assert "interrupted" in self.host.errors()
        self.up()
        assert "interrupted" not in self.host.errors()
        self.recover()

    @precondition(Histories.is_good)
    @rule(label=LABELS, code=st.integers(0, 1))
    def migrate_slowly(self, label: str, code: int) -> None:
        self.begin_update("slow migration", label)
        self.host.skip_time(TIMEOUT_S)
        self.engine_agrees_with_the_model()
        assert self.host.errors() == ({"slow_job"} if label else set())
        migration = self.ids(service="migrate")  # A rollback can replace it as soon as it has ended.
        self.host.end("shop-migrate-1", code)
        self.note_states()
        self.model.down |= migration
        if code:
            self.model.deployments[-1].verdict = "failed"
            self.model.failing_migrations |= migration
            self.host.leave_alone(None)
            if label:
                self.model.respond(label, self.removed_volume)
        else:
            for name in ("app", *(self.file.worker,) * self.file.workers):
                for container_id in self.ids(service=name):
                    self.host.request("POST", f"/containers/{container_id}/start")
            self.recover()
        self.file = replace(self.file, version=next(self.numbers), fault="")

    @precondition(lambda self: self.is_good() and self.file.has_bystanders and not self.model.is_sidecar_broken)
    @rule(label=LABELS, is_long=st.booleans())
    def lose_the_sidecar_after_a_good_update(self, label: str, is_long: bool) -> None:
        self.begin_update("", label)
        self.host.end("shop-sidecar-1", 1)
        self.host.leave_alone(None)
        if is_long:
            self.host.skip_time(TIMEOUT_S)
        self.engine_agrees_with_the_model()
        assert self.host.errors() == set()
        self.host.request("POST", "/containers/shop-sidecar-1/start")
        self.recover()

    @precondition(lambda self: self.is_good() and not self.ids(service="backup"))
    @rule(code=st.integers(0, 1))
    def run_a_backup_job_and_remove_it(self, code: int) -> None:
        self.host.run_backup(code)
        self.model.containers = self.ids()
        has_label = any("ishmael.on-failed-update" in row["Labels"] for row in self.host.containers())
        self.model.deploy(fails=bool(code) and not has_label)
        self.write()
        self.host.leave_alone(None)
        self.engine_agrees_with_the_model()
        self.model.containers -= self.ids(service="backup")
        self.host.request("DELETE", "/containers/shop-backup-1")
        self.model.deploy(fails=False)

    def recover(self) -> None:
        self.model.recover()
        self.wait()

    @precondition(Histories.is_running_well)
    @rule(label=LABELS, events=st.none() | st.integers(0, 120))
    def fail_to_take_the_snapshot(self, label: str, events: int | None) -> None:
        self.file = replace(self.file, version=next(self.numbers), fault="damage", on_failure=label)
        self.host.up_without_a_snapshot(self.file)
        self.model.containers = self.ids()
        self.note_states()
        self.host.leave_alone(events)
        if self.model.block(label):
            assert self.not_running() == self.jobs()

    @rule()
    def wait_a_month(self) -> None:
        self.observe()
        self.host.skip_time(MONTH_S)
        self.last_down = None
        model, target = self.model, self.model.target()
        is_needed = model.volume and target and target.data is not None and model.deployments[-1].verdict == "failed"
        if not model.containers and not is_needed:
            model.deployments.clear()

    @rule()
    def run_out_of_space(self) -> None:
        self.model.run_out_of_space()
        self.host.run_out_of_space()
        if self.last_down and not any(self.last_down[0] <= each.containers for each in self.model.deployments[-1:]):
            self.last_down = None

    @rule(index=st.none() | st.integers(0, 9), with_data=st.booleans(), events=st.integers(0, 120))
    def crash_during_a_rollback(self, index: int | None, with_data: bool, events: int) -> None:
        self.host.crash_after_events = events
        if index is not None and len(self.model.deployments) > 1 and self.model.volume:
            self.roll_back_to(index, with_data)
        else:
            self.roll_back(with_data)
        self.host.crash_after_events = None


@pytest.mark.slow
@pytest.mark.parametrize("has_folder", [False, True], ids=["volume", "folder"])
def test_the_engine_agrees_with_the_reference_model(has_folder: bool) -> None:
    limits = settings(
        max_examples=sample_size(10),
        stateful_step_count=12,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(lambda: SimulatedHistories(has_folder=has_folder), settings=limits)


@pytest.mark.slow
def test_a_broken_sidecar_fails_an_untried_first_deployment_after_a_rollback_to_it() -> None:
    history = SimulatedHistories()
    with closing(history.host):
        history.install(is_observed=False, first_update="", sidecar="working")
        history.wait()
        history.break_sidecar()
        history.roll_back(with_data=False)
        history.engine_agrees_with_the_model()
        assert history.verdicts() == {1: "untried", 2: "good", 3: "failed"}


@pytest.mark.slow
def test_a_sidecar_that_one_rollback_has_left_stopped_does_not_fail_the_next() -> None:
    history = SimulatedHistories()
    with closing(history.host):
        history.install(is_observed=True, sidecar="broken")
        history.wait()
        history.run_a_backup_job_and_remove_it(code=0)
        history.roll_back(with_data=True)
        expected = history.ids()
        history.prune()
        history.update("crash")
        history.roll_back(with_data=True)
        history.engine_agrees_with_the_model()
        assert history.ids() == expected


@pytest.mark.slow
def test_a_sidecar_that_a_failed_rollback_has_started_does_not_fail_the_next() -> None:
    history = SimulatedHistories()
    with closing(history.host):
        history.install(is_observed=False, first_update="", sidecar="working")
        history.wait()
        history.break_sidecar()
        history.wait()
        history.run_a_backup_job_and_remove_it(code=0)
        history.prune()
        before = history.ids()
        history.roll_back_to(index=0, with_data=False)
        assert history.ids() == before
        history.roll_back(with_data=True)
        history.engine_agrees_with_the_model()
        assert history.ids(service="sidecar")


@pytest.mark.slow
def test_a_sidecar_that_only_the_next_update_has_started_stays_stopped_in_a_rollback() -> None:
    history = SimulatedHistories()
    with closing(history.host):
        history.install(is_observed=True, sidecar="broken")
        history.wait()
        history.run_a_backup_job_and_remove_it(code=0)
        history.roll_back(with_data=True)
        expected = history.ids()
        history.update("")
        history.prune()
        history.roll_back(with_data=True)
        history.engine_agrees_with_the_model()
        assert history.ids() == expected
