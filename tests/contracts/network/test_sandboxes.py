"""Networks, sandboxes and published ports, tested with sockets in separate namespaces."""

import os
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.drift import Ledger, LiveEndpoint
from engine.drivers.interfaces.network import Join, NetworkInventory, Networks, Sandboxes
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.sandbox.joining import address_requests, veth_name
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.network.netns import (
    HOST_ADDRESS,
    Container,
    World,
    link_names,
    mended,
    new_networking,
    published,
    running,
)

pytestmark = pytest.mark.root
HOST = -1


async def test_the_driver_implements_the_network_interfaces() -> None:
    networking = new_networking()
    networks: Networks = networking.networks
    sandboxes: Sandboxes = networking.sandboxes
    assert networks is not None
    assert sandboxes is not None


async def test_containers_of_a_network_reach_each_other_and_their_host(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2)
    two = await world.container(spec, 3)
    await world.serve_tcp(two.netns_fd, 80)
    await world.serve_tcp(HOST, 9000)
    assert await world.ask_tcp(container.netns_fd, two.address, 80) == f"80 {container.address}"
    assert await world.ask_tcp(container.netns_fd, "172.18.0.1", 9000) == f"9000 {container.address}"
    assert await world.ask_tcp(HOST, two.address, 80) == "80 172.18.0.1"


async def test_a_container_has_loopback_its_own_address_and_nothing_of_ipv6_on_eth0(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2)
    await world.serve_tcp(container.netns_fd, 80, address="127.0.0.1")
    assert await world.ask_tcp(container.netns_fd, "127.0.0.1", 80) == "80 127.0.0.1"
    addresses = await world.inside(container.netns_fd, lambda: Path("/proc/thread-self/net/if_inet6").read_text())
    assert "eth0" not in addresses


async def test_outgoing_traffic_is_masqueraded_with_the_hosts_address(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2)
    await world.serve_tcp(world.outside_fd, 7000)
    assert await world.ask_tcp(container.netns_fd, "10.99.0.2", 7000) == f"7000 {HOST_ADDRESS}"


async def test_without_masquerade_outgoing_traffic_keeps_the_containers_address(world: World) -> None:
    spec = await world.network(18, options={"com.docker.network.bridge.enable_ip_masquerade": "false"})
    container = await world.container(spec, 2)
    await world.serve_tcp(world.outside_fd, 7000)
    assert await world.ask_tcp(container.netns_fd, "10.99.0.2", 7000) == "7000 172.18.0.2"


async def test_after_leave_and_the_end_of_its_processes_nothing_of_a_container_is_left(world: World) -> None:
    spec = await world.network(18)
    before = link_names()
    container = await world.container(spec, 2, published(8080), published(5353, 53, "udp"))
    assert link_names() != before
    world.end(container)
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=True)
    inventory = await world.networking.networks.inventory()
    assert inventory.ports == ()
    with trio.fail_after(10 * PATIENCE):
        while link_names() != before:
            await trio.sleep(0.01)  # the kernel destroys a namespace in the background, without an event
    again = await world.container(spec, 2, published(8080), published(5353, 53, "udp"))
    await world.serve_tcp(again.netns_fd, 80)
    assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80")


async def test_leaving_with_a_running_sandbox_removes_the_interface_and_is_idempotent(world: World) -> None:
    first, second = await world.network(18), await world.network(19)
    container = await world.container(first, 2)
    extra = world.plan_join(second, container.container_id, 7, published(8080), interface="eth1")
    await world.networking.sandboxes.join(container.container_id, container.netns_fd, [extra])
    assert await world.inside(container.netns_fd, link_names) == ["lo", "eth0", "eth1"]
    await world.networking.sandboxes.leave(container.container_id, [extra], sandbox_gone=False)
    await world.networking.sandboxes.leave(container.container_id, [extra], sandbox_gone=False)
    assert await world.inside(container.netns_fd, link_names) == ["lo", "eth0"]
    assert (await world.networking.networks.inventory()).ports == ()


