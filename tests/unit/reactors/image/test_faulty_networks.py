"""Pulls over a network that drops, delays, interrupts and corrupts data, by seed: each succeeds or fails with a
message, and the next one, over a working network, succeeds.

`ISHMAEL_SAMPLES` is the number of seeds, and `ISHMAEL_SEED` is the first.
"""

import hashlib
import json
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.aggregates.catalog import TRANSFER
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from tests.sampling import SEED, sample_size
from tests.support.images import TestImage, image_of, layer_of
from tests.support.network.faulty_proxy import faulty_proxy
from tests.support.parts.transfers import pull
from tests.support.served_engine import TestEngine, running_engine
from tests.support.servers.registry import TestRegistry, running_registry

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

SEEDS = sample_size(4, long=12)
PULLS = 2


def images() -> list[TestImage]:
    """Return two images that share a layer, with large and small layers."""
    noise = random.Random(4)
    shared = layer_of({"shared": noise.randbytes(1_500_000)})
    small = [layer_of({f"small{number}": noise.randbytes(3000)}) for number in range(3)]
    return [image_of(shared, *small, layer_of({"own": noise.randbytes(900_000)})), image_of(shared, small[1])]


IMAGES = images()


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestRegistry]:
    with running_registry(tmp_path_factory.mktemp("registry")) as running:
        for number, image in enumerate(IMAGES):
            running.push("app", str(number), image)
        yield running


def seeds() -> list[str]:
    return [str(SEED + number) for number in range(SEEDS)]


@pytest.mark.parametrize("seed", seeds())
async def test_a_pull_completes_or_reports_an_error_and_the_next_succeeds(
    registry: TestRegistry, tmp_path: Path, seed: str
) -> None:
    outcomes: list[str] = []
    with faulty_proxy(registry.address, seed, rate=0.6) as proxy:
        async with RegistryClient(RegistryPolicy(), backoff_s=(0.0,) * 4, silence_s=1.5) as client:
            async with running_engine(tmp_path, registry_port=client) as engine:

                async def pull_one(number: int) -> None:
                    outcomes.append(await outcome_of(engine, f"{proxy.address}/app", number))

                with trio.fail_after(120):
                    async with trio.open_nursery() as nursery:
                        for number in range(PULLS):
                            nursery.start_soon(pull_one, number)
                await check_store(engine)
                proxy.rate = 0
                proxy.cut()
                for number in range(PULLS):
                    assert not (last := await outcome_of(engine, f"{proxy.address}/app", number)), (
                        seed,
                        outcomes,
                        last,
                    )
                await check_store(engine)
                for number, image in enumerate(IMAGES):
                    status, inspected = await engine.ask("GET", f"/images/{proxy.address}/app:{number}/json")
                    assert (status, inspected["Id"]) == (200, image.image_id)
                assert engine.store.log.live(TRANSFER) == (), "no lease is left of what is whole"
                assert (await engine.storage.layers.inventory()).partial == ()


async def outcome_of(engine: TestEngine, name: str, number: int) -> str:
    """Return "" for a successful pull, else its error."""
    status, answer = await engine.ask("POST", pull(name, str(number)))
    if status != 200:
        assert answer["message"], status
        return str(answer["message"])
    last = answer if isinstance(answer, dict) else json.loads(answer.splitlines()[-1])
    assert "error" in last or last["status"].startswith("Status: "), last
    return str(last.get("error", ""))


async def check_store(engine: TestEngine) -> None:
    """Check that every blob is complete, and that every image has its blobs and layers."""
    inventory = await engine.storage.layers.inventory()
    for name in inventory.blobs:
        with open(engine.storage.blobs.path(name), "rb") as file:
            assert "sha256:" + hashlib.file_digest(file, "sha256").hexdigest() == name
    for state in engine.store.views.images:
        assert state.blobs <= set(inventory.blobs)
        assert set(state.chain) <= set(inventory.layers)
    assert not list(Path(engine.storage.layout.temporary).glob("*"))
