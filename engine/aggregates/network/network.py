"""A network: its subnets, its endpoints and their addresses. An address is free again when its endpoint is released.

Addresses are chosen by pure functions (network/subnet.py).
"""

import enum
from collections.abc import Iterable, Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import Decrypt, EncryptedValue
from engine.aggregates.values.ids import ContainerID, EndpointID, NetworkID
from engine.aggregates.values.network import secrets as network_secrets
from engine.aggregates.values.network.bridge_options import default_gateway
from engine.aggregates.values.network.drivers import (
    BRIDGE,
    DEFAULT_IPAM,
    DOCKERS,
    GATEWAY_NETWORK,
    NULL_IPAM,
    OVERLAY,
    NetworkDriver,
)
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import Pool, by_family, choose_address, mac_address, next_in_pools
from engine.lib.errors import Reason, Rejected

VACATED_MAX = 4096
"""The number of roles whose addresses a network remembers."""


class NetworkCommand(Command, frozen=True, kw_only=True):
    network_id: NetworkID

    @property
    @override
    def key(self) -> str:
        return self.network_id


class NetworkSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings of a network.

    Attributes:
        driver: `bridge`, `macvlan`, `ipvlan`, `host`, `null`, `overlay`, or a plugin's name.
        has_automatic_subnets: The engine has chosen all pools, because the user named none.
        config_only: The network only holds settings for others. Its pools stay as requested.
        config_from: The name of the network that these settings were copied from, or "".
        driver_facts: The properties of a driver that is not built in.
        of_swarm: This is a node's copy of a network of its swarm.
        ingress: This is the network of the routing mesh.
        secrets: An encrypted copy of `ipam_options` and `options`. It is set if secret values in those fields were
            replaced by placeholders (values/network/secrets.py).
    """

    name: str
    driver: str
    pools: tuple[Pool, ...] = ()
    internal: bool = False
    attachable: bool = False
    enable_ipv4: bool = True
    enable_ipv6: bool = False
    ipam_driver: str = DEFAULT_IPAM
    ipam_options: Mapping[str, str] | None = None
    options: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    config_only: bool = False
    config_from: str = ""
    driver_facts: NetworkDriver | None = None
    of_swarm: bool = False
    ingress: bool = False
    secrets: EncryptedValue | None = None
    has_automatic_subnets: bool = False

    def split_secrets(self) -> tuple[NetworkSettings, bytes]:
        """Separate the secret driver options from the settings, so that they can be stored encrypted.

        Returns the settings with placeholders for secret values, and the bytes to encrypt into the field `secrets`. The
        bytes are empty if no option is secret.
        """
        ipam_options = self.ipam_options and network_secrets.masked(self.ipam_options)
        public = replace(self, ipam_options=ipam_options, options=network_secrets.masked(self.options))
        return public, b"" if public == self else msgspec.json.encode((self.ipam_options or {}, self.options))

    def opened(self, decrypt: Decrypt) -> NetworkSettings:
        """Return the settings with their secret options decrypted, or unchanged if they cannot be decrypted.

        Never write the result to the event log.
        """
        if self.secrets is None or (plaintext := decrypt(self.secrets)) is None:
            return self
        ipam_options, options = msgspec.json.decode(plaintext, type=tuple[dict[str, str], dict[str, str]])
        return replace(
            self,
            ipam_options=self.ipam_options and network_secrets.unmasked(self.ipam_options, ipam_options),
            options=network_secrets.unmasked(self.options, options),
            secrets=None,
        )

    @property
    def scope(self) -> str:
        return "swarm" if self.of_swarm else self.driver_record.scope

    @property
    def driver_record(self) -> NetworkDriver:
        return self.driver_facts or DOCKERS.get(self.driver) or NetworkDriver(name=self.driver)

    @property
    def node_ipam(self) -> str:
        """The IPAM driver that this engine uses to allocate addresses on the network.

        On a swarm network that spans nodes, the swarm's leader allocates the addresses. Each node then uses the default
        driver, which only checks them.
        """
        return DEFAULT_IPAM if self.driver_record.spans_nodes else self.ipam_driver

    @property
    def ipam_plugin(self) -> str:
        """The name of the IPAM plugin that this engine asks for addresses on the network; "" if it asks none."""
        return "" if self.config_only or self.node_ipam in (DEFAULT_IPAM, NULL_IPAM) else self.ipam_driver

    @property
    def has_plugins(self) -> bool:
        return self.driver_record.is_plugin or bool(self.ipam_plugin)


class CreateNetwork(NetworkCommand, frozen=True, kw_only=True):
    at: int
    settings: NetworkSettings
    predefined: bool = False
    restored: bool = False


class RedefineNetwork(NetworkCommand, frozen=True, kw_only=True):
    """Update a predefined network, such as `bridge`, after the daemon's configuration has changed.

    Does nothing while containers are connected to the network.
    """

    settings: NetworkSettings


class RetireNetwork(NetworkCommand, frozen=True, kw_only=True):
    """Remove a predefined network that the configuration no longer has. Does nothing while containers are connected."""

    at: int


class AssignPools(NetworkCommand, frozen=True, kw_only=True):
    """Replace the address pools that were requested for a network with those that its IPAM plugin has allocated."""

    pools: tuple[Pool, ...]


class ReportNetworkReady(NetworkCommand, frozen=True, kw_only=True):
    pass


class ReportNetworkFailed(NetworkCommand, frozen=True, kw_only=True):
    """Report that a network could not be created, in the kernel or by its plugins. The network is removed again.

    `fault` classifies the error, and is the value of an `ErrorKind`.
    """

    error: str
    fault: str = ""


class AllocateEndpoint(NetworkCommand, frozen=True, kw_only=True):
    """Allocate an endpoint for a container.

    Attributes:
        address: The IPv4 address that the user has requested, or "".
        ipv6_address: The IPv6 address that the user has requested, or "".
        seed: Random bytes for the MAC address, used if no free one can be derived from an IP address.
        ipv6: Whether the container has IPv6.
        preferred: Addresses to try first, if the user has requested none.
        roles: The names that identify the container's predecessors (`ContainerState.roles`), such as `shop/web/1`. If
            no preferred address is free, the container gets the address that a predecessor has released.
        avoided: The addresses that stopped containers had last. Unless `preferred` or `roles` selects one of them, they
            are allocated only if no other address is free.
        avoided_roles: The `roles` of other containers that have not run yet. Each may want the address of the container
            that it replaces, so those addresses are treated like `avoided`.
    """

    endpoint_id: EndpointID
    container_id: ContainerID
    address: str = ""
    ipv6_address: str = ""
    mac_address: str = ""
    dns_names: tuple[str, ...] = ()
    seed: bytes = b""
    ipv6: bool = True
    preferred: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    avoided: frozenset[str] = frozenset()
    avoided_roles: frozenset[str] = frozenset()


class AssignEndpoint(NetworkCommand, frozen=True, kw_only=True):
    """Update a container's endpoint with the values that the network's plugins have returned, such as addresses."""

    endpoint: Endpoint


class ReleaseEndpoint(NetworkCommand, frozen=True, kw_only=True):
    """Release a container's endpoint. Does nothing if the container has none on this network."""

    container_id: ContainerID
    roles: tuple[str, ...] = ()


