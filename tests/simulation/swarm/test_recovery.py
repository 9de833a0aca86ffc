"""A swarm in a bad week: restored disks, closed ports, new addresses. It recovers, or says that it has not."""

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from engine.aggregates.swarm.membership import AddressRequest
from engine.aggregates.swarm.node import DISK_FULL, NO_ASSIGNMENTS, STRANDED
from engine.lib.errors import DriverError, Rejected
from engine.swarm.agent.manager_access import RemoteManagers
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, addresses, must, play
from tests.support.stories.swarm_recovery import (
    FOREVER,
    GLOBAL,
    ON_WORKER,
    back_up,
    conditions,
    deploy,
    listed,
    recoveries,
)
from tests.support.stories.swarms import configs, create, given, go_on_alone


async def force_update(host: Host, name: str) -> None:
    service = await must(host, "GET", f"/services/{name}")
    service["Spec"]["TaskTemplate"]["ForceUpdate"] = service["Version"]["Index"]
    await must(host, "POST", f"/services/{name}/update?version={service['Version']['Index']}", service["Spec"])
    await trio.sleep(10)


async def go_back(manager: Host, restore: Callable[[], None]) -> None:
    await manager.stay_off()
    restore()
    manager.heal()
    await go_on_alone(manager)


@pytest.mark.slow
@given(3)
async def test_a_follower_restored_from_an_old_disk_catches_up_under_the_same_leader(swarm: Swarm) -> None:
    leader, restored, other = swarm.hosts
    for folder, count, recorded in (("", 2, 1), ("cluster", 40, 2)):  # The second one needs a snapshot of the log.
        restore = restored.snapshot(folder)
        await create(leader, *(f"{folder}{number}" for number in range(count)))
        await trio.sleep(1)
        await restored.stay_off()
        restore()
        restored.heal()
        await trio.sleep(10)
        await swarm.wait_until_settled()
        assert (swarm.leader, recoveries(restored)) == (leader, [True, False] * recorded)
    other.stay_down()
    await create(restored, "last")
    assert len(await configs(restored)) == 43


@pytest.mark.slow
@given(3)
async def test_a_restored_manager_does_not_elect_a_leader_that_lacks_acknowledged_entries(swarm: Swarm) -> None:
    leader, restored, behind = swarm.hosts
    restore = restored.snapshot("cluster")
    await behind.stay_off()
    await create(leader, "acknowledged")
    await trio.sleep(1)
    await leader.stay_off()
    await restored.stay_off()
    restore()
    restored.heal()
    behind.heal()
    await trio.sleep(20)
    assert swarm.leader is None
    assert "older than what it has acknowledged" in restored.status.error
    leader.heal()
    await swarm.wait_until_settled()
    assert await configs(behind) == await configs(restored) == {"acknowledged"}


@pytest.mark.slow
@given(3)
async def test_a_manager_whose_port_is_closed_is_unreachable_everywhere_and_runs_its_tasks(swarm: Swarm) -> None:
    leader, other, closed = swarm.hosts
    swarm.switch.closed.add(closed.address)
    closed.die()
    await trio.sleep(1)
    await deploy(leader, "each", GLOBAL)
    await trio.sleep(15)
    statuses = {"host1": "ready reachable", "host2": "ready reachable", "host3": "ready unreachable"}
    assert await listed(leader) == await listed(other) == statuses
    assert [len(host.machine.processes) for host in swarm.hosts] == [1, 1, 1]
    with pytest.raises(Refused, match=r"503 .* does not answer the leader at 10\.9\.0\.3:2377"):
        await listed(closed)
    assert "does not receive the swarm's log" in closed.status.error
    with pytest.raises(Refused, match="loss of quorum"):
        await swarm.set_role(other.status.node_id, "worker", leader)
    swarm.heal()
    await swarm.wait_until_settled()
    assert set((await listed(closed)).values()) == {"ready reachable"}


@given(1, 1)
async def test_a_node_that_gets_no_assignments_is_down_and_its_tasks_go_elsewhere(swarm: Swarm) -> None:
    leader, worker = swarm.hosts
    with patch.object(RemoteManagers, "connect", side_effect=DriverError("connect", "refused")):
        worker.die()
        await trio.sleep(1)
        await deploy(leader, "web", {"Replicated": {"Replicas": 2}})
        await trio.sleep(35)
        assert ((await listed(leader))["host2"], worker.status.error) == ("down", NO_ASSIGNMENTS)
        assert len(leader.machine.processes) == 2
    await swarm.wait_until_settled()


