"""Moves a running container's published ports when its default route changes to another network.

Replies leave the container by the default route. If the requests arrived on another network, a host with strict
reverse-path filtering would drop the replies. The move is part of `docker network connect` or `disconnect`, and is
repeated with that operation after a crash. Source: moby libnetwork/endpoint.go.
"""

import os
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from engine.aggregates.catalog import PORTS
from engine.aggregates.container.commands import ReportPortsMoved
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.network.ports import STREAM_KEY
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.network import Join, Sandboxes
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.planning.transactions import EphemeralRange, ports_on
from engine.reactors.network.joins import joins_of

NAME = "lifecycle"


def may_publish(state: ContainerState) -> bool:
    """Return whether the container's configuration asks for published ports."""
    return bool(state.host.port_bindings or state.host.publish_all_ports)


class PortMover:
    """Moves published ports between the endpoints of a running container."""

    def __init__(self, store: StateStore, sandboxes: Sandboxes, ephemeral: EphemeralRange) -> None:
        self._store = store
        self._sandboxes = sandboxes
        self._ephemeral = ephemeral

    async def follow(self, state: ContainerState, planned: Sequence[Join], correlation: str) -> tuple[Command, ...]:
        """Move a container's published ports to the endpoint in `planned` that has the default route.

        The caller must hold the container's network lock.

        Returns:
            Reports, which the caller commits together with its own outcome.

        Raises:
            DriverError: The ports cannot be published there.
            Rejected: They cannot be allocated.
        """
        container_id = state.container_id
        networks = self._store.views.networks
        gateway = next((join for join in planned if join.default_route), None)
        if gateway is None or not may_publish(state):
            return ()
        before = joins_of(state, networks)
        is_in_place = any(join.ports for join in before if join.endpoint == gateway.endpoint)
        network = networks.find(gateway.network.network_id)
        if is_in_place or not network.settings.driver_record.publishes_ports:
            return ()
        unpublished = ReportPortsMoved(container_id=container_id, run=state.run)
        # Check that it still runs. From then on, its exit waits for the lock.
        os.close(await self._sandboxes.enter(container_id, state.pid))
        for join in before:
            await self._withdraw(state, join)
        after: tuple[Join, ...] = ()
        try:
            if reserve := ports_on(state, network, self._allocated_ports(state), self._ephemeral):
                await self._store.report(NAME, correlation, unpublished, *reserve)
            ports = self._allocated_ports(state)
            others = (replace(join, other_ports=ports) for join in planned if join is not gateway)
            after = (*others, replace(gateway, ports=ports, endpoint_name=state.name))
            for join in after:
                await self._sandboxes.publish(container_id, join)
        except Exception:
            await self._store.report_with_retry(NAME, correlation, unpublished)
            for join in after[:-1]:
                await self._withdraw(state, join)
            raise
        return (replace(unpublished, port_endpoint=gateway.endpoint.endpoint_id, ports=ports),)

    async def abandon(self, state: ContainerState, leaving: Sequence[Join]) -> None:
        """Remove a container's port rules from its other networks when it leaves the network with its published ports.

        `leaving` describes the networks that it leaves. If none of them has the published ports, nothing happens. This
        cleanup cannot be left to `follow`, because there may be no network to move the ports to.
        """
        if any(join.ports for join in leaving):
            for join in joins_of(state, self._store.views.networks):
                if join.other_ports:
                    await self._withdraw(state, join)

    async def _withdraw(self, state: ContainerState, join: Join) -> None:
        withdraw = partial(self._sandboxes.withdraw, state.container_id, join)
        await retry_until_done(withdraw, f"cannot withdraw the ports of {state.name}")

    def _allocated_ports(self, state: ContainerState) -> tuple[PublishedPort, ...]:
        return self._store.log.state(PORTS, STREAM_KEY).held.get(state.container_id, ())
