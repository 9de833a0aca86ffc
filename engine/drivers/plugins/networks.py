"""Calls network and IPAM plugins (`NetworkDriver.*`, `IpamDriver.*`), and checks their responses.

Source: moby daemon/libnetwork/drivers/remote/api, ipams/remote/api.
"""

import base64
import contextlib
import ipaddress
import socket
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.network.drivers import NetworkDriver
from engine.aggregates.values.network.endpoints import Endpoint, PluginLink, Route
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.network.subnet import Pool, parse_mac_address
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.interfaces.network_plugins import GLOBAL_SPACE, MAC_OPTION, EndpointOptions, IpamDriver, Options
from engine.drivers.interfaces.plugins import IPAM, NETWORK, Answer, PluginRefused, Plugins
from engine.lib.errors import DriverError, ErrorKind, Rejected

_LABEL = "com.docker.network."
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "sctp": socket.IPPROTO_SCTP}
_RELEASES = {
    GrantKind.POOL: "IpamDriver.ReleasePool",
    GrantKind.ADDRESS: "IpamDriver.ReleaseAddress",
    GrantKind.ALLOCATION: "NetworkDriver.FreeNetwork",
    GrantKind.NETWORK: "NetworkDriver.DeleteNetwork",
    GrantKind.ENDPOINT: "NetworkDriver.DeleteEndpoint",
    GrantKind.JOIN: "NetworkDriver.Leave",
    GrantKind.CONNECTIVITY: "NetworkDriver.RevokeExternalConnectivity",
}
_CONNECTED = 1
"""The type of a route without a next hop."""

_Address = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-fA-F.:/-]{0,64}\Z")]
_Word = Annotated[str, msgspec.Meta(max_length=4096)]
_Interface = Annotated[str, msgspec.Meta(pattern=r"\A[a-zA-Z0-9_.@+-]{0,15}\Z")]


class _Capabilities(Answer, frozen=True):
    scope: str = ""
    gw_alloc_checker: bool = False


class _GatewayCheck(Answer, frozen=True):
    skip_ipv4: bool = False
    skip_ipv6: bool = False


class _Allocated(Answer, frozen=True):
    options: Annotated[Mapping[_Word, _Word], msgspec.Meta(max_length=32)] = {}


class _Addresses(msgspec.Struct, frozen=True, rename="pascal"):
    address: _Address = ""
    address_ipv6: _Address = msgspec.field(default="", name="AddressIPv6")
    mac_address: _Address = ""


class _Created(Answer, frozen=True):
    interface: _Addresses = _Addresses()


class _Names(msgspec.Struct, frozen=True, rename="pascal"):
    src_name: _Interface = ""
    dst_prefix: _Interface = ""


class _Route(msgspec.Struct, frozen=True, rename="pascal"):
    destination: _Address = ""
    route_type: Literal[0, 1] = 0
    next_hop: _Address = ""


class _Joined(Answer, frozen=True):
    interface_name: _Names = _Names()
    gateway: _Address = ""
    gateway_ipv6: _Address = ""
    static_routes: Annotated[tuple[_Route, ...], msgspec.Meta(max_length=128)] = ()
    disable_gateway_service: bool = False


class _IpamAnswer(Answer, frozen=True):
    """The fields of all methods. IPAM plugins have a second name for errors."""

    error: str = ""
    requires_mac_address: bool = False
    requires_request_replay: bool = False
    local_default_address_space: str = ""
    global_default_address_space: str = ""
    pool_id: _Word = ""
    pool: _Address = ""
    address: _Address = ""
    data: Mapping[str, str] = {}

    @property
    @override
    def refusal(self) -> str:
        return self.err or self.error


