"""Cluster volumes while plugins, nodes and leaders fail."""

import math

import pytest

from tests.simulation.drivers.csi import DiskArray
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.services import VOLUME, database, install_storage
from tests.simulation.swarm.swarm import Refused, Swarm, must
from tests.support.stories.swarms import given, until


def errors(host: Host) -> str:
    return " ".join(task.seen.error for task in host.manager.views.tasks)


async def deploy(swarm: Swarm, *failing: str) -> DiskArray:
    array = install_storage(swarm)
    array.failing = set(failing)
    await must(swarm.hosts[0], "POST", "/volumes/create", VOLUME)
    await must(swarm.hosts[0], "POST", "/services/create", database("node.role==worker"))
    return array


async def holder(swarm: Swarm) -> Host:
    await until(lambda: any(host.machine.processes for host in swarm.hosts))
    return next(host for host in swarm.hosts if host.machine.processes)


@pytest.mark.slow
@given(1, 2)
async def test_a_lost_node_keeps_its_volume_until_it_is_removed(swarm: Swarm) -> None:
    first, array, lost = swarm.hosts[0], await deploy(swarm), await holder(swarm)
    node_id, lost.down_s = lost.status.node_id, math.inf
    lost.cut_power()
    await until(lambda: f"stays on node {node_id}, which is down" in errors(first))
    assert array.attached == {("data", lost.name)}
    await must(first, "DELETE", f"/nodes/{node_id}")
    assert {("data", (await holder(swarm)).name)} == array.attached == array.mounted
    assert not array.wrong


@pytest.mark.slow
@given(3, 1)
async def test_each_failed_call_is_shown_and_repeated_also_by_the_next_leader(swarm: Swarm) -> None:
    first, second, *_ = swarm.hosts
    array = await deploy(swarm, "create", "attach", "mount", "unmount", "detach", "delete")
    for call in ("create", "attach", "mount"):
        await until(lambda: f": {call} has timed out" in errors(second))
        if call == "attach":
            first.stay_down()
        array.failing.remove(call)
    await holder(swarm)
    await must(second, "DELETE", "/services/db")
    for call in ("unmount", "detach"):
        await until(lambda: call in second.manager.views.volumes.find("data").pending_error)
        assert (await must(second, "GET", "/volumes/data"))["Status"]["Error"] == f"{call} has timed out"
        array.failing.remove(call)
    await until(lambda: not second.manager.views.volumes.find("data").publications)
    with pytest.raises(Refused, match="keeps trying: delete has timed out"):
        await must(second, "DELETE", "/volumes/data")
    array.failing.clear()
    await until(lambda: not second.manager.views.volumes)
    assert not (array.volumes)
    assert not (array.attached)
    assert not (array.mounted)
    assert not (array.wrong)


@pytest.mark.slow
@given(1, 1)
async def test_a_node_unmounts_a_volume_that_is_removed_by_force_and_when_it_leaves(swarm: Swarm) -> None:
    first, array, worker = swarm.hosts[0], await deploy(swarm), await holder(swarm)
    await must(first, "DELETE", "/volumes/data?force=1")
    worker.die()
    await until(lambda: not array.mounted)
    assert (array.volumes, worker.machine.processes) == ({"data"}, {})
    await must(first, "POST", "/volumes/create", VOLUME)
    await must(await holder(swarm), "POST", "/swarm/leave")
    assert not (array.mounted)
    assert not (worker.machine.swarm.files.owners())


@pytest.mark.slow
@given(1)
async def test_bad_requests_and_volumes_that_were_never_ready_leave_nothing(swarm: Swarm) -> None:
    first, array, spec = swarm.hosts[0], install_storage(swarm), VOLUME["ClusterVolumeSpec"]
    await must(first, "POST", "/volumes/create", VOLUME | {"DriverOpts": {"un": "known"}})
    for change, message in (
        ({}, "409 .* volume data already exists"),
        ({"Driver": "local"}, '404 CSI plugin "local" not found'),
        ({"ClusterVolumeSpec": {}}, "400 .* AccessMode must not be nil"),
        ({"ClusterVolumeSpec": spec | {"Availability": "on"}}, "400 invalid availability"),
        ({"ClusterVolumeSpec": spec | {"Secrets": [{"Secret": "x"}]}}, "400 .* secret not found: x"),
    ):
        with pytest.raises(Refused, match=message):
            await must(first, "POST", "/volumes/create", VOLUME | change)
    for version, change, message in ((7, {}, "out of sequence"), (1, {"Group": "new"}, "Group cannot be updated")):
        with pytest.raises(Refused, match=message):
            await must(first, "PUT", f"/volumes/data?version={version}", {"Spec": change})
    await must(first, "DELETE", "/volumes/data")
    await must(first, "POST", "/volumes/create", VOLUME)
    await until(lambda: array.volumes)
    await must(first, "DELETE", "/volumes/data")
    assert not (array.volumes)
    assert not (first.manager.views.volumes)


@pytest.mark.slow
@given(1)
async def test_options_and_mount_flags_reach_the_plugin_and_the_client_but_not_the_log(swarm: Swarm) -> None:
    first, options = swarm.hosts[0], {"password": "swordfish"}
    install_storage(swarm)
    spec = {"AccessMode": {"MountVolume": {"MountFlags": ["password=swordfish"]}}}
    await must(first, "POST", "/volumes/create", VOLUME | {"DriverOpts": options, "ClusterVolumeSpec": spec})
    await until(lambda: first.manager.views.volumes.find("data").info)
    volume = await must(first, "GET", "/volumes/data")
    assert volume["Options"] == volume["ClusterVolume"]["Info"]["VolumeContext"] == options
    assert volume["ClusterVolume"]["Spec"]["AccessMode"]["MountVolume"] == spec["AccessMode"]["MountVolume"]
    assert "swordfish" not in repr(first.manager.views.volumes.find("data"))
