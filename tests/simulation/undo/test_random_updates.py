"""Random updates on the simulated engine. `ISHMAEL_SAMPLES` is the number of seeds, each of which has two histories."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
import trio

from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import health_of
from tests.sampling import SEED, sample_size
from tests.simulation.checkers import history
from tests.simulation.faults import SimulatedClock
from tests.simulation.machine import Behaviour, Key, Process
from tests.simulation.undo.shop import COMPOSE, MIGRATED, NETWORK, VOLUME, Shop, body_of
from tests.support.rollback.machine import DAMAGED
from tests.support.rollback.updates import (
    LONG_S,
    OBSERVATION_S,
    TIMEOUT_S,
    Program,
    Update,
    check_trouble_at_rollbacks,
    random_update,
    was_rolled_back,
)
from tests.support.stories.engine import World, play

ORDERS = 5
SETTLED_S = 200
"""After `up`, enough for a slow start, the deadline, two slow crashes, and a rollback."""


class Outcome(NamedTuple):
    is_good: bool
    is_rolled_back: bool


class Project:
    """Makes the requests of Compose, and lets the simulated processes behave like the update's programs."""

    def __init__(self, world: World, update: Update) -> None:
        self.world, self.update, self.shop = world, update, Shop(world)
        self.step = (0, 0)
        self._new: dict[str, Program] = {}
        self._databases: list[str] = []
        self._spawn = world.machine.spawn
        world.machine.spawn = self._spawn_program  # type: ignore[method-assign]

    def _spawn_program(self, key: Key, behaviour: Behaviour, namespace: Any) -> Process:
        if key[2]:
            behaviour = Behaviour(after_s=0.01, code=int(not self._is_ready(key[0])))
        elif program := self._new.get(key[0]):
            self.shop.write(DAMAGED)
            behaviour = Behaviour(after_s=None if program.exits_s is None else program.exits_s + 0.4, code=program.code)
            if program.needs_db and not any(map(self._is_ready, self._databases)):
                behaviour = Behaviour(after_s=0.05, code=1)
        return self._spawn(key, behaviour, namespace)

    def _is_ready(self, container_id: str) -> bool:
        process, ready_s = self.world.machine.find(container_id), self._new.get(container_id, Program()).ready_s
        return process is not None and ready_s is not None and trio.current_time() - process.began >= ready_s

    async def create(self, service: str, program: Program | None = None, *, name: str = "", **options: Any) -> None:
        """Create or replace a container. With a program, it is of the new version."""
        body, name = body_of(service, version=int(program is not None), **options), name or f"shop-{service}-1"
        policy, _, count = options.get("restart", "no").partition(":")
        body["HostConfig"]["RestartPolicy"] = {"Name": policy, "MaximumRetryCount": int(count or 0)}
        if body["Healthcheck"]:
            start_period_s = ((program and program.ready_s) or 0) + 6
            body["Healthcheck"] |= {"Interval": 20 * SECOND_NS, "StartPeriod": start_period_s * SECOND_NS}
        if name in ("hook", "foreign"):
            del body["Labels"][COMPOSE + "config-hash"]
        ask = self.world.ask
        container_id = (await ask("POST", f"/containers/create?name=new_{name}", body, status=201)).json["Id"]
        if program:
            self._new[container_id] = program
        if service == "db":
            self._databases.append(container_id)
        if (await ask("POST", f"/containers/{name}/stop")).status != 404:
            await ask("DELETE", f"/containers/{name}", status=204)
        await ask("POST", f"/containers/{container_id}/rename?name={name}", status=204)

    async def _create_db(self, program: Program | None) -> None:
        labels, binds = {"ishmael.snapshot": "/data"}, (f"{VOLUME}:/data",)
        await self.create("db", program, labels=labels, binds=binds, has_check=True, restart="unless-stopped")

    async def _create_app(self, program: Program | None) -> None:
        update = self.update
        needs = f"db:{update.condition}:false" + (f",{MIGRATED}" if program and update.migrate else "")
        labels = {"ishmael.on-failed-update": "rollback-with-data", COMPOSE + "depends_on": needs}
        await self.create("app", program, labels=labels, has_check=update.has_check, restart=update.restart)

    async def start(self, name: str) -> None:
        await self.world.ask("POST", f"/containers/{name}/start")

    async def succeeds(self, name: str) -> bool:
        await self.start(name)
        return (await self.world.ask("POST", f"/containers/{name}/wait", status=200)).json["StatusCode"] == 0

    async def install(self) -> None:
        await self.world.ask("POST", "/networks/create", {"Name": NETWORK}, status=201)
        await self._create_db(None)
        await self._create_app(None)
        await self.create("sidecar")
        for service in ("db", "app", "sidecar"):
            await self.start(f"shop-{service}-1")
        self.shop.write(ORDERS)
        await trio.sleep(TIMEOUT_S + 1)
        assert await self.shop.verdicts() == {1: "good"}

    async def up(self, *, first: str = "") -> None:
        """Deploy the update. `first` is a container that writes before Compose starts any: "run" or "foreign"."""
        update = self.update
        if update.db:
            await self._create_db(update.db)
        if update.migrate:
            await self.create("migrate", update.migrate)
        if update.app:
            await self._create_app(update.app)
        if first:
            options = {"labels": {COMPOSE + "oneoff": "True"}} if first == "run" else {"binds": (f"{VOLUME}:/data",)}
            await self.create("tool", Program(exits_s=0), name=first, **options)
            await self.succeeds(first)
        if update.db:
            await self.start("shop-db-1")
        while update.condition == "service_healthy":
            if (health := health_of(self.world.state("shop-db-1"))) is HealthStatus.HEALTHY:
                break
            if health is HealthStatus.UNHEALTHY:
                return
            await trio.sleep(0.05)
        if update.migrate and not await self.succeeds("shop-migrate-1"):
            return
        if update.hook:
            await self.create("app", update.hook, name="hook", labels={COMPOSE + "hook": "pre_start"})
            if not await self.succeeds("hook"):
                return
            await self.world.ask("DELETE", "/containers/hook", status=204)
        await self.start("shop-app-1")

    async def disturb(self, chance: Random) -> None:
        """Do what must change no verdict: set the clock, and end a bystander."""
        await trio.sleep(chance.uniform(0, chance.choice((1, 15, 60))))
        step_ns = round(chance.choice((-1, 1)) * chance.uniform(1, 2) * chance.choice((40, 4000, 40_000)) * SECOND_NS)
        await self.world.ask("GET", "/_ping")
        self.step = (self.world.lives.engine.store.log.position, step_ns)
        SimulatedClock.set_by_ns = step_ns
        if chance.random() < 0.5:
            self.shop.end("shop-sidecar-1", chance.choice((0, 1)))
        else:
            await self.world.ask("POST", "/containers/shop-sidecar-1/stop")

    async def interrupt(self, how: str) -> None:
        if how == "stop":
            await self.world.ask("POST", "/containers/shop-app-1/stop")
            return
        self.world.lives.die()
        if how == "boot":
            self.world.machine.reboot()

    async def outcome(self) -> Outcome:
        """Wait until the update has had all its time, and check the properties."""
        await trio.sleep(SETTLED_S)
        log = list(history(self.world.lives.disk / "events.db"))
        check_trouble_at_rollbacks(log, self.update.essential, self.step)
        outcome = Outcome((await self.shop.verdicts())[2] == "good", was_rolled_back(log))
        app = self.world.state("shop-app-1")
        if not app.manually_stopped and (not app.alive or app.health.status is HealthStatus.UNHEALTHY):
            await trio.sleep(OBSERVATION_S + 1)
            if self.world.state("shop-app-1").run == app.run:
                assert (await self.world.ask("GET", "/health")).status == 503, "the application is down in silence"
        snapshots = (await self.world.ask("GET", "/snapshots")).json
        assert [row["Size"] for row in snapshots if row["Name"].startswith("deployment-1-")] == [ORDERS]
        assert self.shop.data == (ORDERS if outcome.is_rolled_back else DAMAGED)
        return outcome


