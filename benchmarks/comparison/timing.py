"""What all measures use: the clock, an idle machine, and a registry."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.comparison.client import TIMEOUT_S
from benchmarks.comparison.engines import Engine
from benchmarks.comparison.host import BenchmarkError
from tests.support.images import TestImage
from tests.support.servers.registry import find_tool, running_registry

Samples = dict[str, float]
"""Values by the name of their metric, which ends with the unit."""

CLIENTS = 8
_REGISTRY_PORT = 5000
REGISTRY = f"127.0.0.1:{_REGISTRY_PORT}"


def time_ms(action: Callable[..., object], *arguments: object, **keywords: object) -> float:
    began = time.perf_counter()
    action(*arguments, **keywords)
    return (time.perf_counter() - began) * 1000


def concurrently[T](action: Callable[[], T], count: int) -> list[T]:
    """Do something `count` times, from eight threads."""
    with ThreadPoolExecutor(CLIENTS) as pool:
        return list(pool.map(lambda _: action(), range(count)))


def wait_until_idle(timeout_s: float) -> None:
    """Wait until the machine uses less than a fifth of a processor, but no longer than the timeout."""

    def busy_ticks() -> int:
        user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        return user + nice + system + irq + softirq

    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        before = busy_ticks()
        time.sleep(0.25)
        if busy_ticks() - before < 5:  # A tick is 10 ms.
            return


def start_registry(engine: Engine, **images: TestImage) -> None:
    """Start a registry on the loopback interface of the engine's host. It has `images`, each with the tag 1."""
    folder = engine.host.folder / "registry"
    with running_registry(folder) as registry:
        for name, image in images.items():
            registry.push(name, "1", image)
    config = json.loads((folder / "config.json").read_text()) | {"http": {"addr": REGISTRY}}
    (folder / "config.json").write_text(json.dumps(config))
    process = engine.host.spawn([find_tool("docker-registry"), "serve", str(folder / "config.json")])
    deadline = time.monotonic() + TIMEOUT_S
    while not engine.host.is_listening(_REGISTRY_PORT):
        if process.poll() is not None or time.monotonic() > deadline:
            raise BenchmarkError(f"the registry did not start: {engine.host.log_tail()}")
        time.sleep(0.02)
