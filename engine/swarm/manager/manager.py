"""The role of a manager: creates its components, runs them, and is their front for the API.

No component knows this module. Each gets the replica (the log and its views) and the few others that it calls.
"""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from functools import partial

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Cause, Command, Decider
from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.membership import SELF
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.eventlog.store import StateStore
from engine.eventlog.write.application import Committed
from engine.lib.concurrency.bulkhead import run_forever
from engine.planning.swarm.membership import PORT, split_address
from engine.raft.cluster_log import NO_LEADER
from engine.raft.peers.frames import OLD_HISTORY, REMOVED, Exclusion
from engine.raft.peers.server import PeerServer
from engine.raft.peers.tunnel import Tunnel
from engine.swarm.agent.session import LeaderSession, MessageHandler
from engine.swarm.drivers import NodeDrivers
from engine.swarm.identity import NodeIdentity
from engine.swarm.manager.admission import Admission
from engine.swarm.manager.authority import CertificateAuthority
from engine.swarm.manager.event_forwarder import SwarmEventForwarder
from engine.swarm.manager.high_water_mark import HighWaterMark
from engine.swarm.manager.leader.leadership import Leadership
from engine.swarm.manager.leader.network_controller import run_network_controller
from engine.swarm.manager.leader.orchestration import orchestrate
from engine.swarm.manager.leader.raft_members import RaftMembers
from engine.swarm.manager.leader.sessions import NodeSessions
from engine.swarm.manager.leader.volume_controller import VolumeController
from engine.swarm.manager.local_node import LocalNode
from engine.swarm.manager.peer_requests import PeerRequests
from engine.swarm.manager.recovery import RECOVERING, LogMonitor
from engine.swarm.manager.replica import READ_S, Replica
from engine.swarm.manager.settings import Settings
from engine.swarm.manager.task_server import TaskServer

STARTUP_S = 8.0
"""How long after its start a manager returns no unconfirmed state.

It asks the others in that time, and so learns whether it was removed while it was away.
"""
LEADERLESS_S = 2.0
LEFT_BEHIND = "this manager does not receive the swarm's log: {}. Use another manager for now"


