"""Networks and sandboxes, as the engine uses them: the common contract of the real and the simulated driver.

contracts/network/test_publishing.py and network/test_isolation.py test the traffic, with the real driver.
"""

import contextlib
import os
import secrets
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import dnslib
import pytest
import trio

from engine.aggregates.values.drift import Deviation
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.egress import parse_policy
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.interfaces.network import NameRecord, NetworkInventory
from engine.lib.errors import DriverError
from tests.deadlines import PATIENCE
from tests.simulation.drivers.network import (
    SimulatedEgressFilter,
    SimulatedNetworkInspector,
    SimulatedNetworks,
    SimulatedResolver,
    SimulatedSandboxes,
)
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine
from tests.support.network.netns import Container, World, open_world, own_network_namespace
from tests.support.network.packets import exchange_udp

WEB = PublishedPort(host_ip="0.0.0.0", host_port=8080, container_port=80)
DNS = PublishedPort(host_ip="0.0.0.0", host_port=5353, container_port=53, protocol="udp")


@pytest.fixture(params=[pytest.param("native", marks=pytest.mark.root), "simulated"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    if request.param == "native":
        with own_network_namespace():
            async with open_world() as opened:
                yield opened
        return
    async with trio.open_nursery() as nursery:
        machine = Machine(Random(1), nursery, lambda: 1)
        common = (machine, Gate(), Faults(Random(1)))
        networking = SimpleNamespace(
            networks=SimulatedNetworks(*common),
            sandboxes=SimulatedSandboxes(*common),
            resolver=SimulatedResolver(*common[1:]),
            egress=SimulatedEgressFilter(*common[1:]),
            inspector=SimulatedNetworkInspector(*common),
        )
        world = World(cast(Any, networking), cast(Any, None), -1, nursery)
        yield world
        for container in list(world.containers):
            world.end(container)
        machine.close()
        nursery.cancel_scope.cancel()


async def inventory(world: World) -> NetworkInventory:
    return await world.networking.networks.inventory()


async def test_creating_and_removing_a_network_are_idempotent(world: World) -> None:
    spec = await world.network(18)
    await world.networking.networks.create(spec)
    assert (await inventory(world)).bridges == (spec.network_id[:12],)
    for _ in range(2):
        await world.networking.networks.remove(spec)
    assert (await inventory(world)).bridges == ()


async def test_a_network_that_is_no_bridge_leaves_nothing_in_the_kernel(world: World) -> None:
    await world.network(18, driver="null", subnets=(), gateways=())
    assert await inventory(world) == NetworkInventory()


async def test_the_hosts_own_interfaces_are_distinguished_from_those_of_networks(world: World) -> None:
    """A node of a swarm must not use addresses of container networks."""
    spec = await world.network(18)
    interfaces = await world.networking.networks.interfaces()
    assert [interface.addresses for interface in interfaces if interface.engine_made] == [spec.gateways]
    assert any(interface.addresses for interface in interfaces if not interface.engine_made)


async def test_the_inventory_lists_interfaces_and_ports_from_join_until_leave(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, WEB, DNS)
    present = await inventory(world)
    assert present.veths == (container.joins[0].endpoint.endpoint_id[:7],)
    assert {(port.host_port, port.protocol) for port in present.ports} == {(8080, "tcp"), (5353, "udp")}
    for _ in range(2):
        await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    present = await inventory(world)
    assert present.veths == present.ports == ()


async def test_interfaces_disappear_with_their_namespace_and_ports_when_withdrawn(world: World) -> None:
    container = await world.container(await world.network(18), 2, WEB)
    world.end(container)
    with trio.fail_after(10 * PATIENCE):
        while (await inventory(world)).veths:
            await trio.sleep(0.01)  # the kernel destroys a namespace in the background, without an event
    assert len((await inventory(world)).ports) == 1
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=True)
    assert (await inventory(world)).ports == ()


async def test_a_shared_namespace_keeps_its_interface_after_its_owner_has_exited(world: World) -> None:
    """If the owner knows that the namespace is shared, it removes the interface."""
    container = await world.container(await world.network(18), 2)
    shared = os.dup(container.netns_fd)
    world.end(container)
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=True)
    assert len((await inventory(world)).veths) == 1
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    assert (await inventory(world)).veths == ()
    os.close(shared)