async def test_several_endpoints_are_joined_at_once_and_one_carries_the_default_route(world: World) -> None:
    container = await world.container_on(await world.network(18), await world.network(19))
    routes = await world.inside(container.netns_fd, lambda: os.popen("ip route show default").read())
    assert routes.split()[:5] == ["default", "via", "172.18.0.1", "dev", "eth0"]


async def test_sysctls_are_written_in_the_sandbox_and_a_wrong_one_is_named(world: World) -> None:
    container_id = ContainerID(secrets.token_hex(32))
    before = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {"net.ipv4.ip_unprivileged_port_start": "0"})
    read = await world.inside(netns_fd, lambda: Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())
    assert read == "0\n"
    assert Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text() == before
    os.close(netns_fd)
    await world.networking.sandboxes.leave(container_id, [], sandbox_gone=True)
    with pytest.raises(DriverError, match=r"/proc/sys/net/no/such"):
        await world.networking.sandboxes.create_netns(container_id, {"net.no.such": "1"})


async def test_a_slow_join_still_announces_its_mac_address(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def when_the_port_is_disabled(join: Join, index: int) -> list[bytes]:
        command = ("bridge", "link", "show", "dev", veth_name(join.endpoint.endpoint_id))
        deadline = time.monotonic() + DEADLINE_S
        while b"state disabled" not in subprocess.check_output(command):
            assert time.monotonic() < deadline
        return address_requests(join, index)

    spec = await world.network(18)
    client = await world.container(spec, 2)
    stale = "ip neigh add 172.18.0.3 lladdr 02:00:00:00:00:01 dev eth0 nud reachable"
    await world.inside(client.netns_fd, lambda: subprocess.check_call(stale.split()))
    monkeypatch.setattr("engine.drivers.linux.network.sandbox.sandboxes.address_requests", when_the_port_is_disabled)
    await world.container(spec, 3)
    with trio.fail_after(DEADLINE_S):
        while "02:42:ac:00:00:03" not in await world.inside(client.netns_fd, lambda: os.popen("ip neigh").read()):
            await trio.sleep(0.01)


async def test_mac_address_and_mtu_are_as_asked(world: World) -> None:
    spec = await world.network(18, options={"com.docker.network.driver.mtu": "1400"})
    container = await world.container(spec, 9)
    output = await world.inside(container.netns_fd, lambda: os.popen("ip -o link show eth0").read())
    assert "mtu 1400" in output
    assert "02:42:ac:00:00:09" in output


async def test_create_is_idempotent_and_remove_leaves_nothing(world: World) -> None:
    before = link_names()
    spec = await world.network(18)
    await world.networking.networks.create(spec)
    bridge = f"br-{spec.network_id[:12]}"
    assert bridge in link_names()
    assert (await world.networking.networks.inventory()).bridges == (spec.network_id[:12],)
    await world.networking.networks.remove(spec)
    await world.networking.networks.remove(spec)
    assert link_names() == before
    assert bridge not in os.popen("nft list ruleset").read()


async def test_a_bridge_is_created_and_marked_as_the_engines_in_one_netlink_call(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the engine were killed between two calls, the bridge would be treated as a user's, and never deleted."""
    sent: list[int] = []
    transact = transport.transact

    def counted(route: socket.socket, requests: Sequence[bytes]) -> None:
        transact(route, requests)
        sent.append(sum(link.kind == "bridge" and not link.alias for link in links.all_links(route)))

    monkeypatch.setattr(transport, "transact", counted)
    await world.network(18)
    assert sent
    assert set(sent) == {0}


async def test_the_default_network_is_docker0_and_host_and_null_need_nothing(world: World) -> None:
    before = link_names()
    await world.network(17, name="bridge")
    assert set(link_names()) - set(before) == {"docker0"}
    for driver in ("host", "null"):
        await world.network(20, name=driver, driver=driver, subnets=(), gateways=())
    assert set(link_names()) - set(before) == {"docker0"}


async def test_a_bridge_that_the_user_made_is_used_and_never_deleted(world: World) -> None:
    os.system("ip link add mine type bridge")
    spec = await world.network(18, options={"com.docker.network.bridge.name": "mine"})
    container = await world.container(spec, 2)
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(HOST, container.address, 80)).startswith("80")
    await world.networking.networks.remove(spec)
    assert "mine" in link_names()


async def test_the_host_keeps_ipv6_on_a_bridge_that_the_user_made(world: World) -> None:
    os.system("ip link add lan up type bridge; ip address add fd00:9::2/64 dev lan nodad")
    namespaces.write_sysctls({"net.ipv6.conf.lan.accept_ra": "2"})
    await world.network(18, options={"com.docker.network.bridge.name": "lan"})
    assert "fd00:9::2/64" in await world.networking.networks.addresses_of("lan")
    assert Path("/proc/sys/net/ipv6/conf/lan/accept_ra").read_text() == "2\n"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"com.docker.network.bridge.gateway_mode_ipv4": "isolated"}, "can only be used for an internal network"),
        ({"com.docker.network.bridge.gateway_mode_ipv6": "odd"}, "unknown gateway mode odd"),
        ({"com.docker.network.host_ipv4": "fd00::1"}, "failed to parse com.docker.network.host_ipv4 value"),
        ({"com.docker.network.bridge.trusted_host_interfaces": 'eth0:"x'}, "is not the name of an interface"),
        ({"com.docker.network.driver.mtu": "much"}, "failed to parse mtu"),
        ({"com.docker.network.bridge.enable_icc": "maybe"}, "failed to parse com.docker.network.bridge.enable_icc"),
    ],
)
async def test_unsupported_options_are_refused(world: World, options: dict[str, str], message: str) -> None:
    before = link_names()
    with pytest.raises(DriverError, match=message):
        await world.network(18, options=options)
    assert link_names() == before


