"""What is wrong with a node that is ready reaches the managers (docs/guides/monitor.md, "Monitor a swarm")."""

import contextlib
import io
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
import trio

from engine.aggregates.swarm.node import CANNOT_START
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.data_path import PATH_FAULTS_MAX, DataPath, DataPeer, Mesh
from engine.daemon.monitoring.conditions import checks
from engine.eventlog.write.log_file import LogFile
from engine.planning.swarm.node_conditions import reportable
from engine.raft.core.messages import PeerID
from engine.raft.node import Follower, Node
from engine.swarm.agent.condition import NodeCondition
from engine.swarm.agent.path_prober import PathProber
from replay.cli.main import main as replay
from tests.simulation.drivers.swarm import SimulatedOverlays
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.hosts import CURRENT, Host
from tests.simulation.swarm.swarm import Swarm, must
from tests.support.stories.swarm_recovery import FOREVER, GLOBAL, ON_WORKER, conditions, deploy
from tests.support.stories.swarms import create, given


async def share_network(manager: Host, **options: str) -> None:
    await must(manager, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Options": options})
    await deploy(manager, "everywhere", GLOBAL, Networks=[{"Target": "net"}])


async def message(manager: Host, host: Host) -> str:
    node = await must(manager, "GET", f"/nodes/{host.status.node_id}")
    return str(node["Status"].get("Message", ""))


def why(manager: Host, name: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        replay(["--log", str(manager.disk), "why", name])
    return " ".join(output.getvalue().split())


@pytest.mark.slow
@given(1, 2)
async def test_broken_paths_of_an_encrypted_network_are_reported_in_time_and_clear(swarm: Swarm) -> None:
    manager, second, third = swarm.hosts
    await share_network(manager, encrypted="")
    await trio.sleep(10)
    largest_packet = second.machine.swarm.overlays.largest_packet
    largest_packet |= {manager.address: -1, third.address: 1000}
    await trio.sleep(30)
    raised = await conditions(second)
    assert "between host2 and host1 does not get through on UDP port 4790" in raised["data_path"]
    assert "1500 bytes from host2 do not reach host3" in raised["mtu"]
    assert raised["mtu"] in await message(manager, second)
    assert (await conditions(manager))["node"].startswith("node host2: ")
    largest_packet.clear()
    await trio.sleep(15)
    assert await conditions(second) == await conditions(manager) == {}


@pytest.mark.slow
@given(1, 1)
async def test_a_frozen_or_down_peer_is_not_reported_as_a_broken_path(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await share_network(manager)
    await trio.sleep(10)
    largest_packet = manager.machine.swarm.overlays.largest_packet
    for frozen_s in (8, 14, 40):
        largest_packet[worker.address] = -1
        worker.freeze()
        await trio.sleep(frozen_s)
        worker.thaw()
        await trio.sleep(3)
        largest_packet.clear()
        await trio.sleep(20)
    assert "overlay traffic" not in why(manager, "host1")


@pytest.mark.slow
@given(3)
async def test_a_manager_that_advances_but_stays_behind_is_reported(swarm: Swarm) -> None:
    leader, _, slow = swarm.hosts
    slow_peer, follower = slow.manager.log.id, Node.follower

    def behind(node: Node, peer: PeerID) -> Follower:
        actual = follower(node, peer)
        return Follower(actual.match - 20, False, True) if peer == slow_peer else actual

    with patch.object(Node, "follower", behind):
        for number in range(20):
            await create(leader, f"config{number}")
            await trio.sleep(1)
        assert "host3 is more than 10 seconds behind" in (await conditions(slow))["lag"]
        assert set(await conditions(leader)) == {"node"}
        assert "ready but behind" in why(leader, "swarm")
        assert "1 more of 3 managers may be lost" in why(leader, "swarm")
    await trio.sleep(3)
    assert await conditions(slow) == {}


@pytest.mark.slow
@given(1, 1)
async def test_an_expiring_certificate_and_stuck_tasks_are_reported_on_their_node(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    near_its_end = property(lambda _: (0, worker.clock.now_ns() + 10**9))
    with patch("engine.swarm.reactor.SwarmReactor.certificate_validity", near_its_end):
        await worker.engine.conditions._record()  # Simulated engines do not probe their hosts.
        await trio.sleep(7)
        assert "certificate has not been renewed" in await message(manager, worker)
        assert "certificate has not been renewed" in why(manager, "host2")
    await worker.engine.conditions._record()
    with patch("engine.swarm.agent.executor.Executor.assign"):
        await deploy(manager, "waits", GLOBAL, Placement=ON_WORKER)
        await trio.sleep(320)
    assert (await message(manager, worker)).startswith("tasks on host2 have not started")
    assert set(await conditions(worker)) == {"tasks"}


@pytest.mark.slow
@given(1, 1)
async def test_the_warnings_of_a_node_that_dies_end_only_when_it_is_back_without_them(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await share_network(manager)
    problems = [Condition(kind="disk", cause="the disk is full", remedy="Free it.")]
    worker.engine.conditions.add_check(lambda: problems)
    await worker.engine.conditions._record()
    largest_packet = manager.machine.swarm.overlays.largest_packet
    largest_packet[worker.address] = -1
    await trio.sleep(40)

    def reported() -> set[str]:
        return {condition.key for condition in manager.engine.conditions.current()}

    before = reported()
    assert {"node host2 disk", "data_path host2:4789"} <= before
    worker.freeze()
    for _ in range(60):
        await trio.sleep(1)
        assert before <= reported()
    assert (await conditions(manager))["node"].startswith("node host2, before it went down: ")

    problems.clear()
    largest_packet.clear()
    worker.thaw()
    await worker.engine.conditions._record()
    await trio.sleep(40)
    assert reported() == set()


@given(1, 1)
async def test_a_node_that_cannot_apply_its_rules_says_so_until_it_can(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    with patch.object(worker.machine.swarm.overlays, "apply", return_value={"30000/tcp": "out of memory"}):
        await share_network(manager)
        await trio.sleep(2)
        assert (await conditions(worker))["routing"].endswith("networks: out of memory")
        await worker.engine.conditions._record()
        await trio.sleep(7)
        assert "cannot apply the rules" in await message(manager, worker)
    await trio.sleep(15)
    assert await conditions(worker) == {}

    with patch.object(worker.engine._reactors.swarm.router._network, "rebalance", return_value={"web": "no table"}):
        await trio.sleep(15)
        assert (await conditions(worker))["routing"].endswith("container web: no table")
    await trio.sleep(15)
    assert await conditions(worker) == {}


@given(1, 2)
async def test_a_node_that_cannot_start_containers_keeps_its_tasks_and_gets_no_more(swarm: Swarm) -> None:
    manager, worker, healthy = swarm.hosts
    await deploy(manager, "each", GLOBAL)
    await trio.sleep(2)
    hung = await checks.supervisor(AsyncMock(**{"is_responsive.return_value": False}), "/run")
    for host in (manager, worker):
        host.engine.conditions.add_check(lambda: hung)
        await host.engine.conditions._record()
    await trio.sleep(1)
    assert await message(manager, manager) == await message(manager, worker) == CANNOT_START
    await deploy(manager, "web", {"Replicated": {"Replicas": 2}})
    await trio.sleep(5)
    assert [len(host.machine.processes) for host in (manager, worker, healthy)] == [1, 1, 3]

    hung.clear()
    for host in (manager, worker):
        await host.engine.conditions._record()
    await swarm.wait_until_settled()
    assert [len(host.machine.begun) for host in (manager, worker, healthy)] == [1, 1, 3]


@given(1, 1)
async def test_a_node_whose_log_hangs_says_so_and_is_down(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    recovered, write = trio.Event(), LogFile.write

    async def stalled_write(*arguments: Any) -> None:
        if CURRENT.get() is worker:
            await recovered.wait()
        await write(*arguments)

    with patch.object(LogFile, "write", stalled_write):
        try:
            await deploy(manager, "each", GLOBAL)
            await trio.sleep(40)
            assert "has not finished" in (await conditions(worker))["commit"]
            assert await message(manager, worker) == CANNOT_START
        finally:
            recovered.set()
        await trio.sleep(10)
    await swarm.wait_until_settled()
    assert await conditions(worker) == {}


@given(1, 1)
async def test_a_node_says_that_it_is_drained_when_its_last_task_has_stopped(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "each", GLOBAL, Behaviour(linger_s=5))
    await trio.sleep(2)
    path = f"/nodes/{worker.status.node_id}/update?version=1"
    await must(manager, "POST", path, {"Role": "worker", "Availability": "drain"})
    await trio.sleep(4)
    assert (await message(manager, worker), len(worker.machine.processes)) == ("draining: 1 task left.", 1)
    await trio.sleep(2)
    assert (await message(manager, worker), len(worker.machine.processes)) == ("drained.", 0)


@given(1, 1)
async def test_the_drain_of_a_node_that_is_down_ends(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "each", GLOBAL)
    await trio.sleep(2)
    path = f"/nodes/{worker.status.node_id}"
    await worker.stay_off()
    await trio.sleep(10)
    await must(manager, "POST", f"{path}/update?version=1", {"Role": "worker", "Availability": "drain"})
    await trio.sleep(1)
    assert (await must(manager, "GET", path))["Status"]["Message"] == "drained. heartbeat failure"


@given(1, 2)
async def test_without_a_manager_all_nodes_take_an_ended_task_out_of_their_virtual_addresses(swarm: Swarm) -> None:
    manager, *workers = swarm.hosts
    await must(manager, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
    await deploy(manager, "web", GLOBAL, Networks=[{"Target": "net"}])
    await trio.sleep(5)
    for worker in workers:
        worker.machine.swarm.overlays.peers = {other.address: other.machine.swarm.overlays for other in workers}

    def backends() -> list[int]:
        by_network = (worker.engine._reactors.swarm.router._network.vips for worker in workers)
        return [len(targets) for networks in by_network for vips in networks.values() for targets in vips.values()]

    manager.stay_down()
    await trio.sleep(5)
    assert backends() == [3, 3]
    (container,) = workers[0].engine.store.views.containers
    await must(workers[0], "POST", f"/containers/{container.container_id}/kill")
    await trio.sleep(2)
    assert backends() == [2, 2]
    manager.heal()
    await trio.sleep(30)
    assert backends() == [3, 3]


async def publish(manager: Host) -> None:
    """Run a task on each node, behind a port of the routing mesh."""
    template = {"ContainerSpec": {"Image": IMAGE, "Args": FOREVER.words}}
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    spec = {"Name": "web", "Mode": GLOBAL, "TaskTemplate": template, "EndpointSpec": ports}
    await must(manager, "POST", "/services/create", spec)
    await trio.sleep(5)


@given(1, 2)
async def test_without_a_manager_all_nodes_take_an_ended_task_out_of_the_mesh(swarm: Swarm) -> None:
    manager, *workers = swarm.hosts
    await publish(manager)
    for worker in workers:
        worker.machine.swarm.overlays.peers = {other.address: other.machine.swarm.overlays for other in workers}

    def targets() -> list[int]:
        ports = (port for worker in workers for port in worker.machine.swarm.overlays.path.mesh.ports)
        return [len(port.local) + sum(port.remote.values()) for port in ports]

    manager.stay_down()
    await trio.sleep(5)
    assert targets() == [3, 3]
    (container,) = workers[0].engine.store.views.containers
    await must(workers[0], "POST", f"/containers/{container.container_id}/kill")
    await trio.sleep(2)
    assert targets() == [2, 2]
    manager.heal()
    await trio.sleep(30)
    assert targets() == [3, 3]


@given(1, 1)
async def test_a_rebooted_node_is_ready_only_when_it_serves_the_published_ports(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await publish(manager)
    path = f"/nodes/{worker.status.node_id}"
    await worker.stay_off()
    await trio.sleep(20)
    kernel, apply = trio.Event(), SimulatedOverlays.apply

    async def slow_apply(overlays: SimulatedOverlays, data_path: DataPath) -> Any:
        await kernel.wait()
        return await apply(overlays, data_path)

    with patch.object(SimulatedOverlays, "apply", slow_apply):
        worker.heal()
        await trio.sleep(8)
        assert (await must(manager, "GET", path))["Status"]["State"] == "down"
        kernel.set()
        await trio.sleep(0.5)
    assert (await must(manager, "GET", path))["Status"]["State"] == "ready"


@given(1, 1)
async def test_why_on_a_worker_says_to_ask_a_manager(swarm: Swarm) -> None:
    for host, is_worker in zip(swarm.hosts, (False, True), strict=True):
        for question in (["web"], []):
            with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
                replay(["--log", str(host.disk), "why", *question])
            assert ("ask a manager" in " ".join(output.getvalue().split())) == is_worker


@given(1, 1)
async def test_a_worker_shows_the_same_peers_and_services_of_a_network_as_a_manager(swarm: Swarm) -> None:
    await share_network(swarm.leader)
    await trio.sleep(3)
    of_manager, of_worker = [await must(host, "GET", "/networks/net?verbose=true") for host in swarm.hosts]
    assert len(of_worker["Services"]["everywhere"]["Tasks"]) == 2
    assert (of_worker["Peers"], of_worker["Services"]) == (of_manager["Peers"], of_manager["Services"])


async def test_a_node_among_a_thousand_probes_few_at_a_time_and_is_not_held_up_by_dead_ones(
    autojump_clock: trio.abc.Clock,
) -> None:
    peers = tuple(DataPeer(number, f"10.9.{number >> 8}.{number & 255}") for number in range(2, 1001))
    mesh = Mesh(vni=4096, mtu=1450, bridge="", subnet="", ports=())
    path = DataPath(own=DataPeer(1, "10.9.0.1"), peers=peers, port=4789, mesh=mesh)
    overlays, condition = SimulatedOverlays(), NodeCondition(lambda: None)
    dead = peers[: 2 * PATH_FAULTS_MAX]
    overlays.largest_packet = {peer.address: -1 for peer in (*dead, peers[-1])}
    condition.down_peers = tuple(peer.number for peer in dead)
    with patch.object(overlays, "probe", wraps=overlays.probe) as probe, trio.move_on_after(12 * 60):
        await PathProber(overlays, lambda: path, condition).run()
    assert {call.args[1] for call in probe.call_args_list} == set(peers)
    assert probe.call_count < 1200
    assert 1000 in {fault.peer for fault in condition.path_faults}


@given(1)
async def test_a_slow_node_reports_that_it_is_late_also_during_a_long_round_of_probes(swarm: Swarm) -> None:
    """Otherwise the leader would blame the network for the probes that this node answers too late."""
    (host,) = swarm.hosts
    mesh = Mesh(vni=4096, mtu=1450, bridge="", subnet="", ports=())
    path = DataPath(own=DataPeer(1, "10.9.0.1"), peers=(DataPeer(2, "10.9.0.2"),), port=4789, mesh=mesh)
    overlays, condition = SimulatedOverlays(), NodeCondition(lambda: None)

    async def probe_slowly(*_: object) -> None:
        await trio.sleep(60)

    async def run_on_host() -> None:
        CURRENT.set(host)
        await PathProber(overlays, lambda: path, condition).run()

    with patch.object(overlays, "probe", probe_slowly):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_on_host)
            await trio.sleep(5)
            with trio.move_on_after(30):
                await host.starve(0.2)
            nursery.cancel_scope.cancel()
    assert condition.was_late


@pytest.mark.slow
@given(1, 1)
async def test_a_cloned_node_is_reported_but_one_that_has_moved_is_not(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    sessions = manager.manager.sessions
    record_heartbeat = sessions.record_heartbeat
    senders: tuple[str, ...] = ()

    async def from_senders(node_id: Any, report: Any, _remote: str) -> bool:
        return any([await record_heartbeat(node_id, report, sender) for sender in senders])

    with patch.object(sessions, "record_heartbeat", from_senders):
        senders = ("192.0.2.7",)
        await trio.sleep(12)
        assert await message(manager, worker) == ""
        senders = ("192.0.2.7", "192.0.2.8")
        await trio.sleep(12)
        assert "192.0.2.7 and 192.0.2.8 both claim to be node host2" in await message(manager, worker)
        senders = ("192.0.2.7",)
        await trio.sleep(30)
        assert await message(manager, worker) == ""


def test_a_worker_cannot_report_long_texts_or_what_the_leader_decides() -> None:
    forged = Condition(kind="data_path", cause="", remedy="")
    long = [Condition(kind="disk", subject=str(number), cause="\x1b\n" * 999, remedy="") for number in range(9)]
    accepted = reportable([forged, *long])
    assert [condition.kind for condition in accepted] == ["disk"] * 4
    assert all(condition.cause.isprintable() and len(condition.cause) <= 1000 for condition in accepted)
