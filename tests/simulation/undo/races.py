"""Random histories in which prunes and the disk's reclaimer race against boots, undos, rollbacks, tags and builds.

The model is what a client may rely on after each answer, so it uses only the API and the simulated machine. In each
episode two clients prune without a pause, on a host whose drivers are slow at random.
"""

import json
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import trio

from engine.config.disk import DiskConfig
from tests.simulation.drivers.storage import REGISTRY
from tests.simulation.lives import IMAGE, EngineGoneError
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import MEMORY
from tests.simulation.space import KEEP_FREE_BYTES, leave_free
from tests.simulation.upgrade.compose import Compose, Service, changed
from tests.support.images import layer_of
from tests.support.stories.engine import World, play
from tests.support.stories.restarts import HEALTHY, Site

Prune = tuple[str, dict[str, list[str]]]
CONTAINERS: Prune = ("containers", {})
NETWORKS: Prune = ("networks", {})
VOLUMES: Prune = ("volumes", {"all": ["true"], "label!": ["keep"]})
DANGLING_IMAGES: Prune = ("images", {})
ALL_IMAGES: Prune = ("images", {"dangling": ["false"]})
EVERYTHING = (CONTAINERS, NETWORKS, VOLUMES, ALL_IMAGES)
EPISODES_PER_HISTORY = 2
SETTLE_S = 120


