"""Composes the commands of one transaction over several aggregates. Pure functions.

A start takes a container's intent, an address on each of its networks and its host ports, or none of them; an exit
releases them all. The API and the reactors pass the result to `application.execute(*commands)`.
"""

from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address

import msgspec
from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.image import RequireImage
from engine.aggregates.network.network import AllocateEndpoint, NetworkSettings, NetworkState, ReleaseEndpoint
from engine.aggregates.network.ports import ReleasePorts, ReservePorts
from engine.aggregates.system.id_ranges import ReleaseIdRange
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import has_own_range
from engine.aggregates.values.ids import ContainerID, EndpointID, NetworkID, VolumeName
from engine.aggregates.values.network.bridge_options import host_addresses, is_routed
from engine.aggregates.values.network.drivers import OVERLAY
from engine.aggregates.values.network.endpoint_options import wants_ipv6
from engine.aggregates.values.network.endpoints import NetworkAttachment, PortRequest, PublishedPort
from engine.aggregates.values.network.ports import port_requests
from engine.aggregates.values.network.subnet import DEFAULT_NETWORK
from engine.aggregates.values.protection import is_protected
from engine.aggregates.volume import ReferenceVolume, ReleaseVolume
from engine.lib.errors import Reason, Rejected

FindNetwork = Callable[[str], NetworkState | None]
"""Finds a network by id, name or prefix."""


class EphemeralRange(msgspec.Struct, frozen=True, kw_only=True):
    """The host ports and IP versions available for a port that is published without a host port or address.

    Attributes:
        first: The lowest ephemeral port of the host (net.ipv4.ip_local_port_range); `last` is the highest.
        avoid: Ports that other programs are known to use.
        has_ipv6: Whether the host had IPv6 when the engine started.
    """

    first: int = 32768
    last: int = 60999
    avoid: frozenset[int] = frozenset()
    has_ipv6: bool = True


def start(
    state: ContainerState,
    intent: c.StartContainer | c.RestartContainer,
    *,
    find_network: FindNetwork,
    endpoint_ids: Callable[[], str],
    seed: Callable[[int], bytes],
    ephemeral: EphemeralRange,
    containers: Iterable[ContainerState],
) -> tuple[Command, ...]:
    """Return the commands that start or restart a container and allocate its addresses and published ports.

    `containers` is used to keep addresses stable (see `allocate`), and is iterated once for each network. Raises
    Rejected(NOT_FOUND) for a missing network.
    """
    commands: list[Command] = []
    attachments: list[NetworkAttachment] = []
    networks: list[tuple[NetworkAttachment, NetworkState]] = []
    for attachment in state.networks:
        network = find_network(attachment.network_id or attachment.name)
        if network is None and attachment.name == DEFAULT_NETWORK:
            network = find_network(DEFAULT_NETWORK)
            if network is None:  # With `--bridge=none` the container starts without this network, as in moby.
                attachments.append(replace(attachment, network_id=""))
                continue
        if network is None:
            missing = attachment.network_id or attachment.name
            raise Rejected(Reason.NOT_FOUND, f"failed to set up container networking: network {missing} not found")
        attachment = replace(attachment, network_id=network.network_id)
        attachments.append(attachment)
        networks.append((attachment, network))
        commands.append(
            allocate(state, attachment, network.network_id, EndpointID(endpoint_ids()), seed(6), containers)
        )
    if _can_publish(networks):
        commands.append(_reserve_ports(state, networks, ephemeral))
    if tuple(attachments) != state.networks:
        intent = replace(intent, networks=tuple(attachments))
    return (intent, *commands)


def connect(
    state: ContainerState,
    intent: c.ConnectContainer,
    network_id: NetworkID,
    *,
    endpoint_ids: Callable[[], str],
    seed: Callable[[int], bytes],
    containers: Iterable[ContainerState],
) -> tuple[Command, ...]:
    """Connect a container to another network. If it runs, also allocate its endpoint; otherwise its next start does."""
    if not state.alive:
        return (intent,)
    return (intent, allocate(state, intent.attachment, network_id, EndpointID(endpoint_ids()), seed(6), containers))


