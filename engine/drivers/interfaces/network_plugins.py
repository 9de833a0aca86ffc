"""The interface to plugins for networks and for their addresses (IPAM). See docs/internals/design/plugins.md.

All methods raise DriverError: `PluginRefused` if the plugin answered with an error, a retriable one if it has not seen
the request. Returned addresses are valid and in their normal form.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec

from engine.aggregates.values.network.drivers import NetworkDriver
from engine.aggregates.values.network.endpoints import Endpoint, PortRequest
from engine.aggregates.values.network.grants import Grant
from engine.aggregates.values.network.subnet import Pool
from engine.drivers.interfaces.network import NetworkSpec

Options = Mapping[str, str]
MAC_OPTION = "com.docker.network.endpoint.macaddress"
GLOBAL_SPACE = "GlobalDefault"
FOR_GATEWAY: Options = {"RequestAddressType": "com.docker.network.gateway"}


class IpamDriver(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of an IPAM plugin.

    Attributes:
        needs_mac: Addresses are requested with MAC_OPTION.
        needs_replay: It keeps no state of its own.
    """

    name: str
    address_space: str
    needs_mac: bool = False
    needs_replay: bool = False


class EndpointOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What a network plugin learns about a container. Exposed ports have the form `80/tcp`."""

    driver_options: Options = {}
    exposed: tuple[str, ...] = ()
    ports: tuple[PortRequest, ...] = ()


class NetworkPluginReader(Protocol):
    """Asks network and IPAM plugins for their properties. Methods raise DriverError."""

    async def network_driver(self, name: str, options: Options) -> NetworkDriver:
        """Return a plugin's record for a network with these options."""
        ...

    async def ipam_driver(self, name: str, *, is_global: bool = False) -> IpamDriver:
        """Return an IPAM plugin's properties; with `is_global`, those for networks that span nodes."""
        ...


class NetworkPlugins(NetworkPluginReader, Protocol):
    """Calls the methods of network and IPAM plugins."""

    async def request_pool(self, ipam: IpamDriver, requested: Pool, options: Options, *, six: bool) -> tuple[str, Pool]:
        """Return the pool's id, and its subnet with the gateway that the plugin names, if any.

        The plugin chooses the subnet if `requested` has none.
        """
        ...

    async def request_address(self, ipam: str, pool_id: str, requested: str, options: Options) -> tuple[str, int]:
        """Return an address and its prefix length; ("", 0) if the plugin leaves addresses to the network's driver."""
        ...

    async def allocate_network(
        self, driver: str, network_id: str, pools: tuple[Pool, ...], options: Options
    ) -> Options:
        """On a manager, for a driver that spans nodes: return the options that each node passes to its plugin."""
        ...

    async def create_network(self, spec: NetworkSpec, pools: tuple[Pool, ...], address_space: str) -> None: ...

    async def create_endpoint(self, driver: str, endpoint: Endpoint, options: EndpointOptions) -> Endpoint:
        """Return the endpoint with the addresses that the plugin adds. It may not change those that are set."""
        ...

    async def join(self, driver: str, endpoint: Endpoint, sandbox_key: str, options: EndpointOptions) -> Endpoint:
        """Return the endpoint with its link and gateways. `sandbox_key` is a path of the network namespace."""
        ...

    async def program_connectivity(self, driver: str, endpoint: Endpoint, options: EndpointOptions) -> None:
        """Have the ports published, for the endpoint with a container's default route."""
        ...

    async def release(self, network_id: str, grant: Grant, pool_id: str) -> None:
        """Undo the call that made a grant. Does not wait for a plugin to appear."""
        ...
