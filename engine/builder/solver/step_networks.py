"""The network namespace of a build step. To plugins and to the swarm, a step is a container without any settings.

An address is in the log before it is used, so a crash leaks none. One on a network of this node is allocated in the
transaction of the step's start. Those of the swarm and of the gateway network are known only later.
"""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.network.network import AllocateEndpoint, NetworkState, ReleaseEndpoint
from engine.aggregates.values.container.config import EndpointConfig, EndpointIPAMConfig, HostConfig
from engine.aggregates.values.container.etc_files import LOOPBACK_SERVERS
from engine.aggregates.values.ids import ContainerID, EndpointID, NetworkID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.egress import egress_policy
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import DEFAULT_NETWORK
from engine.builder.drivers import StepDrivers
from engine.builder.tasks import BuildTasks
from engine.drivers.interfaces.network import Join
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.interfaces import Swarm
from engine.planning import transactions
from engine.planning.host_profile import HostProfile
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.network.joins import joins, needs_gateway

HOST, NO_NETWORK = "host", "none"
_DEFAULT = ("", "default")


class StepNetworks:
    """Connects steps to networks. A mode is `host`, `none`, `container:ID` or a network's name."""

    def __init__(
        self,
        store: StateStore,
        drivers: StepDrivers,
        dns: Sequence[str],
        host_profile: HostProfile,
        network: ContainerNetwork,
        swarm: Swarm,
        tasks: BuildTasks,
    ) -> None:
        self._store = store
        self._drivers = drivers
        self._dns = dns
        self._host_profile = host_profile
        self._networks = store.views.networks
        self._container_network = network
        self._swarm = swarm
        self._run_or_retry = tasks.run_or_retry

    def needs(self, step_id: str, mode: str) -> tuple[Command, ...]:
        """Return the commands for the transaction of the step's start. Raises Rejected(NOT_FOUND)."""
        if self._is_swarm_network(mode) and self._swarm.attachments is None:
            raise Rejected(Reason.NOT_FOUND, f"network {mode} not found")
        network = self._local_network(mode)
        return (self._allocation(ContainerID(step_id), network, EndpointConfig()),) if network else ()

    def releases(self, step_id: str, mode: str) -> tuple[Command, ...]:
        """Return the commands for the transaction of the step's end."""
        network = self._local_network(mode)
        return (ReleaseEndpoint(network_id=network.network_id, container_id=ContainerID(step_id)),) if network else ()

    def has_resolver(self, endpoints: Sequence[Endpoint], host: HostConfig) -> bool:
        """Whether the engine is rootless, the step has an egress list, or one of the networks is user-defined."""
        if endpoints and (self._host_profile.traits.rootless or egress_policy(host) is not None):
            return True
        default = self._networks.named(DEFAULT_NETWORK)
        return any(default is None or endpoint.network_id != default.network_id for endpoint in endpoints)

    @asynccontextmanager
    async def sandbox(
        self, step_id: ContainerID, mode: str, hostname: str, host: HostConfig, *, remapped: bool
    ) -> AsyncIterator[tuple[int, str, tuple[Endpoint, ...]]]:
        """Yield (fd of a network namespace or -1, path of one to join, endpoints). Raises Rejected and DriverError."""
        owner = self._store.views.containers.find(mode.partition(":")[2]) if mode.startswith("container:") else None
        egress = self._container_network.egress
        egress.check(replace(host, network_mode=mode if owner is None else f"container:{owner.container_id}"))
        if mode == HOST:
            yield -1, "", ()
            return
        if owner is not None:
            if owner.status is not Status.RUNNING:
                raise Rejected(Reason.CONFLICT, f"cannot join network of a non running container: {owner.container_id}")
            yield -1, f"/proc/{owner.pid}/ns/net", ()
            return
        undo = AsyncExitStack()
        sandboxes = self._drivers.sandboxes
        container = replace(CONTAINER.initial(step_id), host=host)
        try:
            if self._is_swarm_network(mode) and (attachments := self._swarm.attachments) is not None:
                admitted = await undo.enter_async_context(attachments.attaching(step_id, mode, EndpointConfig()))
                for name, config in admitted.items():
                    await self._allocate(step_id, self._networks.find(name), config, undo)
            joined = bool(self._endpoints(step_id))
            id_map = self._host_profile.traits.id_map if remapped else None
            netns_fd = await sandboxes.create_netns(step_id, {}, pooled=joined, id_map=id_map)
            try:
                if joined:
                    await self._connect(container, netns_fd, hostname, undo)
                yield netns_fd, "", self._endpoints(step_id)
            finally:
                os.close(netns_fd)
                if joined:  # Registered last, so that it comes before the release of any address.
                    undo.push_async_callback(self._run_or_retry, f"egress {step_id}", partial(egress.finish, container))
                    undo.push_async_callback(
                        self._container_network.disconnect, step_id, self._joins(step_id, hostname), sandbox_gone=True
                    )
        finally:
            with trio.CancelScope(shield=True):
                await undo.aclose()

    async def _connect(self, container: ContainerState, netns_fd: int, hostname: str, undo: AsyncExitStack) -> None:
        container_network = self._container_network
        step_id = container.container_id
        for endpoint in filter(container_network.has_plugins, self._endpoints(step_id)):
            await container_network.plugin_networks.attach(container, endpoint, netns_fd, f"step:{step_id}")
        if needs_gateway(self._joins(step_id, hostname)):
            await self._allocate(step_id, await container_network.plugin_networks.gateway(), EndpointConfig(), undo)
        endpoints = self._endpoints(step_id)
        await container_network.join(container, netns_fd, self._joins(step_id, hostname))
        await container_network.balance(netns_fd, endpoints)
        if self.has_resolver(endpoints, container.host):
            upstreams = self._dns or self._host_profile.resolv_conf().nameservers or LOOPBACK_SERVERS
            network_ids = [NetworkID(endpoint.network_id) for endpoint in endpoints]
            await self._drivers.resolver.serve(step_id, netns_fd, network_ids, upstreams)

    async def _allocate(
        self, step_id: ContainerID, network: NetworkState, config: EndpointConfig, undo: AsyncExitStack
    ) -> None:
        report = partial(self._store.report, "build", f"step:{step_id}")
        release = ReleaseEndpoint(network_id=network.network_id, container_id=step_id)
        undo.push_async_callback(
            self._run_or_retry, f"address {step_id} {network.network_id}", partial(report, release)
        )
        await report(self._allocation(step_id, network, config))

    def _allocation(self, step_id: ContainerID, network: NetworkState, config: EndpointConfig) -> AllocateEndpoint:
        ipam = config.ipam_config or EndpointIPAMConfig()
        command = AllocateEndpoint(
            network_id=network.network_id,
            endpoint_id=EndpointID(self._store.entropy.hex_id()),
            container_id=step_id,
            seed=self._store.entropy.token(6),
            address=ipam.ipv4_address,
            ipv6_address=ipam.ipv6_address,
        )
        return transactions.avoiding(command, self._store.views.containers)

    def _endpoints(self, step_id: ContainerID) -> tuple[Endpoint, ...]:
        """Return the step's endpoints; that of the gateway network comes last."""
        networks = [network for network in self._networks if step_id in network.endpoints]
        networks.sort(key=lambda network: network.settings.name == GATEWAY_NETWORK)
        return tuple(network.endpoints[step_id] for network in networks)

    def _joins(self, step_id: ContainerID, hostname: str) -> tuple[Join, ...]:
        return joins(self._endpoints(step_id), (), (), self._networks, name=hostname)

    def _local_network(self, mode: str) -> NetworkState | None:
        """Return the network of this node on which the step has an address, if there is one."""
        network = self._networks.lookup(DEFAULT_NETWORK if mode in _DEFAULT else mode) if _is_network(mode) else None
        return (
            network
            if network and network.settings.driver_record.has_interfaces and not network.settings.of_swarm
            else None
        )

    def _is_swarm_network(self, mode: str) -> bool:
        """Whether only the swarm can have this network. The default one is missing with `--bridge=none`."""
        if mode in _DEFAULT or not _is_network(mode):
            return False
        network = self._networks.lookup(mode)
        return network is None or network.settings.of_swarm


def _is_network(mode: str) -> bool:
    return mode not in (HOST, NO_NETWORK) and not mode.startswith("container:")
