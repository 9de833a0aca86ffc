"""Keeps a manager's own key file, and the leader's own node in the log, up to date.

Other nodes get certificates and report their state through their session with the leader. The leader has no session,
so it does the same for itself here. So does a manager whose certificate can no longer open a session.
"""

import contextlib
import logging
import math

import trio

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import EndRootRotation
from engine.aggregates.swarm.node import (
    PROBLEMS,
    STOPPED,
    STRANDED,
    MoveNode,
    NodeState,
    NodeStatus,
    ReportNodeDown,
    ReportNodeReady,
)
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, Rejected
from engine.raft.node import NotLeaderError
from engine.swarm.agent.session import LeaderSession
from engine.swarm.manager.authority import CertificateAuthority
from engine.swarm.manager.replica import Replica

RENEWAL_CHECK_S = 30.0
CUT_OFF_CHECK_S = 3.0
"""The interval without a session, so that a manager is back soon after its clock was corrected."""
GOODBYE_S = 0.5

logger = logging.getLogger("ishmael.swarm")


class LocalNode:
    """Synchronizes this manager's node with the swarm's log.

    Args:
        session: The source of this node's identity, description and condition.
    """

    def __init__(self, replica: Replica, authority: CertificateAuthority, session: LeaderSession, clock: Clock) -> None:
        self._replica = replica
        self._authority = authority
        self._session = session
        self._clock = clock
        self._node_id = replica.membership.node_id
        self._addresses = replica.membership.addresses
        self._pause = trio.CancelScope()

    async def run(self) -> None:
        """Synchronize after each change of the swarm's settings or nodes, until cancelled."""
        while True:
            position = self._replica.log.application.position
            self._pause = trio.move_on_after(CUT_OFF_CHECK_S if self._is_cut_off else RENEWAL_CHECK_S)
            with contextlib.suppress(Rejected):  # There is no log yet.
                await self.sync()
            with self._pause:
                await self._replica.wait_for_node_event(position)

    @property
    def _is_cut_off(self) -> bool:
        return not self._replica.log.node.may_decide and self._session.condition.session_began_at == math.inf

    def sync_soon(self) -> None:
        self._pause.cancel()

    async def sync(self) -> None:
        """Lock the key file as the log says. On the leader, also renew the certificate and report the node.

        Idempotent. Raises Rejected and DriverError.
        """
        log = self._replica.log
        node = self._replica.views.nodes.get(self._node_id)
        if node is None or node.peer != log.id:
            return  # The log is catching up, and has only older keys so far.
        identity = self._session.identity
        await identity.lock_with(self._authority.unlock_key)
        if self._is_cut_off and not identity.is_timely(identity.keys.certificate):
            # The others refuse it, so no leader can renew it. It may have signed it itself, by a wrong clock.
            await self._renew_certificate()
        if log.node.may_decide:
            term = log.node.term
            with contextlib.suppress(NotLeaderError):
                await self._renew_identity()
                if reports := self._pending_reports(node):
                    await log.execute(*reports, cause=_cause("node"), term=term)
                await self._end_root_rotation(term)

    async def report_stopped(self) -> None:
        """On the leader: tell the other managers that this node stops."""
        raft = self._replica.log.node
        if raft.may_decide and len(raft.configuration.voters) > 1:
            stopped = ReportNodeDown(node_id=self._node_id, at=self._clock.now_ns(), message=STOPPED)
            with trio.move_on_after(GOODBYE_S), contextlib.suppress(DriverError, Rejected):
                await self._replica.execute(stopped, cause=_cause("node"))

    def ready_report(self) -> ReportNodeReady:
        return ReportNodeReady(
            node_id=self._node_id,
            at=self._clock.now_ns(),
            description=self._session.description(),
            address=self._addresses.local,
        )

    @property
    def down_reason(self) -> str:
        """Like `NodeCondition.down_reason`, except that nobody needs the address of a swarm's only node."""
        reason = self._session.condition.down_reason
        return "" if reason == STRANDED and len(self._replica.views.nodes) == 1 else reason

    async def _renew_identity(self) -> None:
        identity = self._session.identity
        await identity.update(self._replica.swarm.trusted, retired=self._replica.retired_peers)
        if identity.needs_renewal:
            await self._renew_certificate()

    async def _renew_certificate(self) -> None:
        identity = self._session.identity
        try:
            certificate = await self._authority.renew(self._node_id, identity.renewal_request())
            await identity.update(identity.keys.roots, certificate)
        except DriverError as error:
            logger.warning("this node's certificate is not renewed yet: %s", error.message)

    def _pending_reports(self, node: NodeState) -> list[Command]:
        """Return what the log lacks about this node."""
        reports: list[Command] = []
        if node.manager_address != self._addresses.advertise:
            reports.append(MoveNode(node_id=node.id, at=self._clock.now_ns(), address=self._addresses.advertise))
        ready = self.ready_report()
        may_be_ready = self._session.condition.has_routes.is_set() or not self._replica.views.awaits_routes(node)
        is_recorded = (node.status, node.description, node.address) == (
            NodeStatus.READY,
            ready.description,
            ready.address,
        )
        if (reason := self.down_reason) in PROBLEMS:
            if reason != node.message:
                reports.append(ReportNodeDown(node_id=node.id, at=ready.at, message=reason))
        elif may_be_ready and not is_recorded:
            reports.append(ready)
        return reports

    async def _end_root_rotation(self, term: int) -> None:
        """Remove the old root once every node has a certificate of the next one."""
        swarm = self._replica.swarm
        root = swarm.next_root
        if root is None or any(node.description.trust != root.trust for node in self._replica.views.nodes):
            return
        command = EndRootRotation(
            cluster_id=swarm.id,
            at=self._clock.now_ns(),
            certificate=root.trust.certificate,
            worker_token=self._authority.new_token(root),
            manager_token=self._authority.new_token(root),
        )
        await self._replica.log.execute(command, cause=_cause("root rotation"), term=term)


def _cause(correlation: str) -> Cause:
    return Cause(actor="reactor:cluster", correlation=correlation)
