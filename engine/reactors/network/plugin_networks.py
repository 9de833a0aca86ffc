"""Calls network and IPAM plugins for networks and endpoints, and records their answers, in the right order.

The plugins' answers enter the log before the kernel is changed. From then on, the network drivers treat these networks
and endpoints like built-in ones. An attempt that a crash has interrupted is undone and started again, because the
plugin protocol does not promise that calls are idempotent.
"""

import contextlib
from collections.abc import AsyncIterator
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import AssignEndpoint, AssignPools, NetworkState, addressed
from engine.aggregates.values.container.config import EndpointConfig, EndpointIPAMConfig
from engine.aggregates.values.encrypted import Decrypt
from engine.aggregates.values.ids import EndpointID, NetworkID
from engine.aggregates.values.network.drivers import DEFAULT_IPAM, GATEWAY_NETWORK, NULL_IPAM
from engine.aggregates.values.network.endpoint_options import wants_ipv6
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.network.ports import exposed_ports, port_requests
from engine.aggregates.values.network.subnet import Pool, claim_subnet, mac_address, overlap, parse_mac_address
from engine.drivers.interfaces.network import Join, NetworkReader, Sandboxes
from engine.drivers.interfaces.network_plugins import (
    GLOBAL_SPACE,
    MAC_OPTION,
    EndpointOptions,
    IpamDriver,
    NetworkPlugins,
)
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.network.create import taken_subnets
from engine.planning.transactions import EphemeralRange, add_gateway
from engine.reactors.network.grants import NAME, Grants
from engine.reactors.network.ipam_requests import IpamRequests
from engine.reactors.network.joins import DEFAULT_ATTACHMENT, joins, spec_of
from engine.reactors.network.local_networks import LocalNetworks

_ADDRESS_SPACES = {DEFAULT_IPAM: "LocalDefault", NULL_IPAM: "null"}