@pytest.mark.slow
@given(3, 1)
async def test_a_long_time_without_a_leader_loses_no_task(swarm: Swarm) -> None:
    first, *followers, worker = swarm.hosts
    await deploy(first, "each", GLOBAL)
    await trio.sleep(2)
    for host in followers:
        host.stay_down()
    await trio.sleep(60)
    swarm.heal()
    await swarm.wait_until_settled()
    await trio.sleep(10)
    assert len(worker.machine.begun) == 1


@pytest.mark.slow
@given(3)
async def test_a_removed_manager_does_not_answer_from_its_old_state(swarm: Swarm) -> None:
    first, _, removed = swarm.hosts
    node_id = removed.status.node_id
    removed.stay_down()
    await swarm.set_role(node_id, "worker", first)
    await trio.sleep(1)
    await must(first, "DELETE", f"/nodes/{node_id}?force=1")
    removed.heal()
    for _ in range(50):  # From the moment of its start, when it does not know yet.
        await trio.sleep(0.1)
        with pytest.raises(Refused, match="503"):
            await listed(removed)
    with pytest.raises(Refused, match=r"503 .* it was removed"):
        await listed(removed)


@given(1, 1)
async def test_a_job_runs_again_after_a_restore(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "job", {"ReplicatedJob": {}}, Behaviour(after_s=0.1), Placement=ON_WORKER)
    await trio.sleep(5)
    restore = manager.snapshot("cluster")
    await force_update(manager, "job")
    await go_back(manager, restore)
    await force_update(manager, "job")
    assert len(worker.machine.begun) == 3


