"""What a node tells its swarm about itself. A plugin is reported as soon as it is enabled."""

import logging
from collections.abc import Callable

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.swarm.cluster import CsiNode, NodeDescription, volume_mark
from engine.aggregates.values.swarm.data_path import ADDRESSES_MAX
from engine.drivers.interfaces.plugins import VOLUME, PluginReader
from engine.drivers.interfaces.swarm import SwarmDrivers
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.planning.swarm.membership import own_data_address
from engine.swarm.identity import NodeIdentity

REGISTER_S = 0.1
"""A plugin can be called a moment after its event."""
ANSWER_S = 5.0
CHECK_S = 5.0
VOLUMES_MAX = 500
logger = logging.getLogger("ishmael.swarm")


class SelfDescription:
    """A callable that returns this node's current description.

    Args:
        describe_engine: Returns the fields that do not depend on the swarm.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: SwarmDrivers,
        plugins: PluginReader,
        describe_engine: Callable[[], NodeDescription],
        addresses: NodeAddresses,
    ) -> None:
        self._store = store
        self._plugins = plugins
        self._storage = drivers.storage
        self._overlays = drivers.overlays
        self._warnings: dict[str, str] = {}
        self._csi: tuple[CsiNode, ...] = ()
        self._describe_engine = describe_engine
        self._address = own_data_address(addresses)
        self._tunnel_key = b""
        self._other_host_addresses: tuple[str, ...] = ()
        # They matter only to a node that joins again, and each change of a description is an event.
        named = [volume.name for volume in store.views.volumes if not volume.anonymous]
        self._volumes = tuple(sorted(map(volume_mark, named[:VOLUMES_MAX])))

    def __call__(self) -> NodeDescription:
        return replace(
            self._describe_engine(),
            data_address=self._address,
            tunnel_key=self._tunnel_key,
            csi=self._csi,
            other_addresses=self._other_host_addresses,
            engine_id=self._store.engine_id,
            volumes=self._volumes,
        )

    async def use_key(self, private_key: bytes) -> None:
        """Set the key for encrypted networks, and describe its public half."""
        self._tunnel_key = await self._overlays.use_key(private_key)

    async def follow_key(self, identity: NodeIdentity, report: Callable[[], None]) -> None:
        """Replace the key for encrypted networks whenever the node's certificate is renewed, until cancelled."""
        while True:
            renewed = identity.changed.next
            previous_key = self._tunnel_key
            await self.use_key(identity.keys.tunnel_key)
            if self._tunnel_key != previous_key:
                report()
            await renewed.wait()

    async def run(self, report: Callable[[], None]) -> None:
        """Keep plugins and addresses up to date, and call `report` after each change. Runs until cancelled."""
        pump = self._store.pump
        csi_nodes: dict[str, CsiNode | None] = {}
        reported = self._csi, self._other_host_addresses, self._describe_engine().plugins
        while True:
            after = pump.position
            await self._plugins.available(VOLUME)  # A plugin of the host counts after its handshake.
            csi_nodes = {
                name: csi_nodes.get(name) or await self._describe_csi_node(name) for name in self._storage.plugins()
            }
            self._csi = tuple(filter(None, csi_nodes.values()))
            self._other_host_addresses = await self._other_addresses()
            previous, reported = reported, (self._csi, self._other_host_addresses, self._describe_engine().plugins)
            if reported != previous:
                report()
            with trio.move_on_after(CHECK_S) as timeout:
                await log_grows(pump, after, "plugin")
            if not timeout.cancelled_caught:
                await trio.sleep(REGISTER_S)
                csi_nodes.clear()

    async def _other_addresses(self) -> tuple[str, ...]:
        addresses = sorted(await self._overlays.host_addresses() - {self._address})
        ipv4, ipv6 = (
            [address for address in addresses if (":" in address) == is_ipv6][:ADDRESSES_MAX]
            for is_ipv6 in (False, True)
        )
        return (*ipv4, *ipv6)

    async def _describe_csi_node(self, name: str) -> CsiNode | None:
        message = "it does not answer"
        try:
            with trio.move_on_after(ANSWER_S):
                return await self._storage.describe(name)
        except DriverError as error:
            message = error.message
        if self._warnings.get(name) != message:
            logger.warning("plugin %s gets no cluster volumes yet: %s", name, message)
        self._warnings[name] = message
        return None