@pytest.fixture(autouse=True)
def clock_is_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedClock, "set_by_ns", 0)


def run(folder: Path, update: Update, chance: Random, *, first: str = "", mishap: str = "") -> Outcome:
    """Play one history. A mishap is "clock", "crash", "boot" or "stop"."""
    outcomes = []

    async def story(world: World) -> None:
        project = Project(world, update)
        await project.install()
        async with trio.open_nursery() as nursery:
            if mishap == "clock":
                nursery.start_soon(project.disturb, chance)
            await project.up(first=first)
        if mishap not in ("", "clock"):
            await trio.sleep(chance.uniform(0, LONG_S))
            await project.interrupt(mishap)
        outcomes.append(await project.outcome())

    folder.mkdir()
    play(folder, story, deployment_observation_s=OBSERVATION_S, dependency_timeout_s=TIMEOUT_S)
    return outcomes[0]


@pytest.mark.parametrize("first", ["", "run", "foreign"])
def test_the_snapshot_comes_before_a_hook_and_any_other_writer(tmp_path: Path, first: str) -> None:
    update = Update(app=Program(), hook=Program(exits_s=3, code=1))
    assert run(tmp_path / "host", update, Random(0), first=first).is_rolled_back


@pytest.mark.slow
@pytest.mark.parametrize("number", range(sample_size(10, long=100)))
def test_the_properties_hold_and_neither_the_clock_nor_a_bystander_changes_the_outcome(
    tmp_path: Path, number: int
) -> None:
    chance = Random(f"{SEED}/{number}")
    update, first = random_update(chance), chance.choice(("", "", "", "run", "foreign"))
    mishap = chance.choice(("clock", "clock", "clock", "crash", "boot", "stop"))
    print(update, first, mishap)
    plain = run(tmp_path / "plain", update, chance, first=first)
    assert not update.is_sound or plain == Outcome(is_good=True, is_rolled_back=False)
    disturbed = run(tmp_path / "disturbed", update, chance, first=first, mishap=mishap)
    assert not (update.is_sound and disturbed.is_rolled_back)
    assert mishap != "clock" or disturbed == plain