async def test_orphans_are_listed_by_owner_and_removed_while_foreign_objects_stay(world: World) -> None:
    os.system("ip link add br-foreign type bridge; nft add table ip foreign")
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080), published(8081, host_ip="127.0.0.1"))
    inventory = await world.networking.networks.inventory()
    assert inventory.bridges == (spec.network_id[:12],)
    assert inventory.veths == (container.joins[0].endpoint.endpoint_id[:7],)
    assert [(port.host_ip, port.host_port) for port in inventory.ports] == [("0.0.0.0", 8080), ("127.0.0.1", 8081)]
    await mended(world.networking)
    assert await mended(world.networking) == []
    empty = await world.networking.networks.inventory()
    assert (empty.bridges, empty.veths, empty.ports) == ((), (), ())
    assert "br-foreign" in link_names()
    rules = os.popen("nft list ruleset").read()
    assert "foreign" in rules
    assert spec.network_id[:12] not in rules


async def test_ipv6_works_together_with_ipv4(world: World) -> None:
    spec = await world.network(18, ipv6=True)
    container = await world.container(spec, 2, published(8080, host_ip="::"), published(8080))
    two = await world.container(spec, 3)
    await world.serve_tcp(container.netns_fd, 80, address="::")
    assert await world.ask_tcp(two.netns_fd, container.address6, 80) == f"80 {two.address6}"
    assert (await world.ask_tcp(world.outside_fd, "fd99::1", 8080)) == "80 fd99::2"
    assert (await world.ask_tcp(HOST, "fd99::1", 8080)).startswith("80 ")
    assert (await world.ask_tcp(HOST, "::1", 8080)).startswith("80 ")
    assert (await world.ask_tcp(two.netns_fd, "fd99::1", 8080)).startswith("80 ")
    assert not await world.reaches(world.outside_fd, container.address6, 80)


async def test_a_failed_join_of_several_undoes_the_first(world: World) -> None:
    spec = await world.network(18)
    container_id = ContainerID(secrets.token_hex(32))
    before = link_names()
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {})
    good = world.plan_join(spec, container_id, 2, published(8080))
    lost = msgspec.structs.replace(spec, network_id="f" * 64)
    bad = world.plan_join(lost, container_id, 3, interface="eth1")
    with pytest.raises(DriverError, match="has no bridge"):
        await world.networking.sandboxes.join(container_id, netns_fd, [good, bad])
    os.close(netns_fd)
    assert link_names() == before
    assert (await world.networking.networks.inventory()).ports == ()
    with socket.socket() as free:
        free.bind(("0.0.0.0", 8080))


