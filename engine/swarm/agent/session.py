"""A node's session with the leader: it sends heartbeats, and receives its role, certificates and the managers.

Does not know how a role is changed (node/role.py). manager/leader/sessions.py is the other side.
"""

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Sequence

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONDITIONS, MEMBERSHIP
from engine.aggregates.swarm.membership import SELF, MembershipState
from engine.aggregates.system.conditions import HOST
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.cluster import PROTOCOL, NodeDescription
from engine.drivers.interfaces.peers import PeerGone
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ungrouped
from engine.planning.swarm.node_conditions import reportable
from engine.raft.peers.frames import (
    HEARTBEAT_S,
    SESSION_MESSAGE,
    ExcludedError,
    Exclusion,
    Frames,
    HealthReport,
    Refusal,
    Relayed,
    Report,
    ReportAck,
    SessionHello,
    SessionMessage,
)
from engine.swarm.agent.condition import NodeCondition
from engine.swarm.identity import NodeIdentity

RETRY_MS = 1000
"""A node connects to a new leader after a random time below this."""
GOODBYE_S = 0.5
DIRECT_S = 30.0
"""How often a node whose session is relayed tries to reach the leader itself."""
REPLY_S = 2.0
"""A leader that takes longer to answer a report is given up, in time for the next one not to report this node down."""

logger = logging.getLogger("ishmael.swarm")

FindLeader = Callable[[], Awaitable[Sequence[str]]]
"""Returns addresses to try, the most likely first. Waits while this node is the leader itself."""
MessageHandler = Callable[[SessionMessage], Awaitable[None]]
"""Called with each message of the leader, before its certificate and roots are stored."""


