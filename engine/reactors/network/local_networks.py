"""Manages the local networks that a swarm node needs: its copies of swarm networks, and `docker_gwbridge`.

They are recorded in the node's own event log, like any other network.
"""

import contextlib
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.network.network import (
    CreateNetwork,
    NetworkSettings,
    NetworkStatus,
    RemoveNetwork,
    RetireNetwork,
)
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.eventlog.network_secrets import encrypt_settings
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.planning.network.requests import ConfigReference, CreateNetworkBody, IPAMBody, IPAMConfigBody
from engine.reactors.network.planning import NetworkPlanning

GATEWAY = CreateNetworkBody(
    name=GATEWAY_NETWORK,
    driver="bridge",
    options={BRIDGE_NAME: GATEWAY_NETWORK, "com.docker.network.bridge.enable_icc": "false"},
)


class LocalNetworks:
    """Creates and removes a node's local copies of swarm networks, and its gateway network `docker_gwbridge`.

    Methods raise Rejected and DriverError.
    """

    def __init__(self, store: StateStore, planning: NetworkPlanning) -> None:
        self._store = store
        self._planning = planning
        self._networks = store.views.networks

    async def ensure_gateway(self, *, of_swarm: bool = True) -> None:
        """Create the gateway network unless it exists: as with Docker, a user may create it to choose its subnet.

        With `of_swarm`, it is removed when the node leaves its swarm.
        """
        if self._networks.named(GATEWAY_NETWORK) is None:
            await self._create(
                NetworkID(self._store.entropy.hex_id()), await self._plan_settings(GATEWAY), predefined=of_swarm
            )

    async def ensure(self, network: SwarmNetworkState) -> None:
        """Create this node's copy of a swarm network, unless a copy with that name exists.

        The existing copy may belong to a removed network of the same name that still has containers. Then the new one
        is not created yet.
        """
        settings = network.settings
        namesake = self._networks.named(network.name)
        if namesake is not None and namesake.settings.of_swarm:
            await self._store.pump.until(NETWORK, namesake.network_id, lambda state: state.settled)
            return
        if not network.vni:
            settings = replace(await self._plan_settings(_request(settings)), of_swarm=True)
        await self._create(network.id, settings)

    async def remove_unused(self, needed_ids: Collection[str]) -> None:
        for network in self._networks:
            if network.settings.of_swarm and network.network_id not in needed_ids and not network.endpoints:
                await self._remove(RemoveNetwork(network_id=network.network_id, at=self._store.clock.now_ns()))

    async def remove_gateway(self) -> None:
        """Remove the gateway network, unless a user has created it."""
        if gateway := self._networks.named(GATEWAY_NETWORK):
            await self._remove(RetireNetwork(network_id=gateway.network_id, at=self._store.clock.now_ns()))

    async def _remove(self, command: RemoveNetwork | RetireNetwork) -> None:
        with contextlib.suppress(Rejected):  # It has just got a container, or is being removed already.
            await self._store.report("agent", "networks", command)
        await self._store.pump.until(
            NETWORK, command.network_id, lambda state: state.status is not NetworkStatus.REMOVING
        )

    async def _plan_settings(self, body: CreateNetworkBody) -> NetworkSettings:
        planner = await self._planning.planner()
        configured = planner.configured(body)
        available = await self._planning.available(configured.driver, configured.ipam_driver, configured.options)
        return planner.settings(body, available)

    async def _create(self, network_id: NetworkID, settings: NetworkSettings, *, predefined: bool = False) -> None:
        settings = await encrypt_settings(self._store.vault, self._store.entropy, settings)
        create = CreateNetwork(
            network_id=network_id, at=self._store.clock.now_ns(), settings=settings, predefined=predefined
        )
        await self._store.report(
            "agent", "networks", ReserveName(kind=NameKind.NETWORK, name=settings.name, owner=network_id), create
        )
        state = await self._store.pump.until(NETWORK, network_id, lambda current: current.settled)
        if state.error:
            raise DriverError("create network", state.error)


def _request(settings: NetworkSettings) -> CreateNetworkBody:
    """Return the request for a network of a local driver, whose subnets each node chooses itself."""
    body = CreateNetworkBody(
        name=settings.name,
        driver=settings.driver,
        internal=settings.internal,
        attachable=settings.attachable,
        labels=settings.labels,
    )
    if settings.config_from:
        return replace(body, config_from=ConfigReference(network=settings.config_from))
    pools = tuple(IPAMConfigBody(**msgspec.structs.asdict(pool)) for pool in settings.pools)
    return replace(
        body,
        ipam=IPAMBody(driver=settings.ipam_driver, options=settings.ipam_options, config=pools),
        options=settings.options,
        enable_ipv4=settings.enable_ipv4,
        enable_ipv6=settings.enable_ipv6,
    )
