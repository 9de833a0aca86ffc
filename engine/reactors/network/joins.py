"""Computes how a container is connected to each of its networks. Pure.

One such connection is a `Join`. It has the interface name, the addresses, the routes and the published ports. Starts,
exits, `docker network connect` and recovery all use these functions.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.container.commands import ReportStarted
from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network import endpoint_options
from engine.aggregates.values.network.drivers import MTU_OPTION, OVERLAY, overlay_mtu
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.drivers.interfaces.network import Join, NameRecord, NetworkSpec
from engine.planning.transactions import default_route_network
from engine.projections.networks import Networks

DEFAULT_ATTACHMENT = NetworkAttachment(name="")


def spec_of(state: NetworkState) -> NetworkSpec:
    """Return a network's specification for its driver."""
    settings = state.settings
    if settings.driver == OVERLAY.name:
        # To the host it is a bridge without subnets, to and from which nothing is routed.
        settings = replace(settings, internal=True, pools=(), options={MTU_OPTION: str(overlay_mtu(settings.options))})
    return NetworkSpec(
        network_id=state.network_id,
        name=settings.name,
        driver=settings.driver,
        of_plugin=settings.driver_record.is_plugin,
        internal=settings.internal,
        subnets=tuple(pool.subnet for pool in settings.pools),
        gateways=tuple(pool.gateway for pool in settings.pools),
        options=settings.options,
    )


def joins_of(state: ContainerState, networks: Networks) -> tuple[Join, ...]:
    """Return a `Join`, with routes and published ports, for each network interface of a running container."""
    return joins(
        state.endpoints, state.networks, state.ports, networks, name=state.name, port_endpoint=state.port_endpoint
    )


def joins(
    endpoints: Iterable[Endpoint],
    attachments: Iterable[NetworkAttachment],
    ports: tuple[PublishedPort, ...],
    networks: Networks,
    *,
    name: str = "",
    port_endpoint: str = "",
) -> tuple[Join, ...]:
    """Return a `Join` for each endpoint that has an interface, which tells the driver how to connect the container.

    The result is in the order of `endpoints`.

    The default route leads to the network that `default_route_network` selects.

    Args:
        endpoints: The container's endpoints.
        attachments: The container's settings for each network, such as driver options.
        ports: The container's published ports.
        networks: All networks.
        name: The container's name, for error messages.
        port_endpoint: The id of the endpoint with the published ports; "" for the one with the default route.
    """
    requests = {attachment.network_id or attachment.name: attachment for attachment in attachments}
    joined: list[tuple[Endpoint, NetworkState]] = []
    for endpoint in endpoints:
        network = networks.get(endpoint.network_id)
        if network is not None and network.settings.driver_record.has_interfaces:
            joined.append((endpoint, network))
    gateway = _gateway(joined, requests)
    second_gateways = _second_gateways(joined, requests, gateway)
    configs = [_config(network, requests) for _, network in joined]
    interfaces = _interfaces(joined, [endpoint_options.interface_name(config.driver_opts) for config in configs])
    return tuple(
        Join(
            network=spec_of(network),
            endpoint=endpoint,
            endpoint_name=name,
            interface=interface,
            fixed=bool(endpoint_options.interface_name(config.driver_opts)),
            sysctls=endpoint_options.sysctls(config.driver_opts),
            link_local=(config.ipam_config.link_local_ips or ()) if config.ipam_config else (),
            default_route=endpoint.endpoint_id == gateway,
            second_gateway=second_gateways.get(endpoint.endpoint_id, ""),
            ports=ports if endpoint.endpoint_id == (port_endpoint or gateway) else (),
            other_ports=() if endpoint.endpoint_id == (port_endpoint or gateway) else ports,
        )
        for (endpoint, network), config, interface in zip(joined, configs, interfaces, strict=True)
    )


def _config(network: NetworkState, requests: Mapping[str, NetworkAttachment]) -> EndpointConfig:
    return (requests.get(network.network_id) or requests.get(network.settings.name) or DEFAULT_ATTACHMENT).config


