"""Keeps the published ports of a running container on the endpoint that has its default route.

Replies leave by that route, so a host with strict reverse-path filtering would drop those of another endpoint. A move
is a part of a connect or disconnect, and is repeated with it after a crash. Source: moby libnetwork/endpoint.go.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.catalog import PORTS
from engine.aggregates.container.commands import ReportPortsMoved
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.ports import STREAM_KEY
from engine.aggregates.values.endpoints import PublishedPort
from engine.drivers.ports.network import Join
from engine.errors import PortError
from engine.planning.transactions import ports_on
from engine.reactors.base import ReactorContext
from engine.reactors.containers.network import ContainerNetwork
from engine.reactors.containers.network_joins import joins_of

NAME = "lifecycle"


class PortMover:
    def __init__(self, context: ReactorContext, network: ContainerNetwork) -> None:
        self._context = context
        self._network = network
        self._sandboxes = network.sandboxes

    async def follow(self, state: ContainerState, planned: Sequence[Join], correlation: str) -> tuple[Command, ...]:
        """Move the ports to the gateway among the planned joins. The caller has the container's turn, and commits the
        returned reports with its outcome. Raises PortError and Rejected."""
        key, networks = state.container_id, self._context.views.networks
        new = next((join for join in planned if join.default_route), None)
        if new is None or not (state.host.port_bindings or state.host.publish_all_ports):
            return ()
        before = joins_of(state, networks)
        is_there = any(join.ports for join in before if join.endpoint == new.endpoint)
        network = networks.find(new.network.network_id)
        if is_there or not network.settings.driver_record.publishes_ports:
            return ()
        unpublished = ReportPortsMoved(container_id=key, run=state.run)
        await self._begin(state)
        for join in before:
            await self._sandboxes.withdraw(key, join)
        try:
            if reserve := ports_on(state, network, self._held(state), self._context.host_profile.ephemeral):
                await self._context.report(NAME, correlation, unpublished, *reserve)
            ports = self._held(state)
            others = (replace(join, other_ports=ports) for join in planned if join is not new)
            self._network.moved_ports[key] = (*others, replace(new, ports=ports, endpoint_name=state.name))
            for join in self._network.moved_ports[key]:
                await self._sandboxes.publish(key, join)
        except Exception:
            await self._context.report(NAME, correlation, unpublished)
            raise
        return (replace(unpublished, carrier=new.endpoint.endpoint_id, ports=ports),)

    async def _begin(self, state: ContainerState) -> None:
        """Make the end of this run wait for the move. Raises PortError if it is too late for that."""
        moved, key = self._network.moved_ports, state.container_id
        moved.setdefault(key, ())
        try:
            os.close(await self._sandboxes.enter(key, state.pid))
        except PortError:
            if not moved.get(key):
                moved.pop(key, None)
            raise

    def _held(self, state: ContainerState) -> tuple[PublishedPort, ...]:
        return self._context.application.state(PORTS, STREAM_KEY).held.get(state.container_id, ())
