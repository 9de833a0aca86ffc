"""A Compose project on a simulated engine. The size of a volume or folder stands for its contents."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.lib.clock import SECOND_NS
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import CONFIG, image_of
from tests.simulation.machine import Behaviour, Key, Process
from tests.simulation.upgrade.compose import COMPLETED, STARTED, Compose, File, Result, Service, changed
from tests.support.images import digest
from tests.support.stories.engine import World, play

VOLUME, FOLDER = "shop_data", "/srv/shop/data"
ORDERS, MIGRATED, DAMAGED = 100, 200, 666
"""The data before an upgrade, after a good one, and after a bad one."""
OBSERVATION_S, TIMEOUT_S, DAY_S = 10, 30, 86_400
WAITS = {"upgrade_observation_s": OBSERVATION_S, "dependency_timeout_s": TIMEOUT_S}
CRASH, JOB = Behaviour(after_s=1, code=1), Behaviour(after_s=0.5)


def shop_file(source: str = VOLUME) -> dict[str, Service]:
    """Return a database, a migration and an application, and a wiki that has nothing to do with them."""
    mounts = (f"{source}:/data",)
    return {
        "db": Service(mounts=mounts),
        "migrate": Service(mounts=mounts, depends_on={"db": STARTED}, restart="no", behaviour=JOB),
        "app": Service(mounts=mounts, depends_on={"migrate": COMPLETED}, published=(80,), listens={80: 1}),
        "wiki": Service(mounts=("pages:/pages",)),
    }


SHOP = shop_file()
GOOD = changed(SHOP, "app", writes=MIGRATED)
BAD = changed(SHOP, "app", writes=DAMAGED, behaviour=CRASH)


class Shop(Compose):
    """The clients, and the programs in the containers.

    Attributes:
        overrides: What the next processes of a container do instead of their command, by its id.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world.lives)
        self.world = world
        self.data = world.machine.file_bytes
        self.overrides: dict[str, Behaviour] = {}
        spawn = world.machine.spawn

        def spawn_program(key: Key, behaviour: Behaviour, namespace: Any) -> Process:
            container_id, _, exec_id = key
            if exec_id or (service := self.programs.get(container_id)) is None:
                return spawn(key, behaviour, namespace)
            process = spawn(key, self.overrides.get(container_id, behaviour), namespace)
            process.ports = dict(service.listens)
            self.data.update(dict.fromkeys(service.written if service.writes else (), service.writes))
            return process

        world.machine.spawn = spawn_program  # type: ignore[method-assign]

    async def install(self, file: File) -> None:
        """Start a project, and let it take orders."""
        await self.up(file)
        await trio.sleep(3)
        self.data.update({source: ORDERS for service in file.values() for source in service.written})

    async def roll_back(self, query: str = "") -> Result:
        answer = await self.world.ask("POST", f"/upgrades/shop/rollback?{query}")
        return Result().take(answer.json["Outcome"]) if answer.status == 200 else Result(output=answer.json["message"])

    @asynccontextmanager
    async def upgrading(self, file: File, until: str, **options: Any) -> AsyncIterator[Result]:
        """Run a block when an upgrade has reached a status. The result is filled in after the block."""
        result = Result()

        async def run() -> None:
            vars(result).update(vars(await self.upgrade(file, **options)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            with trio.fail_after(5 * TIMEOUT_S):
                while until not in await self.history():
                    await trio.sleep(0.2)
            yield result

    async def add_image(self, name: str, release: str, labels: dict[str, str] | None = None) -> str:
        """Give a name to a new image, as a pull does, and return its id."""
        document = json.loads(CONFIG)
        document["config"] |= {"Env": [f"RELEASE={release}"], "Labels": labels}
        config = json.dumps(document).encode()
        await self.world.ask("GET", "/_ping")
        self.world.machine.blobs[digest(config)] = config
        add, *names = image_of(config, f"docker.io/library/{name}:latest", self.world.clock.now_ns())
        log = self.world.lives.engine.store.log
        await log.execute(replace(add, labels=labels or {}), *names, cause=Cause(actor="test", correlation=release))
        return digest(config)

    # -- what a user sees ----------------------------------------------------------------------------------------------

    def state(self, service: str) -> Any:
        return self.world.state(f"shop-{service}-1")

    def running(self, source: str = VOLUME) -> tuple[int, int]:
        """Return the version of the application, which must run, and its data."""
        assert self.state("app").alive
        return self.programs[self.state("app").container_id].version, self.data[source]

    async def tagged(self, name: str) -> str:
        """Return the id of the image that has a name."""
        return str((await self.world.ask("GET", f"/images/{name}/json")).json["Id"])

    async def ps(self) -> dict[str, tuple[str, str]]:
        """Return the id and the state of each container, by name."""
        return {row["Names"][0][1:]: (row["Id"], row["State"]) for row in await self.containers()}

    async def history(self) -> list[str]:
        """Return the statuses in `docker rollback --list`."""
        answer = await self.world.ask("GET", "/upgrades/shop")
        return [row["Status"] for row in answer.json] if answer.status == 200 else []

    async def snapshots(self) -> list[int]:
        """Return the contents of all snapshots."""
        return sorted(row["Size"] for row in (await self.world.ask("GET", "/snapshots")).json)

    async def conditions(self) -> list[str]:
        """Return the kind and the severity of each condition, such as `upgrade warning`."""
        await trio.sleep(6)
        conditions = (await self.world.ask("GET", "/health")).json["Conditions"]
        return sorted(f"{condition['Kind']} {condition['Severity']}" for condition in conditions)

    # -- what happens to it --------------------------------------------------------------------------------------------

    def crash(self, service: str, *, for_good: bool = False) -> None:
        container_id = self.state(service).container_id
        if for_good:
            self.overrides[container_id] = CRASH
        self.world.machine.end(self.world.machine.find(container_id), 1)

    async def restart_engine(self, *, down_s: int = 0, reboot: bool = False) -> None:
        """Kill the engine. Time that passes while none runs costs nothing."""
        self.world.lives.die()
        if reboot:
            self.world.machine.reboot()
        SimulatedClock.set_by_ns += down_s * SECOND_NS
        await self.world.ask("GET", "/_ping")


@pytest.fixture
def tell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Play a story about a project that has taken orders. `settings` are fields of `DaemonConfig`."""
    monkeypatch.setattr(SimulatedClock, "set_by_ns", 0)

    def tell(story: Callable[[Shop], Awaitable[None]], file: File = SHOP, **settings: Any) -> None:
        async def main(world: World) -> None:
            shop = Shop(world)
            if file:
                await shop.install(file)
            with trio.fail_after(3 * DAY_S):
                await story(shop)

        play(tmp_path, main, **WAITS | settings)

    return tell
