"""The interfaces to networks, endpoints and DNS. Kernel objects are named after ids, which identify their owners.

The driver allocates nothing: addresses and ports come from the log (aggregates/network).
"""

import errno
from collections.abc import Mapping, Sequence
from typing import Protocol, override

import msgspec

from engine.aggregates.values.container.etc_files import RESOLVER_ADDRESS
from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.drivers import NetworkDriver
from engine.aggregates.values.network.endpoint_options import DEFAULT_PREFIX
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.aggregates.values.network.host_filter import HostFilter
from engine.aggregates.values.network.interfaces import HostInterface, HostRoute
from engine.lib.errors import DriverError


class PortInUseError(DriverError):
    """Another process listens on a host port that is to be published."""

    def __init__(self, port: PublishedPort, message: str) -> None:
        super().__init__("join", message, errno=errno.EADDRINUSE, retriable=True)
        self.port = port

    @override
    def again(self) -> PortInUseError:
        return PortInUseError(self.port, self.message)


class NetworkSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A network to create.

    Attributes:
        of_plugin: A plugin creates the network and the interfaces of its endpoints.
        subnets: The subnets, in CIDR notation.
        gateways: The gateway address of each subnet.
        options: The driver's options, by Docker's names, such as `com.docker.network.bridge.name`.
    """

    network_id: NetworkID
    name: str
    driver: str
    of_plugin: bool = False
    internal: bool = False
    subnets: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    options: Mapping[str, str] = {}


class Opening(msgspec.Struct, frozen=True, kw_only=True):
    """Ports (`80/tcp`) of another endpoint of the same network."""

    endpoint_id: str
    ports: tuple[str, ...]


class Join(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint to join to a sandbox.

    Attributes:
        interface: The interface's name in the sandbox, such as `eth0`.
        default_route: Whether the default route leads through this endpoint.
        endpoint_name: The container's name, for error messages.
        fixed: Whether the user chose the interface's name.
        sysctls: The interface's settings, in which IFNAME stands for its name.
        openings: The ports that it may reach on a network with `enable_icc=false`; empty on other networks.
    """

    network: NetworkSpec
    endpoint: Endpoint
    interface: str
    default_route: bool
    second_gateway: str = ""
    """The default gateway of the address family that the endpoint with `default_route` lacks."""
    endpoint_name: str = ""
    ports: tuple[PublishedPort, ...] = ()
    other_ports: tuple[PublishedPort, ...] = ()
    """The ports that lead to another endpoint. On a routed network they are open at this one's address too."""
    fixed: bool = False
    sysctls: Mapping[str, str] = {}
    link_local: tuple[str, ...] = ()
    """Further addresses of the interface (`--link-local-ip`). The user manages them, and they may be shared."""
    openings: tuple[Opening, ...] = ()
    replaces: frozenset[str] | None = None
    """In a running container: the next hops of the default routes that the engine has made. Any other is the
    container's own, perhaps into a VPN, and the request fails rather than replace it."""

    @property
    def has_ipv6(self) -> bool:
        return bool(self.endpoint.ipv6_address) or any(":" in address for address in self.link_local)

    @property
    def default_routes(self) -> list[tuple[str, str]]:
        """(destination, next hop or "") of the default routes through this endpoint."""
        endpoint = self.endpoint
        gateways = (endpoint.ipv4_gateway, endpoint.ipv6_gateway) if self.default_route else (self.second_gateway,)
        return [
            *(
                (route.destination, route.next_hop)
                for route in endpoint.routes
                if route.is_default and self.default_route
            ),
            *(("::/0" if ":" in gateway else "0.0.0.0/0", gateway) for gateway in gateways if gateway),
        ]