class RemoteNetworks:
    """Implements `NetworkPlugins`."""

    def __init__(self, plugins: Plugins) -> None:
        self._find, self._call = plugins.find, plugins.call

    async def network_driver(self, name: str, options: Options) -> NetworkDriver:
        capabilities = await self._call(name, "NetworkDriver.GetCapabilities", None, _Capabilities)
        with _checked("GetCapabilities"):
            if capabilities.scope not in ("local", "global"):
                raise ValueError(f"invalid capability: expecting 'local' or 'global', got {capabilities.scope}")
        check = _GatewayCheck()
        request = {"Options": {f"{_LABEL}generic": options}}
        if capabilities.gw_alloc_checker:
            check = await self._call(name, "NetworkDriver.GwAllocCheck", request, _GatewayCheck)
        skipped = tuple(version for version, skip in ((4, check.skip_ipv4), (6, check.skip_ipv6)) if skip)
        return NetworkDriver(name=name, scope=capabilities.scope, own_mac=False, is_plugin=True, no_gateway=skipped)

    async def ipam_driver(self, name: str, *, is_global: bool = False) -> IpamDriver:
        capabilities = _IpamAnswer()
        with contextlib.suppress(PluginRefused):
            capabilities = await self._call(name, "IpamDriver.GetCapabilities", None, _IpamAnswer)
        spaces = await self._call(name, "IpamDriver.GetDefaultAddressSpaces", None, _IpamAnswer)
        return IpamDriver(
            name=name,
            address_space=spaces.global_default_address_space if is_global else spaces.local_default_address_space,
            needs_mac=capabilities.requires_mac_address,
            needs_replay=capabilities.requires_request_replay,
        )

    async def request_pool(self, ipam: IpamDriver, requested: Pool, options: Options, *, six: bool) -> tuple[str, Pool]:
        place = {"AddressSpace": ipam.address_space, "Pool": requested.subnet, "SubPool": requested.ip_range}
        request = {**place, "Options": options, "V6": six}
        answer = await self._call(ipam.name, "IpamDriver.RequestPool", request, _IpamAnswer)
        with _checked("RequestPool"):
            subnet = (ipaddress.IPv6Network if six else ipaddress.IPv4Network)(answer.pool, strict=False)
            gateway, _ = _parsed(answer.data.get(f"{_LABEL}gateway", ""), six=six)
        return answer.pool_id, Pool(subnet=str(subnet), gateway=gateway)

    async def request_address(self, ipam: str, pool_id: str, requested: str, options: Options) -> tuple[str, int]:
        request = {"PoolID": pool_id, "Address": requested, "Options": options}
        answer = await self._call(ipam, "IpamDriver.RequestAddress", request, _IpamAnswer)
        with _checked("RequestAddress"):
            return _parsed(answer.address, six=":" in answer.address)

    async def allocate_network(
        self, driver: str, network_id: str, pools: tuple[Pool, ...], options: Options
    ) -> Options:
        request = {"NetworkID": network_id, "Options": options, **_by_family(pools, GLOBAL_SPACE)}
        return (await self._call(driver, "NetworkDriver.AllocateNetwork", request, _Allocated)).options

    async def create_network(self, spec: NetworkSpec, pools: tuple[Pool, ...], address_space: str) -> None:
        data = _by_family(pools, address_space)
        options = {
            "enable_ipv4": bool(data["IPv4Data"]),
            "enable_ipv6": bool(data["IPv6Data"]),
            "generic": spec.options,
        }
        if spec.internal:
            options["internal"] = True
        labelled = {_LABEL + name: value for name, value in options.items()}
        request = {"NetworkID": spec.network_id, "Options": labelled, **data}
        await self._call(spec.driver, "NetworkDriver.CreateNetwork", request, Answer)

    async def create_endpoint(self, driver: str, endpoint: Endpoint, options: EndpointOptions) -> Endpoint:
        allocated = _Addresses(
            _cidr(endpoint.ipv4_address, endpoint.ipv4_prefix_length),
            _cidr(endpoint.ipv6_address, endpoint.ipv6_prefix_length),
            endpoint.mac_address,
        )
        all_options = {**options.driver_options, **_ports(options)}
        if allocated.mac_address:
            all_options[MAC_OPTION] = base64.b64encode(bytes.fromhex(allocated.mac_address.replace(":", ""))).decode()
        request = {**_ids(endpoint), "Interface": allocated, "Options": all_options}
        added = (await self._call(driver, "NetworkDriver.CreateEndpoint", request, _Created)).interface
        with _checked("CreateEndpoint"):
            ipv4, ipv4_length = _parsed(_either(allocated.address, added.address), six=False)
            six, six_length = _parsed(_either(allocated.address_ipv6, added.address_ipv6), six=True)
            mac = _either(allocated.mac_address, added.mac_address and parse_mac_address(added.mac_address))
        endpoint = replace(endpoint, ipv4_address=ipv4, ipv4_prefix_length=ipv4_length, mac_address=mac)
        return replace(endpoint, ipv6_address=six, ipv6_prefix_length=six_length)

    async def join(self, driver: str, endpoint: Endpoint, sandbox_key: str, options: EndpointOptions) -> Endpoint:
        request = {**_ids(endpoint), "SandboxKey": sandbox_key, "Options": _ports(options)}
        answer = await self._call(driver, "NetworkDriver.Join", request, _Joined)
        with _checked("Join"):
            link = PluginLink(
                source=answer.interface_name.src_name,
                prefix=answer.interface_name.dst_prefix,
                routes=tuple(map(_route, answer.static_routes)),
                gateway_service=not answer.disable_gateway_service,
            )
            (four, _), (six, _) = _parsed(answer.gateway, six=False), _parsed(answer.gateway_ipv6, six=True)
        return replace(endpoint, link=link, ipv4_gateway=four, ipv6_gateway=six if endpoint.ipv6_address else "")

    async def program_connectivity(self, driver: str, endpoint: Endpoint, options: EndpointOptions) -> None:
        request = {**_ids(endpoint), "Options": _ports(options)}
        with _optional():
            await self._call(driver, "NetworkDriver.ProgramExternalConnectivity", request, Answer)

    async def release(self, network_id: str, grant: Grant, pool_id: str) -> None:
        if grant.subnet:
            kind = IPAM
            request = {"PoolID": pool_id, "Address": grant.address}
        else:
            kind = NETWORK
            request = {"NetworkID": network_id, "EndpointID": grant.owner}
        try:
            await self._find(grant.plugin, kind)
        except DriverError as error:
            raise DriverError(error.operation, error.message, retriable=True) from error
        with _optional():
            fields = {name: value for name, value in request.items() if value}
            await self._call(grant.plugin, _RELEASES[grant.kind], fields, _IpamAnswer)