async def test_a_sandbox_without_endpoints_has_loopback_and_nothing_else(world: World) -> None:
    container_id = ContainerID(secrets.token_hex(32))
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {})
    await world.networking.sandboxes.join(container_id, netns_fd, [])
    assert await world.inside(netns_fd, link_names) == ["lo"]
    os.close(netns_fd)


async def test_a_killed_engine_leaves_bridges_and_ports_but_no_namespaces_of_its_own(
    namespace: None, tmp_path: Path
) -> None:
    home = Path(__file__).parents[3]
    process = subprocess.Popen([sys.executable, "-c", _ENGINE, tmp_path], stdout=subprocess.PIPE, text=True, cwd=home)
    assert process.stdout is not None
    assert await trio.to_thread.run_sync(process.stdout.readline) == "joined\n"
    with transport.open_socket(transport.ROUTE) as route:
        before = [link.name for link in links.all_links(route)]
    assert any(name.startswith("veth") for name in before)
    process.kill()
    process.wait()
    process.stdout.close()
    with transport.open_socket(transport.ROUTE) as route, trio.fail_after(10 * PATIENCE):
        while any(link.kind == "veth" for link in links.all_links(route)):
            await trio.sleep(0.01)  # the kernel destroys a namespace in the background, without an event
    networking = new_networking(NetworkingOptions(pool_size=0))
    async with running(networking):
        inventory = await networking.networks.inventory()
        assert len(inventory.bridges) == 1
        assert [port.host_port for port in inventory.ports] == [8080]
        await mended(networking)
        assert (await networking.networks.inventory()) == NetworkInventory()