def add_gateway(
    state: ContainerState,
    network: NetworkState,
    endpoint_id: EndpointID,
    seed: bytes,
    ephemeral: EphemeralRange,
    containers: Iterable[ContainerState],
) -> tuple[Command, ...]:
    """Return the commands that connect a starting container to the gateway network, and publish its ports there.

    The gateway network is the bridge `docker_gwbridge`. Here it gives the container a route to the outside, because the
    network of its plugin has none.
    """
    config = EndpointConfig(gw_priority=-1)
    attachment = NetworkAttachment(name=network.settings.name, network_id=network.network_id, config=config)
    return (
        c.ReportGatewayNeeded(container_id=state.container_id, attachment=attachment),
        allocate(state, attachment, network.network_id, endpoint_id, seed, containers),
        _reserve_ports(state, [(attachment, network)], ephemeral),
    )


def by_precedence(networks: Iterable[tuple[NetworkAttachment, NetworkState]]) -> list[NetworkState]:
    """Order a container's networks for its routes and its look-ups of names.

    Overlay networks come first. Then the highest priority wins, then a network that is not internal, then one that
    leads out with both address families, then the first name. Source: moby libnetwork `Endpoint.Less`, `ResolveName`.
    """

    def rank(pair: tuple[NetworkAttachment, NetworkState]) -> tuple[bool, int, bool, bool, str]:
        attachment, settings = pair[0], pair[1].settings
        is_overlay = settings.driver == OVERLAY.name
        has_two_gateways = settings.enable_ipv4 and settings.enable_ipv6 and not (settings.internal or is_overlay)
        return not is_overlay, -attachment.config.gw_priority, settings.internal, not has_two_gateways, settings.name

    return [network for _, network in sorted(networks, key=rank)]


def default_route_network(networks: Iterable[tuple[NetworkAttachment, NetworkState]]) -> NetworkState | None:
    """Return the network that provides a container's default route and its published ports, or None.

    It is the first network, in the order of `by_precedence`, that is neither internal nor an overlay.
    """
    for network in by_precedence(networks):
        if not network.settings.internal and network.settings.driver != OVERLAY.name:
            return network
    return None


def _reserve_ports(
    state: ContainerState, networks: Iterable[tuple[NetworkAttachment, NetworkState]], ephemeral: EphemeralRange
) -> ReservePorts:
    network = default_route_network(networks)
    settings = network.settings if network is not None else NetworkSettings(name="", driver="")
    return ReservePorts(
        container_id=state.container_id,
        requests=_requests_on(state, settings, has_ipv6=ephemeral.has_ipv6),
        ephemeral_first=ephemeral.first,
        ephemeral_last=ephemeral.last,
        avoid=ephemeral.avoid,
    )


def _can_publish(networks: Sequence[tuple[NetworkAttachment, NetworkState]]) -> bool:
    """Ports follow the default route, and the host has no part in a route that leads straight to a physical network."""
    gateway = default_route_network(networks)
    if gateway is not None and gateway.settings.driver_record.parent:
        return False
    return any(
        network.settings.driver_record.publishes_ports and not network.settings.internal for _, network in networks
    )


def _networks_of(
    state: ContainerState, lookup: Callable[[str], NetworkState | None]
) -> list[tuple[NetworkAttachment, NetworkState]]:
    lookups = [(request, lookup(request.network_id or request.name)) for request in state.networks]
    return [(request, network) for request, network in lookups if network is not None]


def unpublished_port_warnings(state: ContainerState, lookup: Callable[[str], NetworkState | None]) -> list[str]:
    """Warn of a container that asks for published ports, but has its default route on a macvlan or ipvlan network."""
    gateway = default_route_network(_networks_of(state, lookup))
    asks_for_ports = state.host.port_bindings or state.host.publish_all_ports
    if not asks_for_ports or gateway is None or not gateway.settings.driver_record.parent:
        return []
    return [
        f"No port is published, because the default route leads to the {gateway.settings.driver} network "
        f"{gateway.settings.name}. Clients there reach the container at its own address. To publish ports on the host, "
        "also connect it to a bridge network with a higher gw-priority."
    ]


