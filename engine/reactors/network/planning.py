"""Reads what the planner of new networks must know about this host: its routes, drivers and plugins."""

from collections.abc import Callable, Mapping, Sequence

import trio

from engine.aggregates.values.network.drivers import DEFAULT_IPAM, NULL_IPAM, Available
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.network import NetworkReader
from engine.drivers.interfaces.network_plugins import NetworkPluginReader
from engine.drivers.interfaces.plugins import IPAM, NETWORK, PluginReader, exists
from engine.eventlog.store import StateStore
from engine.planning.network.create import NetworkPlanner
from engine.planning.network.host_ranges import HostRanges


class NetworkPlanning:
    """Gathers what is needed to plan a new network: the host's routes, and the available drivers and plugins.

    The engine has one instance. It only reads. Methods raise DriverError.

    Attributes:
        routes_at_start: The destinations in the host's routing table when the engine started. `NetworkReactorGroup`
            sets them.
        subnet_lock: Held from the choice of a subnet until its network is in the log.
    """

    def __init__(
        self,
        store: StateStore,
        networks: NetworkReader,
        plugins: PluginReader,
        network_plugins: NetworkPluginReader,
        config: DaemonConfig,
        engine_id: str,
        name_servers: Callable[[], Sequence[str]],
    ) -> None:
        self._store = store
        self._networks = networks
        self._plugins = plugins
        self._network_plugins = network_plugins
        self._config = config
        self._engine_id = engine_id
        self._name_servers = name_servers
        self.routes_at_start: tuple[str, ...] = ()
        self.subnet_lock = trio.Lock()

    async def host_ranges(self) -> HostRanges:
        """Return the address ranges that the subnet of a new network should avoid, because the host uses them.

        They come from the host's name servers, its current routes, and the routes it had when the engine started.
        """
        return HostRanges.of(await self._networks.host_routes(), self._name_servers(), self.routes_at_start)

    async def planner(self) -> NetworkPlanner:
        """Return a planner for new networks that avoids subnets which the host's routes or name servers use."""
        store = self._store
        return NetworkPlanner(
            store.views.networks,
            self._config,
            host=await self.host_ranges(),
            host_id=self._engine_id,
            decrypt=store.vault.decrypt,
            kept=store.views.kept.fixed_networks(),
        )

    async def available(self, driver: str, ipam: str, options: Mapping[str, str] | None) -> Available:
        """Return the network drivers and IPAM drivers that a new network can use.

        The result has all built-in drivers. It also has `driver` and `ipam` if plugins with these names exist.
        """
        drivers = dict(self._networks.drivers)
        ipams = {DEFAULT_IPAM, NULL_IPAM}
        if driver and driver not in drivers and await exists(self._plugins, driver, NETWORK):
            drivers[driver] = await self._network_plugins.network_driver(driver, options or {})
        if ipam and ipam not in ipams and await exists(self._plugins, ipam, IPAM):
            ipams.add(ipam)
        return Available(drivers=drivers, ipams=frozenset(ipams))
