"""The sampler behind `docker stats`, with a meter that takes some time."""

from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.drivers.interfaces.runtime import Sample
from engine.operations.container.stats import StatsSampler

MEASURING_S = 0.1


async def slow_samples(pids: Mapping[str, int], *, again: bool) -> Mapping[str, Sample]:
    await trio.sleep(MEASURING_S)
    sample = Sample(read_at_ns=1, cpu_total_ns=1, cpu_user_ns=1, cpu_system_ns=0, memory_usage=1, memory_limit=1)
    return dict.fromkeys(pids, sample)


@pytest.mark.usefixtures("autojump_clock")
async def test_a_client_that_arrives_during_a_measurement_gets_figures(nursery: trio.Nursery) -> None:
    """`docker stats --no-stream` asks for all containers at nearly the same time."""
    containers: Any = {name: replace(CONTAINER.initial(name), status=Status.RUNNING) for name in ("first", "second")}
    drivers: Any = SimpleNamespace(samples=slow_samples, cpu_usage=lambda: (0, 1))
    sampler = StatsSampler(drivers, drivers, containers, lambda _, now, before: b"figures" if now and before else b"")
    nursery.start_soon(sampler.run)
    nursery.start_soon(partial(sampler.once, containers["first"], one_shot=False))
    await trio.sleep(MEASURING_S / 2)
    assert await sampler.once(containers["second"], one_shot=False) == b"figures"
