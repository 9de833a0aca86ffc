"""The work that every engine does.

A measure is a generator. It prepares a new engine, and yields the samples of one round each time it is resumed. It
need not clean up, because the engine's host is discarded.
"""

import functools
import itertools
import json
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from benchmarks.comparison.client import IMAGE
from benchmarks.comparison.commands import SCENES
from benchmarks.comparison.engines import Engine
from benchmarks.comparison.host import IDLE_PROGRAM, BenchmarkError
from benchmarks.comparison.real_size import real_size
from benchmarks.comparison.timing import (
    CLIENTS,
    REGISTRY,
    Samples,
    concurrently,
    start_registry,
    time_ms,
    wait_until_idle,
)
from tests.support.images import TestImage, image_of, layer_of

DOCKERFILE = f"""FROM {IMAGE}
ENV GREETING=hello
RUN echo $GREETING >/greeting
COPY files /files
RUN cat /files/* >/all
CMD ["cat", "/all"]
"""


def list_ms(engine: Engine, expected: int, **query: str) -> float:
    """Time a list of containers, and check its length."""
    began = time.perf_counter()
    content = engine.api.request("GET", "/containers/json", **query)
    elapsed_ms = (time.perf_counter() - began) * 1000
    if (listed := len(json.loads(content))) != expected:
        raise BenchmarkError(f"{listed} containers are listed instead of {expected}")
    return elapsed_ms


def run_once(engine: Engine) -> Samples:
    began = time.perf_counter()
    container = engine.api.start("true")
    engine.api.wait(container)
    remove_ms = time_ms(engine.api.remove, container)
    return {"run_ms": (time.perf_counter() - began) * 1000, "remove_ms": remove_ms}


def run(engine: Engine) -> Iterator[Samples]:
    while True:
        yield run_once(engine)


def parallel(engine: Engine) -> Iterator[Samples]:
    count = 3 * CLIENTS
    run_once(engine)
    while True:
        yield {"parallel_per_s": 1000 * count / time_ms(concurrently, lambda: run_once(engine), count)}


def execute(engine: Engine) -> Iterator[Samples]:
    container = engine.api.start_idle()
    while True:
        yield {"exec_ms": time_ms(engine.api.execute, container, "true")}


def binary_output(engine: Engine) -> Iterator[Samples]:
    """Log random bytes, as a container does that writes a compressed archive to its stdout."""
    while True:
        wait_until_idle(2)
        cpu_ms = engine.host.cpu_ms()
        container = engine.api.start("head", "-c", "50000000", "/dev/urandom")
        engine.api.wait(container)
        wait_until_idle(2)
        samples = {"binary_output_cpu_ms": engine.host.cpu_ms() - cpu_ms}
        engine.api.remove(container)
        yield samples


def reads(engine: Engine) -> Iterator[Samples]:
    concurrently(engine.api.start_idle, 20)
    concurrently(lambda: engine.api.create("true"), 80)
    while True:
        engine.api.remove(engine.api.create("true"))  # After a change, no engine can repeat its last list.
        yield {"list_ms": list_ms(engine, 100, all="1")}


def restart(engine: Engine) -> Iterator[Samples]:
    concurrently(lambda: engine.api.create("true"), 100)
    while True:
        engine.stop()
        yield {"engine_start_ms": time_ms(engine.start) + list_ms(engine, 100, all="1")}


def memory(engine: Engine) -> Iterator[Samples]:
    """Has only one round, because the engine is no longer new afterwards."""
    run_once(engine)
    time.sleep(2)
    idle_mib = engine.host.memory_mib()
    concurrently(engine.api.start_idle, 20)
    time.sleep(2)
    yield {"idle_mib": idle_mib, "running_mib": engine.host.memory_mib()}


@functools.cache
def large_image() -> TestImage:
    """Return an image with 5 layers of 1,000 files of 10 kB. Half of each file does not compress."""
    generator = random.Random(0)
    layers = []
    for layer in range(5):
        files: dict[str, bytes | None] = {f"layer{layer}": None}
        files |= {f"layer{layer}/{number}": generator.randbytes(5000) + b"text\n" * 1000 for number in range(1000)}
        layers.append(layer_of(files))
    return image_of(*layers)


def images(engine: Engine) -> Iterator[Samples]:
    repository = f"{REGISTRY}/large"
    archive = large_image().docker_archive(f"{repository}:1")
    start_registry(engine, large=large_image())

    def remove() -> None:
        engine.api.request("DELETE", f"/images/{repository}:1")
        with suppress(BenchmarkError):  # Ishmael would use its kept layers again. The others answer 404.
            engine.api.request("POST", "/undo/forget", all="1")
        wait_until_idle(2)  # An engine may delete the files in the background.

    while True:
        load_ms = time_ms(engine.api.follow, "/images/load", archive)
        remove()
        pull_ms = time_ms(engine.api.follow, "/images/create", fromImage=repository, tag="1")
        remove()
        yield {"load_ms": load_ms, "pull_ms": pull_ms}


def build(engine: Engine) -> Iterator[Samples]:
    """Uses `POST /build`, because podman has no BuildKit."""
    files = {f"files/{number}": b"%d\n" % number * 500 for number in range(200)}
    context = layer_of({"Dockerfile": DOCKERFILE.encode(), **files})
    while True:
        yield {"build_ms": time_ms(engine.api.follow, "/build", context, t="built", nocache="1", rm="1", version="1")}


