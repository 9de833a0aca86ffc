"""Disks that go back in time, and logs that are copied: the swarm never splits silently, and no log is lost."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, must
from tests.simulation.swarm.test_recovery import back_up, listed, recoveries
from tests.simulation.swarm.test_stories import configs, create, given, go_on_alone


@given(3)
async def test_a_manager_stops_and_keeps_its_log_if_a_restored_majority_has_lost_entries(swarm: Swarm) -> None:
    intact, *restored = swarm.hosts
    await trio.sleep(1)
    restores = [host.snapshot() for host in restored]
    await create(intact, "one", "two", "three")
    for host, restore in zip(restored, restores, strict=True):
        await host.stay_off()
        restore()
    swarm.switch.delay_s = 0.02
    swarm.isolate(intact)
    for host in restored:
        host.heal()
    await trio.sleep(5)
    swarm.heal()
    await trio.sleep(10)
    assert "differ in entry" in intact.status.error
    assert (await listed(swarm.leader))["host1"] == "down unreachable"
    await go_on_alone(intact)
    assert await configs(intact) == {"one", "two", "three"}


@given(2, 1)
async def test_a_worker_accepts_a_restored_manager_that_was_demoted_after_the_backup(swarm: Swarm) -> None:
    restored, lost, worker = swarm.hosts
    await trio.sleep(1)
    restore = restored.snapshot()
    await swarm.set_role(restored.status.node_id, "worker", lost)
    await trio.sleep(20)
    await lost.stay_off()
    await restored.stay_off()
    restore()
    restored.heal()
    await trio.sleep(10)
    token = (await must(restored, "GET", "/swarm"))["JoinTokens"]["Worker"]
    with pytest.raises(Refused, match=r"already part of a swarm.* is no longer a manager"):
        await swarm.join(worker, "Worker", restored, token)
    await go_on_alone(restored)
    await trio.sleep(1)
    await swarm.join(worker, "Worker", restored)
    await swarm.come_to_rest(lost)


async def copy_log(backup: Path, host: Host) -> Callable[[], None]:
    """Restart a host with the `cluster/` of a backup. Return a function that puts its own one back."""
    await host.stay_off()
    restore = host.snapshot("cluster")
    shutil.rmtree(host.disk / "cluster")
    shutil.copytree(backup / "cluster", host.disk / "cluster")
    host.heal()
    await trio.sleep(2)
    return restore


@given(3)
async def test_a_refused_force_new_cluster_does_not_fork_later(swarm: Swarm) -> None:
    first, second, _ = swarm.hosts
    restore = await copy_log(await back_up(first, "--keys"), second)
    with pytest.raises(Refused, match="has the log of a swarm"):
        await go_on_alone(second)
    await second.stay_off()
    restore()
    second.heal()
    await swarm.come_to_rest()
    assert second.manager.history == first.manager.history


@given(2)
async def test_a_manager_that_leaves_sets_a_log_aside_that_it_could_not_use(swarm: Swarm) -> None:
    first, second = swarm.hosts
    backup = await back_up(first)
    await copy_log(backup, second)
    await must(second, "POST", "/swarm/leave?force=1")
    [aside] = second.disk.glob("before-leave-*/cluster/events.db")
    assert (aside.read_bytes(), second.status.error) == ((backup / "cluster/events.db").read_bytes(), "")
