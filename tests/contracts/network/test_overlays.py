"""The port `Overlays` between two hosts. The encrypted case needs WireGuard, which `make trial NAME=guest` has."""

import contextlib
import itertools
import os
import re
import select
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.swarm.data_path import ROLL_MAX, DataPath, DataPeer, Mesh, MeshPort, Tunnel
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.interfaces.swarm import Overlays, VipUpdate
from engine.drivers.linux.network import bpf, namespaces
from engine.drivers.linux.network.bridge import bridge_name
from engine.drivers.linux.network.driver import LinuxNetworking
from engine.drivers.linux.network.firewall.firewall import NftablesFirewall
from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.drivers.linux.network.netlink import conntrack
from engine.drivers.linux.network.overlay import rules, virtual_ips, vxlan
from engine.drivers.linux.network.overlay.rules import GUARD_TABLE, IPV6, TUNNEL_PRIORITY, mesh_mac, mesh_rules
from engine.drivers.linux.network.overlay.wireguard import WIRE_LINK, wire_address, wireguard_family
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.network.netns import (
    HOST_ADDRESS,
    HOST_ADDRESS6,
    OUTSIDE_ADDRESS,
    OUTSIDE_ADDRESS6,
    Container,
    World,
    link_names,
    new_networking,
    open_world,
    running,
)
from tests.support.network.packets import ALL_PROTOCOLS

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]
NETWORK = NetworkSpec(network_id=NetworkID("z" * 25), name="net", driver="overlay", internal=True)
UDP_SEGMENT = 103


class Side:
    """A host with one container, at 10.0.1.<number>."""

    async def begin(self, world: World, networking: LinuxNetworking, number: int, address: str) -> Side:
        self.networking, self.overlays = networking, networking.overlays()
        self.peer = DataPeer(number, address, await self.overlays.use_key(os.urandom(32)))
        key = ContainerID(str(number) * 64)
        join = world.plan_join(replace(NETWORK, subnets=("10.0.1.0/24",), gateways=("",)), key, number)
        self.endpoint, self.fd = join.endpoint, await networking.sandboxes.create_netns(key, {})
        await networking.networks.create(NETWORK)
        await networking.sandboxes.join(key, self.fd, [join])
        return self

    def path_to(self, other: Side, encrypted: bool) -> DataPath:
        remotes = {other.endpoint.ipv4_address: (other.endpoint.mac_address, other.peer)}
        tunnel = Tunnel(network_id=NETWORK.network_id, vni=4097, mtu=1390, is_encrypted=encrypted, remotes=remotes)
        return DataPath(own=self.peer, peers=(other.peer,), port=4789, tunnels=(tunnel,))


@contextlib.asynccontextmanager
async def two_hosts(*, host_filters: bool = False) -> AsyncIterator[tuple[World, Side, Side]]:
    options = NetworkingOptions(pool_size=1, policy=Policy(host_filters=host_filters))
    async with open_world(options) as world, contextlib.AsyncExitStack() as stack:
        second = new_networking(options)
        with open("/proc/thread-self/ns/net") as home, namespaces.entered(world.outside_fd, home.fileno()):
            await stack.enter_async_context(running(second))
        near = await Side().begin(world, world.networking, 1, HOST_ADDRESS)
        far = await Side().begin(world, second, 2, OUTSIDE_ADDRESS)
        stack.callback(os.close, near.fd)
        stack.callback(os.close, far.fd)
        yield world, near, far


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_probe_is_answered_only_if_a_packet_of_its_size_gets_through_the_tunnel(encrypted: bool) -> None:
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):

        async def is_answered(size_bytes: int) -> bool:
            return await near.overlays.probe(4097, far.peer, size_bytes, 30)

        async def is_lost(size_bytes: int) -> bool:
            return not await near.overlays.probe(4097, far.peer, size_bytes, 0.1)

        async def on_far_host(*command: str) -> None:
            await world.inside(world.outside_fd, lambda: subprocess.run(command, check=True))

        assert await near.overlays.apply(near.path_to(far, encrypted)) == {}
        assert await is_lost(0)
        assert await far.overlays.apply(far.path_to(near, encrypted)) == {}
        assert await is_answered(1390)
        for hook in ("input", "output"):
            chain = f"chain c {{ type filter hook {hook} priority 10; udp dport {4789 + encrypted} drop; }}"
            await on_far_host("nft", f"table inet blocked {{ {chain}; }}")
            assert await is_lost(0)
            await on_far_host("nft", "delete table inet blocked")
        if not encrypted:  # WireGuard fragments its packets.
            subprocess.run(["ip", "link", "set", "uplink", "mtu", "1400"], check=True)
            assert await is_lost(1351)
        assert await is_answered(1350)


