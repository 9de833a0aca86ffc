"""A leader that is silent or killed, with the default `ElectionTick`: clients only wait."""

from pathlib import Path

import pytest
import trio

from engine.aggregates.swarm.node import NodeWentDown
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, must, play
from tests.support.stories.swarm_recovery import deploy
from tests.support.stories.swarms import configs, create, events, given, until


async def begin(swarm: Swarm) -> tuple[Host, Host]:
    """Create a swarm with the default settings, and return its leader and a follower."""
    await swarm.init(3, len(swarm.hosts) - 3, Spec={})
    await swarm.wait_until_settled()
    return swarm.hosts[0], swarm.hosts[1]


@pytest.mark.parametrize(("pause_s", "is_replaced"), [(3, False), (9, False), (14, True)])
def test_a_pause_of_the_leader_fails_no_change_and_harms_no_task(
    tmp_path: Path, pause_s: int, is_replaced: bool
) -> None:
    async def story(swarm: Swarm) -> None:
        leader, _ = await begin(swarm)
        await deploy(leader, "web", {"Replicated": {"Replicas": 4}})
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            for host in swarm.hosts[:3]:
                nursery.start_soon(create, host, *(f"{host.name}-{number}" for number in range(5)))
            await until(lambda: len(leader.manager.views.configs))
            leader.freeze()
            await trio.sleep(pause_s)
            leader.thaw()
        await trio.sleep(30)
        assert (swarm.leader is not leader, len(await configs(leader))) == (is_replaced, 15)
        assert leader.manager.views.services.find("web").tasks_made == 4
        assert not any(isinstance(recorded.event, NodeWentDown) for recorded in events(leader))

    play(tmp_path, 4, story)


def test_a_killed_leader_and_a_restart_of_all_managers_need_no_long_wait(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        leader, follower = await begin(swarm)
        leader.die()
        with trio.fail_after(2):
            await create(follower, "first")
        await swarm.wait_until_settled()
        for host in swarm.hosts:
            host.cut_power()
        await until(lambda: not any(host.up.is_set() for host in swarm.hosts))
        await until(lambda: all(host.up.is_set() for host in swarm.hosts))
        with trio.fail_after(4):
            await until(lambda: swarm.leader)

    play(tmp_path, 3, story)


def test_a_read_waits_out_an_election(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        leader, behind = await begin(swarm)
        swarm.isolate(behind)
        await create(leader, "new")
        leader.freeze()
        swarm.switch.blocked = {frozenset((leader.address, behind.address))}
        answer = await behind.ask("GET", "/configs")
        assert (len(answer.json), b"warning" in answer.headers) == (1, False)

    play(tmp_path, 3, story)


@given(3)
async def test_a_manager_that_is_cut_off_never_says_that_an_object_does_not_exist(swarm: Swarm) -> None:
    leader, cut_off, _ = swarm.hosts
    await create(leader, "old")
    await swarm.wait_until_settled()
    swarm.isolate(cut_off)
    await create(leader, "new")
    for kind in ("configs", "secrets", "services", "tasks", "nodes"):
        with pytest.raises(Refused, match=r"503 .*cannot tell whether that object exists"):
            await must(cut_off, "GET", f"/{kind}/new")
    assert (await must(cut_off, "GET", "/configs/old"))["Spec"]["Name"] == "old"
    with pytest.raises(Refused, match="404"):
        await must(leader, "GET", "/secrets/new")
