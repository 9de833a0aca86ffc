"""Runs this node as a manager or a worker, and restarts it after a failure or a change of its role or addresses.

The node's own log says which role it has (aggregates/swarm/membership.py).
"""

import logging
import math
from functools import partial

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Command
from engine.aggregates.swarm.membership import (
    SELF,
    MembershipState,
    NodeAddresses,
    ReportAddresses,
    ReportLogForked,
    ReportManagers,
    ReportRole,
)
from engine.aggregates.values.swarm.cluster import ForkPoint, NodeID
from engine.eventlog.cluster_keys import KeyFile, KeysLockedError
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, LogDamaged, Reason, Rejected, ungrouped
from engine.planning.swarm.membership import NO_MANAGER, PORT, PREPARING, LocalState, SwarmStatus, split_address
from engine.raft.core.messages import PeerID
from engine.raft.force_new_cluster import force_new_cluster
from engine.raft.peers.frames import SessionMessage
from engine.swarm.agent.description import SelfDescription
from engine.swarm.agent.device_watch import watch_devices
from engine.swarm.agent.host_watch import report_routes, watch_conditions, watch_disk
from engine.swarm.agent.task_agent import TaskAgent
from engine.swarm.agent.task_support import TaskSupport
from engine.swarm.drivers import NodeDrivers
from engine.swarm.identity import NodeIdentity
from engine.swarm.manager.manager import Manager
from engine.swarm.manager.replica import Replica
from engine.swarm.node.addresses import current_addresses, is_stranded
from engine.swarm.node.folder import KEYS, SwarmFolder
from engine.swarm.node.worker import Worker

WORKER = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this"
    " command on a manager node or promote the current node to a manager."
)
LOCKED = (
    'Swarm is encrypted and needs to be unlocked before it can be used. Please use "docker swarm unlock" to unlock it.'
)
FAILED = "an unexpected error occurred (see the engine's log); retrying"
RESTART_S = 5.0
ADDRESS_CHECK_S = 5.0
ADDRESS_GRACE_S = 2.5 * ADDRESS_CHECK_S
"""A node is down at the third check that misses its address, so that a VPN can reconnect without costing its tasks."""

logger = logging.getLogger("ishmael.swarm")