async def test_a_roll_call_is_answered_with_the_running_containers_if_they_fit() -> None:
    async with two_hosts() as (_, near, far):
        assert await near.overlays.apply(near.path_to(far, False)) == {}
        assert await near.overlays.call_roll(4097, far.peer, 0.1) is None
        assert await far.overlays.apply(far.path_to(near, False)) == {}
        for count in (0, 1, ROLL_MAX, ROLL_MAX + 1):
            addresses = {f"10.0.{number >> 8}.{number & 255}" for number in range(count)}
            far.overlays.answer_roll_calls({NETWORK.network_id: addresses}.get)
            answer = await near.overlays.call_roll(4097, far.peer, DEADLINE_S)
            assert answer == (addresses if count <= ROLL_MAX else None)


async def test_a_probe_over_ipv6_needs_twenty_bytes_more() -> None:
    async with two_hosts() as (_, near, far):
        near.peer, far.peer = replace(near.peer, address=HOST_ADDRESS6), replace(far.peer, address=OUTSIDE_ADDRESS6)
        assert await near.overlays.apply(near.path_to(far, False)) == {}
        assert await far.overlays.apply(far.path_to(near, False)) == {}
        subprocess.run(["ip", "link", "set", "uplink", "mtu", "1400"], check=True)
        assert await near.overlays.probe(4097, far.peer, 1330, 30)
        assert not await near.overlays.probe(4097, far.peer, 1331, 0.1)


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_tunnel_carries_the_packets_of_nodes_only_and_is_restored(encrypted: bool) -> None:
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):
        outbound, back = near.path_to(far, encrypted), far.path_to(near, encrypted)
        assert await near.overlays.apply(outbound) == await far.overlays.apply(back) == {}
        subprocess.run(["ip", "link", "delete", "vx-" + "z" * 12], check=True)
        assert await near.overlays.apply(outbound) == {}
        await near.overlays.balance(near.fd, {"10.0.1.100": ("10.0.1.2",), "10.0.1.101": ()})
        await world.serve_tcp(far.fd, 80)
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap:
            tap.bind(("uplink", ALL_PROTOCOLS))
            assert await world.ask_tcp(near.fd, "10.0.1.100", 80, within_s=30) == "80 10.0.1.1"
            seen = captured(tap)
        assert (b"80 10.0.1.1" in seen) != encrypted
        with pytest.raises(ConnectionRefusedError):
            await world.ask_tcp(near.fd, "10.0.1.101", 80, within_s=30)
        if encrypted:  # A node that sends in the clear.
            await near.overlays.apply(near.path_to(far, False))
        else:  # A host that is no node.
            await far.overlays.apply(replace(back, peers=(DataPeer(3, "10.99.0.3"),)))
        with await world.inside(far.fd, udp) as server, await world.inside(near.fd, udp) as client:
            server.bind(("", 53))
            client.sendto(b"?", ("10.0.1.2", 53))
            assert not select.select([server], [], [], 0.2)[0]
        assert await near.overlays.apply(DataPath()) == {}
        assert not [name for name in link_names() if name.startswith(("vx-", "wg-"))]


@pytest.mark.parametrize("table_is_lost", [False, True])
async def test_a_change_of_virtual_addresses_moves_udp_flows_and_keeps_the_others(table_is_lost: bool) -> None:
    async with two_hosts() as (world, near, far):
        await near.overlays.apply(near.path_to(far, False))
        await far.overlays.apply(far.path_to(near, False))
        await world.serve_tcp(far.fd, 80)
        unchanged, moved, removed, added = (f"10.0.1.{number}" for number in range(100, 104))
        old = {unchanged: ("10.0.1.2",), moved: ("10.0.1.9",), removed: ("10.0.1.2",), "fd00::1": ()}
        new = {unchanged: ("10.0.1.2",), moved: ("10.0.1.2",), added: (), "fd00::1": ("fd00::2",)}
        await near.overlays.balance(near.fd, old)
        with await world.inside(far.fd, udp) as server, await world.inside(near.fd, udp) as client:
            server.bind(("", 53))
            client.sendto(b"lost", (moved, 53))
            if table_is_lost:
                await near.overlays.balance(near.fd, {})
            assert await near.overlays.rebalance([VipUpdate(near.fd, old, new)]) == [None]
            client.sendto(b"moved", (moved, 53))
            server.settimeout(2 * DEADLINE_S)
            assert server.recv(16) == b"moved"
        assert await world.ask_tcp(near.fd, unchanged, 80, within_s=30) == "80 10.0.1.1"
        with pytest.raises(ConnectionRefusedError):
            await world.ask_tcp(near.fd, added, 80, within_s=30)
        ruleset = await world.inside(near.fd, lambda: subprocess.getoutput("nft list ruleset"))
        assert unchanged in ruleset
        assert removed not in ruleset


@pytest.mark.parametrize("reused_by", ["service", "container"])
async def test_a_udp_flow_follows_a_virtual_address_that_is_removed_and_used_again(reused_by: str) -> None:
    async with two_hosts() as (world, near, far):
        await near.overlays.apply(near.path_to(far, False))
        await far.overlays.apply(far.path_to(near, False))
        address = "10.0.1.100" if reused_by == "service" else "10.0.1.2"
        others = {"10.0.1.101": ("10.0.1.2",)}
        states = [others | {address: ("10.0.1.9",)}, others]
        if reused_by == "service":
            states.append(others | {address: ("10.0.1.2",)})
        await near.overlays.balance(near.fd, states[0])
        with await world.inside(far.fd, udp) as server, await world.inside(near.fd, udp) as client:
            server.bind(("", 53))
            for old, new in itertools.pairwise(states):
                client.sendto(b"lost", (address, 53))
                assert await near.overlays.rebalance([VipUpdate(near.fd, old, new)]) == [None]
            client.sendto(b"moved", (address, 53))
            server.settimeout(DEADLINE_S)
            assert server.recv(16) == b"moved"


