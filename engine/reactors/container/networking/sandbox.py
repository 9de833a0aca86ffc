"""The networking of containers: namespaces, their resolver, names, legacy links, and the files in /etc.

This module orders these parts: a namespace joins its networks before names are served in it, and serving ends before
the addresses are released. Starts, exits, `network connect` and recovery use it.
"""

import contextlib
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import msgspec
import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.drivers.interfaces.egress import EgressFilter
from engine.drivers.interfaces.host import PortUser, ProcessTable
from engine.drivers.interfaces.network import Join, NetworkReader, PortInUseError, Resolver, Sandboxes
from engine.drivers.interfaces.storage import ContainerFolders
from engine.drivers.interfaces.swarm import VipUpdate
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.reactors.container.networking.dns_names import DnsNames
from engine.reactors.container.networking.egress import Egress
from engine.reactors.container.networking.etc_files import EtcFiles
from engine.reactors.container.networking.legacy_links import LegacyLinks
from engine.reactors.container.networking.port_holder import PortHolder
from engine.reactors.container.networking.port_mover import PortMover
from engine.reactors.network.joins import joins, joins_of
from engine.reactors.network.plugin_networks import PluginNetworks
from engine.reactors.network.subnet_conflicts import subnet_warnings
from engine.reactors.settings import LiveSettings

if TYPE_CHECKING:
    from engine.drivers.interfaces.swarm import SwarmDrivers

logger = logging.getLogger("ishmael.lifecycle")
REBALANCE_BATCH = 32
"""Containers whose rules are changed in one call. Each needs two descriptors, and starts wait for the call."""


class SandboxDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """The drivers that give a container its networks.

    Attributes:
        swarm: Loads the drivers of overlay networks.
    """

    sandboxes: Sandboxes
    networks: NetworkReader
    resolver: Resolver
    egress: EgressFilter
    folders: ContainerFolders
    process_table: ProcessTable
    swarm: Callable[[], SwarmDrivers]


