"""kill -9 of the engine during pulls, pushes, loads, removals and prunes: afterwards the store is intact, acknowledged
changes exist, and an interrupted pull continues from its existing content.

`ISHMAEL_SAMPLES` is the number of kills, `ISHMAEL_SEED` repeats a run's choices.
"""

import hashlib
import json
import random
import threading
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest

from replay.log.state import StateAt
from tests.crash.clients import Client, Thing, agree, at_work, one_life
from tests.sampling import SEED, sample_size
from tests.support.audit import settled_without_leaks
from tests.support.engine import Engine, running_engine
from tests.support.images import TestImage, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.registry_client import answer, serving
from tests.support.servers.registry import TestRegistry, running_registry

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

CRASHES = sample_size(2, short=1, long=6)
CLIENTS = 3
KINDS = 4
"""The number of images of each client: each shares a layer with those of all others, and has its own layer."""
NOISE = random.Random(5)
SHARED = layer_of({"shared": NOISE.randbytes(3_000_000)})


def image_number(client: int, number: int) -> TestImage:
    chance = random.Random(f"{client}/{number}")
    files: dict[str, bytes | None] = {f"d{client}-{number}": None}
    files |= {f"d{client}-{number}/{index}": chance.randbytes(3000) for index in range(300)}
    return image_of(SHARED, layer_of(files), layer_of({"big": chance.randbytes(1_500_000)}))


class ImageClient(Client):
    """Sends all kinds of requests for images."""

    def __init__(self, engine: Engine, number: int, seed: str, registry: TestRegistry) -> None:
        super().__init__(engine, number, seed, registry)
        self.archives = [image_number(number, index).docker_archive(self.loaded(index)) for index in range(KINDS)]

    def loaded(self, number: int) -> str:
        return f"loaded-{self.number}-{number}:latest"

    def once(self) -> None:
        self.random.choices([self.bring, self.send, self.take_in, self.drop, self.tidy], [5, 2, 3, 5, 1])[0]()

    def thing(self, name: str) -> Thing:
        return self.images.setdefault(name, Thing(name))

    def bring(self) -> None:
        repository, tag = f"{self.registry}/app-{self.number}", str(self.random.randrange(KINDS))
        thing = self.thing(f"{repository}:{tag}")
        thing.exists = thing.exists or None
        self.ask("POST", f"/images/create?fromImage={repository}&tag={tag}", fine=(200,))
        assert b'"error"' not in self.answer, self.answer
        thing.exists = True

    def send(self) -> None:
        thing = self.pick(self.images, lambda thing: thing.name.startswith(self.registry))
        if thing is None:
            return
        repository, _, tag = thing.name.rpartition(":")
        self.ask("POST", f"/images/{repository}/push?tag={tag}", fine=(200,))
        assert b'"error"' not in self.answer, self.answer

    def take_in(self) -> None:
        number = self.random.randrange(KINDS)
        thing = self.thing(self.loaded(number))
        thing.exists = thing.exists or None
        self.ask("POST", "/images/load", self.archives[number], fine=(200,))
        assert b'"error"' not in self.answer, self.answer
        thing.exists = True

    def drop(self) -> None:
        thing = self.pick(self.images)
        if thing is None:
            return
        thing.exists = None
        self.ask("DELETE", f"/images/{thing.name}", fine=(200,))
        thing.exists = False

    def tidy(self) -> None:
        self.ask("POST", "/images/prune", fine=(200, 409))


@pytest.mark.parametrize("driver", ["overlay2", "vfs"])
def test_the_store_is_whole_whenever_the_engine_is_killed(tmp_path: Path, driver: str) -> None:
    seed = str(SEED)
    chance = random.Random(seed)
    engine_of_kind = running_engine("--storage-driver", driver)
    with engine_of_kind as engine, standing_in(engine.name), running_registry(tmp_path) as registry:
        clients = [ImageClient(engine, number, seed, registry) for number in range(CLIENTS)]
        for client in clients:
            for number in range(KINDS):
                registry.push(f"app-{client.number}", str(number), image_number(client.number, number))
        with at_work(engine, clients, seed):
            for crash in range(CRASHES):
                one_life(clients, chance.uniform(0.05, 1.5), partial(restart, engine))
                check(engine, clients)
                print(f"crash {crash + 1}: {sum(len(client.done) for client in clients)} requests", flush=True)
            for client in clients:
                for thing in [image for image in client.images.values() if image.exists]:
                    status, answer = engine.request("DELETE", f"/images/{thing.name}")
                    assert status == 200, answer
            assert engine.request("POST", "/images/prune")[0] == 200
            engine.forget()
            settled_without_leaks(engine)
            used = {path.name for path in (engine.data_root / "layers").iterdir() if path.name != "init"}
            assert len(used) == 1, "busybox alone"