def requested_ports(state: ContainerState, lookup: Callable[[str], NetworkState | None]) -> tuple[PortRequest, ...]:
    """Return the host ports that the start of a container will publish, without the twins for IPv6."""
    network = default_route_network(_networks_of(state, lookup))
    if network is None or not network.settings.driver_record.publishes_ports:
        return ()
    return _requests_on(state, network.settings, has_ipv6=False)


def _requests_on(state: ContainerState, settings: NetworkSettings, *, has_ipv6: bool) -> tuple[PortRequest, ...]:
    requests = port_requests(
        state.config.exposed_ports or {},
        state.host.port_bindings or {},
        state.host.publish_all_ports,
        default_addresses=host_addresses(settings.options, has_ipv6=has_ipv6),
    )
    return tuple(replace(request, routed=_is_routed(settings, request)) for request in requests)


def _is_routed(settings: NetworkSettings, request: PortRequest) -> bool:
    """Return whether this port needs no host port.

    If only one address family is enabled, it decides for the host addresses of both, because both lead to the
    container's only address.
    """
    is_ipv6 = (
        ip_address(request.host_ip).version == 6
        if settings.enable_ipv4 and settings.enable_ipv6
        else settings.enable_ipv6
    )
    return is_routed(settings.options, 6 if is_ipv6 else 4)


def other_ports(state: ContainerState, ephemeral: EphemeralRange, find_network: FindNetwork) -> tuple[Command, ...]:
    """Return the commands that give a container other ephemeral ports; none if all its ports are fixed.

    They are needed when another process turns out to use one of the ports.
    """
    lookups = [(request, find_network(request.network_id)) for request in state.networks]
    networks = [(request, network) for request, network in lookups if network is not None]
    reserve = _reserve_ports(state, networks, ephemeral)
    if all(0 < request.first_port == request.last_port or request.routed for request in reserve.requests):
        return ()
    return (ReleasePorts(container_id=state.container_id), reserve)


def ports_on(
    state: ContainerState, network: NetworkState, current: Sequence[PublishedPort], ephemeral: EphemeralRange
) -> tuple[Command, ...]:
    """Return the commands that reserve a running container's published ports again when they move to `network`.

    A network's options determine the host addresses of published ports, and whether the ports are routed without NAT.
    If the `current` ports already match `network` in both respects, no commands are returned, and the ports keep their
    numbers.
    """
    reserve = _reserve_ports(state, [(NetworkAttachment(name=""), network)], ephemeral)
    required = [(request.host_ip, request.routed) for request in reserve.requests]
    if required == [(port.host_ip, not port.host_port) for port in current]:
        return ()
    return (ReleasePorts(container_id=state.container_id), reserve)


def allocate(
    state: ContainerState,
    attachment: NetworkAttachment,
    network_id: NetworkID,
    endpoint_id: EndpointID,
    seed: bytes,
    containers: Iterable[ContainerState],
) -> AllocateEndpoint:
    """Return the command that allocates a container's endpoint on a network, with its DNS names.

    Programs such as nginx resolve a name only once, so addresses are kept stable. Where the engine chooses the address,
    it prefers the one that the container had last, and then that of the container that it replaces. Failing both, it
    tries to avoid the addresses that stopped containers in `containers` are expected to get back or to inherit.
    """
    config = attachment.config
    ipam = config.ipam_config
    command = AllocateEndpoint(
        network_id=network_id,
        endpoint_id=endpoint_id,
        container_id=state.container_id,
        address=ipam.ipv4_address if ipam is not None else "",
        ipv6_address=ipam.ipv6_address if ipam is not None else "",
        mac_address=config.mac_address or state.config.mac_address,
        dns_names=state.dns_names(config.aliases or ()),
        seed=seed,
        preferred=tuple(address for owner, address in state.last_addresses if owner == network_id),
        roles=state.roles,
        ipv6=wants_ipv6(config.driver_opts, state.host.sysctls),
    )
    return avoiding(command, containers)


