"""What a stranger, or a node with a valid certificate, cannot do to its swarm."""

import contextlib
from unittest.mock import patch

import pytest
import trio

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.network.interfaces import HostInterface
from engine.aggregates.values.swarm.cluster import PROTOCOL, Availability, CsiNode, NodeDescription
from engine.drivers.interfaces.peers import Credentials, PeerGone
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.membership import JoinSwarm
from engine.raft.peers import certificates
from engine.raft.peers.frames import (
    CALL_REPLY,
    SESSION_MESSAGE,
    CallsHello,
    JoinRequest,
    Refusal,
    Report,
    SessionHello,
    TasksHello,
)
from engine.raft.peers.secure import dial
from engine.raft.peers.server import CONNECTIONS_MAX, UNAUTHENTICATED_MAX
from engine.raft.peers.task_frames import TO_NODE, AttachmentReply, AttachmentReport
from engine.swarm.agent.manager_access import RemoteManagers
from engine.swarm.manager.admission import HOST_JOIN_S, HOST_JOINS
from engine.swarm.manager.leader.sessions import BURST
from engine.swarm.node.joining import ask_to_join
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, addresses, must
from tests.support.stories.swarms import given, identity_of


@given(2, 1)
async def test_a_worker_does_not_obey_a_former_manager(swarm: Swarm) -> None:
    first, former, worker = swarm.hosts
    old_credentials = identity_of(former).credentials
    await swarm.set_role(former.status.node_id, "worker", first)
    await swarm.wait_until_settled()
    listener = await former.peers.listen(former.address, 2377)

    async def pose(caller) -> None:
        await (await caller.handshake(old_credentials)).stream.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, lambda caller: nursery.start_soon(pose, caller))
        with pytest.raises(PeerGone, match="no longer a manager"):
            await identity_of(worker).dial(former.address)
        nursery.cancel_scope.cancel()


@given(1, 1)
async def test_a_manager_certificate_that_is_not_in_the_log_cannot_send_commands(swarm: Swarm) -> None:
    first, worker = swarm.hosts
    credentials = identity_of(worker).credentials
    forged = credentials._replace(
        certificate=await first.manager.authority.sign("nobody", 7, certificates.request_of(credentials.key))
    )
    frames = (await dial(worker.peers, (first.address, 2377), forged)).frames
    await frames.send(CallsHello(""))
    assert "is not a manager" in (await frames.receive(CALL_REPLY)).message
    await frames.aclose()


@given(1, 1)
async def test_a_worker_fills_neither_the_log_nor_the_port_and_takes_no_other_id(swarm: Swarm) -> None:
    first, worker = swarm.hosts
    before, short_id = first.manager.log.application.position, first.status.node_id[:6]
    connections = [(await identity_of(worker).dial(first.address)).frames]
    await connections[0].send(SessionHello(protocol=PROTOCOL))
    for number in range(10 * BURST):
        await connections[0].send(Report(NodeDescription(hostname=short_id, nano_cpus=number), worker.address))
    await trio.sleep(0.5)
    assert before < first.manager.log.application.position <= before + BURST
    with pytest.raises(Refused, match="is ambiguous"):
        await must(first, "GET", f"/nodes/{short_id}")
    for _ in range(CONNECTIONS_MAX):
        connections.append((await identity_of(worker).dial(first.address)).frames)
        await connections[-1].send(SessionHello(protocol=PROTOCOL))
    assert isinstance(await connections[-1].receive(SESSION_MESSAGE), Refusal)
    for frames in connections:
        await frames.aclose()


@given(1, 1)
async def test_values_that_clients_cannot_read_are_not_stored(swarm: Swarm) -> None:
    (first, worker), huge = swarm.hosts, 2**64 - 1
    frames = (await identity_of(worker).dial(first.address)).frames
    csi = (CsiNode(plugin="p", node_id="n", volumes_max=huge),)
    description = NodeDescription(
        hostname="a\nb", nano_cpus=huge, memory_bytes=huge, generic_resources={"x": huge}, csi=csi
    )
    await frames.send(SessionHello(protocol=PROTOCOL))
    await frames.send(Report(description, worker.address))
    await trio.sleep(0.05)
    reported = (await must(first, "GET", f"/nodes/{worker.status.node_id}"))["Description"]
    assert reported["Hostname"] == r"a\nb"
    assert str(huge) not in str(reported)
    await frames.aclose()
    with pytest.raises(Refused, match=r"400 .* cannot be negative"):
        await must(first, "POST", "/swarm/update?version=1", {"Raft": {"SnapshotInterval": -1}})


