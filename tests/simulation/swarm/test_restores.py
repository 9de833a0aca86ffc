"""Disks that go back in time, and logs that are copied: the swarm never splits silently, and no log is lost."""

import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from engine.aggregates.swarm.membership import AddressRequest
from engine.lib.errors import DriverError
from tests.simulation.drivers.peers import SimulatedPeers
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, must
from tests.support.stories.swarm_recovery import back_up, listed, recoveries
from tests.support.stories.swarms import configs, create, given, go_on_alone


@pytest.mark.slow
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


@pytest.mark.slow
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
    await swarm.wait_until_settled(lost)


@given(3)
async def test_a_restore_of_another_managers_backup_names_the_machines_that_must_leave(swarm: Swarm) -> None:
    first, second, _ = swarm.hosts
    former_id = second.status.node_id
    backup = await back_up(first, "--keys")
    lines = await second.engine.restore_swarm(backup, AddressRequest(advertise=second.address), b"")
    assert "These managers must leave the swarm and join it again: host3." in lines
    assert any("made on host1" in line and "must leave" in line for line in lines)
    assert any(f"docker node rm {former_id}" in line for line in lines)


async def copy_log(backup: Path, host: Host) -> Callable[[], None]:
    """Restart a host with the `cluster/` of a backup. Return a function that puts its own one back."""
    await host.stay_off()
    restore = host.snapshot("cluster")
    shutil.rmtree(host.disk / "cluster")
    shutil.copytree(backup / "cluster", host.disk / "cluster")
    host.heal()
    await trio.sleep(2)
    return restore


@pytest.mark.slow
@given(3)
async def test_a_refused_force_new_cluster_does_not_fork_later(swarm: Swarm) -> None:
    first, second, _ = swarm.hosts
    restore = await copy_log(await back_up(first, "--keys"), second)
    with pytest.raises(Refused, match="has the log of a swarm"):
        await go_on_alone(second)
    await second.stay_off()
    restore()
    second.heal()
    await swarm.wait_until_settled()
    assert second.manager.replica.membership.history == first.manager.replica.membership.history


@given(2)
async def test_a_manager_that_leaves_sets_a_log_aside_that_it_could_not_use(swarm: Swarm) -> None:
    first, second = swarm.hosts
    backup = await back_up(first)
    await copy_log(backup, second)
    await must(second, "POST", "/swarm/leave?force=1")
    [aside] = second.disk.glob("before-leave-*/cluster/events.db")
    assert (aside.read_bytes(), second.status.error) == ((backup / "cluster/events.db").read_bytes(), "")


@pytest.mark.slow
@given(3)
async def test_a_manager_notices_the_loss_of_changes_that_clients_never_saw(swarm: Swarm) -> None:
    leader, restored, behind = swarm.hosts
    await behind.stay_off()
    await trio.sleep(20)
    restore = restored.snapshot("cluster")
    await swarm.rotate("ManagerToken", leader)
    tokens = (await must(leader, "GET", "/swarm"))["JoinTokens"]
    await trio.sleep(1)
    await leader.stay_off()
    await restored.stay_off()
    restore()
    restored.heal()
    behind.heal()
    await trio.sleep(20)
    assert (swarm.leader, recoveries(restored)) == (None, [True])
    leader.heal()
    await swarm.wait_until_settled()
    assert (await must(restored, "GET", "/swarm"))["JoinTokens"] == tokens


async def go_back_to_being_alone(swarm: Swarm, folder: str, managers: int) -> None:
    """Add managers, and start the first one with a copy from before that, while the others are cut off from it."""
    first = swarm.hosts[0]
    await trio.sleep(1)
    restore = first.snapshot(folder)
    for host in swarm.hosts[1:managers]:
        await swarm.join(host, "Manager", first)
    await create(first, "acknowledged")
    await trio.sleep(1)
    await first.stay_off()
    restore()
    swarm.isolate(first)
    first.heal()
    await trio.sleep(10)


@pytest.mark.slow
@given(1, others=2)
async def test_a_manager_restored_to_a_single_manager_log_does_not_become_leader(swarm: Swarm) -> None:
    first = swarm.hosts[0]
    await go_back_to_being_alone(swarm, "cluster", managers=3)
    assert "older than what it has acknowledged" in first.status.error
    swarm.heal()
    await swarm.wait_until_settled()
    assert await configs(first) == {"acknowledged"}


@given(1, others=1)
async def test_a_restored_manager_votes_for_a_manager_that_its_log_does_not_know(swarm: Swarm) -> None:
    await go_back_to_being_alone(swarm, "cluster", managers=2)
    assert swarm.leader is None
    swarm.heal()
    await swarm.wait_until_settled()
    assert await configs(swarm.hosts[0]) == {"acknowledged"}


@given(1)
async def test_the_only_manager_reports_new_events_after_its_log_was_restored(swarm: Swarm) -> None:
    [only] = swarm.hosts
    await trio.sleep(1)
    restore = only.snapshot("cluster")
    await create(only, *"abcdefgh")
    await trio.sleep(1)
    await only.stay_off()
    restore()
    only.heal()
    await swarm.wait_until_settled()
    await create(only, "after")
    await trio.sleep(1)
    local_events = [recorded.event for recorded in only.engine.store.log.history("membership:self")]
    assert [event.NAME for event in local_events].count("membership.log_rewound") == 1
    assert local_events[-1].attributes == {"name": "after"}


@pytest.mark.slow
@given(1, others=2)
async def test_a_manager_restored_to_a_single_manager_data_root_reports_the_split(swarm: Swarm) -> None:
    first, second, _ = swarm.hosts
    await go_back_to_being_alone(swarm, "", managers=3)
    swarm.heal()
    await trio.sleep(30)
    assert "the swarm has continued without it" in first.status.error
    with pytest.raises(Refused, match=r"503 .* has continued without it"):
        await create(first, "lost")
    assert (await listed(second))["host1"] == "down unreachable"
    await go_on_alone(first)
    await trio.sleep(5)
    await create(first, "kept")


@given(1)
async def test_a_manager_whose_port_is_taken_does_not_record_a_fork(swarm: Swarm) -> None:
    [only] = swarm.hosts
    with patch.object(SimulatedPeers, "listen", side_effect=DriverError("listen", "address already in use")):
        only.die()
        await trio.sleep(1)
        with pytest.raises(Refused, match="address already in use"):
            await go_on_alone(only)
    await swarm.wait_until_settled()
    assert not only.manager.replica.membership.history
