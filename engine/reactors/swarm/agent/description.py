"""What a node tells its cluster of itself. A plugin is reported as soon as it is enabled."""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.swarm.cluster import CsiNode, NodeDescription
from engine.aggregates.values.swarm.data_path import ADDRESSES_MAX
from engine.drivers.interfaces.plugins import VOLUME
from engine.errors import DriverError
from engine.eventlog.pump import log_grows
from engine.operations.context import EngineContext
from engine.planning.swarm.membership import own_data_address
from engine.reactors.swarm.identity import NodeIdentity

REGISTER_S = 0.1
"""A plugin can be called a moment after its event."""
ANSWER_S = AGAIN_S = 5.0
logger = logging.getLogger("ishmael.swarm")


class SelfDescription:
    """of_engine: returns the part that does not depend on the cluster."""

    def __init__(
        self, context: EngineContext, of_engine: Callable[[], NodeDescription], addresses: NodeAddresses
    ) -> None:
        self._context = context
        self._storage = context.drivers.swarm().storage
        self._warnings: dict[str, str] = {}
        self._csi: tuple[CsiNode, ...] = ()
        self._of_engine = of_engine
        self._address = own_data_address(addresses)
        self._tunnel_key = b""
        self._others: tuple[str, ...] = ()

    def __call__(self) -> NodeDescription:
        return replace(
            self._of_engine(),
            data_address=self._address,
            tunnel_key=self._tunnel_key,
            csi=self._csi,
            other_addresses=self._others,
        )

    async def use_key(self, private_key: bytes) -> None:
        """Set the key for encrypted networks, and describe its public half."""
        self._tunnel_key = await self._context.drivers.swarm().overlays.use_key(private_key)

    async def follow_key(self, identity: NodeIdentity, report: Callable[[], None]) -> None:
        """Replace the key for encrypted networks whenever the node's certificate is renewed, until cancelled."""
        while True:
            renewed, before = identity.changed, self._tunnel_key
            await self.use_key(identity.keys.tunnel_key)
            if self._tunnel_key != before:
                report()
            await renewed.wait()

    async def run(self, report: Callable[[], None]) -> None:
        """Until cancelled. report: sends the node's description to the leader now."""
        pump, known = self._context.pump, dict[str, CsiNode | None]()
        reported = self._csi, self._others, self._of_engine().plugins
        while True:
            after = pump.position
            await self._context.drivers.plugins.available(VOLUME)  # A plugin of the host counts after its handshake.
            known = {name: known.get(name) or await self._describe(name) for name in self._storage.plugins()}
            self._csi = tuple(filter(None, known.values()))
            self._others = await self._other_addresses()
            before, reported = reported, (self._csi, self._others, self._of_engine().plugins)
            if reported != before:
                report()
            with trio.move_on_after(AGAIN_S) as quiet:
                await log_grows(pump, after, "plugin")
            if not quiet.cancelled_caught:
                await trio.sleep(REGISTER_S)
                known.clear()

    async def _other_addresses(self) -> tuple[str, ...]:
        found = sorted(await self._context.drivers.swarm().overlays.host_addresses() - {self._address})
        four, six = ([each for each in found if (":" in each) == is_six][:ADDRESSES_MAX] for is_six in (False, True))
        return (*four, *six)

    async def _describe(self, name: str) -> CsiNode | None:
        words = "it does not answer"
        try:
            with trio.move_on_after(ANSWER_S):
                return await self._storage.describe(name)
        except DriverError as error:
            words = error.message
        if self._warnings.get(name) != words:
            logger.warning("plugin %s gets no cluster volumes yet: %s", name, words)
        self._warnings[name] = words
        return None