class Manager:
    """A node that holds a copy of the swarm's log. Use inside `async with manager.running():`.

    Args:
        on_message: Called with each message that the leader sends to this node.

    Attributes:
        manager_access: Connects this node's agent to a manager, normally to this one.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: NodeDrivers,
        replica: Replica,
        identity: NodeIdentity,
        describe: Callable[[], NodeDescription],
        on_message: MessageHandler,
    ) -> None:
        assert identity.cipher is not None, "a manager has the key of values"
        membership = replica.membership
        self.node_id = membership.node_id
        self.identity = identity
        self._cipher = identity.cipher
        self._store = store
        self._drivers = drivers
        self._addresses = membership.addresses
        self._started_at = trio.current_time()

        self.replica = replica
        self.log = replica.log
        self.views = replica.views
        self._mark = HighWaterMark(replica.path.parent, membership.peer)
        self._monitor = LogMonitor(store, self.log, self.views, self._mark)
        self.session = LeaderSession(
            store, identity, membership.addresses.local, describe, self._find_leader, on_message
        )
        self.authority = CertificateAuthority(store, drivers.peers, replica, identity)
        self._local_node = LocalNode(replica, self.authority, self.session, store.clock)
        self.settings = Settings(store, replica, self.authority, self._local_node)
        self.manager_access = TaskServer(store, drivers.plugins, replica, identity, self._cipher)
        self.leadership = Leadership(self.log)
        self.sessions = NodeSessions(replica, self.leadership, self.authority, self.session.condition, store.clock)
        self._members = RaftMembers(store, replica, self.leadership, self.sessions, self._local_node.sync)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Manager]:
        """Take part in the swarm during the block. A leader hands over to another manager afterwards.

        Raises:
            DriverError: The log or the port cannot be used.
        """
        await self._mark.load()
        listener = await self._drivers.peers.listen(*split_address(self._addresses.listen, PORT))
        admission = Admission(self._store, self.replica, self.authority)
        requests = PeerRequests(self.replica, admission, self.sessions, self.manager_access)
        server = PeerServer(lambda: self.identity.credentials, requests)
        async with contextlib.aclosing(listener), trio.open_nursery() as connections:
            await connections.start(self.replica.connections.run)
            async with self.log.running(), trio.open_nursery() as serving:
                await self._monitor.detect_rewind()
                serving.start_soon(server.run, listener)
                async with trio.open_nursery() as nursery:
                    self._start_loops(nursery)
                    yield self
                    nursery.cancel_scope.cancel()
                await self._local_node.report_stopped()
                await self.log.retire()
                await self._monitor.raise_mark()
                serving.cancel_scope.cancel()
            connections.cancel_scope.cancel()

    def _start_loops(self, nursery: trio.Nursery) -> None:
        forwarder = SwarmEventForwarder(self._store, self.log, self.views, self._first_position_to_forward)
        run_forever(nursery, "swarm events", forwarder.run)
        run_forever(nursery, "node identity", self._local_node.run)
        run_forever(nursery, "stopwatch", self.replica.pause_stopwatch_without_leader)
        run_forever(nursery, "quorum", self._monitor.record_quorum)
        run_forever(nursery, "recovery", self._monitor.record_recovery)
        run_forever(nursery, "high-water mark", self._monitor.track_mark)
        run_forever(nursery, "leader", partial(self.leadership.run, self._start_leader_loops))
        run_forever(nursery, "session with the leader", self.session.run)
        self.manager_access.start(nursery)

    async def _start_leader_loops(self, nursery: trio.Nursery) -> None:
        if self.views.swarm is None:  # The swarm is being created.
            await self.replica.wait_for_node_event(0)
        store = self._store
        log = self.log
        views = self.views
        leadership = self.leadership
        volumes = VolumeController(self._drivers.swarm().storage, store.clock, log, views, leadership, self._cipher)
        networks = partial(run_network_controller, self._drivers.network_plugins, log, views, leadership, self._cipher)
        nursery.start_soon(self._members.reconcile, name="members")
        nursery.start_soon(self.sessions.watch_heartbeats, name="heartbeats")
        run_forever(nursery, "replication", self._members.watch_replication)
        run_forever(nursery, "conditions of nodes", partial(self.sessions.watch_health, self.session.health))
        run_forever(nursery, "draining tasks", self.sessions.release_drained)
        run_forever(nursery, "cluster volumes", volumes.run)
        run_forever(nursery, "network plugins", networks)
        run_forever(nursery, "session messages", self.sessions.send_updates)
        run_forever(nursery, "orchestrator", partial(orchestrate, log, views, store.clock.now_ns, leadership.term))

    async def _first_position_to_forward(self) -> int:
        # A manager that joins does not report what happened before it came.
        if self.replica.is_new_swarm:
            return 0
        await self.replica.wait_until_prepared()
        return self.log.application.position

    async def _find_leader(self) -> Sequence[str]:
        """Return the addresses for this node's session, the leader's first. Waits while this node is the leader.

        The other managers are included because a demoted manager hears of no further election.
        """
        while self.log.leader in (None, self.log.id):
            with trio.move_on_after(LEADERLESS_S) as timeout:
                await self.log.node.changed.wait()
            if timeout.cancelled_caught and self.log.leader is None:
                break
        addresses = {node.manager_address for node in self.views.nodes if node.peer}
        addresses.update(self._store.log.state(MEMBERSHIP, SELF).managers)
        addresses.discard(self._addresses.advertise)
        leader = self.replica.leader_address
        return sorted(addresses, key=lambda address: (address != leader, address))

    # -- what both roles have ------------------------------------------------------------------------------------------

    @property
    def is_prepared(self) -> bool:
        """Whether this manager has the log and may vote."""
        return self.replica.is_prepared

    async def wait_until_prepared(self) -> None:
        await self.replica.wait_until_prepared()

    def report_now(self) -> None:
        """Report this node's description and condition without waiting for the next heartbeat."""
        self.session.report_now()
        self._local_node.sync_soon()

    @property
    def status_error(self) -> str:
        """The most serious reason why this manager does not work, for `docker info`; or ""."""
        if message := self.replica.write_error or self.exclusion:
            return message
        if self.log.node.recovering:
            return RECOVERING
        if self.log.leader is None:
            return NO_LEADER
        is_leader = self.log.leader == self.log.id
        has_forked_voter = self.replica.has_forked_voter if is_leader else self.session.has_forked_voter
        return OLD_HISTORY if has_forked_voter else self._local_node.down_reason

    # -- for the API ---------------------------------------------------------------------------------------------------

    @property
    def exclusion(self) -> str:
        """Why the swarm is known to go on without this manager, whose views are therefore wrong; or ""."""
        session = self.session
        if Exclusion.REMOVED in session.exclusions:
            return REMOVED.format(self.node_id)
        if Exclusion.OLD_HISTORY in session.exclusions and self.log.leader is None:
            return OLD_HISTORY
        return LEFT_BEHIND.format(session.replication_error) if session.replication_error else ""

    @property
    def swarm(self) -> SwarmState:
        """See `Replica.swarm`."""
        return self.replica.swarm

    async def execute(self, *commands: Command, cause: Cause) -> Committed:
        """See `Replica.execute`."""
        return await self.replica.execute(*commands, cause=cause)

    async def refresh(self) -> bool:
        """See `Replica.refresh`."""
        return await self.replica.refresh()

    async def refresh_for_client(self) -> bool:
        """Like `refresh`, but wait out this manager's start and one election, unless it knows of an `exclusion`."""
        waited_s = 0.0  # The log of a manager that has stopped no longer counts.
        while not await self.refresh():
            waited_s = max(waited_s + READ_S, self.log.node.unconfirmed_s)
            has_started = trio.current_time() >= self._started_at + STARTUP_S
            if self.exclusion or (has_started and waited_s >= self.log.failover_s):
                return False
        return True

    async def until[S](self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S:
        """See `Pump.until`."""
        return await self.log.application.pump.until(decider, key, predicate)

    def read_logs(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """See `LogBroker.read`."""
        return self.manager_access.logs.read(service_id, task_id, query, nursery)

    def connect_to_task(self, task: TaskState, actor: str) -> contextlib.AbstractAsyncContextManager[Tunnel]:
        """See `ExecBroker.connect`."""
        return self.manager_access.execs.connect(task, actor)

    def seal(self, value: bytes) -> EncryptedValue:
        """Encrypt a value for the swarm's log."""
        return self._cipher.encrypt(value)

    def open(self, sealed: EncryptedValue) -> bytes:
        """Decrypt a value of the swarm's log. Raises DriverError."""
        return self._cipher.decrypt(sealed)

    def is_leader(self, node: NodeState) -> bool:
        return self.replica.is_leader(node)

    def is_reachable(self, node: NodeState) -> bool:
        return self.replica.is_reachable(node)
