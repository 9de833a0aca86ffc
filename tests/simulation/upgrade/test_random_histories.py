"""Random histories kill the client, Compose, the engine and the host in every step of upgrades and rollbacks.

A step is a request of Compose, a call of a driver or a commit to the log. `ISHMAEL_SAMPLES` is the number of histories.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from tests.sampling import SEED, sample_size
from tests.simulation.checkers import safety
from tests.simulation.disk import below
from tests.simulation.lives import EngineGoneError
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import HEALTHY, STARTED, File, Result, Service, changed
from tests.simulation.upgrade.shop import CRASH, DAMAGED, FOLDER, JOB, MIGRATED, ORDERS, VOLUME, Shop, shop_file
from tests.support.stories.engine import World, play

VICTIMS = ("client", "Compose", "abort", "engine", "host", "host in a commit", "shutdown")
SEEDS = range(SEED, SEED + sample_size(14, short=3, long=500))


def old_file(random: Random) -> File:
    file = shop_file(random.choice((VOLUME, FOLDER)))
    file = changed(file, "wiki", restart=random.choice(("no", "always", "unless-stopped")))
    file = changed(file, "app", image="app", restart=random.choice(("no", "always", "unless-stopped")))
    if random.random() < 0.3:
        file = changed(changed(file, "db", is_healthy=True), "migrate", depends_on={"db": HEALTHY})
    if random.random() < 0.3:
        file["sidecar"] = Service(network_of="app", depends_on={"app": STARTED})
    return file


def release(random: Random, file: File, *, is_good: bool) -> File:
    """Return a version that writes to the data first, and then works or fails."""
    writes = MIGRATED if is_good else DAMAGED
    job = JOB if is_good else Behaviour(after_s=0.5, code=1)
    match random.choice(("app", "job", "hook", "new service")):
        case "app":
            fault = random.choice(({"behaviour": CRASH}, {"listens": {}}))
            return changed(file, "app", writes=writes, **({} if is_good else fault))
        case "job":
            return changed(changed(file, "app"), "migrate", writes=writes, behaviour=job)
        case "hook":
            return changed(file, "app", hook=Service(mounts=file["app"].mounts, writes=writes, behaviour=job))
    new = Service(
        mounts=(*file["app"].mounts, "uploads:/uploads"), writes=writes, behaviour=Behaviour() if is_good else CRASH
    )
    return {**changed(file, "db"), "new": replace(new, version=file["db"].version)}


class Killer:
    """Counts steps, and kills at the chosen ones."""

    def __init__(self, shop: Shop, nursery: trio.Nursery) -> None:
        self._shop = shop
        self._nursery = nursery
        self.steps = 0
        self.has_aborted = False
        self.plan: dict[int, str] = {}
        faults = shop.world.lives._faults
        perform, committing = faults.perform, faults.disk.committing

        async def counted_call(gate: Any, verb: str, effect: Callable[[], Any], **options: Any) -> Any:
            self._step()
            return await perform(gate, verb, effect, **options)

        @contextmanager
        def counted_commit(database: Path) -> Iterator[None]:
            with committing(database):
                yield
            self._step()

        faults.perform = counted_call  # type: ignore[method-assign, assignment]
        faults.disk.committing = counted_commit  # type: ignore[method-assign]
        shop.on_request = lambda _request: self._step()

    def _step(self) -> None:
        shop, lives = self._shop, self._shop.world.lives
        self.steps += 1
        match self.plan.pop(self.steps, ""):
            case "client":
                shop.client.cancel()
            case "Compose":
                shop.command.cancel()
            case "abort":
                self._nursery.start_soon(self._abort)
            case "engine":
                lives.die()
            case "host":
                lives.lose_power({})
            case "host in a commit":
                lives._faults.disk.cut_in_commit(lives.lose_power)
            case "shutdown" if lives.engine is not None:
                self._nursery.start_soon(self._shut_down)

    async def _abort(self) -> None:
        with suppress(EngineGoneError):
            if await self._shop.history() in (["stopping"], ["starting"], ["checking"]):
                self.has_aborted = True
                result = await self._shop.roll_back("with-data=1")
                assert "was updated" not in result.message

    async def _shut_down(self) -> None:
        lives = self._shop.world.lives
        if lives.engine is not None:
            with trio.move_on_after(3):
                await lives.engine.stop_containers()
            lives.lose_power({})

    async def rest(self) -> None:
        """Kill no more, and wait until no upgrade or rollback is in progress."""
        self.plan.clear()
        self._shop.world.lives._faults.heal()
        await trio.sleep(4)
        await self._shop.world.ask("GET", "/upgrades/shop/outcome")
        await trio.sleep(10)


def run(folder: Path, seed: int, plan: dict[int, str]) -> int:
    """Play a history with the kills of a plan, and return the number of its steps."""
    random = Random(seed)
    old = old_file(random)
    is_good = random.random() < 0.5
    is_rollback = is_good and random.random() < 0.4
    new = release(random, old, is_good=is_good)
    repaired = release(random, {name: replace(service, version=10) for name, service in old.items()}, is_good=True)
    changes_network = random.random() < 0.2
    slow_share = random.choice((0.0, 0.0, 0.1))
    is_online = random.random() < 0.4
    source = old["db"].written[0]
    steps = []

    async def version(shop: Shop) -> tuple[dict[str, Service], int]:
        return {name: shop.programs[key] for name, (key, _) in (await shop.ps()).items()}, shop.data[source]

    def wholly(file: File, data: int) -> tuple[dict[str, Service], int]:
        return {f"shop-{name}-1": service for name, service in file.items()}, data

    async def story(world: World) -> None:
        shop = Shop(world)
        old_image = await shop.add_image("app", "old")
        await shop.install(old)
        new_image = await shop.add_image("app", "new")
        built = (await world.ask("POST", "/upgrades/shop/built", {"Images": {"app": ""}})).json
        options = {"Built": built, "Online": is_online}
        before = await shop.ps()
        shop.network_hash = "2" if changes_network else "1"
        if is_rollback:
            assert (await shop.upgrade(new, **options)).exit_code == 0
        result = Result()
        faults = world.lives._faults
        faults.slow, faults.refuse, faults.lie, faults.on = slow_share, 0.0, 0.0, True
        async with trio.open_nursery() as nursery:
            killer = Killer(shop, nursery)
            killer.plan = dict(plan)
            with below(faults.disk), suppress(EngineGoneError):
                result = await (shop.roll_back("with-data=1") if is_rollback else shop.upgrade(new, **options))
            steps.append(killer.steps)
            await killer.rest()

        history = await shop.history()
        is_new = history == ["kept"]
        assert history in (["kept"], ["taken back"], []) and (is_good or not is_new), result.output
        if result.message:  # Otherwise the client has lost its connection before anything began, or was not told.
            assert result.exit_code == (0 if is_new or is_rollback else 3) and not (is_rollback and is_new), (
                result.output
            )
        assert "upgrade error" not in await shop.conditions(), result.output
        assert await shop.tagged("app") == (new_image if is_new else old_image), result.output
        if is_online and not is_new and not is_rollback:
            assert killer.has_aborted or "The data was rolled back too" not in result.message
            if shop.data[source] != ORDERS or shop.data.get("uploads"):
                assert (await shop.roll_back("with-data=1")).exit_code == 0
        assert await version(shop) == (wholly(new, MIGRATED) if is_new else wholly(old, ORDERS)), result.output
        assert (shop.data["pages"], shop.data.get("uploads", 0) if not is_new else 0) == (ORDERS, 0)
        ps = await shop.ps()
        assert is_new or {name: key for name, (key, _) in ps.items()} == {
            name: key for name, (key, _) in before.items()
        }
        # A boot after the end of the upgrade, or before its begin, starts only the containers with a policy.
        has_booted = world.machine.boots > 0
        for name, (key, state) in ps.items():
            service = shop.programs[key]
            may_be_down = name == "shop-migrate-1" or (has_booted and "no" in (service.restart, old["app"].restart))
            assert state == "running" or may_be_down, (name, state, result.output)

        result = await shop.upgrade(repaired, RemoveOrphans=True, Built=built)
        assert (result.exit_code, await version(shop)) == (0, wholly(repaired, MIGRATED)), result.output
        await world.wait_until_settled()
        assert safety(world.lives.disk / "events.db", world.machine, world.lives.promised) == []

    async def bounded_story(world: World) -> None:
        with trio.fail_after(3000):
            await story(world)

    folder.mkdir()
    # On a slow host, the engine may learn of a crash only after several calls of up to 12 seconds.
    observation_s = 30 if slow_share else 3
    play(folder, bounded_story, upgrade_observation_s=observation_s, dependency_timeout_s=4 * observation_s)
    return steps[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_project_ends_wholly_old_or_wholly_new_and_the_next_run_works(tmp_path: Path, seed: int) -> None:
    random = Random(f"kills {seed}")
    first = random.randint(1, run(tmp_path / "undisturbed", seed, {}))
    plan = {first: VICTIMS[seed % len(VICTIMS)]}
    for _ in range(random.choice((0, 1, 2))):  # These hit the recovery.
        plan[first + random.randint(1, 120)] = random.choice(VICTIMS[3:])
    run(tmp_path / "killed", seed, plan)