def test_a_change_of_a_virtual_address_does_not_read_each_udp_flow(monkeypatch: pytest.MonkeyPatch) -> None:
    """No container can start meanwhile, and a name server or a collector of metrics has tens of thousands."""
    commands = "link add one up type veth peer two\nlink set two up\naddress add 10.0.1.1/24 dev one\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
    old, new = {"10.0.1.100": ("10.0.1.2", "10.0.1.3")}, {"10.0.1.100": ("10.0.1.3",)}
    virtual_ips.install(old)
    namespaces.ensure_sysctls({"net.netfilter.nf_conntrack_udp_timeout": "3600"})
    for port in range(2000, 4000):
        with udp() as client:
            client.bind(("", port))
            client.sendto(b"?", ("10.0.1.100", 53))
    read_flow = Mock(wraps=conntrack._destination)
    monkeypatch.setattr(conntrack, "_destination", read_flow)
    with open("/proc/thread-self/ns/net") as netns:
        assert virtual_ips.update([VipUpdate(netns.fileno(), old, new)]) == [None]
    can_flush = [int(number) for number in re.findall(r"\d+", os.uname().release)] >= [6, 12]
    assert read_flow.call_count < (900 if can_flush else 1500)
    remaining = Mock(return_value=False)
    conntrack.forget_misdirected([53], remaining)
    assert {call.args[2] for call in remaining.call_args_list} == {"10.0.1.3"}


async def test_new_clients_of_a_virtual_address_begin_with_different_tasks_and_take_them_in_turn() -> None:
    async with two_hosts() as (world, near, far):
        await near.overlays.apply(near.path_to(far, False))
        await far.overlays.apply(far.path_to(near, False))
        with await world.inside(near.fd, udp) as one, await world.inside(far.fd, udp) as two:
            one.bind(("", 53))
            two.bind(("", 53))
            client_ports = itertools.count(2000)

            async def next_task() -> socket.socket:
                with await world.inside(near.fd, udp) as client:
                    client.bind(("", next(client_ports)))
                    client.sendto(b"?", ("10.0.1.100", 53))
                (task,) = select.select([one, two], [], [], DEADLINE_S)[0]
                task.recv(1)
                return task

            orders = set()
            for _ in range(40):
                await near.overlays.balance(near.fd, {"10.0.1.100": ("10.0.1.1", "10.0.1.2")})
                orders.add((await next_task(), await next_task(), await next_task()))
            assert orders == {(one, two, one), (two, one, two)}


async def test_a_virtual_address_serves_the_clients_behind_a_container_that_forwards() -> None:
    """The host stands for a client of a VPN whose gateway is the container."""
    async with two_hosts() as (world, near, far):
        await near.overlays.apply(near.path_to(far, False))
        await far.overlays.apply(far.path_to(near, False))
        await near.overlays.balance(near.fd, {"10.0.1.100": ("10.0.1.2",), "10.0.1.101": ()})
        await world.serve_tcp(far.fd, 80)
        client = f"""
            ip link add vpn up type veth peer vpn netns /proc/{os.getpid()}/fd/{near.fd}
            ip address add 192.168.9.2/24 dev vpn
            ip route add 10.0.1.0/24 via 192.168.9.1"""
        gateway = """
            ip link set vpn up
            ip address add 192.168.9.1/24 dev vpn
            echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'table ip vpn { chain out { type nat hook postrouting priority 100; masquerade; }; }'"""
        subprocess.run(["sh", "-ec", client], check=True)
        await world.inside(near.fd, lambda: subprocess.run(["sh", "-ec", gateway], check=True))
        assert await world.ask_tcp(-1, "10.0.1.100", 80) == "80 10.0.1.1"
        with pytest.raises(ConnectionRefusedError):
            await world.ask_tcp(-1, "10.0.1.101", 80)


async def test_datagrams_can_be_sent_to_a_virtual_address_without_tasks() -> None:
    async with two_hosts() as (world, near, far):
        await near.overlays.apply(near.path_to(far, False))
        await far.overlays.apply(far.path_to(near, False))
        vip = "10.0.1.100"
        await near.overlays.balance(near.fd, {vip: ()})
        with pytest.raises(ConnectionRefusedError):
            await world.ask_udp(near.fd, vip, 53)
        with await world.inside(far.fd, udp) as server, await world.inside(near.fd, udp) as client:
            server.bind(("", 53))
            client.sendto(b"lost", (vip, 53))
            assert await near.overlays.rebalance([VipUpdate(near.fd, {vip: ()}, {vip: ("10.0.1.2",)})]) == [None]
            client.sendto(b"served", (vip, 53))
            server.settimeout(DEADLINE_S)
            assert server.recv(16) == b"served"