@contextlib.contextmanager
def _optional() -> Iterator[None]:
    """Surround the call of a method that a plugin need not have."""
    try:
        yield
    except PluginRefused as error:
        if error.kind is not ErrorKind.NOT_IMPLEMENTED:
            raise


@contextlib.contextmanager
def _checked(method: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, Rejected) as error:
        raise DriverError(method, f"{method}: invalid response of the plugin: {error!s:.200}") from error


def _parsed(text: str, *, six: bool) -> tuple[str, int]:
    """Return address and prefix length, or ("", 0). Raises ValueError."""
    if not text:
        return "", 0
    interface = (ipaddress.IPv6Interface if six else ipaddress.IPv4Interface)(text)
    return str(interface.ip), interface.network.prefixlen


def _either(allocated: str, added: str) -> str:
    if allocated and added and allocated != added:
        raise ValueError(f"driver modified interface address {allocated} to {added}")
    return allocated or added


def _route(route: _Route) -> Route:
    destination = ipaddress.ip_network(route.destination, strict=False)
    next_hop, _ = _parsed("" if route.route_type == _CONNECTED else route.next_hop, six=destination.version == 6)
    return Route(destination=str(destination), next_hop=next_hop)


def _cidr(address: str, prefix_length: int | str) -> str:
    return f"{address}/{prefix_length}" if address else ""


def _ids(endpoint: Endpoint) -> dict[str, str]:
    return {"NetworkID": endpoint.network_id, "EndpointID": endpoint.endpoint_id}


def _by_family(pools: tuple[Pool, ...], address_space: str) -> dict[str, list[object]]:
    return {
        "IPv4Data": [_ipam_data(pool, address_space) for pool in pools if ":" not in pool.subnet],
        "IPv6Data": [_ipam_data(pool, address_space) for pool in pools if ":" in pool.subnet],
    }


def _ipam_data(pool: Pool, address_space: str) -> dict[str, object]:
    length = pool.subnet.partition("/")[2]
    auxiliary = {name: _cidr(address, length) for name, address in pool.auxiliary.items()}
    optional = {"Gateway": _cidr(pool.gateway, length), "AuxAddresses": auxiliary}
    return {"AddressSpace": address_space, "Pool": pool.subnet} | {
        name: value for name, value in optional.items() if value
    }


def _ports(options: EndpointOptions) -> dict[str, object]:
    exposed = (spec.partition("/") for spec in options.exposed)
    published = [
        {
            "Proto": _PROTOCOLS[request.protocol],
            "IP": "",
            "Port": request.container_port,
            "HostIP": request.host_ip,
            "HostPort": request.first_port,
            "HostPortEnd": request.last_port,
        }
        for request in options.ports
    ]
    return {
        f"{_LABEL}endpoint.exposedports": [{"Proto": _PROTOCOLS[name], "Port": int(port)} for port, _, name in exposed],
        f"{_LABEL}portmap": published,
    }