class RoleRunner:
    """Starts and stops this node's role, together with the agent that runs its tasks.

    Args:
        nursery: Lasts as long as the engine.

    Attributes:
        lock: Must be held to call `start`, `resume` and `stop`.
        role: None while the node is in no swarm, is locked, or has failed.
        agent: Exists while the role runs.
        is_locked: Whether the role waits for `docker swarm unlock`.
        failure: Why the role could not start or has ended, or "".
    """

    def __init__(
        self, store: StateStore, drivers: NodeDrivers, folder: SwarmFolder, support: TaskSupport, nursery: trio.Nursery
    ) -> None:
        self.lock = trio.Lock()
        self.role: Manager | Worker | None = None
        self.agent: TaskAgent | None = None
        self.is_locked = False
        self.failure = ""
        self.key_file = KeyFile(folder.path / KEYS, store.entropy)
        self._store = store
        self._drivers = drivers
        self._folder = folder
        self._support = support
        self._nursery = nursery
        self._last_logged_failure = ""
        self._restart_key = b""
        self._stopping = trio.Event()
        self._ended = trio.Event()

    @property
    def membership(self) -> MembershipState:
        """This node's membership, as its own log has it now."""
        return self._store.log.state(MEMBERSHIP, SELF)

    @property
    def unlock_key(self) -> bytes:
        """The key with which the role runs, or is restarted after a failure; b"" without autolock."""
        return self._restart_key if self.role is None else self.role.identity.unlock_key

    def require_manager(self) -> Manager:
        """Return the running manager.

        Raises:
            Rejected: This node is none. The message is Docker's.
        """
        membership = self.membership
        if membership.peer and self.role is not None:
            assert isinstance(self.role, Manager), "the node's log says that it is a manager"
            return self.role
        message = NO_MANAGER
        if self.is_locked:
            message = LOCKED
        elif membership.joined:
            message = PREPARING if membership.peer else WORKER
        raise Rejected(Reason.UNAVAILABLE, message)

    @property
    def status(self) -> SwarmStatus:
        """What `docker info` shows for a node that has joined."""
        membership = self.membership
        role = self.role
        state = LocalState.PENDING
        if self.is_locked:
            state = LocalState.LOCKED
        elif self.failure:
            state = LocalState.ERROR
        elif role is not None and role.is_prepared:
            state = LocalState.ACTIVE
        return SwarmStatus(
            state=state,
            node_id=membership.node_id,
            address=split_address(membership.addresses.advertise, PORT)[0],
            is_manager=bool(membership.peer),
            manages=bool(membership.peer) and state is LocalState.ACTIVE,
            error=LOCKED if self.is_locked else self.failure or (role.status_error if role is not None else ""),
            managers=membership.managers or (membership.addresses.advertise,),
            manager_ids=role.session.manager_ids if role is not None else {},
        )

    async def wait_until_prepared(self) -> None:
        """Wait until the role works, or has ended."""
        if self.role is not None:
            await until_first(self.role.wait_until_prepared, self._ended.wait)

    # -- starting and stopping -----------------------------------------------------------------------------------------

    async def resume(self, unlock_key: bytes) -> None:
        """Start the role that the node's log has. Sets `is_locked` or `failure` instead of raising."""
        self.is_locked = False
        self.failure = ""
        try:
            keys = await trio.to_thread.run_sync(self.key_file.read, unlock_key)
            identity = NodeIdentity(
                self._store, self._drivers.peers, self.key_file, keys, unlock_key, peer=self.membership.peer
            )
            await self._prepare_folder(identity)
            interfaces = await self._drivers.networks.interfaces()
            await self._record_addresses(await current_addresses(self.membership, interfaces, None))
            if self.membership.must_fork:
                await self._fork_log()
            with ungrouped():
                await self.start(self.membership, identity)
        except KeysLockedError:
            self.is_locked = True
        except Exception as error:
            self._fail(error, unlock_key)

    async def _prepare_folder(self, identity: NodeIdentity) -> None:
        """Check that the folder is this node's, and remove what a worker has left from its time as a manager."""
        membership = self.membership
        if identity.node_id != membership.node_id or (not membership.peer and self._folder.has_foreign_log):
            raise DriverError("take part in the swarm", self._folder.foreign_log_message)
        if membership.peer:
            await on_disk(self._folder.unmark_disposable)
        else:
            await identity.store_value_key(b"")
            identity.check_expiry()
            await trio.to_thread.run_sync(self._folder.remove_log)

    async def _fork_log(self) -> None:
        """Make this manager the only member of the swarm's log, which must not be in use. May be repeated."""
        fork = await trio.to_thread.run_sync(force_new_cluster, self._folder.path, PeerID(self.membership.peer))
        point = ForkPoint(position=fork.position, seal=fork.chain_hash.hex(), uncertain_from=fork.uncertain_from)
        await self.record(ReportLogForked(point=point))

    async def start(
        self, membership: MembershipState, identity: NodeIdentity, *, is_new_swarm: bool = False
    ) -> Manager | Worker:
        """Start a role and return it. Raises DriverError."""
        store = self._store
        description = SelfDescription(
            store, self._drivers.swarm(), self._drivers.plugins, self._support.describe, membership.addresses
        )
        await description.use_key(identity.keys.tunnel_key)
        role: Manager | Worker
        if membership.peer:
            replica = Replica(store, self._folder.path, membership, identity, is_new_swarm=is_new_swarm)
            role = Manager(store, self._drivers, replica, identity, description, self._on_message)
        else:
            role = Worker(store, membership, identity, description, self._on_message)
        self._stopping = trio.Event()
        self._ended = trio.Event()
        await self._nursery.start(self._run, role, membership.node_id, description)
        self.role = role
        return role

    async def _run(
        self, role: Manager | Worker, node_id: NodeID, description: SelfDescription, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run until stopped. An error, such as a damaged log, ends only this role and not the engine."""
        condition = role.session.condition
        agent = TaskAgent(self._store, self._drivers, self._support, node_id, role.manager_access, condition)
        data_root = self._folder.path.parent
        has_started = False
        try:
            with ungrouped():
                async with role.running(), trio.open_nursery() as nursery:
                    run_forever(nursery, "tasks", agent.run)
                    run_forever(nursery, "description", partial(description.run, role.report_now))
                    run_forever(nursery, "addresses", partial(self._watch_addresses, role))
                    run_forever(nursery, "tunnel key", partial(description.follow_key, role.identity, role.report_now))
                    run_forever(
                        nursery, "disk", partial(watch_disk, self._store, data_root, condition, role.report_now)
                    )
                    run_forever(nursery, "host", partial(watch_conditions, self._store, condition, role.report_now))
                    run_forever(nursery, "routes", partial(report_routes, condition, role.report_now))
                    run_forever(
                        nursery, "devices", partial(watch_devices, self._support.devices, condition, role.report_now)
                    )
                    self.agent = agent
                    has_started = True
                    task_status.started()
                    await self._stopping.wait()
                    nursery.cancel_scope.cancel()
        except Exception as error:
            if not has_started:
                raise
            self._fail(error, role.identity.unlock_key)
        finally:
            self.role = self.agent = None
            self._ended.set()

    async def stop(self, *, say_goodbye: bool = False) -> None:
        """Stop the role, if it runs.

        Args:
            say_goodbye: Tell the leader, which reports the node as down. Not for a role that restarts at once.
        """
        if say_goodbye and self.role is not None:
            await self.role.session.say_goodbye()
        if self.role is not None:
            self._stopping.set()
            await self._ended.wait()
        self.is_locked = False
        self.failure = ""
        self._restart_key = b""

    def _fail(self, error: Exception, unlock_key: bytes) -> None:
        """Note a failure, and try again later, because a full disk or a taken port may pass."""
        if not isinstance(error, DriverError):
            logger.error("the swarm component of this node has failed", exc_info=error)
            error = DriverError("take part in the swarm", FAILED)
        if error.message != self._last_logged_failure:
            logger.error("this node cannot take part in its swarm: %s", error.message)
        self.failure = self._last_logged_failure = error.message
        self._restart_key = unlock_key
        if not isinstance(error, LogDamaged):
            self._nursery.start_soon(self._restart, name="restart of the swarm")

    async def _restart(self) -> None:
        await trio.sleep(RESTART_S)
        async with self.lock:
            if self.role is None and self.failure and self.membership.joined:
                await self.resume(self._restart_key)

    # -- changes of the role and of the addresses ----------------------------------------------------------------------

    async def _on_message(self, message: SessionMessage) -> None:
        """Store the managers' addresses, and change the role if the leader says so."""
        membership = self.membership
        if message.managers != membership.managers:
            await self.record(ReportManagers(managers=message.managers))
        if _peer_in(message) != membership.peer:
            self._nursery.start_soon(self._change_role, message, name="change of role")

    async def _change_role(self, message: SessionMessage) -> None:
        peer = _peer_in(message)
        async with self.lock:
            membership = self.membership
            if not membership.joined or membership.peer == peer or self.role is None:
                return
            if membership.peer and message.history != membership.history:
                return  # The message arrived during a fork.
            identity = self.role.identity
            await self.stop()
            try:
                # A manager needs the key of values after a crash, so it gets it first and, in `resume`, loses it last.
                if message.manager is not None:
                    await identity.store_value_key(message.manager.values, message.manager.unlock_key)
                else:
                    await on_disk(self._folder.mark_disposable)
                await self.record(ReportRole(at=self._store.clock.now_ns(), peer=peer, history=message.history))
            except DriverError as error:
                logger.warning("this node's role cannot be changed: %s", error.message)
                await trio.sleep(RESTART_S)  # The next session brings the same message.
            await self.resume(identity.unlock_key)

    async def _watch_addresses(self, role: Manager | Worker) -> None:
        """Run until the host has other addresses, and then restart the role with them."""
        condition = role.session.condition
        had_address_at = -math.inf
        while True:
            membership = self.membership
            interfaces = await self._drivers.networks.interfaces(addressed_only=True)
            if membership.joined:  # A new swarm is recorded after its manager has started.
                addresses = await current_addresses(membership, interfaces, role.identity.dial)
                if addresses != membership.addresses:
                    self._nursery.start_soon(self._change_addresses, role, addresses, name="change of address")
                    return
                now = trio.current_time()
                if not is_stranded(addresses, interfaces):
                    had_address_at = now
                is_overdue = now - had_address_at > ADDRESS_GRACE_S
                if condition.is_stranded != is_overdue:
                    condition.is_stranded = is_overdue
                    role.report_now()
            await trio.sleep(ADDRESS_CHECK_S)

    async def _change_addresses(self, role: Manager | Worker, addresses: NodeAddresses) -> None:
        async with self.lock:
            if self.role is role:
                await self.stop()
                await self._record_addresses(addresses)
                await self.resume(role.identity.unlock_key)

    async def _record_addresses(self, addresses: NodeAddresses) -> None:
        if addresses != self.membership.addresses:
            logger.warning("this host's addresses have changed; it advertises %s now", addresses.advertise)
            await self.record(ReportAddresses(addresses=addresses))

    async def record(self, command: Command) -> None:
        """Record a change of the membership in the node's own log."""
        await self._store.report_with_retry("cluster", "orders", command)


def _peer_in(message: SessionMessage) -> int:
    """Return the Raft id that the leader has given this node, or 0 for a worker."""
    return message.manager.peer if message.manager is not None else 0
