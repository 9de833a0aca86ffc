"""Reachability between networks, isolated containers, links, and outside hosts, in separate namespaces."""

import os
import secrets
import socket
import struct
import subprocess
import time
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.drivers.interfaces.network import NetworkSpec, Opening
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.network.netns import (
    HOST_ADDRESS,
    OUTSIDE_ADDRESS,
    Container,
    World,
    link_names,
    mended,
    new_networking,
    open_world,
    published,
    running,
)

pytestmark = pytest.mark.root
HOST = -1
ROUTED = {f"com.docker.network.bridge.gateway_mode_ipv{version}": "routed" for version in (4, 6)}
ICC_OFF = {"com.docker.network.bridge.enable_icc": "false"}


async def test_the_packet_mark_of_a_vpn_does_not_connect_networks(world: World) -> None:
    client = await world.container(await world.network(18), 2)
    server = await world.container(await world.network(19), 2)
    await world.serve_tcp(server.netns_fd, 80)
    chain = "chain split { type filter hook prerouting priority mangle; meta mark set 0x6d6f6c65; }"
    await trio.run_process(["nft", f"table ip vpn {{ {chain}; }}"])
    assert not await world.reaches(client.netns_fd, server.address, 80)


async def test_networks_are_isolated_from_each_other(world: World) -> None:
    container = await world.container(await world.network(18), 2)
    two = await world.container(await world.network(19), 2, published(8080))
    await world.serve_tcp(two.netns_fd, 80)
    assert not await world.reaches(container.netns_fd, two.address, 80)


async def test_an_unpublished_port_is_not_reached_from_another_host(world: World) -> None:
    container = await world.container(await world.network(18), 2, published(8080))
    await world.serve_tcp(container.netns_fd, 80)
    await world.serve_tcp(container.netns_fd, 81)
    assert not await world.reaches(world.outside_fd, container.address, 81)
    assert not await world.reaches(world.outside_fd, container.address, 80)


async def test_gateway_mode_nat_unprotected_lets_other_hosts_reach_unpublished_ports(world: World) -> None:
    spec = await world.network(18, options={"com.docker.network.bridge.gateway_mode_ipv4": "nat-unprotected"})
    container = await world.container(spec, 2)
    await world.serve_tcp(container.netns_fd, 81)
    assert await world.ask_tcp(world.outside_fd, container.address, 81) == "81 10.99.0.2"


async def test_containers_of_an_internal_network_reach_only_each_other(world: World) -> None:
    spec = await world.network(18, internal=True)
    container = await world.container(spec, 2, published(8080))
    two = await world.container(spec, 3)
    await world.serve_tcp(two.netns_fd, 80)
    await world.serve_tcp(world.outside_fd, 7000)
    assert await world.ask_tcp(container.netns_fd, two.address, 80) == f"80 {container.address}"
    assert not await world.reaches(container.netns_fd, "10.99.0.2", 7000)
    assert not await world.reaches(world.outside_fd, two.address, 80)
    assert not await world.reaches(world.outside_fd, HOST_ADDRESS, 8080)


async def test_with_icc_off_containers_reach_the_host_but_not_each_other(world: World) -> None:
    spec = await world.network(18, options=ICC_OFF)
    container = await world.container(spec, 2)
    two = await world.container(spec, 3, published(8080))
    await world.serve_tcp(two.netns_fd, 80)
    await world.serve_tcp(HOST, 9000)
    assert not await world.reaches(container.netns_fd, two.address, 80)
    assert (await world.ask_tcp(container.netns_fd, "172.18.0.1", 9000)).startswith("9000")
    assert (await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)).startswith("80")


@pytest.mark.parametrize("mode", ["nat", "nat-unprotected", "routed"])
async def test_with_icc_off_a_route_through_the_host_does_not_lead_to_a_neighbour(world: World, mode: str) -> None:
    """A container with NET_ADMIN can add such a route."""
    spec = await world.network(18, options={**ICC_OFF, "com.docker.network.bridge.gateway_mode_ipv4": mode})
    client = await world.container(spec, 2)
    server = await world.container(spec, 3, published(0 if mode == "routed" else 8080))
    await world.serve_tcp(server.netns_fd, 80)
    for container, other in ((client, server), (server, client)):
        route = ["ip", "route", "add", other.address, "via", "172.18.0.1"]
        await world.inside(container.netns_fd, partial(subprocess.run, route, check=True))
    assert not await world.reaches(client.netns_fd, server.address, 80)
    assert await world.reaches(world.outside_fd, server.address, 80) == (mode != "nat")


