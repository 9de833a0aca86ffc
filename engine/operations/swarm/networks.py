"""Creates, finds and removes the swarm's networks, on a manager."""

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.network.network import NetworkSettings, NetworkState, NetworkStatus
from engine.aggregates.swarm.network import CreateSwarmNetwork, SwarmNetworkState
from engine.aggregates.swarm_catalog import SWARM_NETWORK
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.swarm.cluster import ID_BYTES, new_id
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.swarm.interfaces import SwarmManager
from engine.planning.network import config_networks, ipam
from engine.planning.network.create import PREDEFINED_NAMES, check_not_reserved
from engine.planning.network.requests import CreateNetworkBody
from engine.planning.swarm.networks import NODE_NETWORKS, create_swarm_network, remove_swarm_network
from engine.planning.swarm.orchestration.allocator import taken_addresses
from engine.reactors.network.planning import NetworkPlanning

ATTEMPTS = 20
REPORTS_WAIT_S = 2.0
PLUGINS_WAIT_S = 120.0


class SwarmNetworks:
    """The swarm's networks, for one request. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, planning: NetworkPlanning, manager: SwarmManager) -> None:
        self._store = store
        self._planning = planning
        self._manager = manager
        self.views = manager.views

    def all(self) -> list[NetworkState]:
        """Return the swarm's networks as `NetworkState`, like local ones.

        Each lists only the endpoints on this node.
        """
        return [self._as_local(network) for network in self.views.networks]

    def find(self, reference: str) -> NetworkState:
        if reference in NODE_NETWORKS:
            settings = NetworkSettings(name=reference, driver=reference, of_swarm=True)
            return NetworkState(network_id=NetworkID(reference), settings=settings, predefined=True)
        return self._as_local(self.views.networks.find(reference))

    def _as_local(self, network: SwarmNetworkState) -> NetworkState:
        copy = self._store.views.networks.get(network.id) or NetworkState(
            network_id=network.id, settings=network.settings.opened(self._manager.open)
        )
        return replace(copy, status=NetworkStatus.READY, created_at=network.created_at)

    def addresses(self, network_id: str) -> set[str]:
        """Return the addresses of a network's tasks, services and attached containers on all nodes."""
        network = self.views.networks.get(network_id)
        return taken_addresses(self.views, network) if network is not None else set()

    async def create(self, body: CreateNetworkBody, cause: Cause) -> NetworkID:
        store = self._store
        local = store.views.networks.named(body.name)
        check_not_reserved(body.name)
        if body.name in {*PREDEFINED_NAMES, GATEWAY_NETWORK}:
            raise Rejected(Reason.FORBIDDEN, f"{body.name} is a pre-defined network and cannot be created")
        if local is not None and not local.settings.of_swarm:
            raise Rejected(Reason.CONFLICT, f"network with name {body.name} already exists")
        config_networks.check(body)
        available = await self._planning.available(body.driver, body.ipam_driver, body.options)
        ipam.check_drivers(body, available)
        driver = available.drivers.get(body.driver)
        plugin = driver if driver is not None and driver.is_plugin and driver.spans_nodes else None
        network_id = NetworkID(new_id(store.entropy.token(ID_BYTES)))
        for _ in range(ATTEMPTS):
            if driver is not None and driver.spans_nodes:  # The subnets of all others must be known.
                while earlier := next((network for network in self.views.networks if network.awaits_plugins), None):
                    await self._wait_for_plugins(earlier.id)
            commands = create_swarm_network(self.views, body, network_id, store.clock.now_ns(), plugin)
            try:
                await self._manager.execute(*map(self._encrypted, commands), cause=cause)
            except Rejected:  # See `unique_names`.
                await self._manager.refresh()
                continue
            if error := (await self._wait_for_plugins(network_id)).error:
                raise DriverError("create network", error)
            return network_id
        raise Rejected(Reason.UNAVAILABLE, "too many networks are being created at once: try again")

    def _encrypted(self, command: Command) -> Command:
        if not isinstance(command, CreateSwarmNetwork):
            return command
        public, secrets = command.settings.split_secrets()
        return replace(command, settings=replace(public, secrets=self._manager.seal(secrets) if secrets else None))

    async def _wait_for_plugins(self, network_id: NetworkID) -> SwarmNetworkState:
        """Wait until the leader has asked the network's plugins, if it has any."""
        with trio.move_on_after(PLUGINS_WAIT_S):
            return await self._manager.until(SWARM_NETWORK, network_id, lambda now: now.name and not now.awaits_plugins)
        raise Rejected(Reason.UNAVAILABLE, f"network {network_id} is still waiting for its plugins")

    def is_unused(self, network_id: str) -> bool:
        """Return whether `docker network prune` may remove the network: it is unused, and not the ingress network."""
        try:
            network = self.views.networks.find(network_id)
            remove_swarm_network(self.views, network)
        except Rejected:
            return False
        return not (network.ingress or network.attachments)

    async def remove(self, network_id: str, cause: Cause) -> None:
        """Remove a swarm network.

        A container that has just exited still counts as attached until its node has reported the exit. So this first
        waits up to `REPORTS_WAIT_S` seconds for such reports.
        """
        with trio.move_on_after(REPORTS_WAIT_S):
            await self._manager.until(
                SWARM_NETWORK,
                network_id,
                lambda now: not any(attachment.names for attachment in now.attachments.values()),
            )
        network = self.views.networks.find(network_id)
        await self._manager.execute(*remove_swarm_network(self.views, network), cause=cause)