def cached_build(engine: Engine) -> Iterator[Samples]:
    """Build and push on an empty engine, with every step in the cache. The CPU time includes the registry's."""
    if engine.is_podman:
        yield from itertools.repeat({})
    start_registry(engine, large=large_image())
    engine.docker("tag", IMAGE, f"{REGISTRY}/tools")
    engine.docker("push", f"{REGISTRY}/tools")
    context = engine.host.folder / "context"
    context.mkdir()
    steps = "".join(f"RUN mkdir /copy{number} && cp -r /layer* /copy{number}\n" for number in range(3))
    (context / "Dockerfile").write_text(f"FROM {REGISTRY}/large:1\nCOPY --from={REGISTRY}/tools /bin /bin\n{steps}")
    engine.docker("build", "--push", "--cache-to=type=inline", "-t", f"{REGISTRY}/app:cache", str(context))
    while True:
        engine.start_empty()
        wait_until_idle(2)
        cpu_ms = engine.host.cpu_ms()
        disk_mib = engine.disk_mib()
        # With the plain `--push` of the tests' buildx, dockerd would also unpack the image.
        output = "--output=type=image,push=true,unpack=false"
        engine.docker("build", output, f"--cache-from={REGISTRY}/app:cache", "-t", f"{REGISTRY}/app", str(context))
        yield {"cached_build_cpu_ms": engine.host.cpu_ms() - cpu_ms, "cached_build_mib": engine.disk_mib() - disk_mib}


def cli(engine: Engine) -> Iterator[Samples]:
    while True:
        yield {"cli_run_ms": time_ms(engine.docker, "run", "--rm", IMAGE, "true")}


def compose(engine: Engine) -> Iterator[Samples]:
    service = {"image": IMAGE, "command": [IDLE_PROGRAM, "86400"], "stop_signal": "SIGKILL"}
    file = engine.host.folder / "compose.json"
    file.write_text(json.dumps({"name": "bench", "services": {f"service{number}": service for number in range(20)}}))
    while True:
        up_ms = time_ms(engine.docker, "compose", "-f", str(file), "up", "-d")
        list_ms(engine, 20)
        engine.docker("compose", "-f", str(file), "down")
        yield {"compose_up_ms": up_ms}


def writes(engine: Engine, metric: str, checked_containers: int) -> Iterator[Samples]:
    """Count what reaches the disk in a minute without requests. Has one round, during which all engines count."""
    disk = engine.move_to_own_disk(2 << 30)
    containers = [engine.api.start_checked() for _ in range(checked_containers)]

    def count() -> float:
        # The starts have late effects, such as the first check, which changes the status.
        time.sleep(120 if containers else 30)
        before = disk.written_bytes()
        time.sleep(60)
        return (disk.written_bytes() - before) / 1e6 * 24 * 60

    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count)
        yield {}
        mb_a_day = counting.result()
    # Without systemd, podman runs no checks.
    yield {metric: mb_a_day} if all(map(engine.api.is_healthy, containers)) else {}


class Measure(NamedTuple):
    """A measure and its extent.

    Attributes:
        limit_s: No further round begins after this time, which all engines share.
        warms_up: Whether one more round comes first, and is discarded.
        steps: How often `work` yields in one round.
    """

    work: Callable[[Engine], Iterator[Samples]]
    rounds: int
    limit_s: float
    warms_up: bool = True
    steps: int = 1


MEASURES = {
    "run": Measure(run, 25, 15),
    "parallel": Measure(parallel, 3, 18, warms_up=False),
    "exec": Measure(execute, 30, 6),
    "binary-output": Measure(binary_output, 3, 60, warms_up=False),
    "cli": Measure(cli, 12, 10),
    "compose": Measure(compose, 3, 35, warms_up=False),
    "reads": Measure(reads, 30, 8),
    "images": Measure(images, 3, 25, warms_up=False),
    "build": Measure(build, 5, 12),
    "cached-build": Measure(cached_build, 3, 90, warms_up=False),
    "real-size": Measure(real_size, 3, 420, warms_up=False),
    "restart": Measure(restart, 3, 12, warms_up=False),
    "idle-writes": Measure(functools.partial(writes, metric="idle_mb_a_day", checked_containers=0), 1, 0),
    "health-writes": Measure(functools.partial(writes, metric="health_mb_a_day", checked_containers=30), 1, 0),
    "memory": Measure(memory, 1, 0, warms_up=False),
    **{name: Measure(scene.work, scene.rounds, 600, steps=len(scene.cases)) for name, scene in SCENES.items()},
}


def growth(engine: Engine, largest: int, limit_s: float) -> Iterator[tuple[int, dict[str, list[float]]]]:
    """Start more and more containers, and yield their number with the samples at that number.

    The last five containers of each step start one by one and are timed, each followed by a list. If the time runs
    out, the last step is smaller than planned.
    """
    timed_starts, listing_limit_ms = 5, 4000
    deadline = time.monotonic() + limit_s
    running = 0
    for step in [*(count for count in (10, 30, 100, 300) if count <= largest - timed_starts), largest]:
        while (missing := step - timed_starts - running) > 0 and time.monotonic() < deadline:
            running += len(concurrently(engine.api.start_idle, min(missing, 3 * CLIENTS)))
        wait_until_idle(2)
        starts, lists = [], []
        for _ in range(timed_starts):
            starts.append(time_ms(engine.api.start_idle))
            running += 1
            if sum(lists) < listing_limit_ms:
                lists.append(list_ms(engine, running))
        yield running, {"start_ms": starts, "list_ms": lists, "memory_mib": [engine.host.memory_mib()]}
        if time.monotonic() > deadline:
            return
