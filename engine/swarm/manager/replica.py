"""A manager's copy of the swarm's log, with the views that follow it and the connections that replicate it."""

import logging
import math
from functools import partial
from pathlib import Path

import trio

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.membership import MembershipState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.values.swarm.cluster import ELECTION_TICK_MAX, REPEATS_CHANGES_SINCE, SwarmSpec
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore
from engine.eventlog.write.application import Committed
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.planning.swarm.membership import PREPARING
from engine.projections.swarm.raft_members import MemberHistory
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog, Member
from engine.raft.core.messages import PeerID
from engine.raft.peers.connections import PeerConnections
from engine.raft.snapshots import Compaction
from engine.swarm.identity import NodeIdentity
from engine.swarm.manager.directory import ManagerDirectory
from engine.swarm.manager.rules import SwarmRules

READ_S = 2.0
"""How long a read waits for a majority to confirm that it is current."""
SPLIT = (
    "the swarm has a manager at {} that this manager's log does not know: this manager's disk was restored to an"
    " earlier state, and the swarm has continued without it. Leave the swarm and join it again. To keep this manager's"
    " state instead, run `docker swarm init --force-new-cluster`"
)
SPLIT_S = 10.0
"""How long a split is reported after the unknown manager's last attempt to connect."""

logger = logging.getLogger("ishmael.swarm")