def avoiding(command: AllocateEndpoint, containers: Iterable[ContainerState]) -> AllocateEndpoint:
    """Return the command with the addresses to avoid, because stopped containers are expected to use them.

    These are the last addresses of stopped containers. A container that has never had an address will inherit that of
    the container it replaces, so such addresses are avoided too.
    """
    stopped = [state for state in containers if not state.alive]
    last_addresses = (pair for state in stopped for pair in state.last_addresses)
    return replace(
        command,
        avoided=frozenset(address for network_id, address in last_addresses if network_id == command.network_id),
        avoided_roles=frozenset(role for state in stopped if not state.last_addresses for role in state.roles),
    )


def release(state: ContainerState, find_network: FindNetwork) -> tuple[Command, ...]:
    """Release all addresses and ports of a container that does not run."""
    network_ids = occupied_networks(state, find_network)
    networks = [
        ReleaseEndpoint(network_id=network_id, container_id=state.container_id, roles=state.roles)
        for network_id in network_ids
    ]
    return (*networks, ReleasePorts(container_id=state.container_id))


def occupied_networks(state: ContainerState, find_network: FindNetwork) -> tuple[NetworkID, ...]:
    """Return the networks on which a container may have an endpoint: joined, requested, or being connected."""
    ids = [endpoint.network_id for endpoint in state.endpoints]
    for attachment in (*state.networks, *state.connecting):
        network = find_network(attachment.network_id or attachment.name)
        ids.append(network.network_id if network is not None else attachment.network_id)
    return tuple(NetworkID(network_id) for network_id in dict.fromkeys(ids) if network_id)


def create(command: c.CreateContainer) -> tuple[Command, ...]:
    """Create a container with its name and its references to existing volumes. Fails if an image is being removed."""
    volumes = [ReferenceVolume(name=name, container_id=command.container_id) for name in volume_names(command.mounts)]
    reserve = ReserveName(kind=NameKind.CONTAINER, name=command.name, owner=command.container_id)
    images = dict.fromkeys((command.image_id, *(point.image_id for point in command.mounts if point.image_id)))
    return (*(RequireImage(image_id=image_id) for image_id in images), reserve, *volumes, command)


def restore(container_id: ContainerID, created: ContainerCreated) -> tuple[Command, ...]:
    """Create a removed container again, with its name and its references to existing volumes."""
    volumes = [ReferenceVolume(name=name, container_id=container_id) for name in volume_names(created.mounts)]
    reserve = ReserveName(kind=NameKind.CONTAINER, name=created.name, owner=container_id)
    return (reserve, *volumes, c.RestoreContainer(container_id=container_id, created=created))


def removed(state: ContainerState, at: int, find_network: FindNetwork) -> tuple[Command, ...]:
    """Return the commands that finish the removal of a container.

    They release its name, volumes, addresses and ports, and its own range of user ids if it has one.
    """
    id_ranges = [ReleaseIdRange(container_id=state.container_id)] if has_own_range(state.host) else []
    volumes = [release_volume(state, name) for name in volume_names(state.mounts)]
    return (
        c.ReportRemoved(container_id=state.container_id, at=at),
        ReleaseName(kind=NameKind.CONTAINER, name=state.name, owner=state.container_id),
        *volumes,
        *release(state, find_network),
        *id_ranges,
    )


def release_volume(state: ContainerState, name: VolumeName) -> ReleaseVolume:
    """Return the command that ends a container's use of a volume.

    If the container belongs to a Compose service and has the label `ishmael.keep`, the volume stays protected from
    removal afterwards.
    """
    service = service_of(state.config.labels)
    protects = bool(service) and is_protected(state.config.labels)
    return ReleaseVolume(name=name, container_id=state.container_id, service=service, protects=protects)


def rename(state: ContainerState, name: str) -> tuple[Command, ...]:
    """Rename a container and release the old name."""
    return (
        c.RenameContainer(container_id=state.container_id, name=name),
        ReserveName(kind=NameKind.CONTAINER, name=name, owner=state.container_id),
        ReleaseName(kind=NameKind.CONTAINER, name=state.name, owner=state.container_id),
    )


def volume_names(mounts: Sequence[MountPoint]) -> tuple[VolumeName, ...]:
    """Return the names of the volumes among mount points, each once."""
    return tuple(dict.fromkeys(VolumeName(mount.name) for mount in mounts if mount.type == "volume"))