@pytest.mark.parametrize(("encrypted", "has_ebpf"), [(False, True), (True, True), (False, False)])
@pytest.mark.parametrize("outer", [(HOST_ADDRESS, OUTSIDE_ADDRESS), (HOST_ADDRESS6, OUTSIDE_ADDRESS6)], ids=["4", "6"])
async def test_the_mesh_carries_ipv4_and_ipv6_over_tunnels_of_either_family(
    outer: tuple[str, str], encrypted: bool, has_ebpf: bool, request: pytest.FixtureRequest
) -> None:
    """A container on a bridge of the first host stands for a client outside."""
    if not has_ebpf:
        request.getfixturevalue("no_ebpf")
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):
        no_masquerade = {"com.docker.network.bridge.enable_ip_masquerade": "false"}
        client = await world.container(await world.network(19, ipv6=True, options=no_masquerade), 9)
        gateway, key = await world.network(18), ContainerID(far.endpoint.container_id)
        join = replace(world.plan_join(gateway, key, 2, interface="eth1"), default_route=True)
        await far.networking.networks.create(gateway)
        await far.networking.sandboxes.join(key, far.fd, [join])
        await world.serve_tcp(far.fd, 80, address="::")
        first, two = replace(near.peer, address=outer[0]), replace(far.peer, address=outer[1])
        mesh = Mesh(vni=4096, mtu=1370, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=())
        for side, local, other, port in (
            (near, first, two, MeshPort(protocol="tcp", port=8080, remote={2: 1})),
            (far, two, first, MeshPort(protocol="tcp", port=8080, local=((join.endpoint, 80),))),
        ):
            mesh = replace(mesh, ports=(port,), ipv6_ports=(port,), is_encrypted=encrypted)
            assert await side.overlays.apply(DataPath(own=local, peers=(other,), port=4789, mesh=mesh)) == {}
        assert await far.overlays.admit_ipv6(far.fd, join.endpoint, {"80/tcp"})
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap:
            tap.bind(("uplink", ALL_PROTOCOLS))
            for entry, source in ((HOST_ADDRESS, client.address), (HOST_ADDRESS6, client.address6)):
                assert (await world.ask_tcp(client.netns_fd, entry, 8080, within_s=30)).endswith(source)
                assert (source.encode() in captured(tap)) != encrypted
        assert await world.ask_tcp(-1, HOST_ADDRESS, 8080, within_s=30), "a process of the node is a client too"
        assert await near.overlays.call_roll(4096, two, DEADLINE_S) == {"8080/tcp"}
        assert await far.overlays.call_roll(4096, first, DEADLINE_S) == set()
        assert await near.overlays.apply(DataPath()) == await far.overlays.apply(DataPath()) == {}


async def test_only_the_firewall_of_the_entry_node_judges_a_client_of_a_filtered_mesh() -> None:
    """A container on a bridge without the engine's group stands for a client outside."""
    async with two_hosts(host_filters=True) as (world, near, far):
        outside = await world.network(19, ipv6=True, options={"com.docker.network.bridge.enable_ip_masquerade": "0"})
        client = await world.container(outside, 9)
        subprocess.run(["ip", "link", "set", bridge_name(outside), "group", "7"], check=True)
        gateway, key = await world.network(18), ContainerID(far.endpoint.container_id)
        join = replace(world.plan_join(gateway, key, 2, interface="eth1"), default_route=True)
        await far.networking.networks.create(gateway)
        await far.networking.sandboxes.join(key, far.fd, [join])
        await world.serve_tcp(far.fd, 80, address="::")
        mesh = Mesh(vni=4096, mtu=1370, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=())
        for side, other, port in (
            (near, far, MeshPort(protocol="tcp", port=8080, remote={2: 1})),
            (far, near, MeshPort(protocol="tcp", port=8080, local=((join.endpoint, 80),))),
        ):
            mesh = replace(mesh, ports=(port,), ipv6_ports=(port,))
            assert await side.overlays.apply(DataPath(own=side.peer, peers=(other.peer,), port=4789, mesh=mesh)) == {}
        assert await far.overlays.admit_ipv6(far.fd, join.endpoint, {"80/tcp"})
        close = ["nft", "table inet own { chain input { type filter hook input priority 0; tcp dport 8080 drop; }; }"]
        await world.inside(world.outside_fd, lambda: subprocess.run(close, check=True))
        for entry, source in ((HOST_ADDRESS, client.address), (HOST_ADDRESS6, client.address6)):
            assert (await world.ask_tcp(client.netns_fd, entry, 8080, within_s=30)).endswith(source)
        subprocess.run(close, check=True)
        for entry in (HOST_ADDRESS, HOST_ADDRESS6):
            assert not await world.reaches(client.netns_fd, entry, 8080)
        assert await near.overlays.apply(DataPath()) == await far.overlays.apply(DataPath()) == {}


