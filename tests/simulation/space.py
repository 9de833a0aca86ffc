"""A simulation in which the engine has `keep-free`, while images are pulled and the disk runs short again and again."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from random import Random

import trio

from engine.aggregates.container.events import ContainerCreated, ContainerRemoved
from engine.aggregates.decider import Recorded
from engine.aggregates.image import image
from engine.aggregates.image.transfer import TransferDone
from engine.config.disk import DiskConfig
from engine.drivers.interfaces.storage import RotatedFile
from tests.simulation import checkers, simulation
from tests.simulation.clients import Client
from tests.simulation.drivers.storage import FREE_BYTES, REGISTRY
from tests.simulation.lives import EngineGoneError, Lives
from tests.simulation.machine import Machine

CONFIG = DiskConfig(keep_free="1MB", images_unused_for="5s")
KEEP_FREE_BYTES = 1 << 20


def add_rotated_file(machine: Machine, container_id: str, size: int) -> None:
    file = RotatedFile(size=size, written_at=int(trio.current_time() * 1e9))
    machine.rotated.setdefault(f"/containers/{container_id}/{container_id}-json.log", []).append(file)


def leave_free(machine: Machine, free_bytes: int) -> None:
    """Let another program take the rest of the disk."""
    machine.foreign_bytes += FREE_BYTES - machine.used_bytes - free_bytes


def wrong_collections(events: Iterable[Recorded]) -> Iterator[str]:
    """The engine deletes only pulled images without a user's name, a container or a recent use, and no other object.

    An image that a rebuild has replaced is build cache until it is tagged, so it may go at once unless it is in use.
    """
    used_at: dict[str, int] = {}
    local: set[str] = set()
    replaced: set[str] = set()
    own_tags: dict[str, str] = {}
    containers: dict[str, str] = {}
    for recorded in events:
        key, is_freeing = recorded.key, recorded.cause.actor == "reactor:disk"
        if is_freeing and recorded.kind not in ("disk", "image", "image_name", "manifest", "build_cache"):
            yield f"position {recorded.position}: {recorded.stream} is changed to free space"
        if isinstance(recorded.event, image.ImageAdded | image.ImageTagged | image.ImageLoadedAgain):
            replaced.discard(key)
        match recorded.event:
            case image.ImageReplaced():
                replaced.add(key)
            case image.ImageAdded(origin=origin):
                used_at[key] = recorded.time_ns
                local = local - {key} if origin == "pull" else local | {key}
            case image.ImageTagged(reference=tag) if not tag.startswith(REGISTRY):
                own_tags[tag] = key
            case image.ImageUntagged(reference=tag) if not is_freeing:
                own_tags.pop(tag, None)
            case TransferDone(images=images):
                used_at |= dict.fromkeys(images, recorded.time_ns)
            case ContainerCreated(image_id=image_id):
                containers[key] = image_id
            case ContainerRemoved():
                used_at[containers.pop(key)] = recorded.time_ns
            case image.ImageRemoveRequested() if is_freeing:
                if key in {*(local - replaced), *own_tags.values(), *containers.values()}:
                    yield f"position {recorded.position}: {key[:19]} is deleted, and was made, named or in use here"
                if key not in replaced and recorded.time_ns - used_at[key] < CONFIG.images_unused_for_ns:
                    yield f"position {recorded.position}: {key[:19]} is deleted right after its use"


class SpaceSimulation(simulation.Simulation):
    """Adds a client that pulls and runs images, and a program that takes and releases space."""

    disk_config = CONFIG

    async def _let_clients(self, lives: Lives, number: int, steps: int) -> None:
        random = Random(f"{self._outcome.seed}/space/{len(self._clients)}")
        client = Client(lives, random, len(self._clients))
        self._clients.append(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super()._let_clients, lives, number, steps)
            for _ in range(2 * steps):
                with suppress(EngineGoneError):
                    await self._act(client, lives._machine, random)

    @staticmethod
    async def _act(client: Client, machine: Machine, random: Random) -> None:
        name = f"{REGISTRY}/app{random.randrange(4)}:1"
        match random.choice(("pull", "pull", "pull", "run", "run", "tag", "untag", "output", "squeeze", "squeeze")):
            case "pull":
                await client.ask("POST", f"/images/create?fromImage={name}")
            case "run":
                await client.ask("POST", "/containers/create?name=brief", {"Image": name})
                await trio.sleep(random.choice((0.0, 8.0)))
                await client.ask("DELETE", "/containers/brief")
            case "tag":
                await client.ask("POST", f"/images/{name}/tag?repo=mine")
            case "untag":
                await client.ask("DELETE", "/images/mine")
            case "output":
                for container_id in machine.folders:
                    add_rotated_file(machine, container_id, 100_000)
            case "squeeze":
                leave_free(machine, random.choice((KEEP_FREE_BYTES // 2, KEEP_FREE_BYTES - 1, FREE_BYTES // 2)))
        await trio.sleep(random.choice((0.0, 1.0, 12.0)) * random.random())

    def _judge_file(self, machine: Machine, lives: Lives) -> None:
        super()._judge_file(machine, lives)
        self._outcome.wrong += wrong_collections(checkers.history(lives.disk / "events.db"))


run = partial(simulation.run, kind=SpaceSimulation)
