"""The commands that change a node's membership: `swarm init`, `join`, `leave` and `unlock`.

This module and everything that it imports are loaded when a node first needs a swarm (see ../reactor.py).
"""

import logging
from functools import partial
from pathlib import Path

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.swarm.membership import (
    ALREADY_JOINED,
    NOT_JOINED,
    AddressRequest,
    LeaveSwarm,
    MembershipState,
    ReportJoined,
    ReportManagers,
)
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.data_path import DataPath
from engine.eventlog.cluster_keys import parse_unlock_key
from engine.eventlog.store import StateStore
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.swarm.membership import (
    JOIN_S,
    PORT,
    InitSwarm,
    JoinSwarm,
    LocalState,
    address_pools,
    data_path_port,
    join_address,
    leaving_manager,
    node_addresses,
    split_address,
)
from engine.raft.peers.certificates import Root
from engine.raft.peers.frames import Exclusion
from engine.swarm.agent.task_agent import clear_node
from engine.swarm.agent.task_support import TaskSupport
from engine.swarm.drivers import NodeDrivers
from engine.swarm.identity import NodeIdentity, first_keys, requested_root, utc
from engine.swarm.ids import new_node_id, new_peer, new_swarm_id
from engine.swarm.manager.manager import Manager
from engine.swarm.node.folder import SwarmFolder
from engine.swarm.node.joining import JoinResult, ask_to_join
from engine.swarm.node.restore import SwarmRestorer
from engine.swarm.node.role import RoleRunner

LEAVE_LOCKED = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
JOIN_LATE = (
    "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the"
    ' "docker info" command to see the current swarm status of your node.'
)
NO_ROOT_KEY = "a new swarm needs its root CA's key: switch later with `docker swarm ca --rotate --external-ca`"
STOP_S = 5.0

logger = logging.getLogger("ishmael.swarm")