@pytest.mark.parametrize("device", ["vx-ingress", "vx-" + "z" * 12], ids=["mesh", "tunnel"])
async def test_the_neighbours_of_a_device_are_restored_after_it_has_gone_down_and_up(
    device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def neighbours() -> set[str]:
        commands = (f"ip neighbour show nud permanent dev {device}", f"bridge fdb show dev {device}")
        return {line for command in commands for line in subprocess.getoutput(command).splitlines()}

    async with two_hosts() as (world, near, far):
        gateway = await world.network(18)
        await near.networking.networks.create(gateway)
        mesh = Mesh(vni=4096, mtu=1370, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=(), ipv6_ports=())
        path = replace(near.path_to(far, False), mesh=mesh)
        assert await near.overlays.apply(path) == {}
        before = neighbours()
        assert await near.overlays.apply(replace(path, peers=(far.peer, DataPeer(3, "10.99.0.3")))) == {}
        for state in ("down", "up"):
            subprocess.run(["ip", "link", "set", device, state], check=True)
        assert not before <= neighbours()
        assert await near.overlays.apply(path) == {}
        assert neighbours() == before, "and those of a node that has left meanwhile are removed"
        monkeypatch.setattr(vxlan, "transact_unless", write_entries := Mock())
        assert await near.overlays.apply(path) == {}
        write_entries.assert_not_called()


def captured(tap: socket.socket) -> bytes:
    seen = b""
    while select.select([tap], [], [], 0)[0]:
        seen += tap.recv(1 << 16)
    return seen


def udp() -> socket.socket:
    return socket.socket(type=socket.SOCK_DGRAM)


def privileged_udp() -> socket.socket:
    """Return a socket that may send to the VXLAN port of a node, like that of a probe."""
    sender = udp()
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, TUNNEL_PRIORITY)
    return sender


@pytest.mark.parametrize("way", ["IPv4", "IPv6", "segments", "encrypted"])
async def test_a_process_of_a_node_cannot_send_frames_into_a_network(way: str) -> None:
    encrypted = way == "encrypted"
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):
        if way == "IPv6":
            near.peer = replace(near.peer, address=HOST_ADDRESS6)
            far.peer = replace(far.peer, address=OUTSIDE_ADDRESS6)
        assert await near.overlays.apply(near.path_to(far, encrypted)) == {}
        assert await far.overlays.apply(far.path_to(near, encrypted)) == {}
        target = (wire_address(2) if encrypted else far.peer.address, 4789)
        frame = tunneled(4097, far.endpoint.mac_address, "10.0.1.1", "10.0.1.2")
        family = socket.AF_INET6 if way == "IPv6" else socket.AF_INET
        with await world.inside(far.fd, udp) as server, socket.socket(family, socket.SOCK_DGRAM) as attacker:
            server.bind(("", 53))
            if way == "segments":  # The sender's firewall sees only the first datagram, which has another VNI.
                attacker.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, len(frame))
                frame = bytes(len(frame)) + frame
            for destination in (target, ("::1" if way == "IPv6" else "127.0.0.1", 4789)):
                with pytest.raises(PermissionError):
                    attacker.sendto(frame, destination)
            subprocess.run(["nft", f"flush chain inet {GUARD_TABLE} local_senders"], check=True)
            attacker.sendto(frame, target)
            assert select.select([server], [], [], DEADLINE_S)[0], "the attack works without the rules"


async def test_a_process_of_a_node_cannot_send_frames_into_the_device_that_encrypts() -> None:
    """A veth with the device's name stands for WireGuard, so that this runs on every kernel."""
    async with two_hosts() as (world, near, far):
        await world.networking.overlays().apply(near.path_to(far, True))
        commands = f"link add {WIRE_LINK} up type veth\naddress add {wire_address(1)}/16 dev {WIRE_LINK}\n"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        frame = tunneled(4097, far.endpoint.mac_address, "10.0.1.1", "10.0.1.2")
        with udp() as attacker, pytest.raises(PermissionError):
            attacker.sendto(frame, (wire_address(2), 4789))
        with privileged_udp() as probe:
            probe.sendto(frame, (wire_address(2), 4789))


async def test_a_range_of_ports_in_the_mesh_is_one_rule() -> None:
    async with open_world() as world:
        gateway, overlays = await world.network(18), world.networking.overlays()
        task = await world.container(gateway, 2)
        endpoint = task.joins[0].endpoint
        ports = tuple(MeshPort(protocol="tcp", port=port, local=((endpoint, port),)) for port in range(7000, 7100))
        mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=ports)
        path = DataPath(own=DataPeer(1, HOST_ADDRESS), peers=(DataPeer(2, "10.99.0.3"),), port=4789, mesh=mesh)
        assert await overlays.apply(path) == {}
        assert mesh_rules(path).count("numgen") == 2
        await world.serve_tcp(task.netns_fd, 7042)
        assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 7042, within_s=30) == f"7042 {OUTSIDE_ADDRESS}"
        await overlays.apply(DataPath())


@pytest.fixture
def no_ebpf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bpf, "load", Mock(side_effect=PermissionError()))


