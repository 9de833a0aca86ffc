"""The traffic to held ports, with the real driver."""

import contextlib
import itertools
import subprocess
from collections.abc import AsyncIterator

import pytest
import trio

from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.kernel import NetworkingOptions
from tests.support.network.netns import (
    HOST_ADDRESS,
    HOST_ADDRESS6,
    OUTSIDE_ADDRESS,
    World,
    open_world,
    own_network_namespace,
    published,
)

pytestmark = pytest.mark.root
HOST = -1
PORTS = (published(8080), published(8080, host_ip="::"), published(8081, host_ip=HOST_ADDRESS))


@pytest.fixture
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    policy = Policy(host_filters=getattr(request, "param", False))
    with own_network_namespace():
        async with open_world(NetworkingOptions(pool_size=2, policy=policy)) as opened:
            yield opened


@pytest.mark.parametrize(
    ("world", "ipv6"), [(False, True), (False, False), (True, False)], ids=["dual", "ipv4", "proxy"], indirect=["world"]
)
async def test_every_client_waits_through_each_phase_of_a_replacement(world: World, ipv6: bool) -> None:
    """The old server has closed its socket, then no container has the port, then the new one does not listen
    yet. The new container has another address."""
    sandboxes = world.networking.sandboxes
    network = await world.network(18, ipv6=ipv6)
    old = await world.container(network, 2, *PORTS)
    neighbour = await world.container(network, 9)
    clients = [
        *((netns_fd, HOST_ADDRESS, 8080) for netns_fd in (world.outside_fd, HOST, neighbour.netns_fd)),
        *((netns_fd, HOST_ADDRESS, 8081) for netns_fd in (world.outside_fd, HOST)),
        *((netns_fd, HOST_ADDRESS6, 8080) for netns_fd in (world.outside_fd, HOST)),
        *((HOST, loopback, 8080) for loopback in ("127.0.0.1", "::1")),
    ]

    async def ask(netns_fd: int, address: str, port: int) -> None:
        assert (await world.ask_tcp(netns_fd, address, port, within_s=60)).startswith("80 "), (netns_fd, address, port)

    async def let_clients_arrive() -> None:
        for client in clients:
            nursery.start_soon(ask, *client)
        await trio.sleep(0.2)  # Only a longer phase makes the test stricter.

    await sandboxes.hold_ports(PORTS, 120)
    async with trio.open_nursery() as nursery:
        await let_clients_arrive()
        world.end(old)
        await sandboxes.leave(old.container_id, old.joins, sandbox_gone=True)
        await let_clients_arrive()
        new = await world.container(network, 3, *PORTS)
        await let_clients_arrive()
        await world.serve_tcp(new.netns_fd, 80, address="::" if ipv6 else "0.0.0.0")


async def test_a_client_whose_packet_went_to_a_container_that_has_ended_reaches_the_next_one(world: World) -> None:
    """The host looks for the old container for three seconds, and then reports that it is unreachable."""
    sandboxes = world.networking.sandboxes
    network = await world.network(18)
    old = await world.container(network, 2, *PORTS)
    await world.container(network, 9)
    await sandboxes.hold_ports(PORTS, 120)
    await world.inside(old.netns_fd, lambda: subprocess.run(["ip", "link", "delete", "eth0"], check=True))

    async def ask(netns_fd: int, port: int) -> None:
        assert (await world.ask_tcp(netns_fd, HOST_ADDRESS, port, within_s=60)).startswith("80 ")

    async with trio.open_nursery() as nursery:
        for client in itertools.product((world.outside_fd, HOST), (8080, 8081)):
            nursery.start_soon(ask, *client)
        await trio.sleep(3.3)
        await sandboxes.leave(old.container_id, old.joins, sandbox_gone=True)
        await world.serve_tcp((await world.container(network, 3, *PORTS)).netns_fd, 80)


async def test_a_port_hold_affects_only_refused_connections_to_that_port(world: World) -> None:
    """Other addresses and other hosts still refuse, and another program can use the port."""
    container = await world.container(await world.network(18), 2)
    await world.networking.sandboxes.hold_ports(PORTS, 120)
    for client in (
        (HOST, "127.0.0.1", 8081),
        (HOST, OUTSIDE_ADDRESS, 8080),
        (HOST, container.address, 8080),
        (container.netns_fd, OUTSIDE_ADDRESS, 8080),
    ):
        with pytest.raises(ConnectionRefusedError):
            await world.ask_tcp(*client, within_s=30)
    await world.serve_tcp(HOST, 8080)
    assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080, within_s=30) == f"8080 {OUTSIDE_ADDRESS}"


async def test_the_proxy_closes_a_waiting_connection_when_the_time_is_over(world: World) -> None:
    await world.container(await world.network(18), 2, *PORTS)
    await world.networking.sandboxes.hold_ports(PORTS, 0.5)
    with contextlib.suppress(ConnectionResetError):
        assert await world.ask_tcp(HOST, "::1", 8080, within_s=30) == ""
