"""Connects a running container to a network, and disconnects it (`docker network connect` and `disconnect`).

The container's IP address is reserved in the event log together with the request (transactions.py). This module then
sets up the network interface. If that fails, the address is released.
"""

import logging

from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.container import commands as c
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.network.network import ReleaseEndpoint
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment
from engine.drivers.interfaces.network import Join
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.lib.files import closing_fd
from engine.reactors.container import plan as effects
from engine.reactors.container.networking.port_mover import NAME
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.network.joins import gateways_of, joins, joins_of

logger = logging.getLogger("ishmael.lifecycle")


class NetworkConnections:
    """Performs the `JoinNetwork` and `LeaveNetwork` effects."""

    def __init__(self, store: StateStore, network: ContainerNetwork) -> None:
        self._store = store
        self._network = network
        self._sandboxes = network.sandboxes
        self._names = network.names
        self._legacy_links = network.legacy_links
        self._ports = network.ports

    async def join(self, effect: effects.JoinNetwork, correlation: str) -> None:
        """Join the network with the allocated address, and report it. Idempotent."""
        async with self._network.lock(effect.container_id):
            await self._join(effect, correlation)

    async def leave(self, effect: effects.LeaveNetwork, correlation: str) -> None:
        """Leave the network, release the address, and report it. Idempotent."""
        async with self._network.lock(effect.container_id):
            await self._leave(effect, correlation)

    async def _join(self, effect: effects.JoinNetwork, correlation: str) -> None:
        network_id = NetworkID(effect.network_id)
        state = self._store.container(effect.container_id)
        request = next((request for request in state.connecting if request.network_id == network_id), None)
        if request is None:
            return  # The container has ended or was disconnected in the meantime, which also removed the request.
        created: list[Join] = []
        try:
            endpoint = self._endpoint(effect)
            if self._network.has_plugins(endpoint):
                created = [*joins((endpoint,), (), (), self._store.views.networks)]
                with closing_fd(await self._sandboxes.enter(state.container_id, state.pid)) as netns_fd:
                    await self._network.plugin_networks.attach(state, endpoint, netns_fd, correlation)
                endpoint = self._endpoint(effect)
                created = [replace(join, endpoint=endpoint) for join in created]
            planned = joins((*state.endpoints, endpoint), (*state.networks, request), (), self._store.views.networks)
            created = [await self._add_endpoint(state, join) for join in planned if join.endpoint is endpoint]
            await self._legacy_links.update_linking_containers(state)
            port_reports = await self._ports.follow(state, planned, correlation)
        except (DriverError, Rejected) as error:
            port_reports = await self._remove_endpoints(state, created, correlation)
            failed = c.ReportConnectFailed(container_id=effect.container_id, network_id=network_id, error=error.message)
            await self._release(state, network_id, correlation, *port_reports, failed)
            return
        await self._update_names(state, (*state.endpoints, endpoint), request)
        connected = c.ReportConnected(container_id=effect.container_id, network_id=network_id, endpoint=endpoint)
        await self._store.report_with_retry(NAME, correlation, connected, *port_reports)
        state = self._store.container(effect.container_id)
        if self._network.has_plugins(endpoint) and endpoint not in state.endpoints:  # It has ended meanwhile.
            await self._sandboxes.leave(effect.container_id, created, sandbox_gone=False)

    async def _leave(self, effect: effects.LeaveNetwork, correlation: str) -> None:
        network_id = NetworkID(effect.network_id)
        state = self._store.container(effect.container_id)
        if network_id not in state.disconnecting:
            return
        leaving = [
            join for join in joins_of(state, self._store.views.networks) if join.endpoint.network_id == network_id
        ]
        port_reports = await self._remove_endpoints(state, leaving, correlation)
        await self._update_names(
            state, tuple(endpoint for endpoint in state.endpoints if endpoint.network_id != network_id)
        )
        disconnected = c.ReportDisconnected(container_id=effect.container_id, network_id=network_id)
        await self._release(state, network_id, correlation, *port_reports, disconnected)

    async def _update_names(
        self, state: ContainerState, endpoints: tuple[Endpoint, ...], *new: NetworkAttachment
    ) -> None:
        """Update DNS and /etc. This precedes the report, so that names resolve when the client has its response."""
        if self._was_restarted(state):
            return
        try:
            after = replace(state, endpoints=endpoints, networks=(*state.networks, *new))
            await self._names.serve_running(after, state.endpoints)
            await self._network.etc.update(state, endpoints)
        except (DriverError, Rejected) as error:  # The container may have ended, or have filled its files.
            logger.warning("cannot update the host names that %s can resolve: %s", state.name, error.message)

    async def _release(self, state: ContainerState, network_id: NetworkID, correlation: str, *reports: Command) -> None:
        if not self._was_restarted(state):
            release = ReleaseEndpoint(network_id=network_id, container_id=state.container_id)
            await self._store.report_with_retry(NAME, correlation, *reports, release)

    def _was_restarted(self, state: ContainerState) -> bool:
        """Return whether a new run has begun. If so, releasing the endpoint now would take that run's address away."""
        return self._store.newest(state.container_id).run != state.run

    def _endpoint(self, effect: effects.JoinNetwork) -> Endpoint:
        network = self._store.log.state(NETWORK, effect.network_id)
        endpoint = network.endpoints.get(effect.container_id)
        if endpoint is None:
            raise DriverError("connect", f"the container holds no address on network {network.settings.name}")
        return endpoint

    async def _add_endpoint(self, state: ContainerState, planned: Join) -> Join:
        (join,) = self._legacy_links.with_open_ports(state, (planned,))
        earlier = gateways_of(joins_of(state, self._store.views.networks))
        join = replace(join, replaces=earlier, other_ports=() if join.default_route else state.ports)
        if not join.fixed:
            prefix = join.interface.rstrip("0123456789")
            interface = await self._sandboxes.free_interface(state.container_id, state.pid, prefix)
            join = replace(join, interface=interface)
        try:
            with closing_fd(await self._sandboxes.enter(state.container_id, state.pid)) as netns_fd:
                await self._network.join(state, netns_fd, (join,))
        except DriverError:
            await self._network.egress.leave(state, (join,))
            raise
        return join

    async def _remove_endpoints(
        self, state: ContainerState, leaving: list[Join], correlation: str
    ) -> tuple[Command, ...]:
        """Remove endpoints, and return the reports about moved ports.

        The endpoint with the next priority takes the default route and the published ports.
        """
        await self._sandboxes.leave(state.container_id, leaving, sandbox_gone=False)
        await self._network.egress.leave(state, leaving)
        await self._ports.abandon(state, leaving)
        run = state.run
        state = self._store.container(state.container_id)
        had_routes_or_ports = any(join.default_routes or join.default_route or join.ports for join in leaving)
        if state.run != run or not had_routes_or_ports:
            return ()
        leaving_ids = {join.endpoint.network_id for join in leaving}
        staying = [endpoint for endpoint in state.endpoints if endpoint.network_id not in leaving_ids]
        planned = joins(staying, state.networks, (), self._store.views.networks)
        earlier = gateways_of(joins_of(state, self._store.views.networks))
        try:
            for gateway in (join for join in planned if join.default_routes):
                with closing_fd(await self._sandboxes.enter(state.container_id, state.pid)) as netns_fd:
                    await self._sandboxes.route(state.container_id, netns_fd, replace(gateway, replaces=earlier))
        except DriverError as error:  # The container may have routes of its own, which must not prevent a disconnect.
            logger.warning("cannot move the default route of %s: %s", state.name, error.message)
        try:
            return await self._ports.follow(state, planned, correlation)
        except (DriverError, Rejected) as error:
            logger.warning("cannot move the published ports of %s: %s", state.name, error.message)
            return ()