@given(1, 1)
async def test_a_task_stopped_in_history_that_a_restore_discarded_does_not_count_as_completed(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    policy = {"Condition": "on-failure", "Delay": 10**9}
    await deploy(
        manager, "web", {"Replicated": {"Replicas": 1}}, Behaviour(on_term=0), Placement=ON_WORKER, RestartPolicy=policy
    )
    await trio.sleep(5)
    restore = manager.snapshot("cluster")
    await force_update(manager, "web")
    await go_back(manager, restore)
    await trio.sleep(15)
    running = [task for task in await must(manager, "GET", "/tasks") if task["Status"]["State"] == "running"]
    containers = [task["Status"]["ContainerStatus"]["ContainerID"] for task in running]
    assert containers == [process.key[0] for process in worker.machine.processes.values()] != []


@given(1, 1)
async def test_an_attachment_from_history_that_a_restore_discarded_keeps_its_address(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await must(manager, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Attachable": True})
    await trio.sleep(1)
    restore = manager.snapshot("cluster")
    body = {"Image": IMAGE, "Cmd": FOREVER.words, "HostConfig": {"NetworkMode": "net"}}
    await must(worker, "POST", "/containers/create?name=guest", body)
    await must(worker, "POST", "/containers/guest/start")
    await trio.sleep(1)
    [before] = manager.manager.views.networks.find("net").attachments.values()
    await go_back(manager, restore)
    await trio.sleep(10)
    [after] = manager.manager.views.networks.find("net").attachments.values()
    assert (after.addresses, after.names) == (before.addresses, before.names)


@given(1, 1)
async def test_a_container_whose_address_was_given_away_after_a_restore_is_reported(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await must(manager, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Attachable": True})
    await trio.sleep(1)
    restore = manager.snapshot("cluster")
    body = {"Image": IMAGE, "Cmd": FOREVER.words, "HostConfig": {"NetworkMode": "net"}}
    await must(worker, "POST", "/containers/create?name=guest", body)
    await must(worker, "POST", "/containers/guest/start")
    swarm.isolate(worker)
    await go_back(manager, restore)
    await deploy(manager, "web", GLOBAL, Networks=[{"Target": "net"}])
    await trio.sleep(1)
    swarm.heal()
    await trio.sleep(40)
    assert (await conditions(worker))["address"].endswith("guest on net")
    for verb in ("disconnect", "connect"):
        await must(worker, "POST", f"/networks/net/{verb}", {"Container": "guest"})
    await trio.sleep(20)
    assert await conditions(worker) == {}


@given(1, 1, others=1)
async def test_a_copied_log_is_kept_and_restores_the_swarm_on_a_new_machine(swarm: Swarm) -> None:
    lost, worker, new = swarm.hosts
    await create(lost, "saved")
    backup, worker_id = await back_up(lost, "--keys"), worker.status.node_id
    await lost.stay_off()
    await new.stay_off()
    shutil.copytree(backup / "cluster", new.disk / "cluster")
    new.heal()
    with pytest.raises(Refused, match="has the log of a swarm"):
        await must(new, "POST", "/swarm/init", addresses(new))
    assert "has the log of a swarm" in new.status.error
    await go_on_alone(new)
    assert await configs(new) == {"saved"}
    await trio.sleep(10)
    await swarm.join(worker, "Worker", new)
    await swarm.wait_until_settled(lost)
    assert worker.status.node_id == worker_id


@given(1)
async def test_a_restore_tells_a_wrong_unlock_key_from_a_missing_one(swarm: Swarm) -> None:
    [only] = swarm.hosts
    await go_on_alone(only, AutoLockManagers=True)
    backup = await back_up(only, "--keys")
    for key, message in ((b"", "needs its unlock key"), (bytes(32), "when the backup was made")):
        with pytest.raises(Rejected, match=message):
            await only.engine.restore_swarm(backup, AddressRequest(), key)


@given(2, 1)
async def test_a_restore_checks_the_backup_and_sets_the_present_log_aside(swarm: Swarm) -> None:
    first, second, _ = swarm.hosts
    await create(first, "saved")
    without_keys, backup = await back_up(first), await back_up(first, "--keys")
    await create(first, "later")
    with pytest.raises(Rejected, match="lacks the swarm's keys"):
        await first.engine.restore_swarm(without_keys, AddressRequest(), b"")
    assert await configs(first) == {"saved", "later"}
    await second.stay_off()
    lines = await first.engine.restore_swarm(backup, AddressRequest(advertise=first.address), b"")
    assert "nodes: 3, services: 0, networks: 1, secrets: 0, configs: 1" in lines[0]
    assert lines[2] == "These managers must leave the swarm and join it again: host2."
    assert len(list(first.disk.glob("before-restore-*/cluster/events.db"))) == 1
    first.die()
    await trio.sleep(1)
    await swarm.wait_until_settled(second)
    assert await configs(first) == {"saved"}


@given(1, 1)
async def test_a_worker_does_not_delete_the_log_of_a_manager(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    backup = await back_up(manager, "--keys")
    await worker.stay_off()
    shutil.copytree(backup / "cluster", worker.disk / "cluster", dirs_exist_ok=True)
    worker.heal()
    await trio.sleep(1)
    assert "has the log of a swarm" in worker.status.error
    await must(worker, "POST", "/swarm/leave")
    for name in ("events.db", "keys"):
        assert (worker.disk / "cluster" / name).read_bytes() == (backup / "cluster" / name).read_bytes()


async def successes(*requests: tuple) -> int:
    """Send requests at the same moment, and return how many were accepted."""
    accepted = []

    async def send(request: tuple) -> None:
        with contextlib.suppress(Refused):
            accepted.append(await must(*request))

    async with trio.open_nursery() as nursery:
        for request in requests:
            nursery.start_soon(send, request)
    return len(accepted)


@given(3)
async def test_of_two_conflicting_requests_to_different_managers_one_is_refused(swarm: Swarm) -> None:
    leader, first, other = swarm.hosts
    secret = await must(leader, "POST", "/secrets/create", {"Name": "key", "Data": "eA=="})
    await must(leader, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
    swarm.switch.delay_s, leader.disk_s = 0.01, 0.1

    def service(host: Host, name: str, container: dict | None = None, **fields: object) -> tuple:
        task = {"ContainerSpec": {"Image": IMAGE, **(container or {})}, **fields}
        mode = {"Replicated": {"Replicas": 0}}
        return host, "POST", "/services/create", {"Name": name, "Mode": mode, "TaskTemplate": task, **fields}

    def network(host: Host, vni: str) -> tuple:
        options = {"com.docker.network.driver.overlay.vxlanid_list": vni}
        body = {
            "Name": f"n{vni}",
            "Driver": "overlay",
            "Options": options,
            "IPAM": {"Config": [{"Subnet": "10.7.0.0/24"}]},
        }
        return host, "POST", "/networks/create", body

    secrets = {"Secrets": [{"SecretID": secret["ID"], "SecretName": "key", "File": {"Name": "key"}}]}
    port = {"Ports": [{"TargetPort": 80, "PublishedPort": 80}]}
    assert await successes(service(first, "a", secrets), (other, "DELETE", "/secrets/key")) == 1
    assert await successes(service(first, "b", Networks=[{"Target": "net"}]), (other, "DELETE", "/networks/net")) == 1
    assert await successes(service(first, "c", EndpointSpec=port), service(other, "d", EndpointSpec=port)) == 1
    assert await successes(network(first, "7"), network(other, "8")) == 1


@pytest.mark.slow
def test_nodes_that_reboot_with_other_addresses_are_followed(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        first, second, worker = swarm.hosts
        await must(first, "POST", "/swarm/init", {"ListenAddr": "0.0.0.0:2377"})
        tokens = (await must(first, "GET", "/swarm"))["JoinTokens"]
        for host, role in ((second, "Manager"), (worker, "Worker")):
            body = {"ListenAddr": "0.0.0.0:2377", "RemoteAddrs": [first.address], "JoinToken": tokens[role]}
            await must(host, "POST", "/swarm/join", body)
        await must(first, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
        await deploy(first, "each", GLOBAL, Networks=[{"Target": "net"}])
        for number, host in enumerate((worker, second, first), 101):  # Each manager is needed for a majority.
            await swarm.wait_until_settled()
            await host.reboot_at(f"10.9.0.{number}")
            await trio.sleep(20)
        await swarm.wait_until_settled()
        nodes = await must(second, "GET", "/nodes")
        assert [node["Status"]["Addr"] for node in nodes] == [host.address for host in swarm.hosts]
        assert worker.status.managers == (f"{second.address}:2377", f"{first.address}:2377")
        assert {peer.address for peer in first.machine.swarm.overlays.path.peers} == {second.address, worker.address}

    play(tmp_path, 3, story)


@given(1, 1)
async def test_a_node_whose_fixed_address_is_gone_is_down_until_it_is_back(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    address = worker.address
    await worker.reboot_at("10.9.0.101")
    await trio.sleep(10)
    assert ((await listed(manager))["host2"], worker.status.error) == ("down", STRANDED)
    await worker.reboot_at(address)
    await swarm.wait_until_settled()


@given(1, 1)
async def test_a_short_loss_of_a_fixed_address_costs_no_task(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "web", {"Replicated": {"Replicas": 2}})
    await swarm.wait_until_settled()
    await trio.sleep(10)  # Each node has checked its address by then.
    with patch.object(manager.machine, "address", "10.9.0.101"):
        await trio.sleep(6)
    await trio.sleep(20)
    assert manager.manager.views.services.find("web").tasks_made == 2
    with patch.object(worker.machine, "address", "10.9.0.101"):
        await trio.sleep(20)
        assert worker.status.error == STRANDED
    await swarm.wait_until_settled()


@given(1, others=2)
async def test_a_node_is_down_without_its_fixed_data_path_address_unless_it_never_had_it(swarm: Swarm) -> None:
    manager, worker, behind_router = swarm.hosts
    token, address = (await must(manager, "GET", "/swarm"))["JoinTokens"]["Worker"], worker.address
    body = {"ListenAddr": "0.0.0.0:2377", "RemoteAddrs": [manager.address], "JoinToken": token}
    await must(worker, "POST", "/swarm/join", body | {"DataPathAddr": address})
    await must(behind_router, "POST", "/swarm/join", body | {"DataPathAddr": "192.0.2.9"})
    await worker.reboot_at("10.9.0.101")
    await trio.sleep(20)
    assert await listed(manager) == {"host1": "ready reachable", "host2": "down", "host3": "ready"}
    assert worker.status.error == STRANDED
    await worker.reboot_at(address)
    await swarm.wait_until_settled()


@pytest.mark.slow
@given(3, 1)
async def test_a_pause_of_the_network_costs_no_task_before_three_heartbeats_are_missed(swarm: Swarm) -> None:
    await deploy(swarm.leader, "web", {"Replicated": {"Replicas": 4}})

    async def pause(host: Host, period_s: int, pause_s: float) -> int:
        """Return how many tasks have been made afterwards."""
        cluster = await must(swarm.leader, "GET", "/swarm")
        spec = cluster["Spec"] | {"Dispatcher": {"HeartbeatPeriod": period_s * 10**9}}
        await must(swarm.leader, "POST", f"/swarm/update?version={cluster['Version']['Index']}", spec)
        await trio.sleep(period_s - 0.5)
        swarm.isolate(host)
        await trio.sleep(pause_s)
        swarm.heal()
        await trio.sleep(20)
        return swarm.leader.manager.views.services.find("web").tasks_made

    worker = swarm.hosts[3]
    assert [await pause(host, 5, 6) for host in (worker, swarm.leader)] == [4, 4]
    assert await pause(worker, 20, 35) == 4
    assert await pause(worker, 5, 20) == 5


@given(1, 2)
async def test_a_pause_of_the_only_manager_costs_no_task(swarm: Swarm) -> None:
    manager = swarm.leader
    await deploy(manager, "web", {"Replicated": {"Replicas": 3}})
    for _ in range(3):
        await trio.sleep(10)
        manager.freeze()
        await trio.sleep(30)
        manager.thaw()
    await trio.sleep(10)
    assert [len(host.machine.begun) for host in swarm.hosts] == [1, 1, 1]


@pytest.mark.slow
@given(3, 1)
async def test_a_worker_that_reaches_only_followers_stays_ready(swarm: Swarm) -> None:
    leader, *followers, worker = swarm.hosts
    cluster = await must(leader, "GET", "/swarm")
    await must(
        leader, "POST", "/swarm/update?version=1", cluster["Spec"] | {"Dispatcher": {"HeartbeatPeriod": 5 * 10**9}}
    )
    await trio.sleep(4)
    swarm.switch.blocked = {frozenset((worker.address, leader.address))}
    await trio.sleep(40)
    await deploy(leader, "each", GLOBAL)
    await trio.sleep(5)
    node = leader.manager.views.nodes.find(worker.status.node_id)
    assert (node.down_at, node.address, worker.status.error, len(worker.machine.processes)) == (
        0,
        worker.address,
        "",
        1,
    )
    swarm.heal()
    await trio.sleep(40)
    swarm.switch.blocked = {frozenset((worker.address, follower.address)) for follower in followers}
    for _ in range(10):
        await trio.sleep(1)
        assert not worker.status.error


@given(1, 1)
async def test_a_node_that_comes_back_keeps_the_tasks_that_have_no_replacement(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "pinned", {"Replicated": {"Replicas": 1}}, Placement=ON_WORKER)
    await deploy(manager, "each", GLOBAL)
    await trio.sleep(1)
    await deploy(manager, "free", {"Replicated": {"Replicas": 2}})
    await trio.sleep(1)
    swarm.isolate(worker)
    await trio.sleep(30)
    assert {task.is_wanted for task in manager.manager.views.tasks.of(worker.status.node_id)} == {False}
    swarm.heal()
    await trio.sleep(20)
    views = manager.manager.views
    assert (len(worker.machine.begun), len(worker.machine.processes), len(manager.machine.processes)) == (3, 2, 3)
    assert [task.serves for task in views.tasks.of(views.services.find("pinned").id)] == [True]


@given(1, 2)
async def test_a_task_is_stopped_only_after_all_nodes_have_removed_it_from_their_rules(swarm: Swarm) -> None:
    manager, worker, slow = swarm.hosts
    template = {
        "ContainerSpec": {"Image": IMAGE, "Args": FOREVER.words},
        "Placement": {"Constraints": ["node.hostname==host2"]},
    }
    spec = {"Name": "web", "TaskTemplate": template, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}}
    await must(manager, "POST", "/services/create", spec)
    await trio.sleep(2)
    overlays, kernel_is_done = slow.machine.swarm.overlays, trio.Event()

    async def apply(path: object) -> dict:
        await kernel_is_done.wait()
        return {}

    with patch.object(overlays, "apply", apply):
        await must(manager, "POST", "/services/web/update?version=1", spec | {"Mode": {"Replicated": {"Replicas": 0}}})
        await trio.sleep(10)
        assert len(worker.machine.processes) == 1
        kernel_is_done.set()
        await trio.sleep(3)
    assert not worker.machine.processes


@given(1, 1)
async def test_a_node_with_a_full_disk_says_so_keeps_its_tasks_and_gets_no_more(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "old", {"Replicated": {"Replicas": 2}})
    await trio.sleep(2)
    worker.fill_disk()
    await deploy(manager, "new", {"Replicated": {"Replicas": 2}})
    await trio.sleep(30)
    assert ((await listed(manager))["host2"], worker.status.error) == ("down", DISK_FULL)
    assert [len(host.machine.processes) for host in swarm.hosts] == [3, 1]
    swarm.heal()
    await swarm.wait_until_settled()
    assert len(worker.machine.processes) == len(worker.machine.begun) == 1


@given(1, 1)
async def test_a_rotation_of_the_root_replaces_the_keys_of_encrypted_networks(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await must(manager, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Options": {"encrypted": ""}})
    await deploy(manager, "each", GLOBAL, Networks=[{"Target": "net"}])

    async def keys() -> set[bytes]:
        await trio.sleep(10)
        first_path, second_path = (host.machine.swarm.overlays.path for host in swarm.hosts)
        assert (first_path.peers, second_path.peers) == ((second_path.own,), (first_path.own,))
        return {first_path.own.key, second_path.own.key}

    before = await keys()
    await swarm.rotate("root", manager)
    assert len(before | await keys()) == 4
    assert len(worker.machine.begun) == 1


@pytest.mark.slow
@given(3)
async def test_health_names_lost_managers_stuck_tasks_and_a_lost_majority(swarm: Swarm) -> None:
    leader, second, third = swarm.hosts
    await deploy(leader, "nowhere", {"Replicated": {"Replicas": 1}}, Placement=ON_WORKER)
    assert await conditions(leader) == {}
    await third.stay_off()
    await trio.sleep(310)
    raised = await conditions(leader)
    assert set(raised) == {"managers", "nodes", "tasks", "replicas"}
    assert "if one more is lost" in raised["managers"]
    assert "nowhere (pending)" in raised["tasks"]
    await second.stay_off()
    await trio.sleep(10)
    assert (await leader.ask("GET", "/health")).status == 503
    assert "does not have a leader" in (await conditions(leader))["swarm"]
    swarm.heal()
    await swarm.wait_until_settled()
    await must(leader, "DELETE", "/services/nowhere")
    await trio.sleep(10)
    assert await conditions(leader) == {}


@given(1, 2)
async def test_a_task_is_not_stopped_while_a_node_fails_to_remove_its_rule(swarm: Swarm) -> None:
    manager, worker, failing = swarm.hosts
    container = {"Image": IMAGE, "Args": FOREVER.words}
    template = {"ContainerSpec": container, "Placement": {"Constraints": ["node.hostname==host2"]}}
    spec = {"Name": "web", "TaskTemplate": template, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}}
    await must(manager, "POST", "/services/create", spec)
    await trio.sleep(2)
    with patch.object(failing.machine.swarm.overlays, "apply", return_value={"30000/tcp": "out of memory"}):
        await must(manager, "POST", "/services/web/update?version=1", spec | {"Mode": {"Replicated": {"Replicas": 0}}})
        await trio.sleep(5)
        assert len(worker.machine.processes) == 1
    await trio.sleep(15)
    assert not worker.machine.processes


async def deploy_database(manager: Host) -> None:
    """Create a service on the worker that needs 8 s to close its volume."""
    mount = {"Type": "volume", "Source": "data", "Target": "/data"}
    container = {"Image": IMAGE, "Args": Behaviour(linger_s=8).words, "Mounts": [mount]}
    await deploy(manager, "db", {"Replicated": {"Replicas": 1}}, ContainerSpec=container, Placement=ON_WORKER)


async def expect_replacement_without_overlap(worker: Host) -> None:
    processes = worker.machine.processes
    assert len(processes) == 1
    [former] = processes.values()
    for _ in range(300):
        await trio.sleep(0.1)
        assert len(processes) <= 1
    [successor] = processes.values()
    assert successor.key != former.key


@pytest.mark.slow
@given(1, 1)
async def test_a_database_that_was_updated_while_its_node_was_down_never_runs_twice(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy_database(manager)
    await trio.sleep(5)
    swarm.isolate(worker)
    await trio.sleep(20)
    await force_update(manager, "db")
    swarm.heal()
    await expect_replacement_without_overlap(worker)


@pytest.mark.slow
@given(1, 1)
async def test_a_database_that_is_removed_and_deployed_again_never_runs_twice(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy_database(manager)
    await trio.sleep(5)
    await must(manager, "DELETE", "/services/db")
    await deploy_database(manager)
    await expect_replacement_without_overlap(worker)