@pytest.mark.parametrize("br_netfilter", ["0", "1"])
async def test_with_icc_off_a_link_opens_the_exposed_ports_of_one_container(world: World, br_netfilter: str) -> None:
    """With and without IP rules for bridged frames; both address families."""
    for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-ip*tables"):
        setting.write_text(br_netfilter)
    spec = await world.network(18, ipv6=True, options=ICC_OFF)
    database, other = await world.container(spec, 2), await world.container(spec, 3)
    web = await linked(world, spec, 4, opening(database, "5432/tcp", "53/udp"))
    for container in (database, other, web):
        await world.serve_tcp(container.netns_fd, 5432)
        await world.serve_tcp(container.netns_fd, 5433)
        await world.serve_tcp(container.netns_fd, 5432, address=container.address6)
        await world.serve_udp(container.netns_fd, 53)
    assert await world.ask_tcp(web.netns_fd, database.address, 5432) == f"5432 {web.address}"
    assert await world.ask_tcp(web.netns_fd, database.address6, 5432) == f"5432 {web.address6}"
    assert await world.ask_udp(web.netns_fd, database.address, 53) == "53 hello"
    refused = [(web, database, 5433), (web, other, 5432), (database, web, 5432), (database, web, 5433)]
    refused += [(other, web, 5432), (other, database, 5432), (database, other, 5432)]
    for first, two, port in refused:
        assert not await world.reaches(first.netns_fd, two.address, port), (first.address, two.address, port)
    with pytest.raises(trio.TooSlowError):
        await world.ask_udp(web.netns_fd, other.address, 53, within_s=0.3)
    await world.serve_tcp(HOST, 9000)
    assert (await world.ask_tcp(web.netns_fd, "172.18.0.1", 9000)).startswith("9000")


async def test_a_linked_container_cannot_connect_back_from_its_exposed_port(world: World) -> None:
    """The linked container cannot open connections to the linking one, even from the exposed port."""
    spec = await world.network(18, options=ICC_OFF)
    database = await world.container(spec, 2)
    web = await linked(world, spec, 4, opening(database, "5432/tcp"))
    await world.serve_tcp(web.netns_fd, 80)

    def from_the_exposed_port() -> None:
        with socket.create_connection((web.address, 80), timeout=0.3, source_address=(database.address, 5432)):
            pass

    with pytest.raises(TimeoutError):
        await world.inside(database.netns_fd, from_the_exposed_port)


@pytest.mark.parametrize("br_netfilter", ["0", "1"])
@pytest.mark.parametrize("ipv6", [False, True])
async def test_datagrams_in_fragments_pass_a_link(world: World, br_netfilter: str, ipv6: bool) -> None:
    for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-ip*tables"):
        setting.write_text(br_netfilter)
    spec = await world.network(18, ipv6=True, options=ICC_OFF)
    database = await world.container(spec, 2)
    web = await linked(world, spec, 4, opening(database, "53/udp"))
    address = database.address6 if ipv6 else database.address
    await world.serve_udp(database.netns_fd, 53, address="::" if ipv6 else "0.0.0.0")

    def ask() -> bytes:
        with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(DEADLINE_S)
            client.connect((address, 53))
            client.send(b"x" * 1900)
            return client.recv(4000)

    assert await world.inside(web.netns_fd, ask) == b"53 " + b"x" * 1900


