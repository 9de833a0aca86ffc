"""Keeps the ledger of grants (aggregates/grants.py) true: records what plugins give, and releases what is due.

A grant is due when the log no longer has its endpoint or its network. So no exit, removal or recovery needs to reach a
plugin: it changes the log, and the release follows when the plugin listens. An IPAM plugin that keeps no state
hears its grants again after a start of the engine.

The port calls an error `retriable` only if the request has not reached the plugin. Then nothing was granted or
released.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator

from engine.aggregates.catalog import GRANTS
from engine.aggregates.grants import GrantsState, RecordGrant, ReportGrantReleased
from engine.aggregates.network import NetworkState, NetworkStatus
from engine.aggregates.values.grants import Grant, GrantKind
from engine.aggregates.values.subnet import Pool
from engine.drivers.ports.network_plugins import FOR_GATEWAY, MAC_OPTION, IpamDriver, Options
from engine.drivers.ports.plugins import PluginRefused
from engine.errors import PortError
from engine.reactors.base import ReactorContext
from engine.reactors.tasks import Turns

logger = logging.getLogger("ishmael.plugins")
NAME = "network plugins"
RELEASE_ATTEMPTS = 3
"""For a plugin that takes the request and gives no valid answer. It may fail on this very request every time."""


class Grants:
    """One per engine. Methods raise PortError."""

    def __init__(self, context: ReactorContext) -> None:
        self._context, self._plugins = context, context.ports.network_plugins()
        self._turns = Turns()
        self._unreplayed = set(context.application.live(GRANTS))

    def of(self, network_id: str) -> GrantsState:
        return self._context.application.state(GRANTS, network_id)

    def turn(self, network_id: str, endpoint_id: str = "") -> contextlib.AbstractAsyncContextManager[None]:
        """Return the lock under which the grants of a network itself, or of an endpoint, are taken and released."""
        return self._turns.turn((network_id, endpoint_id))

    # -- taking --------------------------------------------------------------------------------------------------------

    async def record(self, network_id: str, grant: Grant, pool_id: str = "") -> None:
        """Record a grant that exists already. Waits while the log cannot be written."""
        command = RecordGrant(network_id=network_id, grant=grant, pool_id=pool_id)
        await self._context.report_with_retry(NAME, _correlation(network_id, grant), command)

    @contextlib.asynccontextmanager
    async def taking(self, network_id: str, grant: Grant) -> AsyncIterator[None]:
        """Surround a call whose grant the engine names. The record comes first, so that no crash can lose it."""
        await self.record(network_id, grant)
        try:
            yield
        except PortError as error:
            if isinstance(error, PluginRefused) or error.retriable:
                await self._report_released(network_id, grant, error.message)
            raise

    # -- releasing -----------------------------------------------------------------------------------------------------

    async def release_due(self, network_id: str) -> None:
        """Release what is due of a network: of its endpoints first."""
        for owner in sorted(self._ended(network_id), key=lambda endpoint_id: not endpoint_id):
            async with self.turn(network_id, owner):
                if owner in self._ended(network_id):  # A node may have made its copy of a cluster's network again.
                    await self.release(network_id, self.held_by(network_id, owner))

    def _ended(self, network_id: str) -> set[str]:
        """Return the owners of grants that the log no longer has: ids of endpoints, and "" for the network."""
        owners = {each.endpoint_id for each in self.of(network_id).held}
        network = self._context.views.networks.get(network_id)
        if network is None or network.status not in (NetworkStatus.CREATING, NetworkStatus.READY):
            return owners
        return owners - {"", *(each.endpoint_id for each in network.endpoints.values())}

    def held_by(self, network_id: str, endpoint_id: str) -> list[Grant]:
        return [each for each in self.of(network_id).held if each.endpoint_id == endpoint_id]

    async def release(self, network_id: str, grants: list[Grant]) -> None:
        """Release grants, newest first. The caller has their turn."""
        for grant in reversed(grants):
            error = await self._call_release(network_id, grant)
            if error:
                logger.warning("plugin %s has not confirmed the end of a %s: %s", grant.plugin, grant.kind.value, error)
            await self._report_released(network_id, grant, error)

    async def _call_release(self, network_id: str, grant: Grant) -> str:
        """Return the plugin's error. A refusal is final, because it may mean that the plugin never had the grant."""
        for _ in range(RELEASE_ATTEMPTS):
            try:
                await self._plugins.release(network_id, grant, self.of(network_id).pool_ids.get(grant.subnet, ""))
            except PluginRefused as refusal:
                return refusal.message
            except PortError as error:
                if error.retriable:
                    raise
                words = error.message
            else:
                return ""
        return words

    async def _report_released(self, network_id: str, grant: Grant, error: str) -> None:
        report = ReportGrantReleased(network_id=network_id, grant=grant, error=error)
        await self._context.report_with_retry(NAME, _correlation(network_id, grant), report)

    # -- IPAM plugins without a memory ---------------------------------------------------------------------------------

    async def ipam(self, name: str) -> IpamDriver:
        """Return an IPAM plugin that is ready for new requests: if it asks for that, it has heard the earlier ones
        again since the engine's start."""
        ipam = await self._plugins.ipam_driver(name)
        bare = name.removesuffix(":latest")
        async with self._turns.turn(bare):
            for network in list(self._context.views.networks):
                if self.awaits_replay(network) and network.settings.ipam_plugin.removesuffix(":latest") == bare:
                    for grant in self.of(network.network_id).held if ipam.needs_replay else ():
                        with contextlib.suppress(PluginRefused):  # It has outlived the engine, and has the grant.
                            await self._replay(ipam, network, grant)
                    self._unreplayed.remove(network.network_id)
        return ipam

    def awaits_replay(self, network: NetworkState) -> bool:
        return bool(network.settings.ipam_plugin) and network.network_id in self._unreplayed

    async def _replay(self, ipam: IpamDriver, network: NetworkState, grant: Grant) -> None:
        key, settings = network.network_id, network.settings
        pool = next((each for each in settings.pools if each.subnet == grant.subnet), Pool(subnet=grant.subnet))
        if grant.kind is GrantKind.POOL:
            pool_id, _ = await self._plugins.request_pool(
                ipam, pool, settings.ipam_options or {}, six=":" in pool.subnet
            )
            await self.record(key, grant, pool_id)
        elif grant.kind is GrantKind.ADDRESS:
            options: Options = FOR_GATEWAY if grant.address == pool.gateway else {}
            for endpoint in network.endpoints.values():
                if ipam.needs_mac and endpoint.endpoint_id == grant.endpoint_id:
                    options = {MAC_OPTION: endpoint.mac_address}
            pool_id = self.of(key).pool_ids.get(pool.subnet, "")
            await self._plugins.request_address(ipam.name, pool_id, grant.address, options)


def _correlation(network_id: str, grant: Grant) -> str:
    return f"grants:{grant.endpoint_id or network_id}"