class Races:
    """The episodes. Each raises AssertionError if a deleter has broken a promise."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._ask = world.ask
        self._random = random
        self._site = Site(world)
        self._prefix = ""

    async def play(self, episode: Episode, number: int) -> None:
        self._prefix = f"e{number}"
        await episode(self)

    # -- episodes ------------------------------------------------------------------------------------------------------

    async def boot(self) -> None:
        """What ran with a restart policy runs again after a boot."""
        names = await self._start_project("unless-stopped", size=self._random.randint(2, 8))
        await self._world.lives.engine.stop_containers()
        self._world.lives.die()
        self._world.machine.reboot()
        async with self._deleting(*EVERYTHING):
            await self._ask("GET", "/_ping")
            await trio.sleep(SETTLE_S / 4)
        await self._expect_running(names)

    async def undo(self) -> None:
        """After an undo, what had run runs again. If a prune has come first, it may refuse, and then works later."""
        names = await self._start_project("no", size=2)
        for name in reversed(names):
            await self._ask("DELETE", f"/containers/{name}?force=1", status=204)
        await trio.sleep(SETTLE_S / 4)  # The prunes are another command.
        request = f"/undo/restore?name={(await self._ask('GET', '/undo', status=200)).json[0]['ID']}"
        async with self._deleting(*EVERYTHING):
            answer = await self._ask("POST", request)
        if answer.status != 200:
            await trio.sleep(SETTLE_S / 4)
            answer = await self._ask("POST", request)
        if answer.status == 409 and "of the disk was free" in answer.json["message"]:
            return  # The prune came before the undo, and there was no room to keep the volume.
        assert answer.status == 200, answer
        await self._expect_running(names)

    async def replace(self) -> None:
        """The containers that `undo --replace` stops to exchange their volume come back."""
        volume = f"{self._prefix}-data"
        await self._ask("POST", "/volumes/create", {"Name": volume}, status=201)
        await self._ask("DELETE", f"/volumes/{volume}", status=204)
        names = [f"{self._prefix}-quick", f"{self._prefix}-slow"]
        for name, linger_s in zip(names, (0, self._random.choice((1, 5))), strict=True):
            await self._site.run(name, behaviour=Behaviour(linger_s=linger_s), Binds=[f"{volume}:/data"])
        async with self._deleting(CONTAINERS):
            await self._ask("POST", f"/undo/restore?replace=1&type=volume&name={volume}", status=200)
        await self._expect_running(names)

    async def rollback(self) -> None:
        """A rollback that has begun finds all that it needs."""
        compose = Compose(self._world.lives)
        file = {"db": Service(mounts=("shop_data:/data",)), "app": Service(depends_on={"db": "service_started"})}
        await compose.up(file)
        old_id = self._world.state("shop-app-1").container_id
        assert (await compose.upgrade(changed(file, "app"))).exit_code == 0
        async with self._deleting(NETWORKS, VOLUMES, ALL_IMAGES):
            await self._ask("POST", "/upgrades/shop/rollback", status=200)
        assert self._world.state("shop-app-1").container_id == old_id
        await self._expect_running(["shop-db-1", "shop-app-1"])

    async def tag(self) -> None:
        """A prune of dangling images takes no tag that was acknowledged."""
        image_ids = [await self._dangling_image(number) for number in range(3)]
        tags = []
        async with self._deleting(DANGLING_IMAGES):
            for number, image_id in enumerate(self._random.sample(image_ids, len(image_ids))):
                await self._pause()
                tag = f"{self._prefix}-release{number}"
                if (await self._ask("POST", f"/images/{image_id}/tag?repo={tag}")).status == 201:
                    tags.append(tag)
        for tag in tags:
            assert (await self._ask("GET", f"/images/{tag}/json")).status == 200, f"the tag {tag} is gone"

    async def create(self) -> None:
        """A container that was created has its image and its volume."""
        for number in range(4):
            name = f"{self._prefix}-job{number}"
            image = await self._pull(name)
            body = {"Image": image, "HostConfig": {"Binds": [f"{name}:/data"]}}
            async with self._deleting(VOLUMES, ALL_IMAGES, removed_image=image):
                await self._pause()
                created = await self._ask("POST", f"/containers/create?name={name}", body)
            if created.status == 201:
                for path in (f"/images/{self._world.state(name).image_id}/json", f"/volumes/{name}"):
                    assert (await self._ask("GET", path)).status == 200, f"{name} has lost {path}"

    async def recreate(self) -> None:
        """A prune takes no volume that has only the name of one that it has chosen."""
        names = [f"{self._prefix}-cache{number}" for number in range(3)]
        for name in names:
            await self._ask("POST", "/volumes/create", {"Name": name}, status=201)
        kept = []
        async with self._deleting(VOLUMES):
            for name in self._random.sample(names, len(names)):
                await self._ask("DELETE", f"/volumes/{name}")
                created = await self._ask("POST", "/volumes/create", {"Name": name, "Labels": {"keep": ""}})
                kept += [name] if created.status == 201 and created.json["Labels"] else []
        for name in kept:
            assert (await self._ask("GET", f"/volumes/{name}")).status == 200, f"the new volume {name} is gone"

    async def build(self) -> None:
        """A build pulls its base again if that has gone, or else finds it to its end."""
        base = await self._pull(f"{self._prefix}-base")
        context = layer_of({"Dockerfile": f"FROM {base}\nCOPY f /f\n".encode(), "f": self._prefix.encode()})
        async with self._deleting(ALL_IMAGES):
            await self._pause()
            answer = await self._ask("POST", f"/build?t={self._prefix}-built", context, status=200)
        assert b'"error"' not in answer.body, answer

    async def second_writer(self) -> None:
        """Neither an undo nor a later boot starts a container beside a newer writer of its volume."""
        old, new = f"{self._prefix}-old", f"{self._prefix}-new"
        binds = [f"{self._prefix}-db:/data"]
        await self._site.run(old, policy=self._random.choice(("always", "unless-stopped")), Binds=binds)
        await self._ask("DELETE", f"/containers/{old}?force=1", status=204)
        await self._site.run(new, Binds=binds)
        async with self._deleting(NETWORKS, VOLUMES, ALL_IMAGES):
            await self._ask("POST", f"/undo/restore?type=container&name={old}", status=200)
        for _ in range(2):
            await self._expect_running([new])
            assert not self._world.state(old).started_at > self._world.state(new).created_at, f"{old} has run again"
            await self._site.reboot(shutdown=self._random.random() < 0.5)

    # -- steps ---------------------------------------------------------------------------------------------------------

    async def _start_project(self, policy: str, size: int) -> list[str]:
        """Start containers that depend on the first one, and share a network and a volume."""
        first, *others = names = [f"{self._prefix}-service{number}" for number in range(size)]
        await self._ask("POST", "/networks/create", {"Name": first}, status=201)
        host: dict[str, Any] = {"NetworkMode": first, "Binds": [f"{first}:/data"]}
        await self._site.run(first, policy=policy, **host)
        for name in others:
            await self._site.run(name, f"{first}:{HEALTHY}:false", policy=policy, **host)
        await trio.sleep(5)
        return names

    async def _pull(self, repository: str) -> str:
        name = f"{REGISTRY}/{repository}:1"
        await self._ask("POST", f"/images/create?fromImage={name}", status=200)
        return name

    async def _dangling_image(self, number: int) -> str:
        name = await self._pull(f"{self._prefix}-old{number}")
        image_id: str = (await self._ask("GET", f"/images/{name}/json", status=200)).json["Id"]
        await self._ask("POST", f"/images/{IMAGE}/tag?repo={name.removesuffix(':1')}&tag=1", status=201)
        return image_id

    async def _expect_running(self, names: list[str]) -> None:
        """The containers run, and their images are there."""
        with trio.move_on_after(SETTLE_S * 5):
            while missing := set(names) - await self._running():
                await trio.sleep(10)
        assert not missing, f"{sorted(missing)} do not run"
        for name in names:
            assert (await self._ask("GET", f"/images/{self._world.state(name).image_id}/json")).status == 200, name

    async def _running(self) -> set[str]:
        rows = (await self._ask("GET", "/containers/json", status=200)).json
        return {row["Names"][0][1:] for row in rows}

    async def _pause(self) -> None:
        """Let a few steps of other tasks, or some time, pass."""
        for _ in range(self._random.randrange(40)):
            await trio.lowlevel.checkpoint()
        if self._random.random() < 0.3:
            await trio.sleep(self._random.expovariate(3))

    @asynccontextmanager
    async def _deleting(self, *prunes: Prune, removed_image: str = "") -> AsyncIterator[None]:
        """Prune during the block, on slow drivers. Sometimes space is short, or `rmi` is asked for an image instead."""
        faults = self._world.lives._faults
        machine = self._world.machine
        faults.slow, faults.refuse, faults.lie, faults.on = self._random.choice((0.0, 0.1, 0.6)), 0.0, 0.0, True
        foreign_bytes = machine.foreign_bytes
        if ALL_IMAGES in prunes and self._random.random() < 0.3:
            leave_free(machine, KEEP_FREE_BYTES - 1)
        is_over = False

        async def delete() -> None:
            await self._pause()
            while not is_over:
                kind, filters = self._random.choice(prunes)
                with suppress(EngineGoneError):
                    if removed_image and self._random.random() < 0.5:
                        await self._ask("DELETE", f"/images/{removed_image}")
                    else:
                        await self._ask("POST", f"/{kind}/prune?filters={quote(json.dumps(filters))}")
                await self._pause()
                await trio.sleep(self._random.choice((0.0, 0.0, 1.0)) * self._random.random())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(delete)
            nursery.start_soon(delete)
            try:
                yield
            finally:
                is_over = True
        faults.on = False
        machine.foreign_bytes = foreign_bytes


Episode = Callable[[Races], Awaitable[None]]
EPISODES: tuple[Episode, ...] = (
    Races.boot, Races.undo, Races.replace, Races.rollback, Races.tag, Races.create, Races.recreate, Races.build,
    Races.second_writer,
)  # fmt: skip


def run(seed: int) -> None:
    """Play one history. Consecutive seeds begin with each of the episodes in turn."""
    random = Random(seed)
    first = EPISODES[seed % len(EPISODES)]
    episodes = [first, *random.sample([other for other in EPISODES if other != first], EPISODES_PER_HISTORY - 1)]

    async def story(world: World) -> None:
        # The image of all containers must not be unused between the episodes.
        await world.create("keeper", RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/keeper/start", status=204)
        races = Races(world, random)
        for number, episode in enumerate(episodes):
            await races.play(episode, number)
        await world.wait_until_settled()

    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as folder:
        play(Path(folder), story, DiskConfig(keep_free="1MB", images_unused_for="1s"), upgrade_observation_s=30)