async def test_firewall_rules_of_links_are_updated_and_removed_with_their_container(world: World) -> None:
    spec = await world.network(18, options=ICC_OFF)
    first, two = await world.container(spec, 2), await world.container(spec, 3)
    web = await linked(world, spec, 4, opening(first, "80/tcp"))
    for container in (first, two):
        await world.serve_tcp(container.netns_fd, 80)
    sandboxes = world.networking.sandboxes
    moved = msgspec.structs.replace(web.joins[0], openings=(opening(two, "80/tcp"),))
    await sandboxes.open_between(moved)
    await sandboxes.open_between(moved)
    assert not await world.reaches(web.netns_fd, first.address, 80)
    assert await world.ask_tcp(web.netns_fd, two.address, 80) == f"80 {web.address}"
    await sandboxes.open_between(msgspec.structs.replace(moved, openings=()))
    assert not await world.reaches(web.netns_fd, two.address, 80)
    world.end(web)
    await sandboxes.leave(web.container_id, web.joins, sandbox_gone=True)
    await sandboxes.leave(web.container_id, web.joins, sandbox_gone=True)
    veth = f"veth{web.joins[0].endpoint.endpoint_id[:7]}"
    assert veth not in os.popen("nft list table bridge ishmael").read()


async def test_link_rules_of_a_lost_container_are_reported_as_orphans(world: World) -> None:
    spec = await world.network(18, options=ICC_OFF)
    database = await world.container(spec, 2)
    web = await linked(world, spec, 4, opening(database, "80/tcp"))
    name = web.joins[0].endpoint.endpoint_id[:7]
    world.end(web)
    with trio.fail_after(10 * PATIENCE):
        while f"veth{name}" in link_names():
            await trio.sleep(0.01)  # the kernel destroys a namespace in the background, without an event
    assert name in (await world.networking.networks.inventory()).veths
    await mended(world.networking, spec, database)
    assert name not in (await world.networking.networks.inventory()).veths
    assert name not in os.popen("nft list table bridge ishmael").read()


async def test_a_refused_join_opens_nothing(world: World) -> None:
    spec = await world.network(18, options=ICC_OFF)
    database = await world.container(spec, 2)
    missing = msgspec.structs.replace(spec, network_id=NetworkID("0" * 64))
    container_id = ContainerID(secrets.token_hex(32))
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {})
    first = msgspec.structs.replace(world.plan_join(spec, container_id, 4), openings=(opening(database, "80/tcp"),))
    second = world.plan_join(missing, container_id, 5, interface="eth1")
    with pytest.raises(DriverError, match="has no bridge"):
        await world.networking.sandboxes.join(container_id, netns_fd, [first, second])
    os.close(netns_fd)
    inventory = await world.networking.networks.inventory()
    assert inventory.veths == (database.joins[0].endpoint.endpoint_id[:7],)


async def test_a_link_adds_no_rules_if_icc_is_on(world: World) -> None:
    spec = await world.network(18)
    database = await world.container(spec, 2)
    await linked(world, spec, 4, opening(database, "80/tcp"))
    assert "bridge ishmael" not in os.popen("nft list tables").read()


async def test_enabling_forwarding_does_not_make_the_host_a_router_for_other_hosts(world: World) -> None:
    assert Path("/proc/sys/net/ipv4/ip_forward").read_text() == "1\n"
    assert "policy drop" in os.popen("nft list chain ip ishmael forward").read()


async def test_forwarding_is_left_alone_when_the_option_is_off(namespace: None) -> None:
    async with open_world(NetworkingOptions(forwarding=False, pool_size=1)):
        assert Path("/proc/sys/net/ipv4/ip_forward").read_text() == "0\n"


async def test_an_isolated_network_has_no_address_of_the_host(world: World) -> None:
    options = {"com.docker.network.bridge.gateway_mode_ipv4": "isolated"}
    spec = await world.network(18, internal=True, options=options)
    first, two = await world.container(spec, 2), await world.container(spec, 3)
    await world.serve_tcp(two.netns_fd, 80)
    await world.serve_tcp(HOST, 9000)
    assert await world.ask_tcp(first.netns_fd, two.address, 80) == f"80 {first.address}"
    assert not await world.reaches(first.netns_fd, "172.18.0.1", 9000)
    assert "172.18.0.1" not in os.popen("ip addr").read()