def _interfaces(joined: Sequence[tuple[Endpoint, NetworkState]], requested: Sequence[str]) -> list[str]:
    """Return each endpoint's interface name: the requested one, else a prefix with the lowest free number."""
    used = {name for name in requested if name}
    names: list[str] = []
    for (endpoint, network), name in zip(joined, requested, strict=True):
        prefix = network.settings.options.get(endpoint_options.PREFIX, "") or endpoint_options.DEFAULT_PREFIX
        if endpoint.link is not None:
            prefix = endpoint.link.prefix or prefix
        number = 0
        while not name:
            name = "" if f"{prefix}{number}" in used else f"{prefix}{number}"
            number += 1
        used.add(name)
        names.append(name)
    return names


def started(
    state: ContainerState,
    endpoints: Sequence[Endpoint],
    ports: tuple[PublishedPort, ...],
    networks: Networks,
    *,
    pid: int,
    at: int,
) -> ReportStarted:
    """Return the command that records a successful container start, with its pid, endpoints and published ports."""
    return ReportStarted(
        container_id=state.container_id,
        run=state.run,
        at=at,
        pid=pid,
        endpoints=tuple(endpoints),
        ports=ports,
        port_endpoint=port_endpoint_of(joins(endpoints, state.networks, ports, networks)),
    )


def port_endpoint_of(planned: Iterable[Join]) -> str:
    """Return the id of the endpoint that receives a container's published ports; "" if no ports are published."""
    return next((join.endpoint.endpoint_id for join in planned if join.ports), "")


def _gateway(joined: list[tuple[Endpoint, NetworkState]], requests: Mapping[str, NetworkAttachment]) -> str:
    """Return the endpoint id with the default route, or "" if every network is internal."""
    outward = [network for endpoint, network in joined if endpoint.link is None or endpoint.has_gateway]
    pairs = [(requests.get(network.network_id) or DEFAULT_ATTACHMENT, network) for network in outward]
    network = default_route_network(pairs)
    return next((endpoint.endpoint_id for endpoint, candidate in joined if candidate is network), "")


def _second_gateways(
    joined: list[tuple[Endpoint, NetworkState]], requests: Mapping[str, NetworkAttachment], first: str
) -> dict[str, str]:
    """Return a gateway, by endpoint id, for an address family that the endpoint with the default route lacks."""
    for family in (
        {endpoint.endpoint_id: endpoint.ipv4_gateway for endpoint, _ in joined if endpoint.ipv4_address},
        {endpoint.endpoint_id: endpoint.ipv6_gateway for endpoint, _ in joined if endpoint.ipv6_address},
    ):
        if family and first not in family:
            best = _gateway([pair for pair in joined if family.get(pair[0].endpoint_id)], requests)
            return {key: address for key, address in family.items() if key == best}
    return {}


def gateways_of(planned: Iterable[Join]) -> frozenset[str]:
    """Return the gateway addresses of a container's default routes, given its network connections `planned`.

    A default route without a gateway address is represented by "".
    """
    return frozenset(hop for join in planned for _, hop in join.default_routes)


def needs_gateway(planned: Sequence[Join]) -> bool:
    """Return whether a container must also be connected to `docker_gwbridge` to reach the outside.

    That is the case if none of the container's networks provides a default route, and one of them is a plugin's network
    that is not internal. The plugin can turn this off with `DisableGatewayService`.

    Source: moby needDefaultGW.
    """
    is_requested = any(
        join.endpoint.link and join.endpoint.link.gateway_service and not join.network.internal for join in planned
    )
    return is_requested and not any(join.default_route for join in planned)


def name_records(network: NetworkState, owners: Mapping[ContainerID, ContainerState]) -> tuple[NameRecord, ...]:
    """Return the DNS records of a network: one for each name of each endpoint.

    `owners` has the containers on the network by id. The endpoint of a build step has no container, so the names stored
    in the endpoint are used.
    """
    return tuple(
        NameRecord(
            name=name,
            ipv4_address=endpoint.ipv4_address,
            ipv6_address=endpoint.ipv6_address,
            container_name=owners[key].name if key in owners else "",
        )
        for key, endpoint in network.endpoints.items()
        for name in (owners[key].names_of(endpoint) if key in owners else endpoint.dns_names)
    )