class Membership:
    """Takes this node into and out of swarms, one command at a time.

    Args:
        nursery: Lasts as long as the engine.
    """

    def __init__(
        self, store: StateStore, drivers: NodeDrivers, folder: SwarmFolder, support: TaskSupport, nursery: trio.Nursery
    ) -> None:
        self._store = store
        self._drivers = drivers
        self._folder = folder
        self._support = support
        self.runner = RoleRunner(store, drivers, folder, support, nursery)
        self._restorer = SwarmRestorer(store, drivers.networks, drivers.peers, folder, self.runner)

    # -- the engine's start and stop -----------------------------------------------------------------------------------

    async def recover(self) -> None:
        """Continue with the swarm in the node's log, or finish leaving one."""
        async with self.runner.lock:
            if self.runner.membership.joined:
                await self.runner.resume(b"")
            else:
                await self._clean_up()

    async def stop(self) -> None:
        """Inform the other nodes that the engine stops. A leader hands over at once."""
        with trio.move_on_after(STOP_S):
            async with self.runner.lock:
                await self.runner.stop(say_goodbye=True)

    async def teardown(self) -> None:
        """After `stop`: remove the tunnels, the mesh and the files of tasks, as a reboot would."""
        if self.runner.membership.joined:
            drivers = self._drivers.swarm()
            await drivers.overlays.apply(DataPath())
            for owner in drivers.files.owners():
                drivers.files.discard(owner)

    async def restore(self, path: Path, requested: AddressRequest, unlock_key: bytes, cause: Cause) -> list[str]:
        """See `SwarmRestorer.restore_backup`."""
        async with self.runner.lock:
            return await self._restorer.restore_backup(path, requested, unlock_key, cause)

    # -- init ----------------------------------------------------------------------------------------------------------

    async def init(self, request: InitSwarm, cause: Cause) -> NodeID:
        """Create a swarm with this node as its manager, or force a new cluster. Return this node's id.

        Raises:
            Rejected, DriverError: No swarm was created.
        """
        async with self.runner.lock:
            if self.runner.membership.joined:
                if not request.force_new_cluster:
                    raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
                await self._restorer.force_new_cluster(request, cause)
            elif self._folder.has_foreign_log and request.force_new_cluster:
                await self._restorer.adopt_copied_folder(request, cause)
            else:
                await self._create_swarm(request, cause)
            return self.runner.membership.node_id

    async def _create_swarm(self, request: InitSwarm, cause: Cause) -> None:
        store = self._store
        self._check_no_foreign_log()
        addresses = node_addresses(request.addresses, await self._drivers.networks.interfaces())
        # These three only validate the request.
        address_pools(request)
        data_path_port(request.data_path_port)
        request.spec.check()
        joined = ReportJoined(
            at=store.clock.now_ns(),
            cluster_id=new_swarm_id(store.entropy),
            node_id=new_node_id(store.entropy),
            peer=new_peer(store.entropy),
            addresses=addresses,
        )
        root = requested_root(request, store.clock.now_ns())
        if not root.key:
            raise Rejected(Reason.INVALID, NO_ROOT_KEY)
        with trio.CancelScope(shield=True):  # A client that disconnects must not leave half a swarm.
            await self._folder.remove()
            try:
                manager = await self._start_first_manager(joined, root)
                await manager.settings.create(request, root, cause)
                await store.log.execute(joined, cause=cause)
            except BaseException:
                await self.runner.stop()
                await self._folder.remove()
                raise
            await on_disk(self._folder.unmark_disposable)

    async def _start_first_manager(self, joined: ReportJoined, root: Root) -> Manager:
        keys = first_keys(self._store.entropy, root, joined.node_id, joined.cluster_id, utc(joined.at))
        await trio.to_thread.run_sync(self.runner.key_file.write, keys)
        await on_disk(self._folder.mark_disposable)
        membership = MembershipState(
            cluster_id=joined.cluster_id, node_id=joined.node_id, peer=joined.peer, addresses=joined.addresses
        )
        identity = NodeIdentity(self._store, self._drivers.peers, self.runner.key_file, keys, peer=joined.peer)
        manager = await self.runner.start(membership, identity, is_new_swarm=True)
        assert isinstance(manager, Manager), "it has a Raft id"
        return manager

    def _check_no_foreign_log(self) -> None:
        if self._folder.has_foreign_log:
            raise Rejected(Reason.UNAVAILABLE, self._folder.foreign_log_message)

    # -- join ----------------------------------------------------------------------------------------------------------

    async def join(self, request: JoinSwarm, cause: Cause) -> None:
        """Join a swarm, and wait until this node works in it.

        Raises:
            Rejected, DriverError: This node is in no swarm, although the swarm may list it. But if its role has
                started, and then fails or is not ready within `JOIN_S`, it stays a member and keeps trying.
        """
        runner = self.runner
        drivers = self._drivers
        async with runner.lock:
            if runner.membership.joined:
                await self._redirect_worker(request)
                return
            self._check_no_foreign_log()
            deadline = trio.current_time() + JOIN_S
            result = await ask_to_join(drivers.peers, request, await drivers.networks.interfaces())
            with trio.CancelScope(shield=True):
                await self._start_as_new_member(result, cause)
        with trio.move_on_at(deadline):
            await runner.wait_until_prepared()
        if runner.failure:
            raise Rejected(Reason.SYSTEM, runner.failure)
        if runner.membership.joined and runner.status.state is LocalState.PENDING:
            raise Rejected(Reason.UNAVAILABLE, JOIN_LATE)

    async def _start_as_new_member(self, result: JoinResult, cause: Cause) -> None:
        reply = result.joined
        joined = ReportJoined(
            at=self._store.clock.now_ns(),
            cluster_id=reply.cluster_id,
            node_id=reply.node_id,
            peer=reply.manager.peer if reply.manager is not None else 0,
            addresses=result.addresses,
            managers=reply.managers,
            history=reply.history,
        )
        unlock_key = reply.manager.unlock_key if reply.manager is not None else b""
        await self._folder.remove()
        await trio.to_thread.run_sync(self.runner.key_file.write, result.keys, unlock_key)
        await self._store.log.execute(joined, cause=cause)
        await self.runner.resume(unlock_key)
        if failure := self.runner.failure:  # For example, another program has the port.
            await on_disk(self._folder.mark_disposable)
            await self._leave(cause)
            raise Rejected(Reason.SYSTEM, failure)

    async def _redirect_worker(self, request: JoinSwarm) -> None:
        """Tell a worker that has lost its managers where they are now. Raises Rejected on any other member.

        Both sides prove by their certificates that they belong to one swarm, so the token is not needed.
        """
        role = self.runner.role
        if role is None or self.runner.membership.peer:
            raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
        if not role.session.error or Exclusion.REMOVED in role.session.exclusions:
            raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
        failures = []
        for address in request.managers:
            try:
                await (await role.identity.dial(address)).frames.aclose()
            except DriverError as error:
                failures.append(f"It cannot use {address} as a manager of its present swarm: {error.message}.")
            else:
                await self.runner.record(ReportManagers(managers=(join_address(*split_address(address, PORT)),)))
                return
        raise Rejected(Reason.UNAVAILABLE, " ".join((ALREADY_JOINED, *failures)))

    # -- leave ---------------------------------------------------------------------------------------------------------

    async def leave(self, *, force: bool, cause: Cause) -> None:
        """Leave the swarm. Raises Rejected if there is none, or if a manager or a locked node lacks `force`."""
        async with self.runner.lock:
            membership = self.runner.membership
            if not membership.joined:
                raise Rejected(Reason.UNAVAILABLE, NOT_JOINED)
            if self.runner.is_locked and not force:
                raise Rejected(Reason.UNAVAILABLE, LEAVE_LOCKED)
            if membership.peer and not force:
                raise Rejected(Reason.UNAVAILABLE, leaving_manager(*self._count_managers()))
            with trio.CancelScope(shield=True):
                await self._leave(cause)

    def _count_managers(self) -> tuple[int, int]:
        """Return the numbers of reachable and of unreachable managers; zeros if this manager does not know them."""
        if self.runner.role is None or not self.runner.role.is_prepared:
            return 0, 0
        replica = self.runner.require_manager().replica
        managers = [node for node in replica.views.nodes if node.peer]
        reachable = sum(1 for node in managers if replica.can_vote_now(node))
        return reachable, len(managers) - reachable

    async def _leave(self, cause: Cause) -> None:
        was_manager = bool(self.runner.membership.peer)
        # Only a manager that runs knows that the log is its own. Any other sets it aside.
        if was_manager and self.runner.role is not None:
            await on_disk(self._folder.mark_disposable)
        await self._store.log.execute(LeaveSwarm(at=self._store.clock.now_ns()), cause=cause)
        await self.runner.stop(say_goodbye=True)
        await self._clean_up(set_aside=was_manager)

    async def _clean_up(self, *, set_aside: bool = False) -> None:
        """Remove what a swarm has left on this node. The folder goes last: while it exists, each start tries again.

        Args:
            set_aside: Move a log that may not be deleted out of the way.
        """
        clear = partial(clear_node, self._store, self._drivers.swarm(), self._support)
        is_clear = await log_failure(clear, "the swarm's tasks are not all removed")
        if self._folder.has_foreign_log and set_aside and is_clear:
            aside = await trio.to_thread.run_sync(self._folder.set_aside, "before-leave-")
            logger.warning("this manager could not use the swarm's log, which is in %s now", aside)
        elif self._folder.has_foreign_log:
            logger.warning("%s", self._folder.foreign_log_message)
        elif is_clear:
            await self._folder.remove()

    # -- unlock --------------------------------------------------------------------------------------------------------

    async def unlock(self, key: str) -> None:
        """Start a manager whose keys are locked. Raises Rejected."""
        runner = self.runner
        async with runner.lock:
            if not runner.is_locked:
                runner.require_manager()
                raise Rejected(Reason.CONFLICT, "swarm is not locked")
            try:
                unlock_key = parse_unlock_key(key)
            except ValueError as error:
                raise Rejected(Reason.INVALID, str(error)) from error
            await runner.resume(unlock_key)
            if runner.is_locked:
                raise Rejected(Reason.UNAUTHORIZED, "swarm could not be unlocked: invalid key provided")
            if runner.failure:
                raise Rejected(Reason.SYSTEM, f"swarm component could not be started: {runner.failure}")
