"""Releases the plugin grants (see grant_ledger.py) that a node's own networks no longer need.

A grant is due for release when its endpoint or its network is no longer in the log. So an exit, a removal or a recovery
never has to reach a plugin: it only changes the log, and the release follows once the plugin answers. After a start of
the engine, existing grants are requested again from IPAM plugins that keep no state.
"""

import contextlib
from functools import partial

from engine.aggregates.catalog import GRANTS
from engine.aggregates.network.network import NetworkStatus
from engine.drivers.interfaces.network_plugins import NetworkPlugins
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.reactors.network.grant_ledger import GrantLedger
from engine.reactors.network.ipam_requests import Described, IpamPlugins

NAME = "network plugins"


class Grants(GrantLedger):
    """Tracks the resources, such as addresses, that plugins have allocated for this node's networks.

    Methods raise DriverError.
    """

    def __init__(self, store: StateStore, plugins: NetworkPlugins) -> None:
        super().__init__(plugins, store.log, partial(store.report, NAME))
        self._store = store
        self._locks = KeyedLocks()
        self.ipams = IpamPlugins(self, store.log.live(GRANTS), self._describe, is_global=False)

    def lock(self, network_id: str, endpoint_id: str = "") -> contextlib.AbstractAsyncContextManager[None]:
        """Return the lock to hold while allocating or releasing plugin resources for a network or one of its endpoints.

        Each endpoint has its own lock. Without `endpoint_id`, the lock is for the resources of the network itself.
        """
        return self._locks.hold((network_id, endpoint_id))

    async def release_due(self, network_id: str) -> None:
        """Tell plugins to free the resources of a network's removed endpoints.

        If the network itself has been removed, its own resources, such as address pools, are freed afterwards.
        """
        await self.settle(network_id)
        for owner in sorted(self._ended(network_id), key=lambda endpoint_id: not endpoint_id):
            async with self.lock(network_id, owner):
                if owner in self._ended(network_id):  # A node may have made its copy of a cluster's network again.
                    await self.release(network_id, self.held_by(network_id, owner))

    def _ended(self, network_id: str) -> set[str]:
        """Return the owners of grants that the log no longer has: ids of endpoints, and "" for the network."""
        owners = {grant.owner for grant in self.of(network_id).held}
        network = self._store.views.networks.get(network_id)
        if network is None or network.status not in (NetworkStatus.CREATING, NetworkStatus.READY):
            return owners
        return owners - {"", *(endpoint.endpoint_id for endpoint in network.endpoints.values())}

    def _describe(self, network_id: str) -> Described | None:
        network = self._store.views.networks.get(network_id)
        if network is None or not network.settings.ipam_plugin:
            return None
        settings = network.settings.opened(self._store.vault.decrypt_if_possible)
        return settings, {endpoint.endpoint_id: endpoint.mac_address for endpoint in network.endpoints.values()}