def restart(engine: Engine) -> None:
    engine.kill()
    engine.start()


def check(engine: Engine, clients: list[ImageClient]) -> None:
    world = settled_without_leaks(engine)
    check_content(engine, world)
    present = {name for state in world.images for name in world.images.names_of(state.image_id).tags}
    for client in clients:
        for thing in client.images.values():
            agree(thing, bool({thing.name, f"docker.io/library/{thing.name}"} & present))


def check_content(engine: Engine, world: StateAt) -> None:
    """Check that every blob matches its digest, and that every layer of an image has its original size."""
    for path in (engine.data_root / "content" / "sha256").iterdir():
        with path.open("rb") as file:
            assert hashlib.file_digest(file, "sha256").hexdigest() == path.name
    below = (engine.data_root / "storage-driver").read_text().strip() == "vfs"
    expected: dict[str, int] = {}
    for state in world.living("image"):
        sizes = [layer.size for layer in state.layers]
        totals = accumulate(sizes) if below else sizes  # no layer of these images hides files of another
        expected |= {layer.chain_id: size for layer, size in zip(state.layers, totals, strict=True)}
    for chain_id, size in expected.items():
        tree = engine.data_root / "layers" / chain_id[7:] / "diff"
        actual = sum(path.lstat().st_size for path in tree.rglob("*") if path.is_symlink() or path.is_file())
        assert actual == size, f"{chain_id} has {actual} bytes instead of {size}"


def test_a_pull_interrupted_by_a_kill_resumes_from_the_downloaded_data() -> None:
    """With partial and complete blobs."""
    image = image_of(SHARED, layer_of({"big": NOISE.randbytes(6_000_000)}))
    first, second = (layer["digest"] for layer in json.loads(image.manifest)["layers"])
    stall, stalled = threading.Event(), threading.Event()
    begun: list[tuple[str, int]] = []

    def handle(request: Any) -> None:
        name = request.path.rpartition("/")[2]
        if "/manifests/" in request.path:
            return answer(request, 200, image.manifest, Content_Type=image.media_type)
        start = int((request.headers.get("Range") or "bytes=0-")[6:-1])
        begun.append((name, start))
        body = image.blobs[name][start:]
        if name == second and not stall.is_set():
            answer(request, 200, body[: 4 << 20], Content_Length=str(len(body)))
            stalled.set()
            stall.wait(60)
            request.close_connection = True
            return None
        return answer(request, 206 if start else 200, body)

    with running_engine() as engine, standing_in(engine.name), serving(handle) as server:
        name = f"{server.address}/app"
        pulling = threading.Thread(target=pull_in_vain, args=(engine, name))
        pulling.start()
        assert stalled.wait(60)
        partial = engine.data_root / "content" / "partial" / second[7:]
        engine.wait_for(lambda: partial.exists() and partial.stat().st_size >= 3 << 20)
        engine.wait_for(lambda: (engine.data_root / "content" / "sha256" / first[7:]).exists())
        engine.kill()
        stall.set()
        pulling.join()
        begun.clear()
        engine.start()
        assert "Downloaded newer image" in engine.out("pull", f"{name}:1")
        ((again, start),) = begun
        assert (again, start >= 3 << 20) == (second, True)
        assert not partial.exists()
        explanation = engine.replay("why", "--all", f"sha256:{second[7:]}").stdout
        assert "interrupted by a restart of the engine" in explanation
        assert "It is kept by image" in explanation


def pull_in_vain(engine: Engine, name: str) -> None:
    engine.cli("pull", f"{name}:1", check=False)