async def test_the_saved_ruleset_of_a_node_needs_none_of_its_devices() -> None:
    """Some kernels would refuse the whole file at boot. Version 0.8.0 has left a table that needs one."""
    async with two_hosts() as (world, near, far):
        gateway = await world.network(18)
        mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=())
        path = replace(near.path_to(far, False), mesh=mesh)
        assert await near.overlays.apply(path) == {}
        subprocess.run(["nft", "-f", "-"], input=rules.return_rules(path.peers), text=True, check=True)
        assert await world.networking.overlays().apply(path) == {}
        saved = subprocess.check_output(["nft", "list", "ruleset"], text=True)
        assert " device " not in saved
        subprocess.run(["unshare", "--net", "nft", "-f", "-"], input=saved, text=True, check=True)
        assert subprocess.getoutput("tc filter show dev vx-ingress egress").count("ishmael-mesh") == 1


@pytest.mark.usefixtures("no_ebpf")
async def test_each_table_of_the_data_path_can_be_compared_with_its_commands() -> None:
    async with two_hosts() as (world, near, far):
        gateway = await world.network(18)
        ports = (MeshPort(protocol="tcp", port=8080, remote={2: 1}),)
        mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=ports)
        path = replace(near.path_to(far, False), mesh=replace(mesh, ipv6_ports=ports))
        assert await near.overlays.apply(path) == {}
        with contextlib.closing(NftablesFirewall(Policy())) as firewall:
            for table, commands in {
                ("inet", GUARD_TABLE): rules.guard_rules(path, behind_nat=False),
                ("ip", rules.MESH_TABLE): mesh_rules(path),
                ("ip6", rules.MESH_TABLE): rules.ipv6_mesh_rules(path, {"8080/tcp"}),
                ("netdev", rules.MESH_TABLE): rules.return_rules(path.peers),
            }.items():
                assert firewall.is_as_written(table, commands), table
                subprocess.run(["nft", "flush", "table", *table], check=True)
                assert not firewall.is_as_written(table, commands), table


async def test_nothing_enters_a_tunnel_at_another_address_or_reaches_the_host_through_the_mesh() -> None:
    async with two_hosts() as (world, near, far):
        gateway = await world.network(18)
        mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=())
        assert await near.overlays.apply(replace(near.path_to(far, False), mesh=mesh)) == {}
        for vni, mac, inner, outer, place, arrives in (
            (4097, near.endpoint.mac_address, "10.0.1.1", HOST_ADDRESS, near.fd, True),
            (4097, near.endpoint.mac_address, "10.0.1.1", "172.18.0.1", near.fd, False),
            (4096, mesh_mac(1), HOST_ADDRESS, HOST_ADDRESS, -1, False),
        ):
            with await world.inside(place, udp) as server, await world.inside(world.outside_fd, udp) as client:
                server.bind(("", 53))
                client.sendto(tunneled(vni, mac, "10.0.1.2" if place >= 0 else "240.0.0.2", inner), (outer, 4789))
                assert bool(select.select([server], [], [], 30 if arrives else 0.2)[0]) == arrives


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_node_without_a_container_on_a_network_cannot_send_into_it(encrypted: bool) -> None:
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):
        assert await far.overlays.apply(far.path_to(near, encrypted)) == {}
        member, third = near.path_to(far, encrypted), DataPeer(3, "10.99.0.3")
        for remotes, arrives in (
            (member.tunnels[0].remotes, True),
            ({"10.0.1.3": ("02:42:0a:00:01:03", third)}, False),
            ({}, False),
        ):
            path = replace(member, peers=(far.peer, third), tunnels=(replace(member.tunnels[0], remotes=remotes),))
            assert await near.overlays.apply(path) == {}
            with await world.inside(near.fd, udp) as server, await world.inside(far.fd, udp) as client:
                server.bind(("", 53))
                client.sendto(b"?", ("10.0.1.1", 53))
                assert bool(select.select([server], [], [], 30 if arrives else 0.2)[0]) == arrives


async def test_a_new_key_is_used_when_the_other_nodes_know_it() -> None:
    if not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    async with two_hosts() as (world, near, far):
        await world.serve_tcp(far.fd, 80)

        async def connect() -> None:
            outbound, back = near.path_to(far, True), far.path_to(near, True)
            assert await near.overlays.apply(outbound) == await far.overlays.apply(back) == {}
            assert await world.ask_tcp(near.fd, "10.0.1.2", 80, within_s=30) == "80 10.0.1.1"

        await connect()
        new_key = await near.overlays.use_key(os.urandom(32))
        await connect()
        near.peer = replace(near.peer, key=new_key)
        await connect()


def tunneled(vni: int, mac: str, source: str, target: str) -> bytes:
    """Return VXLAN around an empty datagram to port 53."""
    head, addresses = bytes.fromhex("4500001c000000004011"), socket.inet_aton(source) + socket.inet_aton(target)
    checksum = -int.from_bytes(head + addresses) % 0xFFFF
    ethernet = bytes.fromhex(f"08000000{vni:06x}00{mac.replace(':', '')}0242000000090800")
    return ethernet + head + checksum.to_bytes(2) + addresses + bytes.fromhex("0035003500080000")


