"""`POST /networks/create`: creates a network and waits for its bridge (NET-01, NET-09 to NET-12, NET-40).

Subnets are chosen here under one lock. That no networks overlap is a rule over all of them, which a single stream
cannot check; so choosing and appending must be one step. The same applies to the rule that a configuration network is
unused.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.catalog import NETWORK
from engine.aggregates.decider import Cause
from engine.aggregates.network.network import CreateNetwork, NetworkState, NetworkStatus
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import NetworkID
from engine.api.context import ApiContext
from engine.api.http.streaming import unaborted
from engine.drivers.interfaces.drivers import network_drivers
from engine.errors import DriverError, ErrorKind, Reason, Rejected
from engine.eventlog.network_secrets import encrypt_settings
from engine.planning.network.create import NetworkPlanner
from engine.planning.network.requests import CreateNetworkBody

SETTLE_DEADLINE_S = 60.0
"""A bridge is created in milliseconds. If it takes longer than this, the request fails."""


class NetworkCreation:
    """Creates networks, with the lock for choosing subnets."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._choosing = trio.Lock()

    async def create(self, body: CreateNetworkBody, cause: Cause) -> NetworkID:
        """Return the new network's id when its bridge exists. Raises Rejected, DriverError."""
        context = self._context
        routes = (*context.host_routes(), *await context.current_routes())
        planning = NetworkPlanner(
            context.views.networks,
            context.config,
            host_routes=routes,
            host_id=context.engine_id,
            decrypt=context.vault.decrypt,
        )
        planning.check(body)
        whole = planning.configured(body)
        available = await network_drivers(context.drivers, whole.driver, whole.ipam_driver, whole.options or {})
        network_id = NetworkID(context.entropy.hex_id())
        async with self._choosing:
            settings = await encrypt_settings(context.vault, context.entropy, planning.settings(body, available))
            with unaborted():  # the next choice must see this network, even if its client has disconnected
                await context.application.execute(
                    ReserveName(kind=NameKind.NETWORK, name=settings.name, owner=network_id),
                    CreateNetwork(network_id=network_id, at=context.clock.now_ns(), settings=settings),
                    cause=cause,
                )
        state = await self.settled(network_id, lambda state: state.settled, f"network {settings.name}")
        if state.status is NetworkStatus.FAILED:
            raise DriverError(
                "create network", state.error, kind=ErrorKind(state.fault) if state.fault else ErrorKind.SYSTEM
            )
        return network_id

    async def settled(
        self, network_id: NetworkID, predicate: Callable[[NetworkState], object], what: str
    ) -> NetworkState:
        """Return the network when the kernel has applied the change. Raises DriverError."""
        with trio.move_on_after(SETTLE_DEADLINE_S):
            return await self._context.pump.until(NETWORK, network_id, predicate)
        raise DriverError("network", f"{what}: the kernel has not followed within {SETTLE_DEADLINE_S:.0f} s")

    @asynccontextmanager
    async def unused(self, state: NetworkState) -> AsyncIterator[None]:
        """While the block runs, no network is created from this configuration network. Raises Rejected(FORBIDDEN) if
        one exists."""
        if not state.settings.config_only:
            yield
            return
        async with self._choosing:
            name = state.settings.name
            if any(other.settings.config_from == name for other in self._context.views.networks):
                words = f'error while removing network: configuration network "{name}" is in use'
                raise Rejected(Reason.FORBIDDEN, words)
            yield