@pytest.mark.parametrize("version", [4, 6])
async def test_a_routed_network_is_reached_at_its_own_addresses_and_only_published_ports(
    world: World, version: int
) -> None:
    spec = await world.network(18, ipv6=True, options=ROUTED)
    container = await world.container(spec, 2, published(8080), published(8080, host_ip="::"))
    host_address, container_address, any_address = {
        4: (HOST_ADDRESS, container.address, "0.0.0.0"),
        6: ("fd99::1", container.address6, "::"),
    }[version]
    for port in (80, 81):
        await world.serve_tcp(container.netns_fd, port, address=any_address)
    family = "-6" if version == 6 else "-4"
    subnet = next(subnet for subnet in spec.subnets if (":" in subnet) == (version == 6))
    await world.inside(world.outside_fd, lambda: os.system(f"ip {family} route add {subnet} via {host_address}"))
    assert (await world.ask_tcp(world.outside_fd, container_address, 80)).startswith("80 ")
    assert not await world.reaches(world.outside_fd, container_address, 81)
    assert not await world.reaches(world.outside_fd, host_address, 8080), "the host has no such port"
    assert not await world.reaches(HOST, host_address, 8080)
    outside = {4: "10.99.0.2", 6: "fd99::2"}[version]
    await world.serve_tcp(world.outside_fd, 7000, address=any_address)
    assert await world.ask_tcp(container.netns_fd, outside, 7000) == f"7000 {container_address}", "not masqueraded"
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    assert "dport" not in os.popen("nft list set ip ishmael opened").read()
    assert container.address not in os.popen("nft list table ip ishmael").read()


async def test_ipv6_can_be_routed_while_ipv4_uses_nat(world: World) -> None:
    spec = await world.network(18, ipv6=True, options={"com.docker.network.bridge.gateway_mode_ipv6": "routed"})
    container = await world.container(spec, 2, published(8080), published(8080, host_ip="::"))
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)).startswith("80 ")
    assert not await world.reaches(world.outside_fd, "fd99::1", 8080)


async def linked(world: World, spec: NetworkSpec, last: int, *openings: Opening) -> Container:
    """Return a linking container, which can reach only the openings on its network."""
    container_id = ContainerID(secrets.token_hex(32))
    join = msgspec.structs.replace(world.plan_join(spec, container_id, last), openings=openings)
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {})
    await world.networking.sandboxes.join(container_id, netns_fd, [join])
    container = Container(container_id, netns_fd, [join])
    world.containers.append(container)
    return container


def opening(to: Container, *ports: str) -> Opening:
    return Opening(endpoint_id=to.joins[0].endpoint.endpoint_id, ports=ports)


def send_loopback_to(gateway: str) -> None:
    """Configure a namespace of another host, so that packets for 127.0.0.1 leave it and replies from there are
    accepted."""
    Path("/proc/sys/net/ipv4/conf/all/route_localnet").write_text("1")
    subprocess.run(["ip", "addr", "flush", "dev", "lo"], check=True)
    subprocess.run(["ip", "route", "add", "127.0.0.0/8", "via", gateway], check=True)


@pytest.mark.parametrize("firewall", [True, False])
async def test_a_port_published_on_loopback_is_not_reached_from_a_neighbour_host(
    namespace: None, firewall: bool
) -> None:
    """moby#45610. The neighbouring host sends packets for 127.0.0.1 to the host's network card."""
    async with open_world(NetworkingOptions(firewall=firewall, pool_size=1)) as world:
        container = await world.container(await world.network(18), 2, published(8080, host_ip="127.0.0.1"))
        await world.serve_tcp(container.netns_fd, 80)
        assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80 ")
        await world.inside(world.outside_fd, lambda: send_loopback_to(HOST_ADDRESS))
        assert not await world.reaches(world.outside_fd, "127.0.0.1", 8080)


@pytest.mark.parametrize("firewall", [True, False])
async def test_a_container_cannot_reach_services_on_the_hosts_loopback(namespace: None, firewall: bool) -> None:
    """Also without firewall rules, and after an engine that wrote some."""
    spec = NetworkSpec(
        network_id=NetworkID("ab" * 32), name="n", driver="bridge", subnets=("172.18.0.0/16",), gateways=("172.18.0.1",)
    )
    before = new_networking(NetworkingOptions(pool_size=1))
    async with running(before):
        await before.networks.create(spec)
    if not firewall:
        subprocess.run(["nft", "flush", "ruleset"], check=True)
    async with open_world(NetworkingOptions(firewall=firewall, pool_size=1)) as world:
        await world.networking.networks.create(spec)
        container = await world.container(spec, 2)
        await world.serve_tcp(HOST, 9000, address="127.0.0.1")
        await world.inside(container.netns_fd, lambda: send_loopback_to("172.18.0.1"))
        assert not await world.reaches(container.netns_fd, "127.0.0.1", 9000)