async def test_several_endpoints_are_joined_at_once_and_left_one_by_one(world: World) -> None:
    container = await world.container_on(await world.network(18), await world.network(19))
    first, second = (join.endpoint.endpoint_id[:7] for join in container.joins)
    assert set((await inventory(world)).veths) == {first, second}
    await world.networking.sandboxes.leave(container.container_id, container.joins[:1], sandbox_gone=False)
    assert (await inventory(world)).veths == (second,)


async def test_joining_is_all_or_nothing(world: World) -> None:
    """The second network is missing, so the first one is not joined either, and no port is published."""
    first, second = await world.network(18), await world.network(19)
    await world.networking.networks.remove(second)
    container_id = ContainerID(secrets.token_hex(32))
    netns_fd = await world.networking.sandboxes.create_netns(container_id, {})
    joins = [
        world.plan_join(first, container_id, 2, WEB, interface="eth0"),
        world.plan_join(second, container_id, 2, interface="eth1"),
    ]
    with pytest.raises(DriverError):
        await world.networking.sandboxes.join(container_id, netns_fd, joins)
    present = await inventory(world)
    assert present.veths == present.ports == ()
    os.close(netns_fd)


async def test_an_interface_that_exists_is_not_joined_twice(world: World) -> None:
    first, second = await world.network(18), await world.network(19)
    container = await world.container(first, 2)
    with pytest.raises(DriverError, match="file exists"):
        await world.networking.sandboxes.join(
            container.container_id,
            container.netns_fd,
            [world.plan_join(second, container.container_id, 3, interface="eth0")],
        )
    assert (await inventory(world)).veths == (container.joins[0].endpoint.endpoint_id[:7],)


async def test_nothing_is_published_for_an_internal_network(world: World) -> None:
    await world.container(await world.network(18, internal=True), 2, WEB)
    assert (await inventory(world)).ports == ()


async def test_stray_objects_are_found_and_removed_and_the_rest_stays(world: World) -> None:
    known_network, orphan = await world.network(18), await world.network(19)
    stays = await world.container(known_network, 2, WEB)
    await world.container(orphan, 2, DNS)
    inspector = world.networking.inspector
    leased = frozenset({stays.joins[0].endpoint.endpoint_id})
    ledger = Ledger(networks=(known_network,), leased=leased, ports=frozenset({WEB}), recovering=True)
    differences = await inspector.inspect(ledger)
    assert {difference.kind for difference in differences} >= {"bridge", "veth", "published port"}
    assert {difference.deviation for difference in differences} == {Deviation.STRAY}
    for difference in differences:
        await inspector.repair(difference, ledger)
    assert await inspector.inspect(ledger) == []
    remaining = await inventory(world)
    assert remaining.bridges == (known_network.network_id[:12],)
    assert remaining.veths == (stays.joins[0].endpoint.endpoint_id[:7],)
    assert remaining.ports == (WEB,)


async def test_a_bridge_that_is_gone_is_found_and_made_again(world: World) -> None:
    spec = await world.network(18)
    ledger = Ledger(networks=(spec,), recovering=True)
    assert await world.networking.inspector.inspect(ledger) == []
    await world.networking.networks.remove(spec)
    differences = await world.networking.inspector.inspect(ledger)
    assert {(difference.kind, difference.deviation) for difference in differences} >= {("bridge", Deviation.MISSING)}
    for difference in differences:
        await world.networking.inspector.repair(difference, ledger)
    assert await world.networking.inspector.inspect(ledger) == []


async def test_a_port_hold_replaces_the_previous_one_and_expires(world: World) -> None:
    sandboxes = world.networking.sandboxes
    assert await is_refused(world, 8080)
    await sandboxes.hold_ports([WEB], 120)
    assert (await is_refused(world, 8080), await is_refused(world, 8081)) == (False, True)
    await sandboxes.hold_ports([WEB], 0.1)
    with trio.fail_after(30 * PATIENCE):
        while not await is_refused(world, 8080):
            await trio.sleep(0.05)
    await sandboxes.hold_ports([WEB], 120)
    assert not await is_refused(world, 8080)
    await world.container(await world.network(18), 2, WEB)
    assert (await inventory(world)).ports == (WEB,)