class Replica:
    """The replicated log and its views: what every component of a manager reads and writes.

    Args:
        path: The folder of the log.
        is_new_swarm: Create the log, with this manager as its only member.

    Attributes:
        membership: This node's ids, addresses and history. The manager is restarted when they change.
    """

    def __init__(
        self,
        store: StateStore,
        path: Path,
        membership: MembershipState,
        identity: NodeIdentity,
        *,
        is_new_swarm: bool,
    ) -> None:
        self.path = path
        self.is_new_swarm = is_new_swarm
        self.membership = membership
        monotonic = trio.lowlevel.current_clock()
        self.views = SwarmViews.empty(lambda: round(monotonic.current_time() * 1e9))
        self.member_history = MemberHistory()
        self._retired: tuple[int, ...] = ()
        self._retired_revision = -1
        self._unknown_manager_address = ""
        self._unknown_manager_seen_at = -math.inf
        self.directory = ManagerDirectory(
            membership,
            self.views,
            identity,
            is_log_current=lambda: self.is_prepared,
            on_lost=lambda peer: self.log.node.lost(peer),
        )
        self.connections = PeerConnections(self.directory)
        self.rules = SwarmRules(self.views, self.can_vote_now)
        self.log: ClusterLog = ClusterLog(
            path,
            Member(
                id=PeerID(membership.peer),
                transport=self.connections,
                calls=self.connections,
                draw=store.entropy.below,
                bootstrap=is_new_swarm,
                compaction=self._compaction,
                rules=self.rules,
                silence_s=self._silence_s,
                may_repeat=lambda: self.views.protocol >= REPEATS_CHANGES_SINCE,
            ),
            deciders=SWARM_DECIDERS,
            clock=store.clock,
            projections=(*self.views.all(), self.member_history),
        )

    @property
    def _spec(self) -> SwarmSpec:
        return self.views.swarm.spec if self.views.swarm is not None else SwarmSpec()

    def _silence_s(self) -> float:
        return max(1, min(self._spec.election_tick or SwarmSpec().election_tick, ELECTION_TICK_MAX))

    def _compaction(self) -> Compaction:
        spec = self._spec
        events = spec.snapshot_interval or SwarmSpec().snapshot_interval
        return Compaction(segment_events=events, kept_entries=spec.slow_follower_entries)

    async def pause_stopwatch_without_leader(self) -> None:
        """Let the stopwatch run only while this manager knows of a leader. Runs until cancelled."""
        while True:
            self.views.stopwatch.set_paused(paused=self.log.leader is None)
            await self.log.node.changed.wait()

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def swarm(self) -> SwarmState:
        """The swarm's settings, tokens and roots.

        Raises:
            Rejected: This manager has not received the log yet.
        """
        state = self.views.swarm
        if state is None or state.root is None:
            raise Rejected(Reason.UNAVAILABLE, PREPARING)
        return state

    @property
    def is_prepared(self) -> bool:
        """Whether this manager has the log and may vote."""
        state = self.views.swarm
        has_log = state is not None and state.history == self.membership.history
        return has_log and self.log.id in self.log.node.configuration.voters

    async def wait_until_prepared(self) -> None:
        while not self.is_prepared:
            position = self.log.application.position
            await until_first(self.log.node.changed.wait, partial(self.wait_for_node_event, position))

    async def wait_for_node_event(self, after: int) -> None:
        """Wait until the swarm's settings or one of its nodes have changed after a position."""
        await log_grows(self.log.application.pump, after, "cluster", "node")

    async def refresh(self) -> bool:
        """Bring the views up to everything that is committed anywhere.

        Returns:
            False if no majority has answered in time. The views can still be read, but may be stale.
        """
        with trio.move_on_after(READ_S):
            await self.log.read_index()
            return True
        return False

    # -- writing -------------------------------------------------------------------------------------------------------

    async def execute(self, *commands: Command, cause: Cause) -> Committed:
        """Commit commands through the leader, like `ClusterLog.execute`, unless there is a `write_error`."""
        if message := self.write_error:
            raise DriverError("change the swarm", message, kind=ErrorKind.UNAVAILABLE)
        return await self.log.execute(*commands, cause=cause)

    @property
    def write_error(self) -> str:
        """Why changes are refused at once, or "".

        A manager that cannot write its log would not learn the outcome. After a split, the change would be lost.
        """
        if self.log.node.disk_trouble:
            return f"this manager cannot write its log, and is inactive until it can: {self.log.node.disk_trouble}"
        return SPLIT.format(self._unknown_manager_address) if self._is_split else ""

    @property
    def _is_split(self) -> bool:
        return trio.current_time() - self._unknown_manager_seen_at < SPLIT_S

    async def detect_split(self, peer: int, address: str) -> None:
        """Check that the log knows a node that has connected with a manager's certificate of this history.

        A leader that a majority confirms has all committed events, and so knows every member there has ever been,
        unless its disk went back in time and the swarm went on without it.
        """
        if peer in self.member_history.peers or not (self.log.node.may_decide and await self.refresh()):
            return
        if peer not in self.member_history.peers:
            if not self._is_split:
                logger.error("%s", SPLIT.format(address))
            self._unknown_manager_address = address
            self._unknown_manager_seen_at = trio.current_time()

    # -- the managers --------------------------------------------------------------------------------------------------

    def is_leader(self, node: NodeState) -> bool:
        return bool(node.peer) and node.peer == self.log.leader

    @property
    def leader_address(self) -> str:
        """The leader's `host:port`, or "" if there is no leader."""
        return next((node.manager_address for node in self.views.nodes if self.is_leader(node)), "")

    def is_reachable(self, node: NodeState) -> bool:
        """Return whether the leader's entries arrive at a manager.

        The log says so, and all managers therefore agree. Without a leader the log is not updated, and this manager's
        own connections count.
        """
        if self.log.leader is None:
            is_local = node.id == self.membership.node_id
            return is_local or (self.connections.is_connected(PeerID(node.peer)) and not node.is_silent)
        return self.is_leader(node) or not (node.unreachable or node.is_silent)

    def can_vote_now(self, node: NodeState) -> bool:
        """Like `is_reachable`, but the leader also counts a lost connection that the log does not show yet."""
        is_follower = self.log.leader == self.log.id and node.id != self.membership.node_id
        return self.is_reachable(node) and (not is_follower or self.connections.is_connected(PeerID(node.peer)))

    @property
    def has_forked_voter(self) -> bool:
        """On the leader: whether a voter has forced a new cluster, although the others are a majority without it."""
        return not self.connections.forked.isdisjoint(self.log.node.configuration.voters)

    @property
    def retired_peers(self) -> tuple[int, ...]:
        """The Raft ids of former managers. Cached, because every session reads them after every change."""
        nodes = self.views.nodes
        if self._retired_revision != nodes.revision:
            self._retired = tuple(sorted(self.member_history.peers - {node.peer for node in nodes}))
            self._retired_revision = nodes.revision
        return self._retired
