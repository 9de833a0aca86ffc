"""Every route, on a host with N objects of each kind and on one with ten times as many.

The cost of a request is the number of lines of the engine that run until it is answered, which no other work on the
machine can change. It may grow with the number of objects, but not faster, and long work must yield to other requests.
A route whose driver the simulation lacks (`export`, `top`, `logs`, registries) is measured up to the driver's call.
The routes of a swarm are measured on a node without one.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.image.image import AddImage, ImageLayer
from engine.aggregates.values.ids import ChainID, DiffID, Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.config.undo import UndoConfig
from scripts.outline import outline
from tests.simulation.lives import CONFIG, image_of
from tests.simulation.machine import Behaviour
from tests.support.images import digest
from tests.support.served_engine import CAUSE
from tests.support.stories.costs import Cost
from tests.support.stories.engine import World, play

pytestmark = pytest.mark.slow
N = 30
"""The images and the volumes of the small host. It has fewer containers, kept removals and networks."""
GROWTH_MAX = 12
STEP_LINES_PER_OBJECT_MAX = 100
"""One step may look at every object once or twice, but must not format them all."""
STREAM_S = 3.0
"""A response that does not end is cut off after this time."""
BODY = {"Image": "busybox", "Cmd": Behaviour().words}

SUBJECTS = {"containers": "subject", "images": "subject", "networks": "subject", "volumes": "subject"}
"""The object that a path's argument names, by the path's first part. Other objects do not exist."""
VARIANTS: dict[str, tuple[tuple[str, Any], ...]] = {
    "GET /containers/json": (("?all=1", None), ("?all=1&size=1", None), ('?filters={"ancestor":["busybox"]}', None)),
    "GET /images/json": (
        ("", None),
        ("?all=1&shared-size=1&manifests=1", None),
        ('?filters={"reference":["*"]}', None),
    ),
    "GET /volumes": (("", None), ('?filters={"dangling":["true"]}', None)),
    "GET /networks": (("", None), ('?filters={"dangling":["true"]}', None)),
    "GET /events": (("?since=1", None),),
    "GET /containers/<name>/logs": (("?stdout=1", None),),
    "POST /containers/create": (("?name=new", BODY),),
    "POST /containers/<name>/exec": (("", {"Cmd": Behaviour().words}),),
    "POST /containers/<name>/rename": (("?name=subject", None),),
    "POST /containers/<name>/update": (("", {"CpuShares": 100}),),
    "POST /images/<name>/tag": (("?repo=other", None),),
    "POST /networks/create": (("", {"Name": "new"}),),
    "POST /networks/<name>/connect": (("", {"Container": "subject"}),),
    "POST /networks/<name>/disconnect": (("", {"Container": "subject"}),),
    "POST /volumes/create": (("", {"Name": "new"}),),
    "DELETE /containers/<name>": (("?force=1", None),),
    "POST /containers/prune": (('?filters={"dry-run":["true"]}', None), ("", None)),
    "POST /networks/prune": (('?filters={"dry-run":["true"]}', None), ("", None)),
    "POST /volumes/prune": (
        ('?filters={"all":["true"],"dry-run":["true"]}', None),
        ('?filters={"all":["true"]}', None),
    ),
    "POST /images/prune": (
        ('?filters={"dangling":["false"],"dry-run":["true"]}', None),
        ('?filters={"dangling":["false"]}', None),
    ),
    "POST /undo/forget": (("?all=1", None),),
}
"""The queries and bodies of routes that do little or nothing without them."""
LAST = ("DELETE", "/undo/restore", "/networks/prune", "/volumes/prune", "/containers/prune", "/images/prune", "/forget")
"""These routes remove what others need, so they come last, in this order."""
LEFT_OUT = {"POST /drift/check"}
"""It starts a container that the kernel must refuse. The simulated runtime would let it run."""


def requests() -> Iterator[tuple[str, str, Any]]:
    """Yield the method, path and body of at least one request for each route of the router."""
    routes = {
        f"{method} {rule.rule.replace('<path:', '<')}"
        for rule in outline().url_map.iter_rules()
        for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}
    }
    assert routes >= VARIANTS.keys()
    for route in sorted(routes - LEFT_OUT, key=lambda route: ([part in route for part in LAST][::-1], route)):
        method, rule = route.split()
        path = re.sub(r"<\w+>", SUBJECTS.get(rule.split("/")[1], "unknown"), rule)
        for query, body in VARIANTS.get(route, (("", None),)):
            yield method, path + query, body


async def add_image(world: World, name: str) -> None:
    """Add an image of eight layers, of which it shares the lowest four with all others."""
    assert world.lives.engine is not None
    config = json.dumps(json.loads(CONFIG) | {"author": name}).encode()
    world.machine.blobs[digest(config)] = config
    add, *tag = image_of(config, f"docker.io/library/{name}:latest", world.clock.now_ns())
    assert isinstance(add, AddImage)
    ids = [digest(f"{name * (index >= 4)} {index}".encode()) for index in range(8)]
    layers = tuple(
        ImageLayer(
            chain_id=ChainID(object_id),
            diff_id=DiffID(object_id),
            blob=Descriptor(media_type="application/vnd.oci.image.layer.v1.tar", digest=Digest(object_id), size=1),
            size=1,
        )
        for object_id in ids
    )
    await world.lives.engine.store.log.execute(replace(add, layers=layers), *tag, cause=CAUSE)


async def fill(world: World, count: int) -> None:
    await world.create("subject")
    await add_image(world, "subject")
    await world.ask("POST", "/networks/create", {"Name": "subject"}, status=201)
    await world.ask("POST", "/volumes/create", {"Name": "subject"}, status=201)
    for number in range(count):
        await add_image(world, f"image-{number}")
        await world.ask("POST", "/volumes/create", {"Name": f"volume-{number}"}, status=201)
    for number in range(count // 10):
        network = {"Name": f"network-{number}", "IPAM": {"Config": [{"Subnet": f"10.1.{number}.0/24"}]}}
        await world.ask("POST", "/networks/create", network, status=201)
    for number in range(count * 3 // 5):
        await world.create(f"container-{number}")
        await world.ask("POST", f"/containers/container-{number}/start", status=204)
        await world.ask("POST", f"/containers/container-{number}/kill", status=204)
        if number % 3 == 0:
            await world.ask("DELETE", f"/containers/container-{number}", status=204)
    await trio.sleep(60)


def costs(folder: Path, count: int) -> dict[str, Cost]:
    measured: dict[str, Cost] = {}

    async def story(world: World) -> None:
        await fill(world, count)
        for method, path, body in requests():
            for verb in ("unpause", "start"):
                await world.ask("POST", f"/containers/subject/{verb}")
            with Cost() as cost, trio.move_on_after(STREAM_S):
                await world.ask(method, path, body)
            measured[f"{method} {path}"] = cost

    folder.mkdir()
    play(folder, story, undo=UndoConfig(max_objects=10 * count))
    return measured


def test_no_route_scales_worse_than_linearly_or_blocks_the_event_loop(tmp_path: Path) -> None:
    small, large = costs(tmp_path / "small", N), costs(tmp_path / "large", 10 * N)
    findings = []
    for request, cost in large.items():
        before = small[request].lines
        if cost.lines.total() > GROWTH_MAX * before.total():
            culprits = (cost.lines - Counter({name: 10 * lines for name, lines in before.items()})).most_common(5)
            findings.append(f"{request} grows from {before.total()} to {cost.lines.total()} lines: {culprits}")
        if cost.longest_step.total() > STEP_LINES_PER_OBJECT_MAX * 10 * N:
            step = cost.longest_step
            findings.append(f"{request} has a step of {step.total()} lines: {step.most_common(5)}")
    assert not findings, "\n".join(findings)


def test_writes_to_a_disk_with_room_do_not_make_undo_look_at_all_records_again(tmp_path: Path) -> None:
    """The log of a long prune is such a writer."""

    async def story(world: World) -> None:
        await fill(world, N)
        lines = []
        for written_bytes in (0, 2 << 20):
            with Cost() as cost:
                for number in range(60):
                    world.machine.foreign_bytes += written_bytes
                    await world.ask("POST", "/volumes/create", {"Name": f"new-{written_bytes}-{number}"}, status=201)
                    await trio.sleep(1)
            lines.append(cost.lines["sizes_of"])
        assert 0 < lines[1] < 1.3 * lines[0]

    play(tmp_path, story)
