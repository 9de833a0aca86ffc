"""A node's side of its session with the leader: it reports its state, and receives its orders.

Owns finding the leader, heartbeats, and requesting a new certificate in time. Does not know the effect of orders
(service.py), and how the leader handles reports (sessions.py).
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Sequence

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONDITIONS, MEMBERSHIP
from engine.aggregates.swarm.membership import SELF
from engine.aggregates.system.conditions import HOST
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.errors import DriverError, ungrouped
from engine.operations.context import EngineContext
from engine.peers.frames import (
    HEARTBEAT_S,
    SESSION_MESSAGE,
    ExcludedError,
    Exclusion,
    Frames,
    HealthReport,
    PeerGone,
    Refusal,
    Relayed,
    Report,
    ReportAck,
    SessionHello,
    SessionMessage,
)
from engine.planning.swarm.node_conditions import reportable
from engine.reactors.swarm.agent.condition import NodeCondition
from engine.reactors.swarm.identity import NodeIdentity

AGAIN_MS = 1000
"""A node connects to a new leader after a random time below this."""
BYE_S = 0.5
DIRECT_S = 30.0
"""How often a node whose session is relayed tries to reach the leader itself."""
REPLY_S = 2.0
"""A leader that takes longer to answer a report is given up, in time for the next one not to report this node down."""

logger = logging.getLogger("ishmael.swarm")

FindLeader = Callable[[], Awaitable[Sequence[str]]]
"""Returns addresses to try, the most likely first. Waits while this node is the leader itself."""


class Agent:
    """take: called with new orders, before their certificate and roots are applied. address: of this host."""

    def __init__(
        self,
        context: EngineContext,
        identity: NodeIdentity,
        address: str,
        describe: Callable[[], NodeDescription],
        managers: FindLeader,
        take: Callable[[SessionMessage], Awaitable[None]],
    ) -> None:
        self._context = context
        self.identity = identity
        self._address = address
        self._describe = describe
        self._managers = managers
        self._take = take
        self._period_s = HEARTBEAT_S
        self._pause = trio.CancelScope()
        self._tried_at: dict[str, float] = {}
        """When each address was last tried since the last orders. The next attempt takes the oldest."""
        self._warned: dict[str, str] = {}
        """By address, the last warning since the last orders."""
        self._leader = ""
        self._reported: tuple[str, ...] = ()
        """The managers in the last report."""
        self.manager_ids: dict[str, str] = {}
        """By address, from the last orders."""
        self.admitted = trio.Event()
        """Set when the first orders since the node's start have arrived."""
        self._leaving = trio.Event()
        self._left: trio.Event | None = None
        self.ousted = False
        """Whether a manager of another history has refused this one."""
        self.removed = False
        """Whether a manager has refused this node because it was removed from the swarm."""
        self.forked = False
        """Whether the leader says that one of its managers has gone on alone."""
        self.trouble = ""
        """Why there is no session, for users; "" if there is one."""
        self.unreachable = ""
        """Why the leader's entries do not arrive at this manager, as the leader of the present session says."""
        self.conditions: tuple[Condition, ...] = ()
        """Those of this node in the swarm's log, as the leader of the present session says."""
        self.condition = NodeCondition(self.report_now)

    async def run(self) -> None:
        """Run until cancelled, or until `say_goodbye`."""
        while not self._leaving.is_set():
            named, self._leader = self._leader, ""
            addresses = await self._managers()
            address = named or min(addresses, key=lambda each: self._tried_at.get(each, -math.inf), default="")
            try:
                if address:
                    await self._session(address)
            except DriverError as error:
                self.trouble = error.message
                if isinstance(error, ExcludedError):
                    self.ousted |= error.exclusion is Exclusion.OLD_HISTORY
                    self.removed |= error.exclusion is Exclusion.REMOVED
                if error.message != self._warned.get(address) and not self.ousted and not self._leaving.is_set():
                    logger.warning("no session with the swarm's leader: %s", error.message)
                self._warned[address] = error.message
            self._tried_at[address] = trio.current_time()
            if named or not self._leader:
                await trio.sleep(self._context.entropy.below(AGAIN_MS) / 1000)

    def report_now(self) -> None:
        self._pause.cancel()

    async def say_goodbye(self) -> None:
        """Inform the leader that this node stops, and wait a moment until it has recorded that."""
        self._leaving.set()
        self._pause.cancel()
        if self._left is not None:
            with trio.move_on_after(BYE_S):
                await self._left.wait()

    async def _session(self, address: str) -> None:
        """Returns when another manager should be asked. Raises DriverError."""
        own = self._context.application.state(MEMBERSHIP, SELF)
        connection = await self.identity.dial(address)
        self._left = trio.Event()
        try:
            await connection.frames.send(SessionHello(own.history if own.peer else None, tuple(self._warned)))
            with ungrouped():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._report, connection.frames)
                    await self._obey(connection.frames, nursery)
                    nursery.cancel_scope.cancel()
        finally:
            self.unreachable, self.condition.session_began_at = "", math.inf
            self.conditions = ()
            self._left.set()
            await connection.frames.aclose()

    async def _return_to(self, leader: str, session: trio.CancelScope) -> None:
        """End a relayed session when the leader can be reached again."""
        while not session.cancel_called:
            await trio.sleep(DIRECT_S)
            with contextlib.suppress(DriverError):
                await (await self.identity.dial(leader)).frames.aclose()
                self._leader = leader
                session.cancel()

    async def _report(self, frames: Frames) -> None:
        """Report now, after a change of the certificate or the period, and once in each period."""
        while not self._leaving.is_set():
            renewed, self._pause = self.identity.changed, trio.move_on_at(trio.current_time() + self._period_s)
            await frames.send(self._state())
            with self._pause:
                await renewed.wait()
        has_left = not self._context.application.state(MEMBERSHIP, SELF).joined
        await frames.send(replace(self._state(), leaving=True, has_left=has_left))

    def _state(self) -> Report:
        identity = self.identity
        request = identity.renewal_request() if identity.is_due else b""
        own = self._context.application.state(MEMBERSHIP, SELF)
        self._reported = own.managers
        description = replace(self._describe(), trust=identity.trust)
        return Report(
            description,
            self._address,
            request,
            managers=self._reported,
            problem=self.condition.problem,
            advertise=own.addresses.advertise,
            withdrawn=self.condition.withdrawn,
            health=self.health(),
        )

    def health(self) -> HealthReport:
        """Return what the leader needs to know for this node's conditions."""
        of_host = self._context.application.state(CONDITIONS, HOST).open
        return HealthReport(reportable(of_host.values()), self.condition.path_faults)

    async def _obey(self, frames: Frames, nursery: trio.Nursery) -> None:
        while True:
            with trio.move_on_after(self._period_s + REPLY_S) as silence:
                orders = await frames.receive(SESSION_MESSAGE)
            if silence.cancelled_caught:
                raise PeerGone("the leader does not answer")
            if isinstance(orders, ReportAck):
                self.forked, self.condition.down_peers = orders.forked, orders.down_peers
                self._pause.deadline = trio.current_time() + min(orders.next_s, self._period_s)
                continue
            if isinstance(orders, Relayed):
                nursery.start_soon(self._return_to, orders.leader, nursery.cancel_scope)
                continue
            if isinstance(orders, Refusal):
                if not orders.leader:
                    raise orders.as_error()
                self._leader = orders.leader
                return
            if orders.period_s != self._period_s:
                self._pause.cancel()
            self.trouble, self.ousted, self.removed, self._period_s = "", False, False, orders.period_s
            self._tried_at.clear()
            self._warned.clear()
            self.manager_ids, self.unreachable = orders.manager_ids, orders.unreachable
            self.conditions = orders.conditions
            self.condition.session_began_at = min(self.condition.session_began_at, trio.current_time())
            await self._take(orders)
            await self.identity.take(orders.roots, orders.certificate, orders.retired)
            self.admitted.set()
            if orders.managers != self._reported:
                self.report_now()