async def test_a_container_cannot_spoof_a_loopback_source_address(world: World) -> None:
    """A service that trusts 127.0.0.0/8 must not get datagrams from there that a container sent."""
    container = await world.container(await world.network(18), 2)
    heard = await world.inside(HOST, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    heard.bind(("172.18.0.1", 9000))
    heard.setblocking(False)

    def send(source: str) -> None:
        subprocess.run(["ip", "addr", "add", f"{source}/32", "dev", "eth0"], check=True)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.bind((source, 0))
            client.sendto(source.encode(), ("172.18.0.1", 9000))

    await world.inside(container.netns_fd, lambda: Path("/proc/sys/net/ipv4/conf/all/route_localnet").write_text("1"))
    for source in ("127.0.0.2", "172.18.0.9"):
        await world.inside(container.netns_fd, lambda source=source: send(source))
    with heard, trio.fail_after(DEADLINE_S):
        await trio.lowlevel.wait_readable(heard)
        assert heard.recv(100) == b"172.18.0.9"


@pytest.mark.parametrize("forwarding", [True, False])
async def test_the_host_ignores_router_advertisements_from_a_container(namespace: None, forwarding: bool) -> None:
    """CVE-2020-13401: with forwarding off, the kernel accepts routes from router advertisements."""
    async with open_world(NetworkingOptions(forwarding=forwarding, pool_size=1)) as world:
        spec = await world.network(18, ipv6=True)
        container = await world.container(spec, 2)
        await world.inside(container.netns_fd, advertise_router)
        await trio.sleep(0.1)
        routes = subprocess.run(["ip", "-6", "route"], capture_output=True, text=True, check=True).stdout
        assert "proto ra" not in routes
        bridge = f"br-{spec.network_id[:12]}"
        assert Path(f"/proc/sys/net/ipv6/conf/{bridge}/accept_ra").read_text() == "0\n"


@pytest.mark.parametrize("firewall", [True, False])
async def test_a_router_advertisement_does_not_get_past_the_bridge(namespace: None, firewall: bool) -> None:
    addresses = b"".join(socket.inet_pton(socket.AF_INET6, address) for address in ("fe80::bad", "ff02::1"))
    checksum = -int.from_bytes(addresses + bytes.fromhex("0010003a860040000708")) % 0xFFFF
    packet = bytes.fromhex(f"6000000000103aff{addresses.hex()}8600{checksum:04x}40000708") + bytes(8)
    async with open_world(NetworkingOptions(firewall=firewall, pool_size=1)) as world:
        container = await world.container(await world.network(18), 2)
        with await world.inside(container.netns_fd, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)) as raw:
            for last in range(16):
                raw.sendto(packet, ("eth0", 0x86DD, 0, 0, bytes.fromhex(f"0180c20000{last:02x}")))
        assert b"proto ra" not in subprocess.check_output(["ip", "-6", "route"])


def advertise_router() -> None:
    """Send ICMPv6 134 (RFC 4861) when the interface can use its link-local address."""
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, socket.if_nametoindex("eth0"))
        for _ in range(100):
            listed = subprocess.run(["ip", "-6", "addr", "show", "dev", "eth0"], capture_output=True, text=True)
            if "fe80" in listed.stdout and "tentative" not in listed.stdout:
                break
            time.sleep(0.05)
        sender.sendto(struct.pack(">BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0), ("ff02::1", 0))


async def test_a_rule_of_the_host_chooses_the_source_address_even_if_it_is_older(namespace: None) -> None:
    chain = "chain out { type nat hook postrouting priority srcnat; ip saddr 172.18.0.0/16 snat to 10.99.0.7; }"
    subprocess.run(["nft", f"table ip own {{ {chain}; }}"], check=True)
    async with open_world() as world:
        subprocess.run(["ip", "address", "add", "10.99.0.7/24", "dev", "uplink"], check=True)
        await world.serve_tcp(world.outside_fd, 9000)
        for octet, source in ((18, "10.99.0.7"), (19, HOST_ADDRESS)):
            container = await world.container(await world.network(octet), 2)
            assert await world.ask_tcp(container.netns_fd, OUTSIDE_ADDRESS, 9000) == f"9000 {source}"
