"""A node's side of its session with the leader: it reports its state, and receives its orders.

Owns finding the leader, heartbeats, and requesting a new certificate in time. Does not know the effect of orders
(service.py), and how the leader handles reports (sessions.py).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

import trio
from msgspec.structs import replace

from engine.aggregates.values.cluster import NodeDescription
from engine.errors import PortError, ungrouped
from engine.peers import certificates
from engine.peers.frames import HEARTBEAT_S, ORDERS, Frames, Orders, PeerGone, Refused, Report, SessionHello
from engine.reactors.base import ReactorContext
from engine.reactors.cluster.identity import NodeIdentity

AGAIN_MS = 1000
"""A node connects to a new leader after a random time below this."""
BYE_S = 0.5

logger = logging.getLogger("ishmael.swarm")

FindLeader = Callable[[], Awaitable[Sequence[str]]]
"""Returns addresses to try, the most likely first. Waits while this node is the leader itself."""


class Agent:
    """take: called with new orders, before their certificate and roots are applied. address: of this host."""

    def __init__(
        self,
        context: ReactorContext,
        identity: NodeIdentity,
        address: str,
        describe: Callable[[], NodeDescription],
        managers: FindLeader,
        take: Callable[[Orders], Awaitable[None]],
    ) -> None:
        self._context = context
        self.identity = identity
        self._address = address
        self._describe = describe
        self._managers = managers
        self._take = take
        self._period_s = HEARTBEAT_S
        self._leader = ""
        self.admitted = trio.Event()
        """Set when the first orders since the node's start have arrived."""
        self.returns = False
        """Whether this node ends its session only to start a new one in another role."""
        self.trouble = ""
        """Why there is no session, for users; "" if there is one."""

    async def run(self) -> None:
        """Run until cancelled; then inform the leader that this node stops."""
        last_warning = ""
        for attempt in count():
            addresses = [self._leader] if self._leader else list(await self._managers())
            self._leader = ""
            try:
                if addresses:
                    await self._session(addresses[attempt % len(addresses)])
            except PortError as error:
                self.trouble = error.message
                if error.message != last_warning:
                    logger.warning("no session with the swarm's leader: %s", error.message)
                last_warning = error.message
            if not self._leader:
                await trio.sleep(self._context.entropy.below(AGAIN_MS) / 1000)

    async def _session(self, address: str) -> None:
        """Returns when another manager should be asked. Raises PortError."""
        connection = await self.identity.dial(address)
        try:
            await connection.frames.send(SessionHello())
            with ungrouped():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._report, connection.frames)
                    await self._obey(connection.frames)
                    nursery.cancel_scope.cancel()
        finally:
            await connection.frames.aclose()

    async def _report(self, frames: Frames) -> None:
        """Report now, after a change of the certificate, and once in each period."""
        try:
            while True:
                renewed = self.identity.changed
                await frames.send(self._state())
                with trio.move_on_after(self._period_s):
                    await renewed.wait()
        except trio.Cancelled:
            if self.returns:
                raise
            with trio.move_on_after(BYE_S) as scope:
                scope.shield = True
                with contextlib.suppress(PeerGone):
                    await frames.send(replace(self._state(), leaving=True))
            raise

    def _state(self) -> Report:
        identity = self.identity
        request = certificates.request_of(identity.keys.node) if identity.is_due else b""
        return Report(replace(self._describe(), trust=identity.trust), self._address, request)

    async def _obey(self, frames: Frames) -> None:
        while True:
            orders = await frames.receive(ORDERS)
            if isinstance(orders, Refused):
                self._leader = orders.leader
                self.trouble = "" if orders.leader else orders.words
                if not orders.leader:
                    logger.warning("no session with the swarm's leader: %s", orders.words)
                return
            self.trouble, self._period_s = "", orders.period_s
            await self._take(orders)
            await self.identity.take(orders.roots, orders.certificate)
            self.admitted.set()
