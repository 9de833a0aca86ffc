"""Configures the engine's embedded DNS server: the names on each network, and the networks a container may query."""

from collections.abc import Mapping, Sequence

from engine.aggregates.catalog import NETWORK, PORTS
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container import capabilities
from engine.aggregates.values.container.etc_files import (
    LOOPBACK_SERVERS,
    NESTED_RESOLVER_ADDRESS,
    RESOLVER_ADDRESS,
    NameServers,
    ResolvConf,
    choose_name_servers,
)
from engine.aggregates.values.container.links import parse_link
from engine.aggregates.values.container.security import is_privileged_inside
from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.egress import egress_policy
from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.interfaces.network import LinkAliases, NameRecord, NetworkReader, Resolver, Sandboxes
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.files import closing_fd
from engine.planning.transactions import by_precedence
from engine.reactors.network.joins import DEFAULT_ATTACHMENT, name_records
from engine.reactors.settings import LiveSettings

_DNS_PORT = 53
_ALL_ADDRESSES = frozenset({"0.0.0.0", "::"})  # noqa: S104 - nothing is bound here


class DnsNames:
    """Keeps the engine's embedded DNS server up to date with the container names on each user-defined network."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        sandboxes: Sandboxes,
        resolver: Resolver,
        networks: NetworkReader,
    ) -> None:
        self._network_reader = networks
        self._store = store
        self._sandboxes = sandboxes
        self._resolver = resolver
        self._shared: Mapping[NetworkID, tuple[NameRecord, ...]] = {}
        self._host = settings.host
        self._dns = settings.config.dns
        """The engine's `--dns`, which has priority."""
        self._is_rootless = settings.config.rootless

    async def follow(self, after: int) -> None:
        """Publish the DNS names of user-defined networks, and update them at network events after position `after`."""
        for network in self._store.views.networks:
            with Bulkhead("names").contain():
                self.publish(network)
        await follow_log(self._store, "names", after, "network", handle=self._follow)

    def _follow(self, recorded: Recorded) -> None:
        network = self._store.log.state(NETWORK, recorded.key)
        self.publish(network)

    def publish(self, network: NetworkState) -> None:
        if network.user_defined:
            containers = self._store.views.containers
            owners = {key: state for key in network.endpoints if (state := containers.get(key)) is not None}
            self._resolver.publish(network.network_id, name_records(network, owners))

    def renamed(self, state: ContainerState) -> None:
        for network in self._store.views.networks:
            if state.container_id in network.endpoints:
                self.publish(network)

    def share(self, records: Mapping[NetworkID, tuple[NameRecord, ...]]) -> None:
        """Replace the DNS records that come from the swarm: those of services and of containers on other nodes."""
        before, self._shared = self._shared, records
        for network_id in before.keys() | records.keys():
            if before.get(network_id) != records.get(network_id):
                self._resolver.publish(network_id, records.get(network_id, ()), remote=True)

    def resolver_networks(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> tuple[NetworkID, ...]:
        """Return the user-defined networks of the endpoints, in the order in which names are looked up.

        Without any, the engine's resolver is not used.
        """
        requests = {attachment.network_id or attachment.name: attachment for attachment in state.networks}
        networks = [self._store.views.networks.get(endpoint.network_id) for endpoint in endpoints]
        pairs = [
            (requests.get(network.network_id, DEFAULT_ATTACHMENT), network)
            for network in networks
            if network is not None and network.user_defined and network.settings.driver_record.has_interfaces
        ]
        return tuple(network.network_id for network in by_precedence(pairs))

    def is_served(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> bool:
        """Return whether a container sends its DNS queries to the engine's embedded DNS server.

        It does if it is on a user-defined network. On other networks, it does if it has an IP address and either has an
        egress allow-list or runs under a rootless engine. In a rootless engine, only the embedded server can reach name
        servers on the host's loopback interface.
        """
        has_address = any(endpoint.ipv4_address or endpoint.ipv6_address for endpoint in endpoints)
        on_any_network = self._is_rootless or egress_policy(state.host) is not None
        return bool(self.resolver_networks(state, endpoints)) or (has_address and on_any_network)

    def address(self, state: ContainerState) -> str:
        """Return the address at which a container reaches the engine's resolver."""
        return NESTED_RESOLVER_ADDRESS if is_privileged_inside(state.host) else RESOLVER_ADDRESS

    def configured_upstreams(self, state: ContainerState) -> tuple[str, ...]:
        """Return the name servers from the container's `--dns` option, or else from the engine's `--dns` option.

        Such a server may be reachable only on one of the container's networks. So it is normally queried from the
        container's network namespace, not from the host. The embedded DNS server's own address is left out.
        Source: moby libnetwork TransformForIntNS.
        """
        configured = tuple(filter(None, state.host.dns or ())) or self._dns
        return tuple(address for address in configured if address not in (RESOLVER_ADDRESS, self.address(state)))

    def host_resolv_conf(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> ResolvConf:
        """Return the host's resolv.conf, which is the basis for the container's resolv.conf."""
        return self._host.resolv_conf(reaches_loopback=self._asks_from_host(state, endpoints))

    async def name_servers(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> NameServers | None:
        """Return the name servers that a container inherits from the host's resolv.conf. Raises DriverError.

        Return None if `--dns` is set, if the container uses `--network container:...`, or if it has no external
        network.
        """
        mode = state.host.network_mode
        is_cut_off = mode == "none" or (mode != "host" and self._are_internal(endpoints))
        if self.configured_upstreams(state) or mode.startswith("container:") or is_cut_off:
            return None
        of_host = self.host_resolv_conf(state, endpoints).nameservers
        own = {address for endpoint in endpoints for address in endpoint.addresses}
        own |= await self._host_addresses_served_by(state)
        current = state.name_servers.addresses if state.pid and state.name_servers else ()
        has_own_servers = current and state.name_servers and not state.name_servers.are_public
        if not (of_host or has_own_servers) and self.is_served(state, endpoints):
            of_host = tuple(server for server in LOOPBACK_SERVERS if server not in own)
        return choose_name_servers(
            of_host,
            own=own,
            current=current,
            reaches_loopback=self._asks_from_host(state, endpoints),
            ipv6=any(endpoint.ipv6_address for endpoint in endpoints),
        )

    def _asks_from_host(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> bool:
        return state.host.network_mode == "host" or self.is_served(state, endpoints)

    async def _host_addresses_served_by(self, state: ContainerState) -> set[str]:
        """Return the addresses of the host at which port 53 leads to a container.

        On the host's network nothing is published. There a container that exposes the port is taken to listen on it.
        """
        ports = self._store.log.state(PORTS, "host").held.get(state.container_id, ())
        addresses = {port.host_ip for port in ports if (port.host_port, port.protocol) == (_DNS_PORT, "udp")}
        is_exposed = state.host.network_mode == "host" and f"{_DNS_PORT}/udp" in (state.config.exposed_ports or {})
        if is_exposed or addresses & _ALL_ADDRESSES:
            interfaces = await self._network_reader.interfaces(addressed_only=True)
            addresses.update(LOOPBACK_SERVERS, *(interface.addresses for interface in interfaces))
        return addresses

    def _are_internal(self, endpoints: Sequence[Endpoint]) -> bool:
        networks = [self._store.views.networks.get(endpoint.network_id) for endpoint in endpoints]
        return all(network is not None and network.settings.internal for network in networks)

    def private_names(self, state: ContainerState, networks: Sequence[NetworkID]) -> LinkAliases:
        """Return the DNS aliases that a container's `--link` options define on these networks.

        For example, `--link postgres:db` maps `db` to `postgres`. Only this container can resolve the aliases.
        """
        aliases: dict[NetworkID, dict[str, str]] = {}
        for attachment in state.networks:
            network = self._store.views.networks.lookup(attachment.network_id or attachment.name)
            if network is not None and network.network_id in networks:
                pairs = (parse_link(link) for link in attachment.config.links or ())
                aliases[network.network_id] = {alias.lower(): name.lower() for name, alias in pairs}
        return aliases

    async def serve_running(self, state: ContainerState, earlier: Sequence[Endpoint] = ()) -> None:
        """Bring the DNS service of a running container up to date with its current networks and settings.

        After a connect or disconnect, `earlier` has its previous endpoints. If it used the engine's resolver with
        those, it is still served, because its programs may keep sending queries to that address.
        """
        if not state.pid or not self.is_served(state, (*state.endpoints, *earlier)):
            return
        if self._resolver.is_serving(state.container_id):
            # A container could prevent the change if its namespace were needed: it only has to end its first thread.
            await self._serve(state, None, state.endpoints)
        else:
            with closing_fd(await self._sandboxes.enter(state.container_id, state.pid)) as netns_fd:
                await self._serve(state, netns_fd, state.endpoints)
        self.watch(state.container_id, state.pid)

    async def settle(self) -> None:
        """Return when the resolver has applied all changes. Raises DriverError."""
        await self._resolver.settle()

    def watch(self, container_id: ContainerID, pid: int) -> None:
        """Tell the embedded DNS server to answer a container's queries until process `pid` exits.

        The server goes on answering even if the engine stops first.
        """
        self._resolver.watch(container_id, pid)

    async def serve(self, state: ContainerState, netns_fd: int, endpoints: Sequence[Endpoint]) -> None:
        """Start answering DNS queries in a container's network namespace, if it uses the embedded DNS server."""
        if self.is_served(state, endpoints):
            await self._serve(state, netns_fd, endpoints)

    async def _serve(self, state: ContainerState, netns_fd: int | None, endpoints: Sequence[Endpoint]) -> None:
        networks = self.resolver_networks(state, endpoints)
        configured = self.configured_upstreams(state)
        if egress_policy(state.host) is not None and self._are_internal(endpoints):
            configured = ()  # They would be queried from the host, which is a way out of an internal network.
        names = self.private_names(state, networks)
        from_host = await self.name_servers(state, endpoints)
        upstreams = configured or (from_host.addresses if from_host else ())
        added = capabilities.normalize(state.host.cap_add or (), "CapAdd")
        may_run_iptables = state.host.privileged or "ALL" in added or "CAP_NET_ADMIN" in added
        await self._resolver.serve(
            state.container_id,
            netns_fd,
            networks,
            upstreams,
            names,
            inside=bool(configured),
            address=self.address(state),
            shows_rules=may_run_iptables and self.address(state) == RESOLVER_ADDRESS,
        )