class RemoveNetwork(NetworkCommand, frozen=True, kw_only=True):
    at: int


class ReportNetworkRemoved(NetworkCommand, frozen=True, kw_only=True):
    pass


class NetworkCreateRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.create_requested"
    at: int
    settings: NetworkSettings
    predefined: bool = False
    restored: bool = False
    """`docker undo` creates the network again with its old id. `at` is then the original creation time."""


class PoolsAssigned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.pools_assigned"
    pools: tuple[Pool, ...]


class NetworkCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.created"


class NetworkCreateFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.create_failed"
    error: str
    fault: str = ""


class NetworkRedefined(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.redefined"
    settings: NetworkSettings


class EndpointAllocated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.endpoint_allocated"
    endpoint: Endpoint


class EndpointAssigned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.endpoint_assigned"
    endpoint: Endpoint


class EndpointReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.endpoint_released"
    endpoint_id: EndpointID
    container_id: ContainerID
    roles: tuple[str, ...] = ()
    """The container's `project/service/number` and name. A later container with either inherits the addresses."""


class NetworkRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.remove_requested"
    at: int


class NetworkRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "network.removed"


NetworkEvent = (
    NetworkCreateRequested
    | PoolsAssigned
    | NetworkCreated
    | NetworkCreateFailed
    | NetworkRedefined
    | EndpointAllocated
    | EndpointAssigned
    | EndpointReleased
    | NetworkRemoveRequested
    | NetworkRemoved
)


class NetworkStatus(enum.Enum):
    ABSENT = "absent"
    CREATING = "creating"
    READY = "ready"
    FAILED = "failed"
    REMOVING = "removing"
    REMOVED = "removed"


_N = NetworkStatus
TRANSITIONS: dict[tuple[NetworkStatus, type[Event]], tuple[NetworkStatus, str]] = {
    (_N.ABSENT, NetworkCreateRequested): (_N.CREATING, "user"),
    (_N.CREATING, PoolsAssigned): (_N.CREATING, "networks reactor"),
    (_N.CREATING, NetworkCreated): (_N.READY, "networks reactor"),
    (_N.CREATING, NetworkCreateFailed): (_N.FAILED, "networks reactor"),
    (_N.CREATING, NetworkRedefined): (_N.CREATING, "start"),
    (_N.READY, NetworkRedefined): (_N.CREATING, "start"),
    (_N.READY, EndpointAllocated): (_N.READY, "lifecycle reactor"),
    (_N.READY, EndpointAssigned): (_N.READY, "lifecycle reactor"),
    (_N.READY, EndpointReleased): (_N.READY, "lifecycle reactor"),
    (_N.READY, NetworkRemoveRequested): (_N.REMOVING, "user"),
    (_N.REMOVING, NetworkRemoved): (_N.REMOVED, "networks reactor"),
}


class NetworkState(msgspec.Struct, frozen=True, kw_only=True):
    """One network with its endpoints.

    Attributes:
        before: The previous settings, which the kernel may still have while the network is created again.
        assigned: The network's IPAM plugin has answered, and its pools have replaced the requested ones.
        vacated: Released addresses that have not been allocated again, by the role (`ContainerState.roles`) of the
            container that had them; oldest first. A replacement of that container can get them back.
    """

    network_id: NetworkID
    status: NetworkStatus = NetworkStatus.ABSENT
    created_at: int = 0
    settings: NetworkSettings = NetworkSettings(name="", driver="")
    before: NetworkSettings | None = None
    predefined: bool = False
    assigned: bool = False
    endpoints: Mapping[ContainerID, Endpoint] = {}
    vacated: Mapping[str, tuple[str, ...]] = {}
    error: str = ""
    fault: str = ""

    @property
    def settled(self) -> bool:
        """Whether the creation of the network has ended, in success or in failure."""
        return self.status not in (NetworkStatus.ABSENT, NetworkStatus.CREATING)

    @property
    def user_defined(self) -> bool:
        """Whether a user created the network. Container names are resolved only on such networks."""
        return not self.predefined and self.settings.name != GATEWAY_NETWORK


def initial(key: str) -> NetworkState:
    return NetworkState(network_id=NetworkID(key))


def evolve(state: NetworkState, event: NetworkEvent) -> NetworkState:
    if isinstance(event, NetworkCreateRequested) and _is_created_again(state, event):
        state = initial(state.network_id)
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    status = row[0]
    match event:
        case NetworkCreateRequested():
            return replace(
                state, status=status, created_at=event.at, settings=event.settings, predefined=event.predefined
            )
        case PoolsAssigned():
            return replace(state, settings=replace(state.settings, pools=event.pools), assigned=True)
        case NetworkCreated():
            return replace(state, status=status, before=None)
        case NetworkRemoveRequested() | NetworkRemoved():
            return replace(state, status=status)
        case NetworkRedefined():
            return replace(state, status=status, settings=event.settings, before=state.before or state.settings)
        case NetworkCreateFailed():
            return replace(state, status=status, error=event.error, fault=event.fault)
        case EndpointAllocated() | EndpointAssigned():
            endpoint = event.endpoint
            taken = set(endpoint.addresses)
            vacated = {role: addresses for role, addresses in state.vacated.items() if taken.isdisjoint(addresses)}
            endpoints = {**state.endpoints, ContainerID(endpoint.container_id): endpoint}
            return replace(state, endpoints=endpoints, vacated=vacated)
        case EndpointReleased():
            remaining = {owner: other for owner, other in state.endpoints.items() if owner != event.container_id}
            return replace(state, endpoints=remaining, vacated=_vacated_after(state, event))
        case _:
            assert_never(event)


def _is_created_again(state: NetworkState, request: CreateNetwork | NetworkCreateRequested) -> bool:
    """Whether the stream begins anew: by an undo, or because a node needs its copy of a cluster's network again."""
    has_ended = state.status in (NetworkStatus.REMOVED, NetworkStatus.FAILED)
    return has_ended and (request.restored or request.settings.of_swarm)


def _vacated_after(state: NetworkState, event: EndpointReleased) -> Mapping[str, tuple[str, ...]]:
    endpoint = state.endpoints.get(event.container_id)
    if endpoint is None or not endpoint.addresses:
        return state.vacated
    older = [entry for entry in state.vacated.items() if entry[0] not in event.roles]
    newer = [(role, endpoint.addresses) for role in event.roles]
    return dict((older + newer)[-VACATED_MAX:])


NetworkCommands = (
    CreateNetwork
    | RedefineNetwork
    | RetireNetwork
    | AssignPools
    | ReportNetworkReady
    | ReportNetworkFailed
    | AllocateEndpoint
    | AssignEndpoint
    | ReleaseEndpoint
    | RemoveNetwork
    | ReportNetworkRemoved
)


def decide(state: NetworkState, command: NetworkCommands) -> tuple[Event, ...]:
    match command:
        case CreateNetwork():
            if state.status is not NetworkStatus.ABSENT and not _is_created_again(state, command):
                return ()
            request = NetworkCreateRequested(
                at=command.at, settings=command.settings, predefined=command.predefined, restored=command.restored
            )
            return (request,)
        case RedefineNetwork():
            is_changed = _is_idle_default(state) and command.settings != state.settings
            return (NetworkRedefined(settings=command.settings),) if is_changed else ()
        case RetireNetwork():
            is_idle = _is_idle_default(state) and state.status is NetworkStatus.READY
            return (NetworkRemoveRequested(at=command.at),) if is_idle else ()
        case AssignPools():
            return (PoolsAssigned(pools=command.pools),) if state.status is NetworkStatus.CREATING else ()
        case ReportNetworkReady():
            return (NetworkCreated(),) if state.status is NetworkStatus.CREATING else ()
        case ReportNetworkFailed():
            failed = NetworkCreateFailed(error=command.error, fault=command.fault)
            return (failed,) if state.status is NetworkStatus.CREATING else ()
        case AllocateEndpoint():
            return _allocate(state, command)
        case AssignEndpoint():
            return _assign(state, command.endpoint)
        case ReleaseEndpoint():
            endpoint = state.endpoints.get(command.container_id)
            if endpoint is None:
                return ()
            endpoint_id = EndpointID(endpoint.endpoint_id)
            return (EndpointReleased(endpoint_id=endpoint_id, container_id=command.container_id, roles=command.roles),)
        case RemoveNetwork():
            return _remove(state, command)
        case ReportNetworkRemoved():
            return (NetworkRemoved(),) if state.status is NetworkStatus.REMOVING else ()
        case _:
            assert_never(command)


def _is_idle_default(state: NetworkState) -> bool:
    exists = state.status in (NetworkStatus.CREATING, NetworkStatus.READY)
    return exists and state.predefined and not state.endpoints


def _allocate(state: NetworkState, command: AllocateEndpoint) -> tuple[Event, ...]:
    if state.status is not NetworkStatus.READY:
        raise Rejected(Reason.NOT_FOUND, f"network {state.settings.name or state.network_id} not found")
    if state.settings.config_only:
        raise Rejected(Reason.FORBIDDEN, "cannot create endpoint on configuration-only network")
    if command.container_id in state.endpoints:
        return ()
    if state.settings.driver_record.spans_nodes and not command.address:
        message = "the container has no address from the swarm: disconnect it, and connect it again"
        raise Rejected(Reason.FORBIDDEN, f"Could not attach to network {state.settings.name}: {message}")
    if (command.address or command.ipv6_address) and state.predefined:
        raise Rejected(Reason.INVALID, "user-specified IP address is supported on user-defined networks only")
    in_use = frozenset(address for other in state.endpoints.values() for address in other.addresses)
    preferred = (*command.preferred, *_vacated_by(state, command.roles))
    avoided = command.avoided.union(_vacated_by(state, command.avoided_roles))
    endpoint = Endpoint(
        endpoint_id=command.endpoint_id,
        network_id=state.network_id,
        container_id=command.container_id,
        dns_names=command.dns_names,
    )
    for is_ipv6, pools in by_family(state.settings.pools) if state.settings.node_ipam == DEFAULT_IPAM else ():
        if is_ipv6 and not command.ipv6:
            continue
        if requested := command.ipv6_address if is_ipv6 else command.address:
            pool, address = next_in_pools(pools, in_use, requested, {})
        else:
            pool, address = choose_address(pools, in_use, preferred=preferred, avoided=avoided)
        endpoint = addressed(endpoint, state.settings, pool, address, int(pool.subnet.partition("/")[2]))
    if state.settings.driver_record.own_mac:
        only_ipv6_is_fixed = command.ipv6_address and not command.address
        stable_address = endpoint.ipv6_address if only_ipv6_is_fixed else endpoint.ipv4_address or endpoint.ipv6_address
        endpoint = replace(endpoint, mac_address=_free_mac_address(state, command, stable_address))
    return (EndpointAllocated(endpoint=endpoint),)


def _free_mac_address(state: NetworkState, command: AllocateEndpoint, address: str) -> str:
    """Return the requested MAC address, or else one that no other endpoint has.

    Watchtower and Portainer request the derived address of the container that they replace. The next owner of its IP
    address would have the same one, so whichever of the two comes first keeps it.
    """
    others = state.endpoints.values()
    is_derived_for_another = any(
        other.mac_address == command.mac_address == mac_address(other_address, b"")
        for other in others
        for other_address in other.addresses
    )
    if command.mac_address and not is_derived_for_another:
        return command.mac_address
    derived = mac_address(address, command.seed)
    return mac_address("", command.seed) if any(other.mac_address == derived for other in others) else derived


def _vacated_by(state: NetworkState, roles: Iterable[str]) -> list[str]:
    return [address for role in roles for address in state.vacated.get(role, ())]


def addressed(endpoint: Endpoint, settings: NetworkSettings, pool: Pool, address: str, prefix_length: int) -> Endpoint:
    """Return the endpoint with `address` as its IPv4 or IPv6 address, and with the matching gateway.

    `pool` is the address pool that the address comes from. On an overlay network the endpoint gets no gateway, and on
    an internal network no IPv4 gateway.
    """
    gateway = default_gateway(pool) if settings.driver == BRIDGE.name else pool.gateway
    if settings.driver == OVERLAY.name:
        gateway = ""
        others = (
            other.subnet for other in settings.pools if other != pool and (":" in other.subnet) == (":" in address)
        )
        endpoint = replace(endpoint, other_subnets=(*endpoint.other_subnets, *others))
    if ":" in pool.subnet:
        return replace(endpoint, ipv6_address=address, ipv6_prefix_length=prefix_length, ipv6_gateway=gateway)
    gateway = "" if settings.internal else gateway
    return replace(endpoint, ipv4_address=address, ipv4_prefix_length=prefix_length, ipv4_gateway=gateway)


def _assign(state: NetworkState, endpoint: Endpoint) -> tuple[Event, ...]:
    others = [other for other in state.endpoints.values() if other.endpoint_id != endpoint.endpoint_id]
    if len(others) == len(state.endpoints):
        raise Rejected(Reason.NOT_FOUND, f"endpoint {endpoint.endpoint_id} not found")
    for address in endpoint.addresses:
        if any(address in other.addresses for other in others):
            raise Rejected(Reason.FORBIDDEN, f"Address already in use: the plugin has assigned {address} twice")
    return (EndpointAssigned(endpoint=endpoint),)


def _remove(state: NetworkState, command: RemoveNetwork) -> tuple[Event, ...]:
    if state.status is not NetworkStatus.READY:
        raise Rejected(Reason.NOT_FOUND, f"network {state.settings.name or state.network_id} not found")
    if state.predefined:
        raise Rejected(Reason.FORBIDDEN, f"{state.settings.name} is a pre-defined network and cannot be removed")
    if state.endpoints:
        users = ", ".join(
            f'name:"{(endpoint.dns_names or (owner[:12],))[0]}" id:"{endpoint.endpoint_id[:12]}"'
            for owner, endpoint in sorted(state.endpoints.items())
        )
        raise Rejected(
            Reason.FORBIDDEN,
            f"error while removing network: network {state.settings.name} has active endpoints ({users})",
        )
    return (NetworkRemoveRequested(at=command.at),)


DECIDER: Decider[NetworkState] = Decider(
    name="network",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status in (NetworkStatus.REMOVED, NetworkStatus.FAILED),
    commands=NetworkCommands.__args__,
    events=NetworkEvent.__args__,
    endings=(NetworkRemoved, NetworkCreateFailed),
)