class PluginNetworks:
    """Calls network and IPAM plugins to set up this node's networks and the endpoints of its containers.

    Methods raise DriverError or Rejected. Whatever a plugin allocated before an error stays recorded in `grants`, so
    that it can be released later.
    """

    def __init__(
        self,
        store: StateStore,
        plugins: NetworkPlugins,
        networks: NetworkReader,
        sandboxes: Sandboxes,
        local: LocalNetworks,
        ephemeral: EphemeralRange,
    ) -> None:
        self._store = store
        self._networks = networks
        self._sandboxes = sandboxes
        self._local = local
        self._ephemeral = ephemeral
        self._plugins = plugins
        self.grants = Grants(store, plugins)
        self._gateway_lock = trio.Lock()

    def _network(self, network_id: str) -> NetworkState:
        return self._store.log.state(NETWORK, network_id)

    def _decrypted(self, network: NetworkState) -> NetworkState:
        return replace(network, settings=network.settings.opened(self._store.vault.decrypt))

    @contextlib.asynccontextmanager
    async def _changing(self, endpoint: Endpoint) -> AsyncIterator[None]:
        """Take grants for an endpoint. If it is released meanwhile, the reactor may have looked for them too early."""
        try:
            async with self.grants.lock(endpoint.network_id, endpoint.endpoint_id):
                yield
        finally:
            await log_failure(partial(self.grants.release_due, endpoint.network_id), "cannot reach a network's plugin")

    async def catch_up(self, network_id: str) -> None:
        """Tell a network's plugins about changes that they have missed.

        After an engine restart, the IPAM plugin is reminded of the addresses in use, if it asks for that. Then the
        plugins are told to free the resources of removed endpoints, and of the network itself if it has been removed.
        """
        network = self._store.views.networks.get(network_id)
        if network is not None and self.grants.ipams.awaits_replay(network_id):
            try:
                await self.grants.ipams.caught_up(network.settings.ipam_plugin)
            except DriverError as error:
                raise DriverError(error.operation, error.message, retriable=True) from error
        await self.grants.release_due(network_id)

    # -- networks ------------------------------------------------------------------------------------------------------

    async def create(self, network_id: NetworkID, correlation: str) -> None:
        """Get a new network's address pools from its IPAM plugin, and have its network plugin create the network.

        Each step is skipped if the respective driver is built in.
        """
        network = self._network(network_id)
        settings = network.settings
        grants = self.grants
        await self.catch_up(network_id)
        ipam = await grants.ipams.caught_up(settings.ipam_plugin) if settings.ipam_plugin else None
        async with grants.lock(network_id):
            # Pools that the log has are kept: a bridge may have their addresses already.
            await grants.release(
                network_id,
                [grant for grant in grants.held_by(network_id, "") if not (grant.subnet and network.assigned)],
            )
            if ipam is not None and not network.assigned:
                pools = await self._pools(ipam, network)
                await self._store.report(NAME, correlation, AssignPools(network_id=network_id, pools=pools))
            if settings.driver_record.is_plugin:
                network = self._decrypted(self._network(network_id))
                space = ipam.address_space if ipam is not None else _ADDRESS_SPACES[settings.node_ipam]
                space = GLOBAL_SPACE if settings.driver_record.spans_nodes else space
                async with grants.taking(network_id, Grant(plugin=settings.driver, kind=GrantKind.NETWORK)):
                    await self._plugins.create_network(spec_of(network), network.settings.pools, space)

    async def _pools(self, ipam: IpamDriver, network: NetworkState) -> tuple[Pool, ...]:
        network_id = network.network_id
        routes = [route.destination for route in await self._networks.host_routes() if route.is_reserved]

        def used_subnets() -> tuple[str, ...]:
            return taken_subnets(other for other in self._store.views.networks if other.network_id != network_id)

        pools = await IpamRequests(self.grants, ipam, network_id, self._decrypted(network).settings).pools(
            lambda: (*used_subnets(), *routes)
        )
        for pool in pools if network.settings.driver_record.publishes_ports else ():  # The host routes to it.
            claim_subnet(pool.subnet, used_subnets())
        return pools

    # -- endpoints -----------------------------------------------------------------------------------------------------

    async def attach(self, state: ContainerState, endpoint: Endpoint, netns_fd: int, correlation: str) -> None:
        """Get an allocated endpoint's addresses and interface from its plugins, and record them in the log.

        The caller must eventually call `Sandboxes.leave`, even if this raises.
        """
        network = self._network(endpoint.network_id)
        sandboxes = self._sandboxes
        network_id = network.network_id
        settings = network.settings
        config = _config(state, endpoint)
        await self.catch_up(network_id)  # The container's last run may have had the address that it wants.
        async with self._changing(endpoint):
            if interrupted := self.grants.held_by(network_id, endpoint.endpoint_id):
                sandboxes.hold(state.container_id, endpoint.endpoint_id, netns_fd)
                stale_joins = joins((endpoint,), (), (), self._store.views.networks)
                await sandboxes.leave(state.container_id, stale_joins, sandbox_gone=False)
                await self.grants.release(network_id, interrupted)
            if settings.driver_record.is_plugin:
                endpoint = replace(endpoint, mac_address=config.mac_address and parse_mac_address(config.mac_address))
            if settings.node_ipam != DEFAULT_IPAM:
                endpoint = replace(endpoint, ipv4_address="", ipv6_address="")
            if settings.ipam_plugin:
                endpoint = await self._with_addresses(network, state, endpoint)
            if settings.driver_record.is_plugin:
                sandbox_key = sandboxes.hold(state.container_id, endpoint.endpoint_id, netns_fd)
                driver = settings.driver
                options = _options(state, endpoint, self._store.vault.decrypt)
                async with self._taking(driver, GrantKind.ENDPOINT, endpoint):
                    endpoint = await self._plugins.create_endpoint(driver, endpoint, options)
                async with self._taking(driver, GrantKind.JOIN, endpoint):
                    endpoint = await self._plugins.join(driver, endpoint, sandbox_key, options)
            await self._store.report(NAME, correlation, AssignEndpoint(network_id=network_id, endpoint=endpoint))

    async def _with_addresses(self, network: NetworkState, state: ContainerState, endpoint: Endpoint) -> Endpoint:
        settings = network.settings
        requested = _config(state, endpoint).ipam_config or EndpointIPAMConfig()
        options = {}
        ipam = await self.grants.ipams.caught_up(settings.ipam_plugin)
        requests = IpamRequests(self.grants, ipam, network.network_id, self._decrypted(network).settings)
        if ipam.needs_mac:
            options[MAC_OPTION] = endpoint.mac_address or mac_address("", self._store.entropy.token(4))
            endpoint = replace(endpoint, mac_address=options[MAC_OPTION])
        for is_ipv6 in (
            (False, True) if wants_ipv6(_config(state, endpoint).driver_opts, state.host.sysctls) else (False,)
        ):
            address = requested.ipv6_address if is_ipv6 else requested.ipv4_address
            pools = [
                pool for pool in settings.pools if overlap(pool.subnet, address or ("::/0" if is_ipv6 else "0.0.0.0/0"))
            ]
            if address and not pools:
                raise Rejected(Reason.INVALID, f"no configured subnet contains IP address {address}")
            if pools:
                granted = await requests.address(endpoint.endpoint_id, pools, address, options)
                endpoint = addressed(endpoint, settings, *granted)
        return endpoint

    async def gateway(self) -> NetworkState:
        """Return the bridge network `docker_gwbridge`, creating it if necessary.

        It gives containers a route to the outside if their plugin network has none.
        """
        async with self._gateway_lock:
            await self._local.ensure_gateway(of_swarm=False)
        return self._store.views.networks.find(GATEWAY_NETWORK)

    async def add_gateway(self, state: ContainerState, correlation: str) -> None:
        """Add a starting container to `docker_gwbridge`, because its plugin network has no route to the outside."""
        store = self._store
        network = await self.gateway()
        endpoint_id = EndpointID(store.entropy.hex_id())
        seed = store.entropy.token(6)
        commands = add_gateway(state, network, endpoint_id, seed, self._ephemeral, store.views.containers)
        await store.report(NAME, correlation, *commands)

    async def publish(self, state: ContainerState, join: Join) -> None:
        """Ask a network plugin to set up external connectivity and published ports for a container's endpoint.

        Call this for the endpoint that has the container's default route, after it has been connected.
        """
        endpoint = join.endpoint
        driver = join.network.driver
        async with self._changing(endpoint), self._taking(driver, GrantKind.CONNECTIVITY, endpoint):
            await self._plugins.program_connectivity(
                driver, endpoint, _options(state, endpoint, self._store.vault.decrypt)
            )

    def _taking(self, driver: str, kind: GrantKind, endpoint: Endpoint) -> contextlib.AbstractAsyncContextManager[None]:
        return self.grants.taking(endpoint.network_id, Grant(plugin=driver, kind=kind, owner=endpoint.endpoint_id))


def _attachment(state: ContainerState, endpoint: Endpoint) -> NetworkAttachment:
    requests = (*state.connecting, *state.networks)
    return next((request for request in requests if request.network_id == endpoint.network_id), DEFAULT_ATTACHMENT)


def _config(state: ContainerState, endpoint: Endpoint) -> EndpointConfig:
    return _attachment(state, endpoint).config


def _options(state: ContainerState, endpoint: Endpoint, decrypt: Decrypt) -> EndpointOptions:
    exposed = state.config.exposed_ports or {}
    host = state.host
    return EndpointOptions(
        driver_options=_attachment(state, endpoint).opened(decrypt).config.driver_opts or {},
        exposed=exposed_ports(exposed),
        ports=port_requests(exposed, host.port_bindings or {}, host.publish_all_ports, default_addresses=("",)),
    )