_ENGINE = """
import sys
from pathlib import Path

import trio
import trio.testing

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.sandbox.joining import address_requests, veth_name
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.network.netns import open_world

async def main():
    async with open_world(exec_root=Path(sys.argv[1])) as world:
        spec = await world.network(18)
        await world.container(spec, 2, PublishedPort(host_ip="0.0.0.0", host_port=8080, container_port=80))
        with trio.fail_after(10 * PATIENCE):
            while len(world.networking._kernel.pool._ready) < 2:
                await trio.sleep(0.01)
        print("joined", flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


async def test_the_default_route_can_move_to_another_endpoint(world: World) -> None:
    first, second = await world.network(18), await world.network(19)
    container = await world.container(first, 2)
    extra = world.plan_join(second, container.container_id, 7, interface="eth1")
    await world.networking.sandboxes.join(container.container_id, container.netns_fd, [extra])
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    for _ in range(2):
        await world.networking.sandboxes.route(container.container_id, container.netns_fd, extra)
    routes = await world.inside(container.netns_fd, lambda: os.popen("ip route show default").read())
    assert routes.split()[:5] == ["default", "via", "172.19.0.1", "dev", "eth1"]


async def test_a_bridge_of_an_earlier_engine_is_reused_by_the_new_network_with_its_name(world: World) -> None:
    await world.network(17, name="bridge")
    spec = await world.network(18, name="bridge")
    assert (await world.networking.networks.inventory()).bridges == (spec.network_id[:12],)
    assert "172.17.0.1" not in os.popen("ip -4 addr show docker0").read()
    assert await mended(world.networking, spec) == []
    container = await world.container(spec, 2, published(8080))
    await world.serve_tcp(container.netns_fd, 80)
    await world.serve_tcp(world.outside_fd, 7000)
    assert await world.ask_tcp(container.netns_fd, "10.99.0.2", 7000) == f"7000 {HOST_ADDRESS}"
    assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80")
    await world.networking.networks.remove(spec)
    assert "docker0" not in link_names()


async def test_a_stopped_driver_gives_its_ports_back_and_a_new_one_keeps_the_forwarding_policy(world: World) -> None:
    second = new_networking(NetworkingOptions(pool_size=1))
    async with running(second):
        spec = await world.network(18)
        container_id = ContainerID(secrets.token_hex(32))
        netns_fd = await second.sandboxes.create_netns(container_id, {})
        await second.sandboxes.join(container_id, netns_fd, [world.plan_join(spec, container_id, 2, published(8080))])
        os.close(netns_fd)
    with socket.socket() as free:
        free.bind(("0.0.0.0", 8080))
    assert "policy drop" in os.popen("nft list chain ip ishmael forward").read()


async def test_any_user_in_a_container_may_bind_low_ports_and_ping(world: World) -> None:
    container = await world.container(await world.network(18), 2)
    read = await world.inside(
        container.netns_fd,
        lambda: [
            Path(f"/proc/sys/net/ipv4/{n}").read_text() for n in ("ip_unprivileged_port_start", "ping_group_range")
        ],
    )
    assert read == ["0\n", "0\t2147483647\n"]


async def test_a_join_that_a_killed_engine_did_not_record_is_repeated(world: World) -> None:
    first, second = await world.network(18), await world.network(19)
    container = await world.container(first, 2)
    extra = world.plan_join(second, container.container_id, 7, interface="eth1")
    again = msgspec.structs.replace(extra, interface="eth2")
    for join in (extra, again):
        await world.networking.sandboxes.join(container.container_id, container.netns_fd, [join])
    links = await world.inside(container.netns_fd, link_names)
    assert sorted(links) == ["eth0", "eth2", "lo"]
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(HOST, extra.endpoint.ipv4_address, 80)).startswith("80 ")
    assert (
        await mended(world.networking, first, second, Container(container.container_id, -1, [*container.joins, again]))
        == []
    )


async def test_a_full_bridge_refuses_a_container_and_leaks_nothing(world: World) -> None:
    """A bridge of the kernel has at most 1,023 ports."""
    spec = await world.network(18)
    bridge = f"br-{spec.network_id[:12]}"
    with transport.open_socket(transport.ROUTE) as route:
        link = links.find(route, bridge)
        assert link is not None
        fill_ports(route, link.index)
        before = link_names()
        with pytest.raises(
            DriverError, match=f"adding interface veth[0-9a-f]{{7}} to bridge {bridge} failed: exchange full"
        ):
            await world.container(spec, 2)
        strays = list(set(link_names()) - set(before))
        assert strays == []
        assert (await world.networking.networks.inventory()).veths == ()
        last = links.find(route, "port0")
        assert last is not None
        transport.transact(route, [links.delete_link_at(last.index)])
    await world.container(spec, 2)


def fill_ports(route: socket.socket, bridge: int) -> None:
    """Use all 1,023 ports: both ends of 511 pairs, and one of another."""
    current_namespace = namespaces.open_current()
    for number in range(512):
        transport.transact(route, [links.new_veth(f"port{number}", f"end{number}", current_namespace)])
        for name in (f"port{number}", f"end{number}")[: 1 if number == 0 else 2]:
            end = links.find(route, name)
            assert end is not None
            transport.transact(route, [links.set_link(end.index, master=bridge)])
    os.close(current_namespace)


@pytest.mark.parametrize("is_concurrent", [False, True], ids=["before the repair", "during the repair"])
async def test_a_repair_does_not_bring_back_an_endpoint_that_has_left(world: World, is_concurrent: bool) -> None:
    """It would have no egress list. A container with NET_ADMIN can cause such a repair at any time."""
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080))
    (join,) = container.joins
    veth = veth_name(join.endpoint.endpoint_id)
    inspector = world.networking.inspector
    with await world.inside(container.netns_fd, lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE)) as process:
        await trio.run_process(["ip", "link", "delete", veth])
        endpoint = LiveEndpoint(container_id=container.container_id, pid=process.pid, join=join)
        ledger = Ledger(networks=(spec,), endpoints=(endpoint,))
        (missing,) = [difference for difference in await inspector.inspect(ledger) if difference.subject == veth]
        async with trio.open_nursery() as nursery:
            if is_concurrent:
                nursery.start_soon(inspector.repair, missing, ledger)
                await trio.testing.wait_all_tasks_blocked()
            await world.networking.sandboxes.leave(container.container_id, [join], sandbox_gone=False)
            if not is_concurrent:
                await inspector.repair(missing, ledger)
    assert veth not in link_names()
    await world.container(spec, 3, published(8080))
