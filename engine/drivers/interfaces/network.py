"""Port: networks and endpoints in the kernel. Their names derive from ids, so the owner of each object can be found.

The driver allocates nothing: addresses and ports come from the log (aggregates/network, aggregates/ports).
"""

from __future__ import annotations

import errno
from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.drivers import NetworkDriver
from engine.aggregates.values.network.endpoint_options import DEFAULT_PREFIX
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.aggregates.values.network.interfaces import HostInterface
from engine.errors import DriverError


class PortInUseError(DriverError):
    """Another process listens on a host port that is to be published."""

    def __init__(self, port: PublishedPort, message: str) -> None:
        super().__init__("join", message, errno=errno.EADDRINUSE, retriable=True)
        self.port = port

    def again(self) -> PortInUseError:
        return PortInUseError(self.port, self.message)


class NetworkSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A network to create. driver: its name. subnets: CIDR. gateways: addresses. options: Docker's names
    (`com.docker.network.bridge.name`, ...). of_plugin: a plugin makes the network and its endpoints' interfaces."""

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
    """One endpoint to join to a sandbox. interface: `eth0`... default_route: this endpoint carries it. endpoint_name:
    the container's name, for error messages. fixed: the user chose the interface's name. sysctls: of the interface,
    whose name in them is IFNAME. openings: ports that this endpoint may reach on a network that isolates its containers
    (`enable_icc=false`); otherwise empty."""

    network: NetworkSpec
    endpoint: Endpoint
    interface: str
    default_route: bool
    second_gateway: str = ""
    """The default gateway of the address family that the endpoint with `default_route` lacks."""
    endpoint_name: str = ""
    ports: tuple[PublishedPort, ...] = ()
    other_ports: tuple[PublishedPort, ...] = ()
    """Those that lead to another endpoint. On a routed network they are open at this one's address too."""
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
            *((it.destination, it.next_hop) for it in endpoint.routes if it.is_default and self.default_route),
            *(("::/0" if ":" in gateway else "0.0.0.0/0", gateway) for gateway in gateways if gateway),
        ]


class NetworkInventory(msgspec.Struct, frozen=True, kw_only=True):
    """The engine's objects in the kernel: network ids (first 12 digits) of bridges, endpoint ids (first 7) of veths,
    published ports, ids of containers with a sandbox."""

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


class Networks(Protocol):
    """Networks: the bridge, its addresses and its firewall rules."""

    @property
    def drivers(self) -> Mapping[str, NetworkDriver]:
        """Those that there are, by name."""
        ...

    async def prepare(self) -> None:
        """Prepare the host for networks (static rules, forwarding). Called once per start, before the first network.
        Idempotent."""
        ...

    async def teardown(self) -> None:
        """Undo `prepare` after the last network has been removed, unless another engine on the host has networks."""
        ...

    async def create(self, spec: NetworkSpec) -> None: ...

    async def remove(self, spec: NetworkSpec) -> None: ...

    async def inventory(self) -> NetworkInventory: ...

    async def addresses_of(self, bridge: str) -> tuple[str, ...] | None:
        """Return the addresses of an interface of the host, with prefix lengths; None if it does not exist."""
        ...

    async def host_subnets(self) -> tuple[str, ...]:
        """Return the destinations of the host's routes, except those of the engine's bridges."""
        ...

    async def interfaces(self, *, addressed_only: bool = False) -> tuple[HostInterface, ...]:
        """Return the host's interfaces that are up, with their addresses.

        Args:
            addressed_only: Leave out those without an address, so that the cost does not grow with the containers.
        """
        ...


class Sandboxes(Protocol):
    """A container's network namespace and its endpoints."""

    async def create_netns(
        self,
        container_id: ContainerID,
        sysctls: Mapping[str, str],
        *,
        pooled: bool = True,
        remapped: bool = False,
        userns_pid: int = 0,
    ) -> int:
        """Create a network namespace with lo up and return its fd, which the caller closes. The namespace exists as
        long as a process or fd holds it, so an engine that dies before the start leaves nothing. joined: endpoints
        follow. remapped: create a user namespace with this engine's id map for it. beside: use the user namespace of
        this process instead."""
        ...

    async def enter(self, container_id: ContainerID, pid: int) -> int:
        """Return an fd of the namespace of a running container's first process. The caller closes it. Raises
        DriverError if the process has ended."""
        ...

    def hold(self, container_id: ContainerID, endpoint_id: str, netns_fd: int) -> str:
        """Keep a namespace until an endpoint leaves, and return a path by which a plugin can enter it."""
        ...

    async def free_interface(self, container_id: ContainerID, pid: int, prefix: str = DEFAULT_PREFIX) -> str:
        """Return the first free name `<prefix>N` in a running container's namespace. Names that a disconnect freed are
        reused. Raises DriverError if the process has ended."""
        ...

    async def join(self, container_id: ContainerID, netns_fd: int, joins: Sequence[Join]) -> None:
        """Join endpoints and publish their ports, all or none. Raises DriverError(`Bind for 0.0.0.0:80 failed: port is
        already allocated`) if another process uses a host port."""
        ...

    async def leave(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        """Undo `join`. sandbox_gone: the namespace has ended with its processes, and the veth with it. Otherwise other
        containers that share the namespace lose the interface too."""
        ...

    async def route(self, container_id: ContainerID, netns_fd: int, join: Join) -> None:
        """Move the default routes of a running sandbox to this endpoint. They are removed with the endpoint that
        carried them, and not replaced automatically. Idempotent."""
        ...

    async def publish(self, container_id: ContainerID, join: Join) -> None:
        """Publish the ports of an endpoint that is joined already, all or none. Idempotent. Raises like `join`."""
        ...

    async def withdraw(self, container_id: ContainerID, join: Join) -> None:
        """Stop publishing the ports of an endpoint, which stays. Idempotent."""
        ...

    async def open_between(self, join: Join) -> None:
        """Let a joined endpoint reach exactly `join.openings`, replacing the previous ones. Does nothing on a network
        whose containers can reach each other. Idempotent; `leave` undoes it."""
        ...

    async def adopt(self, container_id: ContainerID, pid: int, joins: Sequence[Join]) -> None:
        """After a restart of the engine: take over the namespace of a running container again (ports, resolver)."""
        ...


class Resolver(Protocol):
    """Resolves names on user-defined networks, at 127.0.0.11:53 inside each sandbox."""

    async def serve(
        self,
        container_id: ContainerID,
        netns_fd: int,
        networks: Sequence[NetworkID],
        upstreams: Sequence[str],
        links: LinkAliases = NO_NAMES,
        *,
        inside: bool = False,
    ) -> None:
        """inside: send queries to the upstreams from the container's namespace instead of the engine's."""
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
        """Replace one of the two parts of a network's DNS zone. Until then, that of an earlier engine stays in force.

        Args:
            remote: The part that a swarm adds (services, containers of other nodes), instead of the local containers.
        """
        ...