async def test_a_node_without_a_key_sends_nothing_of_an_encrypted_network() -> None:
    async with two_hosts() as (world, near, far):
        problems = await world.networking.overlays().apply(near.path_to(far, True))
        assert problems == {NETWORK.network_id: "cannot encrypt the network: the kernel of this node has no WireGuard"}
        with privileged_udp() as client, pytest.raises(PermissionError):
            client.sendto(tunneled(4097, far.endpoint.mac_address, "10.0.1.1", "10.0.1.2"), (OUTSIDE_ADDRESS, 4789))


async def test_the_bridge_forgets_an_address_that_has_left_another_node() -> None:
    """Its next owner may be a server on this node, which sends nothing before it is asked."""
    async with two_hosts() as (world, near, far):
        path = near.path_to(far, False)
        assert await near.overlays.apply(path) == await far.overlays.apply(far.path_to(near, False)) == {}
        await world.serve_tcp(far.fd, 80)
        await world.ask_tcp(near.fd, "10.0.1.2", 80, within_s=30)
        assert await near.overlays.apply(replace(path, tunnels=(replace(path.tunnels[0], remotes={}),))) == {}
        assert far.endpoint.mac_address not in subprocess.check_output(["bridge", "fdb"], text=True)


async def publish_ipv6(world: World, gateway: NetworkSpec, task: Container) -> tuple[Overlays, frozenset[str]]:
    """Publish port 80, on which the task listens with both families, as 8080 and 8081. Return what is admitted."""
    overlays, endpoint = world.networking.overlays(), task.joins[0].endpoint
    for port, address in ((80, "::"), (81, "::1"), (82, "0.0.0.0"), (83, "::")):
        await world.serve_tcp(task.netns_fd, port, address=address)
    ports = tuple(MeshPort(protocol="tcp", port=port, local=((endpoint, 80),)) for port in (8080, 8081))
    mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=ports)
    mesh = replace(mesh, ipv6_ports=ports, bridge_has_ipv6=bool(task.address6))
    assert await overlays.apply(DataPath(own=DataPeer(1, HOST_ADDRESS), port=4789, mesh=mesh)) == {}
    return overlays, await overlays.admit_ipv6(task.netns_fd, endpoint, {"80/tcp", "80/udp", "81/tcp", "82/tcp"})


@pytest.mark.parametrize("case", ["bridge with IPv6", "no relays", "no forwarding", "port taken"])
async def test_the_mesh_routes_ipv6_where_the_host_allows_it(case: str) -> None:
    routes = case != "no forwarding"
    async with open_world(NetworkingOptions(pool_size=1, relays=case != "no relays", forwarding=routes)) as world:
        gateway = await world.network(18, ipv6=case == "bridge with IPv6")
        with socket.create_server(("::", 8081 if case == "port taken" else 0), family=socket.AF_INET6):
            overlays, admitted = await publish_ipv6(world, gateway, await world.container(gateway, 2))
        assert admitted == ({"80/tcp"} if routes else set())
        assert (OUTSIDE_ADDRESS6 in await world.ask_tcp(world.outside_fd, HOST_ADDRESS6, 8080, within_s=30)) == routes
        assert case != "port taken" or not await world.reaches(world.outside_fd, HOST_ADDRESS6, 8081)
        assert await overlays.host_addresses() == {HOST_ADDRESS, HOST_ADDRESS6}
        assert await overlays.apply(DataPath()) == {}


async def test_ipv6_in_the_mesh_does_not_let_tasks_reach_the_host() -> None:
    async with open_world() as world:
        gateway = await world.network(18, name="docker_gwbridge")
        task = await world.container(gateway, 2)
        overlays, _ = await publish_ipv6(world, gateway, task)
        await world.networking.networks.create(gateway)  # as at a restart of the engine
        assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS6, 8080, within_s=30) == f"80 {OUTSIDE_ADDRESS6}"
        assert not await world.reaches(world.outside_fd, IPV6.of_task(task.joins[0].endpoint), 83)
        with pytest.raises(OSError, match="unreachable"):
            await world.ask_tcp(task.netns_fd, OUTSIDE_ADDRESS6, 22)
        own_route = "ip -6 route add default via fe80::1 dev eth0".split()
        await world.inside(task.netns_fd, lambda: subprocess.run(own_route, check=True))
        for place, address in ((-1, HOST_ADDRESS6), (world.outside_fd, OUTSIDE_ADDRESS6)):
            await world.serve_tcp(place, 22, address="::")
            assert not await world.reaches(task.netns_fd, address, 22)
        assert await overlays.apply(DataPath()) == {}
        assert Path(f"/proc/sys/net/ipv6/conf/{bridge_name(gateway)}/disable_ipv6").read_text() == "1\n"


