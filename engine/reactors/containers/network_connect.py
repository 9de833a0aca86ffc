"""Connects a running container to a network, and disconnects it.

The address is in the log together with the request (transactions.py). Then the kernel is changed. If this fails, the
address is released.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.container import commands as c
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Rejected
from engine.aggregates.network import ReleaseEndpoint
from engine.aggregates.values.endpoints import Endpoint, NetworkAttachment
from engine.aggregates.values.ids import NetworkID
from engine.drivers.ports.network import Join
from engine.errors import PortError
from engine.reactors.base import ReactorContext
from engine.reactors.containers import plan as effects
from engine.reactors.containers.network import ContainerNetwork
from engine.reactors.containers.network_joins import joins, joins_of

logger = logging.getLogger("ishmael.lifecycle")
NAME = "lifecycle"


class NetworkConnections:
    def __init__(self, context: ReactorContext, network: ContainerNetwork) -> None:
        self._context = context
        self._network = network
        self._sandboxes = network.sandboxes
        self._names = network.names
        self._legacy_links = network.legacy_links

    async def join(self, effect: effects.JoinNetwork, correlation: str) -> None:
        """Join the network with the allocated address, and report it. Idempotent."""
        network_id = NetworkID(effect.network_id)
        state = self._context.container(effect.container_id)
        request = next((request for request in state.connecting if request.network_id == network_id), None)
        if request is None:
            return  # The container has ended or was disconnected in the meantime, which also removed the request.
        plugged: list[Join] = []
        try:
            endpoint = self._endpoint(effect)
            if self._network.has_plugins(endpoint):
                plugged = [*joins((endpoint,), (), (), self._context.views.networks)]
                async with self._namespace(state) as netns_fd:
                    await self._network.plugged.attach(state, endpoint, netns_fd, correlation)
                endpoint = self._endpoint(effect)
                plugged = [replace(join, endpoint=endpoint) for join in plugged]
            await self._make(request, endpoint)
            await self._legacy_links.update_linking_containers(state)
        except (PortError, Rejected) as error:
            if plugged:
                await self._sandboxes.leave(effect.container_id, plugged, sandbox_gone=False)
                with suppress(PortError):  # The endpoint may have taken the default route already.
                    await self._move_default_route(state, network_id)
            if self._was_restarted(state):
                return
            await self._context.report(
                NAME,
                correlation,
                c.ReportConnectFailed(container_id=effect.container_id, network_id=network_id, error=error.message),
                ReleaseEndpoint(network_id=network_id, container_id=effect.container_id),
            )
            return
        await self._context.report(
            NAME,
            correlation,
            c.ReportConnected(container_id=effect.container_id, network_id=network_id, endpoint=endpoint),
        )
        state = self._context.container(effect.container_id)
        if plugged and endpoint not in state.endpoints:  # The container has ended meanwhile.
            await self._sandboxes.leave(effect.container_id, plugged, sandbox_gone=False)
        await self._names.serve_running(state)

    async def unlinked(self, state: ContainerState) -> None:
        """Close the ports of a removed link, if the container runs."""
        try:
            await self._legacy_links.update_open_ports(state)
        except PortError as error:
            logger.warning(
                "cannot close the ports of a removed link of %s before it ends: %s", state.name, error.message
            )

    def _was_restarted(self, state: ContainerState) -> bool:
        """If so, the exit has released the endpoint. Releasing it now would take the next run's address away."""
        return self._context.newest(state.container_id).run != state.run

    def _endpoint(self, effect: effects.JoinNetwork) -> Endpoint:
        network = self._context.application.state(NETWORK, effect.network_id)
        endpoint = network.endpoints.get(effect.container_id)
        if endpoint is None:
            raise PortError("connect", f"the container holds no address on network {network.settings.name}")
        return endpoint

    async def _make(self, request: NetworkAttachment, endpoint: Endpoint) -> None:
        state = self._context.container(endpoint.container_id)
        planned = joins(
            (*state.endpoints, endpoint), (*state.networks, request), state.ports, self._context.views.networks
        )
        mine = next((join for join in planned if join.endpoint.endpoint_id == endpoint.endpoint_id), None)
        if mine is None:
            return
        (mine,) = self._legacy_links.with_open_ports(state, (mine,))
        # The published ports are not changed: only a new start moves them to another gateway (as in moby).
        mine = replace(mine, ports=())
        if not mine.fixed:
            prefix = mine.interface.rstrip("0123456789")
            interface = await self._sandboxes.free_interface(state.container_id, state.pid, prefix)
            mine = replace(mine, interface=interface)
        async with self._namespace(state) as netns_fd:
            await self._network.join(state, netns_fd, (mine,))

    @asynccontextmanager
    async def _namespace(self, state: ContainerState) -> AsyncIterator[int]:
        netns_fd = await self._sandboxes.enter(state.container_id, state.pid)
        try:
            yield netns_fd
        finally:
            os.close(netns_fd)

    async def _move_default_route(self, state: ContainerState, left: str) -> None:
        """Move the default route to the endpoint with the next priority (NET-22)."""
        staying = [endpoint for endpoint in state.endpoints if endpoint.network_id != left]
        requests = [attachment for attachment in state.networks if attachment.network_id != left]
        planned = joins(staying, requests, (), self._context.views.networks)
        gateways = [join for join in planned if join.default_route or join.second_gateway]
        if not gateways or not state.pid:
            return
        async with self._namespace(state) as netns_fd:
            for gateway in gateways:
                await self._sandboxes.route(state.container_id, netns_fd, gateway)

    async def leave(self, effect: effects.LeaveNetwork, correlation: str) -> None:
        state = self._context.container(effect.container_id)
        if effect.network_id not in state.disconnecting:
            return
        leaving = [
            join
            for join in joins_of(state, self._context.views.networks)
            if join.endpoint.network_id == effect.network_id
        ]
        await self._sandboxes.leave(effect.container_id, leaving, sandbox_gone=False)
        if any(join.default_route or join.second_gateway for join in leaving):
            try:
                await self._move_default_route(state, effect.network_id)
            except PortError as error:
                # The container may have changed its routes itself, which must not prevent the disconnect.
                logger.warning("container %s has no default route: %s", state.container_id, error.message)
        if self._was_restarted(state):
            return
        with trio.CancelScope(shield=True):
            await self._context.report(
                NAME,
                correlation,
                c.ReportDisconnected(container_id=effect.container_id, network_id=effect.network_id),
                ReleaseEndpoint(network_id=NetworkID(effect.network_id), container_id=effect.container_id),
            )
        await self._names.serve_running(self._context.container(effect.container_id))
