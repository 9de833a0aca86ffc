"""Networks in Docker's format: request bodies, list entries and inspect.

Source: Engine API `NetworkSummary`, `NetworkInspect`; moby daemon/network.go.
"""

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import Pool
from engine.api.serializers.times import rfc3339_nano
from engine.version import ApiVersion


class ConnectBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /networks/{id}/connect`."""

    container: str = ""
    endpoint_config: EndpointConfig | None = None


class DisconnectBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /networks/{id}/disconnect`."""

    container: str = ""
    force: bool = False


def summary(state: NetworkState, version: ApiVersion) -> dict[str, Any]:
    """Return an entry of `GET /networks`. It lists no containers since 1.28; the key stayed, empty, until 1.52."""
    settings = state.settings
    document: dict[str, Any] = {
        "Name": settings.name,
        "Id": state.network_id,
        "Created": rfc3339_nano(state.created_at),
        "Scope": settings.scope,
        "Driver": settings.driver,
        "EnableIPv4": settings.enable_ipv4,
        "EnableIPv6": settings.enable_ipv6,
        "IPAM": ipam(state),
        "Internal": settings.internal,
        "Attachable": settings.attachable,
        "Ingress": settings.ingress,
        "ConfigFrom": {"Network": settings.config_from},
        "ConfigOnly": settings.config_only,
        "Options": dict(settings.options),
        "Labels": dict(settings.labels),
    }
    if version < (1, 52):
        document["Containers"] = {}
    return document


def inspect(
    state: NetworkState, names: Mapping[str, str], version: ApiVersion, swarm_addresses: Iterable[str] = ()
) -> dict[str, Any]:
    """Return `GET /networks/{id}`.

    Args:
        state: The network, with its secret options decrypted.
        names: The names of the containers with an endpoint, by their ids.
        version: The client's API version.
        swarm_addresses: The addresses that a swarm has allocated, on any node.
    """
    containers = {owner: attachment(endpoint, names.get(owner, "")) for owner, endpoint in state.endpoints.items()}
    document = {**summary(state, version), "Containers": containers}
    if version >= (1, 52):
        addresses = set(swarm_addresses)
        for endpoint in state.endpoints.values():
            addresses |= {endpoint.ipv4_address, endpoint.ipv6_address}
        addresses.discard("")
        document["Status"] = {"IPAM": {"Subnets": {pool.subnet: usage(pool, addresses) for pool in _allocated(state)}}}
    return document


def _allocated(state: NetworkState) -> tuple[Pool, ...]:
    return () if state.settings.config_only else state.settings.pools


def ipam(state: NetworkState) -> dict[str, Any]:
    settings = state.settings
    options = None if settings.ipam_options is None else dict(settings.ipam_options)
    config = [ipam_config(pool) for pool in settings.pools]
    return {"Driver": settings.ipam_driver, "Options": options, "Config": config or None}


def ipam_config(pool: Pool) -> dict[str, Any]:
    document: dict[str, Any] = {"Subnet": pool.subnet}
    if pool.ip_range:
        document["IPRange"] = pool.ip_range
    if pool.gateway:
        document["Gateway"] = pool.gateway
    if pool.auxiliary:
        document["AuxiliaryAddresses"] = dict(pool.auxiliary)
    return document


def attachment(endpoint: Endpoint, name: str) -> dict[str, Any]:
    return {
        "Name": name,
        "EndpointID": endpoint.endpoint_id,
        "MacAddress": endpoint.mac_address,
        "IPv4Address": with_prefix(endpoint.ipv4_address, endpoint.ipv4_prefix_length),
        "IPv6Address": with_prefix(endpoint.ipv6_address, endpoint.ipv6_prefix_length),
    }


def with_prefix(address: str, prefix_length: int) -> str:
    return f"{address}/{prefix_length}" if address else ""


def usage(pool: Pool, addresses: Iterable[str]) -> dict[str, int]:
    """Return how many addresses of a pool are taken, and how many are free.

    The network, broadcast, gateway and auxiliary addresses count as taken. Numbers beyond 64 bits, as for a /64, become
    the maximum.
    """
    subnet = ipaddress.ip_network(pool.subnet, strict=False)
    dynamic_range = ipaddress.ip_network(pool.ip_range, strict=False) if pool.ip_range else subnet
    reserved = {str(subnet.network_address)} | ({str(subnet.broadcast_address)} if subnet.version == 4 else set())
    in_subnet = {address for address in addresses if ipaddress.ip_address(address) in subnet}
    taken = {address for address in in_subnet | reserved | {pool.gateway} | set(pool.auxiliary.values()) if address}
    in_range = sum(ipaddress.ip_address(address) in dynamic_range for address in taken)
    uint64_max = (1 << 64) - 1
    return {
        "IPsInUse": min(len(taken), uint64_max),
        "DynamicIPsAvailable": min(max(dynamic_range.num_addresses - in_range, 0), uint64_max),
    }
