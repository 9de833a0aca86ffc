"""A network driver is one file and one line in a table. This is one, with a test of its features."""

import secrets
import socket

import pytest

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import NetworkDriver
from engine.drivers.interfaces.network import Join, NetworkSpec
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.table import NETWORK_DRIVERS
from engine.lib.errors import DriverError, ErrorKind
from tests.support.network.netns import OUTSIDE_ADDRESS, link_names, new_networking, open_world

pytestmark = pytest.mark.root


class Cable:
    """A cable from the host to each container, without a switch."""

    record = NetworkDriver(name="cable")

    def create(self, route: socket.socket, spec: NetworkSpec, engine_id: str) -> None:
        """Cables are created with containers."""

    def remove(self, route: socket.socket, spec: NetworkSpec) -> None:
        """And removed with them."""

    def connect(self, route: socket.socket, join: Join, netns_fd: int, inside: socket.socket) -> int:
        name = f"cable{join.endpoint.endpoint_id[:7]}"
        transport.transact(route, [links.new_veth(name, join.interface, netns_fd, up=True)])
        transport.transact(route, [links.new_address(links.index_of(route, name), join.network.gateways[0], 24)])
        return links.index_of(inside, join.interface)


async def test_a_custom_network_driver_connects_containers(namespace: None) -> None:
    async with open_world(NetworkingOptions(pool_size=1), (*NETWORK_DRIVERS, Cable())) as world:
        assert sorted(world.networking.networks.drivers) == [
            "bridge",
            "cable",
            "host",
            "ipvlan",
            "macvlan",
            "null",
            "overlay",
        ]
        spec = await world.network(18, driver="cable", subnets=("172.18.0.0/24",), gateways=("172.18.0.1",))
        container = await world.container(spec, 2)
        await world.serve_tcp(container.netns_fd, 80)
        assert await world.ask_tcp(-1, "172.18.0.2", 80) == "80 172.18.0.1"
        await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
        assert not [name for name in link_names() if name.startswith("cable")]
        await world.networking.networks.remove(spec)


async def test_an_unknown_network_driver_is_rejected(namespace: None) -> None:
    spec = NetworkSpec(network_id=NetworkID(secrets.token_hex(32)), name="lines", driver="cable")
    networking = new_networking()
    with pytest.raises(DriverError, match='network driver "cable" is not implemented'):
        await networking.networks.create(spec)


async def test_a_macvlan_container_is_on_the_network_of_its_parent_interface(namespace: None) -> None:
    async with open_world() as world:
        settings = {"subnets": ("10.99.0.0/24",), "gateways": ("10.99.0.1",), "options": {"parent": "uplink"}}
        try:
            spec = await world.network(18, driver="macvlan", **settings)
        except DriverError as error:
            if error.kind is not ErrorKind.NOT_IMPLEMENTED:
                raise
            pytest.skip(error.message)
        container = await world.container(spec, 7)
        await world.serve_tcp(world.outside_fd, 80)
        assert await world.ask_tcp(container.netns_fd, OUTSIDE_ADDRESS, 80) == "80 10.99.0.7"
        await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
        assert not await world.reaches(container.netns_fd, OUTSIDE_ADDRESS, 80)