class LeaderSession:
    """Finds the leader, keeps a session with it, and remembers what the managers have said about this node.

    Args:
        address: This host's IP address.

    Attributes:
        condition: What this node has found out about itself.
        admitted: Set when the first message since the node's start has arrived.
        manager_ids: The managers' node ids by address.
        error: Why the last attempt to have a session failed; "" since the last message.
        exclusions: The reasons for which managers have refused this node since the last message.
        has_forked_voter: Whether the leader says that one of its managers has forced a new cluster.
        replication_error: Why the leader's entries do not arrive at this manager. "" outside a session.
        logged_conditions: This node's conditions in the swarm's log. Empty outside a session.
        skew_ns: How far this node's clock is certainly ahead of the leader's; negative if it is behind. 0 outside a
            session.
    """

    def __init__(
        self,
        store: StateStore,
        identity: NodeIdentity,
        address: str,
        describe: Callable[[], NodeDescription],
        find_leader: FindLeader,
        on_message: MessageHandler,
    ) -> None:
        self.identity = identity
        self.condition = NodeCondition(self.report_now)
        self.admitted = trio.Event()
        self.manager_ids: dict[str, str] = {}
        self.error = ""
        self.exclusions: set[Exclusion] = set()
        self.has_forked_voter = False
        self.replication_error = ""
        self.logged_conditions: tuple[Condition, ...] = ()
        self.skew_ns = 0
        self._store = store
        self._address = address
        self._describe = describe
        self._find_leader = find_leader
        self._on_message = on_message
        self._period_s = HEARTBEAT_S
        self._pause = trio.CancelScope()
        self._tried_at: dict[str, float] = {}
        """When each address was last tried since the last message. The next attempt takes the oldest."""
        self._errors_by_address: dict[str, str] = {}
        self._redirect = ""
        """The address that a manager has named as the leader's."""
        self._reported_managers: tuple[str, ...] = ()
        self._leaving = trio.Event()
        self._session_ended: trio.Event | None = None

    async def run(self) -> None:
        """Run until cancelled, or until `say_goodbye`."""
        while not self._leaving.is_set():
            redirect, self._redirect = self._redirect, ""
            candidates = await self._find_leader()
            address = redirect or min(candidates, key=lambda other: self._tried_at.get(other, -math.inf), default="")
            try:
                if address:
                    await self._session(address)
            except DriverError as error:
                self._note_error(address, error)
            self._tried_at[address] = trio.current_time()
            if redirect or not self._redirect:
                await trio.sleep(self._store.entropy.below(RETRY_MS) / 1000)

    def _note_error(self, address: str, error: DriverError) -> None:
        self.error = error.message
        if isinstance(error, ExcludedError):
            self.exclusions.add(error.exclusion)
        is_expected = Exclusion.OLD_HISTORY in self.exclusions or self._leaving.is_set()
        if error.message != self._errors_by_address.get(address) and not is_expected:
            logger.warning("no session with the swarm's leader: %s", error.message)
        self._errors_by_address[address] = error.message

    def report_now(self) -> None:
        self._pause.cancel()

    async def say_goodbye(self) -> None:
        """Inform the leader that this node stops, and wait a moment until it has recorded that."""
        self._leaving.set()
        self._pause.cancel()
        if self._session_ended is not None:
            with trio.move_on_after(GOODBYE_S):
                await self._session_ended.wait()

    def description(self) -> NodeDescription:
        return replace(self._describe(), trust=self.identity.trust, protocol=PROTOCOL, devices=self.condition.devices)

    def health(self) -> HealthReport:
        """Return what the leader needs to know for this node's conditions."""
        host_conditions = self._store.log.state(CONDITIONS, HOST).open
        return HealthReport(reportable(host_conditions.values()), self.condition.path_faults, self.condition.was_late)

    @property
    def _membership(self) -> MembershipState:
        return self._store.log.state(MEMBERSHIP, SELF)

    async def _session(self, address: str) -> None:
        """Run a session. Return when another manager should be asked. Raises DriverError."""
        membership = self._membership
        connection = await self.identity.dial(address)
        self._session_ended = trio.Event()
        try:
            history = membership.history if membership.peer else None
            await connection.frames.send(SessionHello(history, tuple(self._errors_by_address), PROTOCOL))
            with ungrouped():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_heartbeats, connection.frames)
                    await self._receive(connection.frames, nursery)
                    nursery.cancel_scope.cancel()
        finally:
            self.replication_error = ""
            self.logged_conditions = ()
            self.skew_ns = 0
            self.condition.session_began_at = math.inf
            self._session_ended.set()
            await connection.frames.aclose()

    async def _end_relay_when_reachable(self, leader: str, session: trio.CancelScope) -> None:
        while not session.cancel_called:
            await trio.sleep(DIRECT_S)
            with contextlib.suppress(DriverError):
                await (await self.identity.dial(leader)).frames.aclose()
                self._redirect = leader
                session.cancel()

    async def _send_heartbeats(self, frames: Frames) -> None:
        """Report now, after a change of the certificate or the period, and once in each period."""
        while not self._leaving.is_set():
            renewed = self.identity.changed.next
            self._pause = trio.move_on_at(trio.current_time() + self._period_s)
            await frames.send(self._heartbeat())
            with self._pause:
                await renewed.wait()
        await frames.send(replace(self._heartbeat(), leaving=True, has_left=not self._membership.joined))

    def _heartbeat(self) -> Report:
        membership = self._membership
        signing_request = self.identity.renewal_request() if self.identity.needs_renewal else b""
        self._reported_managers = membership.managers
        return Report(
            self.description(),
            self._address,
            signing_request,
            managers=membership.managers,
            problem=self.condition.down_reason,
            advertise=membership.addresses.advertise,
            withdrawn=self.condition.withdrawn,
            health=self.health(),
            sent_at=self._store.clock.now_ns(),
            has_routes=self.condition.has_routes.is_set(),
        )

    async def _receive(self, frames: Frames, nursery: trio.Nursery) -> None:
        while True:
            with trio.move_on_after(self._period_s + REPLY_S) as timeout:
                frame = await frames.receive(SESSION_MESSAGE)
            if timeout.cancelled_caught:
                raise PeerGone("the leader does not answer")
            match frame:
                case ReportAck():
                    self.has_forked_voter = frame.forked
                    self.condition.down_peers = frame.down_peers
                    self.skew_ns = _skew_ns(frame, self._store.clock.now_ns())
                    self._pause.deadline = trio.current_time() + min(frame.next_s, self._period_s)
                case Relayed():
                    nursery.start_soon(self._end_relay_when_reachable, frame.leader, nursery.cancel_scope)
                case Refusal():
                    if not frame.leader:
                        raise frame.as_error()
                    self._redirect = frame.leader
                    return
                case SessionMessage():
                    await self._apply(frame)

    async def _apply(self, message: SessionMessage) -> None:
        if message.period_s != self._period_s:
            self._pause.cancel()
        self._period_s = message.period_s
        self.error = ""
        self.exclusions.clear()
        self._tried_at.clear()
        self._errors_by_address.clear()
        self.manager_ids = message.manager_ids
        self.replication_error = message.unreachable
        self.logged_conditions = message.conditions
        self.condition.session_began_at = min(self.condition.session_began_at, trio.current_time())
        await self._on_message(message)
        await self.identity.update(message.roots, message.certificate, message.retired)
        self.admitted.set()
        if message.managers != self._reported_managers:
            self.report_now()


def _skew_ns(ack: ReportAck, received_at: int) -> int:
    # The leader has read its clock between the sending and the receipt, so a slow answer is never taken for skew.
    if not ack.answered_at:
        return 0
    return max(0, ack.sent_at - ack.answered_at) or min(0, received_at - ack.answered_at)