async def test_a_late_reply_of_the_relay_does_not_keep_a_flow_from_being_routed() -> None:
    async with open_world() as world:
        gateway, overlays = await world.network(18), world.networking.overlays()
        task = await world.container(gateway, 2)
        ports = (MeshPort(protocol="udp", port=5353, local=((task.joins[0].endpoint, 53),)),)
        mesh = Mesh(vni=4096, mtu=1450, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=ports)
        server, client = [
            trio.socket.from_stdlib_socket(
                await world.inside(place, lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
            )
            for place in (task.netns_fd, world.outside_fd)
        ]
        with server, client, trio.fail_after(30 * PATIENCE):
            await server.bind(("::", 53))
            await overlays.apply(DataPath(mesh=replace(mesh, ipv6_ports=())))
            await overlays.admit_ipv6(task.netns_fd, task.joins[0].endpoint, {"53/udp"})
            await client.sendto(b"?", (HOST_ADDRESS6, 5353))
            _, relay = await server.recvfrom(9)
            await overlays.apply(DataPath(mesh=replace(mesh, ipv6_ports=ports)))
            await server.sendto(b"late", relay)
            assert await client.recv(9) == b"late"
            await client.sendto(b"?", (HOST_ADDRESS6, 5353))
            assert (await server.recvfrom(9))[1][0] == OUTSIDE_ADDRESS6
        await overlays.apply(DataPath())


async def test_a_host_keeps_the_route_that_its_router_has_advertised() -> None:
    def advertise() -> None:
        subprocess.run("ip address replace fe80::9/64 dev uplink nodad".split(), check=True)
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as router:
            router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            router.sendto(
                bytes.fromhex("8600000040000708") + bytes(8), ("ff02::1", 0, 0, socket.if_nametoindex("uplink"))
            )

    def has_route() -> bool:
        return b"proto ra" in subprocess.check_output(["ip", "-6", "route", "show", "default"])

    async with open_world() as world:
        with trio.fail_after(30 * PATIENCE):
            while not has_route():
                with contextlib.suppress(OSError):  # The link is not ready yet.
                    await world.inside(world.outside_fd, advertise)
                await trio.sleep(0.05)
        gateway = await world.network(18)
        overlays, admitted = await publish_ipv6(world, gateway, await world.container(gateway, 2))
        assert admitted
        assert has_route()
        await overlays.apply(DataPath())


async def test_a_node_without_a_key_does_not_forward_clients_into_an_encrypted_mesh() -> None:
    async with open_world() as world:
        gateway, overlays = await world.network(18), world.networking.overlays()
        ports = (MeshPort(protocol="tcp", port=80, remote={2: 1}),)
        mesh = Mesh(vni=4096, mtu=1390, bridge=bridge_name(gateway), subnet=gateway.subnets[0], ports=ports)
        path = DataPath(own=DataPeer(1, HOST_ADDRESS), peers=(DataPeer(2, OUTSIDE_ADDRESS),), port=4789)
        assert "no WireGuard" in (await overlays.apply(replace(path, mesh=replace(mesh, is_encrypted=True))))["80/tcp"]
        with pytest.raises(ConnectionRefusedError):
            await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 80, within_s=30)
        with privileged_udp() as client, pytest.raises(PermissionError):
            client.sendto(tunneled(4096, mesh_mac(2), "10.0.1.1", "240.0.0.2"), (OUTSIDE_ADDRESS, 4789))
        await overlays.apply(DataPath())


async def test_the_mesh_works_on_an_engine_without_a_firewall() -> None:
    async with open_world(NetworkingOptions(pool_size=1, firewall=False)) as world:
        gateway = await world.network(18)
        task = await world.container(gateway, 2)
        overlays, admitted = await publish_ipv6(world, gateway, task)
        assert not admitted
        assert OUTSIDE_ADDRESS in await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080, within_s=30)
        for address in ("127.0.0.1", "::1"):
            assert await world.ask_tcp(-1, address, 8080, within_s=30)
        await world.serve_tcp(-1, 22, address="127.0.0.1")
        astray = ["sh", "-ec", "ip address flush lo; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet"]
        await world.inside(task.netns_fd, lambda: subprocess.run(astray, check=True))
        assert not await world.reaches(task.netns_fd, "127.0.0.1", 22)
        assert await overlays.apply(DataPath()) == {}
        assert not await world.reaches(task.netns_fd, "127.0.0.1", 22)


async def test_nothing_is_routed_out_of_an_overlay_on_an_engine_without_a_firewall() -> None:
    async with open_world(NetworkingOptions(pool_size=1, firewall=False)) as world:
        side = await Side().begin(world, world.networking, 1, HOST_ADDRESS)
        raw = await world.inside(side.fd, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
        os.close(side.fd)
        assert await side.overlays.apply(replace(side.path_to(side, False), peers=())) == {}
        mac = subprocess.check_output(["ip", "-br", "link", "show", bridge_name(NETWORK)], text=True).split()[2]
        with raw, await world.inside(world.outside_fd, udp) as outside, udp() as host:
            for server, via, address in ((outside, mac, OUTSIDE_ADDRESS), (host, "01:80:c2:00:00:0e", HOST_ADDRESS)):
                server.bind(("", 53))
                raw.sendto(tunneled(0, via, "10.99.0.77", address)[8:], ("eth0", 0))
                assert not select.select([server], [], [], 0.2)[0]