class ContainerNetwork:
    """Connects and disconnects the namespaces of containers. An engine has one instance."""

    def __init__(
        self, store: StateStore, settings: LiveSettings, drivers: SandboxDrivers, plugin_networks: PluginNetworks
    ) -> None:
        self._store = store
        self._networks = store.views.networks
        self._network_reader = drivers.networks
        self._resolver = drivers.resolver
        self.sandboxes = drivers.sandboxes
        self._swarm = drivers.swarm
        self._process_table = drivers.process_table
        self.plugin_networks = plugin_networks
        self._balanced: dict[ContainerID, Mapping[str, tuple[str, ...]]] = {}
        self.vips: Mapping[str, Mapping[str, tuple[str, ...]]] = {}
        """The virtual addresses with their backends, by overlay network id. The cluster's router sets them."""
        self._locks: WeakValueDictionary[ContainerID, trio.Lock] = WeakValueDictionary()
        self.names = DnsNames(store, settings, drivers.sandboxes, drivers.resolver, drivers.networks)
        self.egress = Egress(store, settings.host.rules, drivers.egress)
        self.legacy_links = LegacyLinks(
            store, drivers.folders, drivers.sandboxes, with_variables=settings.host.link_variables
        )
        self.etc = EtcFiles(store, settings, drivers.folders, self.names, self.legacy_links)
        self.ports = PortMover(store, drivers.sandboxes, settings.host.ephemeral)
        self.port_holder = PortHolder(store, settings, drivers.sandboxes)
        self.observers: list[Callable[[str, float], None]] = []
        """Called with dockerd's name for each completed action, and its duration in seconds."""

    def _observe(self, action: str, began: float) -> None:
        for observe in self.observers:
            observe(action, trio.current_time() - began)

    def lock(self, container_id: ContainerID) -> trio.Lock:
        """Return the lock for changes of a container's networks, each of which may move its default route and ports."""
        return self._locks.setdefault(container_id, trio.Lock())

    def has_plugins(self, endpoint: Endpoint) -> bool:
        network = self._networks.get(endpoint.network_id)
        return network is not None and network.settings.has_plugins

    async def port_user(self, error: DriverError | Rejected) -> PortUser | None:
        """Return who is using the host port if `error` is a port conflict; otherwise None.

        Docker's message for that error does not say who it is.
        """
        if not isinstance(error, PortInUseError):
            return None
        port = error.port
        return await self._process_table.port_user(port.host_port, port.protocol, [port.host_ip])

    async def join(self, state: ContainerState, netns_fd: int, planned: Sequence[Join]) -> None:
        """Create the interfaces and published ports that `planned` describes for a container's network namespace.

        Raises DriverError or Rejected.
        """
        began = trio.current_time()
        await self.egress.restrict(state, planned)
        await self.sandboxes.join(state.container_id, netns_fd, planned)
        for join in planned:
            if join.network.of_plugin and join.default_route:
                await self.plugin_networks.publish(state, join)
        self._observe("connect", began)

    def plan_joins(
        self, state: ContainerState, endpoints: Sequence[Endpoint], ports: tuple[PublishedPort, ...]
    ) -> tuple[Join, ...]:
        """Return a `Join` for each network of a starting container, which tells the driver how to connect it.

        The result includes the firewall openings that the container's `--link` options need.
        """
        return self.legacy_links.with_open_ports(
            state, joins(endpoints, state.networks, ports, self._networks, name=state.name)
        )

    async def connect(
        self, state: ContainerState, netns_fd: int, endpoints: Sequence[Endpoint], planned: Sequence[Join]
    ) -> None:
        """Connect a starting container's network namespace to its networks, and set up DNS and load balancing in it.

        Raises DriverError or Rejected.
        """
        began = trio.current_time()
        if planned:
            await self.join(state, netns_fd, planned)
        networks = (self._networks.get(endpoint.network_id) for endpoint in endpoints)
        for warning in await subnet_warnings(self._network_reader, networks):
            logger.warning("container %s starts, but %s", state.name, warning)
        await self.names.serve(state, netns_fd, endpoints)
        if vips := await self.balance(netns_fd, endpoints):
            self._balanced[state.container_id] = vips
        self._observe("allocate", began)

    async def balance(self, netns_fd: int, endpoints: Sequence[Endpoint]) -> Mapping[str, tuple[str, ...]]:
        """Set up load balancing for the virtual IPs of swarm services in a new network namespace.

        Return the backend addresses by virtual IP, for the networks of `endpoints`. Raises DriverError.
        """
        if vips := self._vips_of(endpoints):
            await self._swarm().overlays.balance(netns_fd, vips)
        return vips

    async def rebalance(self) -> dict[str, str]:
        """Update the load-balancing rules for the virtual IPs of swarm services in all running containers.

        Returns:
            Error messages by the name of the container whose rules could not be changed.
        """
        running = (state for state in self._store.views.containers if state.pid)
        outdated = [
            state for state in running if self._vips_of(state.endpoints) != self._balanced.get(state.container_id, {})
        ]
        errors: dict[str, str] = {}
        for start in range(0, len(outdated), REBALANCE_BATCH):
            errors |= await self._rebalance(outdated[start : start + REBALANCE_BATCH])
        return errors

    async def _rebalance(self, containers: Sequence[ContainerState]) -> dict[str, str]:
        updates: list[tuple[ContainerState, VipUpdate]] = []
        with contextlib.ExitStack() as descriptors:
            for state in containers:
                with contextlib.suppress(DriverError):  # The container has ended.
                    netns_fd = await self.sandboxes.enter(state.container_id, state.pid)
                    descriptors.callback(os.close, netns_fd)
                    old = self._balanced.setdefault(state.container_id, {})
                    updates.append((state, VipUpdate(netns_fd, old, self._vips_of(state.endpoints))))
            results = await self._swarm().overlays.rebalance([update for _, update in updates])
        errors = {}
        for (state, update), error in zip(updates, results, strict=True):
            if self._balanced.get(state.container_id) is not update.old:
                continue  # This run of the container has ended meanwhile.
            if error is None:
                self._balanced[state.container_id] = update.new
            else:
                errors[state.name] = error.message
        return errors

    def _vips_of(self, endpoints: Sequence[Endpoint]) -> dict[str, tuple[str, ...]]:
        return {
            vip: backends for endpoint in endpoints for vip, backends in self.vips.get(endpoint.network_id, {}).items()
        }

    async def disconnect(self, container_id: ContainerID, planned: Sequence[Join], *, sandbox_gone: bool) -> None:
        """Disconnect a container from its networks, and stop answering its DNS queries. Idempotent.

        Args:
            container_id: The container that owns the namespace.
            planned: The network connections to remove, one for each network.
            sandbox_gone: Whether no process keeps the namespace alive.

        Raises:
            DriverError: The kernel refused.
        """
        began = trio.current_time()
        self._balanced.pop(container_id, None)
        await self._resolver.stop_serving(container_id)
        await self.sandboxes.leave(container_id, planned, sandbox_gone=sandbox_gone)
        self._observe("release", began)

    async def adopt(self, state: ContainerState, pid: int) -> None:
        """Take over the namespace of a container that an earlier engine started. Raises DriverError or OSError."""
        planned = self.legacy_links.with_open_ports(state, joins_of(state, self._networks))
        await self.egress.restrict(state, planned)
        await self.sandboxes.adopt(state.container_id, pid, planned)
        await self.names.serve_running(state)