class NetworkInventory(msgspec.Struct, frozen=True, kw_only=True):
    """The engine's network objects in the kernel.

    Attributes:
        bridges: The first 12 digits of their networks' ids.
        veths: The first 7 digits of their endpoints' ids.
        sandboxes: The ids of their containers.
    """

    bridges: tuple[str, ...] = ()
    veths: tuple[str, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    sandboxes: tuple[str, ...] = ()


class NameRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A name in a network's DNS zone (a container's name, alias or short id) with its addresses.

    Attributes:
        priority: Only the records with the highest priority answer for a name, in all networks of a client. A record
            without addresses reserves its name.
    """

    name: str
    ipv4_address: str = ""
    ipv6_address: str = ""
    container_name: str = ""
    priority: int = 0


LinkAliases = Mapping[NetworkID, Mapping[str, str]]
"""Names that only one container uses for others on its networks (links): lower-case name -> name in the zone."""
NO_NAMES: LinkAliases = {}


class NetworkReader(Protocol):
    """Reads the network drivers, interfaces and routes of the host."""

    @property
    def drivers(self) -> Mapping[str, NetworkDriver]:
        """The available network drivers, by name."""
        ...

    async def inventory(self) -> NetworkInventory: ...

    async def addresses_of(self, bridge: str) -> tuple[str, ...] | None:
        """Return the addresses of an interface of the host, with prefix lengths; None if it does not exist."""
        ...

    async def host_routes(self) -> tuple[HostRoute, ...]:
        """Return the host's routes, except the default ones and those of the engine's bridges."""
        ...

    async def rival_interfaces(self, specs: Sequence[NetworkSpec]) -> Mapping[NetworkID, str]:
        """Return the networks with a subnet that is routed to another interface than their bridge, with its name."""
        ...

    async def host_filter(self, *, read_again: bool = False) -> HostFilter:
        """Return what the host's firewall says about ports.

        Args:
            read_again: Ask the firewall. Otherwise the result may lack a change of the last seconds.
        """
        ...

    async def interfaces(self, *, addressed_only: bool = False) -> tuple[HostInterface, ...]:
        """Return the host's interfaces that are up, with their addresses.

        Args:
            addressed_only: Leave out interfaces without an address, so that the cost does not grow with the containers.
        """
        ...


class Networks(NetworkReader, Protocol):
    """Networks: the bridge, its addresses and its firewall rules."""

    async def prepare(self) -> None:
        """Write the static firewall rules and enable forwarding. Call it before the first network. Idempotent."""
        ...

    async def teardown(self) -> None:
        """Undo `prepare` after the last network has been removed, unless another engine on the host has networks."""
        ...

    async def create(self, spec: NetworkSpec) -> None: ...

    async def remove(self, spec: NetworkSpec) -> None: ...


class Sandboxes(Protocol):
    """A container's network namespace and its endpoints."""

    async def create_netns(
        self,
        container_id: ContainerID,
        sysctls: Mapping[str, str],
        *,
        pooled: bool = True,
        id_map: IdMap | None = None,
        userns_pid: int = 0,
    ) -> int:
        """Create a network namespace with loopback up.

        It exists as long as a process or a descriptor holds it, so an engine that dies before the container's start
        leaves nothing behind.

        Args:
            container_id: The container or build step that will use it.
            sysctls: `net.*` settings to write in it.
            pooled: Take a prepared namespace. The caller must then call `join` or `leave`, even without endpoints,
                because the driver holds the namespace until then.
            id_map: Let it belong to a new user namespace with this mapping.
            userns_pid: Let it belong to the user namespace of this process instead; 0 for none.

        Returns:
            A file descriptor, which the caller closes.

        Raises:
            DriverError: The kernel refused a sysctl.
        """
        ...

    async def enter(self, container_id: ContainerID, pid: int) -> int:
        """Open the network namespace of a running container, and return a descriptor that the caller closes.

        Raises:
            DriverError: The process has ended.
        """
        ...

    def hold(self, container_id: ContainerID, endpoint_id: str, netns_fd: int) -> str:
        """Keep a namespace until an endpoint leaves, and return a path by which a plugin can enter it."""
        ...

    async def free_interface(self, container_id: ContainerID, pid: int, prefix: str = DEFAULT_PREFIX) -> str:
        """Return the first unused interface name `<prefix>N` in a running container's namespace.

        Raises:
            DriverError: The process has ended.
        """
        ...

    async def count_links(self, container_id: ContainerID, pid: int, kind: str) -> int:
        """Return how many interfaces of a kind, such as `macvlan`, a running container has.

        Raises:
            DriverError: The process has ended.
        """
        ...

    async def join(self, container_id: ContainerID, netns_fd: int, joins: Sequence[Join]) -> None:
        """Join endpoints and publish their ports, all or none.

        Raises:
            DriverError: With moby's message, for example if another process uses a host port.
        """
        ...

    async def leave(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        """Undo `join`.

        With `sandbox_gone`, the namespace has ended with its processes and taken its veths along. Otherwise the
        interfaces are deleted, also for other containers that share the namespace.
        """
        ...

    async def route(self, container_id: ContainerID, netns_fd: int, join: Join) -> None:
        """Move the default routes of a running sandbox to this endpoint. Idempotent.

        Default routes disappear with their endpoint, and are not replaced automatically.
        """
        ...

    async def publish(self, container_id: ContainerID, join: Join) -> None:
        """Publish the ports of an endpoint that is joined already, all or none. Idempotent. Raises like `join`."""
        ...

    async def withdraw(self, container_id: ContainerID, join: Join) -> None:
        """Stop publishing the ports of an endpoint, which stays. Idempotent."""
        ...

    async def hold_ports(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        """Let new connections to these TCP ports of the host wait while nothing listens, instead of refusing them.

        The hold replaces an earlier one of the same port. It ends after `duration_s`, also if no engine runs then. It
        does not keep anybody from publishing or binding the port.

        Raises:
            DriverError: The engine writes no firewall rules, or the kernel refused them.
        """
        ...

    async def open_between(self, join: Join) -> None:
        """Let a joined endpoint reach exactly `join.openings`, replacing the previous ones.

        Does nothing on a network whose containers can reach each other anyway. Idempotent; `leave` undoes it.
        """
        ...

    async def adopt(self, container_id: ContainerID, pid: int, joins: Sequence[Join]) -> None:
        """After a restart of the engine: take over the namespace of a running container again (ports, resolver)."""
        ...


class Resolver(Protocol):
    """Resolves names on user-defined networks, at 127.0.0.11:53 inside each sandbox."""

    async def serve(
        self,
        container_id: ContainerID,
        netns_fd: int | None,
        networks: Sequence[NetworkID],
        upstreams: Sequence[str],
        links: LinkAliases = NO_NAMES,
        *,
        inside: bool = False,
        address: str = RESOLVER_ADDRESS,
        shows_rules: bool = False,
    ) -> None:
        """Answer DNS queries in a sandbox. A second call for a container updates its networks, links and upstreams.

        Args:
            container_id: The sandbox's container.
            netns_fd: The container's network namespace, which stays alive until `stop_serving`. None if the
                container is served already.
            networks: The networks whose names it can resolve, in the order of the search.
            upstreams: The addresses of the servers for all other names. The first three are used.
            links: Additional names that only this container can resolve.
            inside: Query the upstreams from the container's namespace instead of the engine's; the same in every call.
            address: The IPv4 address to answer at; the same in every call. Unless it is a loopback address, it is
                added to the namespace, and also answers the packets that are routed there.
            shows_rules: Also give the namespace Docker's rules for that address, which `iptables-save` shows.
        """
        ...

    def is_serving(self, container_id: ContainerID) -> bool:
        """Whether this engine has begun to serve a container, and has not stopped."""
        ...

    async def settle(self) -> None:
        """Return when all earlier calls are in effect. Raises DriverError if that is not known yet."""
        ...

    async def set_upstreams(self, container_id: ContainerID, upstreams: Sequence[str]) -> None:
        """Replace only the upstreams of a sandbox. Does nothing if it is not served."""
        ...

    def watch(self, container_id: ContainerID, pid: int) -> None:
        """Serve a container until its first process ends, also while no engine runs.

        A sandbox that is not watched is served only as long as this engine runs. Does nothing if it is not served.
        """
        ...

    async def stop_serving(self, container_id: ContainerID) -> None:
        """Close the sockets of a sandbox, which may keep its namespace alive a little longer. Idempotent."""
        ...

    async def is_responsive(self, timeout_s: float) -> bool:
        """Return whether the resolver answers in time. True if no sandbox needs it."""
        ...

    async def release_unclaimed(self) -> None:
        """Stop serving the sandboxes of an earlier engine for which this one has not called `serve`."""
        ...

    def publish(self, network_id: NetworkID, records: Sequence[NameRecord], *, remote: bool = False) -> None:
        """Replace the local records of a network's DNS zone. Until then, those of an earlier engine stay in force.

        With `remote`, replace the records that a swarm adds instead: services, and containers of other nodes.
        """
        ...