async def is_refused(world: World, port: int) -> bool:
    """Whether a client on the host is refused by a port on which nothing listens."""
    sandboxes = world.networking.sandboxes
    if isinstance(sandboxes, SimulatedSandboxes):
        return not sandboxes._machine.is_held(port)
    with trio.socket.socket() as client, trio.move_on_after(0.2):
        with pytest.raises(ConnectionRefusedError):
            await client.connect(("127.0.0.1", port))
        return True
    return False


async def test_entering_the_namespace_of_a_nonexistent_process_fails(world: World) -> None:
    nobody = 2**22 - 1
    for method in (world.networking.sandboxes.enter, world.networking.sandboxes.free_interface):
        with pytest.raises(DriverError):
            await method(ContainerID(secrets.token_hex(32)), nobody)


async def test_a_container_resolves_the_names_of_its_networks_until_serving_stops(world: World) -> None:
    """The Resolver port: serving again changes the networks, a zone is replaced as a whole, and stopping may be
    repeated."""
    front, back = await world.network(18), await world.network(19)
    container = await world.container(front, 2)
    resolver = world.networking.resolver
    resolver.publish(front.network_id, [NameRecord(name="web", ipv4_address="172.18.0.5")])
    resolver.publish(back.network_id, [NameRecord(name="db", ipv4_address="172.19.0.6")])
    await resolver.serve(container.container_id, container.netns_fd, [front.network_id], [])
    assert await names(world, container, "web", "db") == ["172.18.0.5"]
    await resolver.serve(container.container_id, container.netns_fd, [front.network_id, back.network_id], [])
    assert await names(world, container, "web", "db") == ["172.18.0.5", "172.19.0.6"]
    resolver.publish(front.network_id, [NameRecord(name="other", ipv4_address="172.18.0.7")])
    assert await names(world, container, "web", "other") == ["172.18.0.7"]
    resolver.publish(front.network_id, [])
    assert await names(world, container, "other") == []
    for _ in range(2):
        await resolver.stop_serving(container.container_id)
    with trio.fail_after(30 * PATIENCE):
        while True:  # The resolver closes its sockets in the background, and drops a query that arrives meanwhile.
            with trio.move_on_after(0.2):
                if await names(world, container, "db") == []:
                    break


async def names(world: World, container: Container, *queried: str) -> list[str]:
    """Return the addresses of those names that can be resolved."""
    resolver = world.networking.resolver
    if isinstance(resolver, SimulatedResolver):
        records = [record for name in queried for record in resolver.records(container.container_id, name)]
        return [record.ipv4_address for record in records]
    addresses = []
    for name in queried:
        packet = dnslib.DNSRecord.question(name).pack()
        with contextlib.suppress(ConnectionRefusedError):
            answer = dnslib.DNSRecord.parse(await exchange_udp(world, container.netns_fd, "127.0.0.11", packet))
            addresses += [str(row.rdata) for row in answer.rr]
    return addresses


async def test_every_step_of_an_egress_list_can_be_repeated(world: World) -> None:
    """The engine repeats them after a crash or an error. tests/e2e/security/test_egress.py tests the traffic."""
    egress, policy = world.networking.egress, parse_policy(("example.com:443,10.0.0.0/8:5432",))
    container_id = ContainerID(secrets.token_hex(32))
    first = world.plan_join(await world.network(18), container_id, 2)
    second = world.plan_join(await world.network(19, ipv6=True), container_id, 2, interface="eth1")
    await egress.release(container_id)
    for joins in ([first], [second], [first, second]):
        await egress.restrict(container_id, policy, joins)
    for joins in ([second], [second], [first]):
        await egress.revise(container_id, parse_policy(("example.org:80",)))
        await egress.leave(container_id, joins)
        assert await egress.attempts(container_id, policy) == ()
    for _ in range(2):
        await egress.release(container_id)
    assert await egress.attempts(container_id, policy) == ()
