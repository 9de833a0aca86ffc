"""Builds simulated swarms, and follows what they do."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from engine.aggregates.decider import Recorded
from engine.swarm.identity import NodeIdentity
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Swarm, addresses, must, play

Story = Callable[[Swarm], Awaitable[None]]


def given(managers: int, workers: int = 0, others: int = 0) -> Callable[[Story], Callable[[Path], None]]:
    """Make a test of a story that begins with a swarm at rest, led by the first host."""

    def decorate(story: Story) -> Callable[[Path], None]:
        async def wait_until_recovered(swarm: Swarm) -> None:
            await swarm.init(managers, workers)
            await swarm.wait_until_settled()
            await story(swarm)

        def test(tmp_path: Path) -> None:
            play(tmp_path, managers + workers + others, wait_until_recovered)

        return test

    return decorate


async def create(host: Host, *names: str) -> None:
    for name in names:
        await must(host, "POST", "/configs/create", {"Name": name, "Data": "eA=="})


async def configs(host: Host) -> set[str]:
    return {config["Spec"]["Name"] for config in await must(host, "GET", "/configs")}


def events(host: Host) -> list[Recorded]:
    log: list[Recorded] = []
    while more := host.manager.log.application.read(len(log), 1000):
        log += more
    return log


async def go_on_alone(host: Host, **options: object) -> None:
    await must(host, "POST", "/swarm/init", {**addresses(host), "ForceNewCluster": True, **options})


def identity_of(host: Host) -> NodeIdentity:
    return host.engine._reactors.swarm.role.identity


async def until(holds: Callable[[], object]) -> None:
    with trio.fail_after(90):
        while not holds():
            await trio.sleep(0.05)