@given(2, others=1)
async def test_an_unknown_peer_does_not_keep_managers_from_finding_each_other(swarm: Swarm) -> None:
    """Without a majority, a request to join waits for seconds before its token is looked at."""
    first, second, stranger = swarm.hosts
    nowhere = NodeAddresses(listen="", advertise="", local="")
    credentials = identity_of(second).credentials
    second.freeze()

    async def ask() -> None:
        with contextlib.suppress(PeerGone):
            frames = (await dial(stranger.peers, (first.address, 2377), Credentials())).frames
            async with contextlib.aclosing(frames):
                await frames.send(JoinRequest("", b"", nowhere, Availability.ACTIVE))
                await frames.receive(SESSION_MESSAGE)

    async def flood() -> None:
        while True:
            nursery.start_soon(ask)
            await trio.sleep(0.005)

    await trio.sleep(3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(flood)
        await trio.sleep(2 * UNAUTHENTICATED_MAX * 0.005)
        for _ in range(5):
            frames = (await dial(second.peers, (first.address, 2377), credentials)).frames
            async with contextlib.aclosing(frames):
                await trio.sleep(0.02)  # the handshake of a manager that is further away
                await frames.send(SessionHello(protocol=PROTOCOL))
                await frames.receive(SESSION_MESSAGE)
        nursery.cancel_scope.cancel()


@given(1, 1)
async def test_a_long_name_is_cut_before_it_is_escaped(swarm: Swarm) -> None:
    """Escaping costs time for each character of each heartbeat, and makes the text four times as long."""
    (first, worker), long = swarm.hosts, "\1" * 5000
    async with contextlib.aclosing((await identity_of(worker).dial(first.address)).frames) as frames:
        await frames.send(SessionHello(protocol=PROTOCOL))
        await frames.send(Report(NodeDescription(hostname=long, engine_version=long), long))
        await trio.sleep(0.05)
    node = first.manager.views.nodes.find(worker.status.node_id)
    assert {node.description.hostname, node.description.engine_version} == {r"\x01" * 255}


@given(1, others=1)
async def test_a_subnet_size_is_checked_without_pools_too(swarm: Swarm) -> None:
    new = swarm.hosts[1]
    for size in (33, -1):
        with pytest.raises(Refused, match="subnet size is out of range"):
            await must(new, "POST", "/swarm/init", {**addresses(new), "SubnetSize": size})


async def ask_for_attachment(worker: Host, manager: Host, container_id: str) -> AttachmentReply:
    async with contextlib.aclosing((await identity_of(worker).dial(manager.address)).frames) as frames:
        await frames.send(TasksHello())
        await frames.send(AttachmentReport("net", container_id))
        while not isinstance(answer := await frames.receive(TO_NODE), AttachmentReply):
            pass
        return answer


@given(1, 1)
async def test_only_a_node_that_may_get_tasks_adds_an_attachment(swarm: Swarm) -> None:
    first, worker = swarm.hosts
    await must(first, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Attachable": True})
    with patch.object(RemoteManagers, "connect", side_effect=DriverError("connect", "the test has this connection")):
        worker.die()
        await trio.sleep(2)
        assert (await ask_for_attachment(worker, first, "a" * 64)).network_id
        assert "invalid container id" in (await ask_for_attachment(worker, first, "b" * 25)).message
        path = f"/nodes/{worker.status.node_id}/update?version=1"
        await must(first, "POST", path, {"Role": "worker", "Availability": "drain"})
        assert "availability is drain" in (await ask_for_attachment(worker, first, "c" * 64)).message
    assert list(first.manager.views.networks.find("net").attachments) == ["a" * 64]


@given(1, 2)
async def test_a_worker_takes_neither_the_keys_nor_the_address_of_another_node(swarm: Swarm) -> None:
    first, owner, thief = swarm.hosts
    description = NodeDescription(tunnel_key=b"k" * 32, csi=(CsiNode(plugin="san", node_id="disk-host-2"),))
    async with contextlib.AsyncExitStack() as stack:
        for host in (owner, thief):
            frames = (await identity_of(host).dial(first.address)).frames
            stack.push_async_callback(frames.aclose)
            await frames.send(SessionHello(protocol=PROTOCOL))
            await frames.send(Report(description, owner.address))
            await trio.sleep(0.01)
        nodes = [first.manager.views.nodes.find(host.status.node_id) for host in (owner, thief)]
    assert [(node.description, node.address) for node in nodes] == [
        (description, owner.address),
        (NodeDescription(), thief.address),
    ]


@pytest.mark.slow
@given(1, others=2)
async def test_a_join_token_admits_nodes_at_a_limited_rate(swarm: Swarm) -> None:
    first, thief, honest = swarm.hosts
    token = (await must(first, "GET", "/swarm"))["JoinTokens"]["Worker"]
    request = JoinSwarm(managers=(first.address,), token=token)
    interfaces = [HostInterface(name="eth0", addresses=(thief.address,))]
    for _ in range(HOST_JOINS):
        await ask_to_join(thief.peers, request, interfaces)
    with pytest.raises(Rejected, match="too many nodes have joined with this token"):
        await ask_to_join(thief.peers, request, interfaces)
    assert len(first.manager.views.nodes) == 1 + HOST_JOINS
    await swarm.join(honest, "Worker", first)
    await trio.sleep(HOST_JOIN_S)
    await ask_to_join(thief.peers, request, interfaces)
    await swarm.rotate("WorkerToken", first)
    await swarm.join(thief, "Worker", first)
