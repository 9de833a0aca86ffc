"""`docker network connect` and `disconnect`."""

from collections.abc import Callable
from contextlib import AsyncExitStack

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import ConnectContainer, DisconnectContainer
from engine.aggregates.container.egress_rules import check_egress_network
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.network.network import NetworkState, ReleaseEndpoint
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.eventlog.network_secrets import encrypt_attachment
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.network.lifecycle import SETTLE_DEADLINE_S, NetworkOperations
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.attachments import swarm_endpoints
from engine.planning import transactions
from engine.planning.network import ipam
from engine.reactors.container.start_stop import wait_until_settled


class ContainerConnections:
    """Connects containers to networks, and disconnects them. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, networks: NetworkOperations, swarm: SwarmAccess) -> None:
        self._store = store
        self._networks = networks
        self._swarm = swarm

    async def connect(self, network_name: str, container_name: str, config: EndpointConfig, cause: Cause) -> None:
        """Connect a container to a network.

        For a running container, this waits until it has its endpoint. For a stopped one, it only records the request.

        As in moby, a stopped container can be connected to a network that does not exist yet.
        """
        container = self._find_container(container_name)
        async with AsyncExitStack() as stack:
            endpoints = await swarm_endpoints(
                self._store.views, self._swarm.attachments, stack, container.container_id, network_name, config
            )
            if any(attachment.name == GATEWAY_NETWORK for attachment in container.networks):
                endpoints.pop(GATEWAY_NETWORK, None)
            for name, endpoint in (endpoints or {network_name: config}).items():
                if container.alive or self._store.views.networks.lookup(name) is not None:
                    await self._connect(container.container_id, self._networks.find_local(name), endpoint, cause)
                else:
                    await self._connect_later(container.container_id, name, endpoint, cause)

    async def _connect_later(self, container_id: ContainerID, name: str, config: EndpointConfig, cause: Cause) -> None:
        """Record the name of a missing network, which the container's next start looks up."""
        store = self._store
        ipam.check_endpoint(None, config)
        attachment = await encrypt_attachment(store.vault, container_id, NetworkAttachment(name=name, config=config))
        container = await wait_until_settled(store, container_id)
        if container.alive:
            raise Rejected(Reason.NOT_FOUND, f"network {name} not found")
        connect = ConnectContainer(container_id=container_id, at=store.clock.now_ns(), attachment=attachment)
        await store.log.execute(connect, cause=cause)

    async def _connect(
        self, container_id: ContainerID, network: NetworkState, config: EndpointConfig, cause: Cause
    ) -> None:
        store = self._store
        network_id = network.network_id
        name = network.settings.name
        ipam.check_endpoint(network, config)
        check_egress_network(store.container(container_id).host, name, network.settings.driver)
        attachment = NetworkAttachment(name=name, network_id=network_id, config=config)
        attachment = await encrypt_attachment(store.vault, container_id, attachment)
        connect = ConnectContainer(container_id=container_id, at=store.clock.now_ns(), attachment=attachment)
        container = await wait_until_settled(store, container_id)
        commands = transactions.connect(
            container,
            connect,
            network_id,
            endpoint_ids=store.entropy.hex_id,
            seed=store.entropy.token,
            containers=store.views.containers,
        )
        if network.settings.of_swarm and any(existing.name == name for existing in container.networks):
            # As in moby, a stopped container gets the new settings on a swarm's network, unlike on a local one.
            if container.alive:
                raise Rejected(Reason.CONFLICT, f"{container.name} is already attached to network {name}")
            disconnect = DisconnectContainer(container_id=container_id, at=connect.at, network_id=network_id, name=name)
            commands = (disconnect, *commands)
        await store.log.execute(*commands, cause=cause)
        state = await self._wait_for(
            container_id, lambda now: all(pending.network_id != network_id for pending in now.connecting)
        )
        error = dict(state.connect_errors).get(network_id)
        if error is not None and all(joined.network_id != network_id for joined in state.networks):
            raise DriverError("connect", error)

    async def disconnect(self, network_name: str, container_name: str, cause: Cause, *, force: bool) -> None:
        """Disconnect a container from a network.

        If the container is then on no swarm or plugin network, it also leaves the gateway network (`docker_gwbridge`),
        unless that is its network mode.

        A stopped container can be disconnected from a removed network, because otherwise it could not start again. With
        `force`, the endpoint of a container that no longer exists is removed too.
        """
        store = self._store
        try:
            container = self._find_container(container_name)
        except Rejected as error:
            if force and error.reason is Reason.NOT_FOUND:
                await self._release_endpoint(self._networks.find_local(network_name), container_name, cause)
                return
            raise
        container_id = container.container_id
        await wait_until_settled(store, container_id)
        network_id = ""
        name = network_name
        if store.views.networks.lookup(network_name) is not None or (container.alive and not force):
            network = self._networks.find_local(network_name)
            network_id = network.network_id
            name = network.settings.name
        now_ns = store.clock.now_ns()
        command = DisconnectContainer(container_id=container_id, at=now_ns, network_id=network_id, name=name)
        await store.log.execute(command, cause=cause)
        after = await self._wait_for(container_id, lambda now: network_id not in now.disconnecting)
        if self._has_needless_gateway(after):
            await self.disconnect(GATEWAY_NETWORK, container_name, cause, force=force)

    def _has_needless_gateway(self, container: ContainerState) -> bool:
        names = {attachment.name for attachment in container.networks}
        networks = filter(None, map(self._store.views.networks.named, names))
        is_needed = any(network.settings.of_swarm or network.settings.driver_record.is_plugin for network in networks)
        return GATEWAY_NETWORK in names - {container.host.network_mode} and not is_needed

    async def _release_endpoint(self, network: NetworkState, id_prefix: str, cause: Cause) -> None:
        owners = [owner for owner in network.endpoints if id_prefix and owner.startswith(id_prefix)]
        if len(owners) != 1:
            raise Rejected(Reason.NOT_FOUND, f"endpoint {id_prefix} not found")
        command = ReleaseEndpoint(network_id=network.network_id, container_id=ContainerID(owners[0]))
        await self._store.log.execute(command, cause=cause)

    def _find_container(self, reference: str) -> ContainerState:
        if not reference:
            raise Rejected(Reason.INVALID, "invalid container name or ID: value is empty")
        return self._store.views.containers.find(reference)

    async def _wait_for(
        self, container_id: ContainerID, predicate: Callable[[ContainerState], object]
    ) -> ContainerState:
        with trio.move_on_after(SETTLE_DEADLINE_S):
            return await self._store.pump.until(CONTAINER, container_id, predicate)
        raise DriverError("network", f"container {container_id}: the change was not applied in time")
