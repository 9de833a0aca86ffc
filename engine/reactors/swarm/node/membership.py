"""This node's role in a cluster: its start, its continuation after a restart, its changes, and its end.

Owns: `swarm init`, `join`, `leave` and `unlock`, and the task in which this node is a manager or a worker. The node's
own log contains the role (aggregates/swarm/membership.py). `cluster/` below the data root contains keys, and for a
manager the cluster's log. It is removed when the node's log has no cluster, unless somebody has put a log there. Does
not know: the tasks of managers and workers (manager.py, worker.py), HTTP.
"""

from __future__ import annotations

import logging
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.membership import (
    ALREADY_JOINED,
    NOT_JOINED,
    SELF,
    ForkCluster,
    LeaveCluster,
    MembershipState,
    NodeAddresses,
    ReportAddresses,
    ReportJoined,
    ReportLogForked,
    ReportManagers,
    ReportRole,
)
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.cluster import NodeID
from engine.concurrency.bulkhead import run_forever
from engine.concurrency.keyed_tasks import log_failure
from engine.drivers.interfaces.network import Networks
from engine.errors import DriverError, LogDamaged, Reason, Rejected, ungrouped
from engine.operations.context import EngineContext
from engine.planning.swarm.membership import (
    JOIN_S,
    PORT,
    PREPARING,
    AddressRequest,
    InitSwarm,
    JoinSwarm,
    LocalState,
    SwarmStatus,
    address_pools,
    data_path_port,
    join_address,
    leaving_manager,
    node_addresses,
    split_address,
)
from engine.reactors.swarm.agent.disk_watch import watch_disk
from engine.reactors.swarm.agent.task_support import TaskSupport
from engine.reactors.swarm.ids import new_cluster_id, new_history, new_node_id, new_peer
from engine.reactors.swarm.node import restoring
from engine.reactors.swarm.node.folder import ClusterFolder
from engine.reactors.swarm.node.moving import current_addresses, is_stranded

if TYPE_CHECKING:  # loaded only by a node in a cluster
    from engine.peers.certificates import Root
    from engine.peers.frames import SessionMessage
    from engine.reactors.swarm.agent.attachments import Guests
    from engine.reactors.swarm.agent.description import SelfDescription
    from engine.reactors.swarm.agent.router import Router
    from engine.reactors.swarm.agent.session import Agent
    from engine.reactors.swarm.identity import NodeIdentity
    from engine.reactors.swarm.manager.manager import Manager
    from engine.reactors.swarm.node.worker import Worker

NO_MANAGER = (
    'This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect this node to swarm and'
    " try again."
)
WORKER = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this"
    " command on a manager node or promote the current node to a manager."
)
LOCKED = (
    'Swarm is encrypted and needs to be unlocked before it can be used. Please use "docker swarm unlock" to unlock it.'
)
LEAVE_LOCKED = "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
JOIN_LATE = (
    "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the"
    ' "docker info" command to see the current swarm status of your node.'
)
NO_ROOT_KEY = "a new swarm needs the key of its root: afterwards, use `docker swarm ca --rotate --external-ca`"
STOP_S = 5.0
RESTART_S = 5.0
ADDRESS_CHECK_S = 5.0
FAILED = "an unexpected error, see the engine's log; it is tried again"
FOREIGN_LOG = (
    "{} has the log of a swarm of which this node is no manager. To restore that swarm, run `docker swarm init"
    " --force-new-cluster` on a node without a swarm, or `ishmaeld restore-swarm`. Otherwise move the folder away"
)

logger = logging.getLogger("ishmael.swarm")


class SwarmService:
    """See the module."""

    def __init__(self, context: EngineContext, data_root: Path, networks: Networks, support: TaskSupport) -> None:
        self._context = context
        self._folder = ClusterFolder(data_root, context.entropy)
        self._networks = networks
        self._support = support
        self.guests: Guests | None = None
        """Attaches plain containers to the cluster's networks, while this node takes part."""
        self.router: Router | None = None
        """Keeps this node's networks and tunnels, for the same time."""
        self._turn = trio.Lock()
        """Held while this node's role is changed."""
        self._nursery: trio.Nursery
        self._part: Manager | Worker | None = None
        self._error = self._last_logged = ""
        self._locked = False
        self._restart_key = b""
        """The unlock key with which a role that has failed is started again."""
        self._stopping, self._ended = trio.Event(), trio.Event()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Continue with the cluster in the node's log, as long as the engine runs. after: not needed, because the
        node's state is sufficient."""
        async with trio.open_nursery() as self._nursery:
            if self._membership.joined:
                async with self._turn:
                    await self._resume(b"")
            elif self._folder.path.exists():
                await self._clear()
            run_forever(self._nursery, "swarm", trio.sleep_forever)  # keeps the nursery open without a cluster
            task_status.started()

    async def stop(self) -> None:
        """The engine stops: another manager immediately becomes the leader, and the others are informed."""
        with trio.move_on_after(STOP_S):
            async with self._turn:
                await self._stop(goodbye=True)

    async def teardown(self) -> None:
        """After `stop`: remove the tunnels, the mesh and the files of tasks, as a reboot would."""
        if self._membership.joined:
            from engine.aggregates.values.swarm.data_path import DataPath

            overlays, files, _ = self._context.drivers.swarm()
            await overlays.apply(DataPath())
            for owner in files.owners():
                files.discard(owner)

    # -- for the API ---------------------------------------------------------------------------------------------------

    @property
    def status(self) -> SwarmStatus:
        own, part = self._membership, self._part
        if not own.joined:
            return SwarmStatus(error=self._foreign_log if self._folder.has_foreign_log else "")
        state = LocalState.PENDING
        if self._locked:
            state = LocalState.LOCKED
        elif self._error:
            state = LocalState.ERROR
        elif part is not None and part.is_prepared:
            state = LocalState.ACTIVE
        return SwarmStatus(
            state=state,
            node_id=own.node_id,
            address=split_address(own.addresses.advertise, PORT)[0],
            is_manager=bool(own.peer),
            manages=bool(own.peer) and state is LocalState.ACTIVE,
            error=LOCKED if self._locked else self._error or (part.trouble if part is not None else ""),
            managers=own.managers or (own.addresses.advertise,),
            manager_ids=part.agent.manager_ids if part is not None else {},
        )

    @property
    def certificate_validity(self) -> tuple[int, int] | None:
        """The start and the end (ns) of this node's certificate; None while the node does not run in a swarm."""
        return None if self._part is None else self._part.agent.identity.validity

    @property
    def node_conditions(self) -> tuple[Condition, ...]:
        """The conditions that the swarm's log has for this node."""
        if self._part is None:
            return ()
        if self._membership.peer and (node := self.manager.views.nodes.get(self._membership.node_id)):
            return node.conditions
        return self._part.agent.conditions

    @property
    def manager(self) -> Manager:
        """Raises Rejected UNAVAILABLE with Docker's message if this node is not a manager."""
        return self._require_manager()

    def _require_manager(self) -> Manager:
        own = self._membership
        if own.peer and self._part is not None:
            return self._as_manager(self._part)
        words = NO_MANAGER
        if self._locked:
            words = LOCKED
        elif own.joined:
            words = PREPARING if own.peer else WORKER
        raise Rejected(Reason.UNAVAILABLE, words)

    async def init(self, request: InitSwarm, cause: Cause) -> NodeID:
        """Create a new cluster with this node as its manager. Raises Rejected and DriverError; then nothing has
        changed."""
        async with self._turn:
            if self._membership.joined and request.force_new_cluster:
                return await self._go_on_alone(request, cause)
            if self._membership.joined:
                raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
            if self._folder.has_foreign_log and request.force_new_cluster:
                return await self._adopt(request, cause)
            self._check_no_foreign_log()
            addresses = node_addresses(request.addresses, await self._networks.interfaces())
            address_pools(request)
            data_path_port(request.data_path_port)
            request.spec.check()
            joined = self._new_membership(addresses)
            with trio.CancelScope(shield=True):  # a client that disconnects must not leave half a cluster
                await self._found(request, joined, cause)
            return joined.node_id

    async def _adopt(self, request: InitSwarm, cause: Cause) -> NodeID:
        """`--force-new-cluster` after somebody has copied a manager's `cluster/` here, as in Docker's own guide."""
        request.spec.check()
        self._root_of(request)
        backup = await trio.to_thread.run_sync(restoring.read_backup, self._folder.path, b"", self._context.entropy)
        addresses = backup.addresses(request.addresses, await self._networks.interfaces())
        with trio.CancelScope(shield=True):
            adoption = backup.adoption(addresses, self._context.entropy, self._context.clock.now_ns())
            await self._context.application.execute(*adoption, cause=cause)
            logger.warning("%s", " ".join(backup.summary(addresses)))
            await self._resume(b"")
            with trio.move_on_after(JOIN_S):
                await self._prepared()
        if self._error:
            raise Rejected(Reason.SYSTEM, self._error)
        return self._membership.node_id

    async def restore(self, backup_path: Path, wishes: AddressRequest, unlock_key: bytes, cause: Cause) -> list[str]:
        """Make this node the only manager of the swarm in a backup, from the engine's next start on.

        The backup is verified before anything changes. An interrupted restore can be repeated.

        Returns:
            What the administrator has to know.
        Raises:
            Rejected, DriverError, OSError: The backup or the addresses cannot be used.
        """
        context, folder = self._context, self._folder.path
        async with self._turn:
            with tempfile.TemporaryDirectory(dir=folder.parent, prefix="restoring-") as scratch:
                copy = await trio.to_thread.run_sync(restoring.stage, backup_path, Path(scratch))
                backup = await trio.to_thread.run_sync(restoring.read_backup, copy, unlock_key, context.entropy)
                addresses = backup.addresses(wishes, await self._networks.interfaces())
                await self._stop()
                if self._membership.joined:
                    await context.application.execute(LeaveCluster(at=context.clock.now_ns()), cause=cause)
                aside = await trio.to_thread.run_sync(restoring.swap, copy, folder)
            adoption = backup.adoption(addresses, context.entropy, context.clock.now_ns())
            await context.application.execute(*adoption, cause=cause)
        return [*backup.summary(addresses), *([f"The former state of the swarm is in {aside}."] if aside else [])]

    @property
    def _foreign_log(self) -> str:
        return FOREIGN_LOG.format(self._folder.path)

    def _check_no_foreign_log(self) -> None:
        """Raises Rejected."""
        if self._folder.has_foreign_log:
            raise Rejected(Reason.UNAVAILABLE, self._foreign_log)

    async def _go_on_alone(self, request: InitSwarm, cause: Cause) -> NodeID:
        """`--force-new-cluster`: continue with this manager and all its data, without the others. `_resume` forks the
        log, also after a crash."""
        from engine.reactors.swarm.node.joining import addresses_after_fork

        own = self._membership
        if not own.peer or self._locked:
            raise Rejected(Reason.UNAVAILABLE, LOCKED if self._locked else WORKER)
        part = self._part
        unlock_key = self._restart_key if part is None else part.agent.identity.unlock_key
        if part is None:
            await self._check_own_log(unlock_key)
        elif self.manager.views.nodes.get(own.node_id) is None:
            raise Rejected(Reason.UNAVAILABLE, "this manager has not received the swarm's log, and cannot go on alone")
        request.spec.check()
        self._root_of(request)
        interfaces = await self._networks.interfaces()
        addresses = await addresses_after_fork(
            self._context.drivers.peers, own.addresses, request.addresses, interfaces, is_listening=part is not None
        )
        peer, history = new_peer(self._context.entropy), new_history(self._context.entropy)
        with trio.CancelScope(shield=True):
            # The other managers refuse its connections before it becomes a cluster of its own.
            fork = ForkCluster(at=self._context.clock.now_ns(), peer=peer, history=history, addresses=addresses)
            await self._context.application.execute(fork, cause=cause)
            await self._stop()
            await self._resume(unlock_key)
            with trio.move_on_after(JOIN_S):
                await self._prepared()
        if self._error:
            raise Rejected(Reason.SYSTEM, self._error)
        return own.node_id

    async def _check_own_log(self, unlock_key: bytes) -> None:
        """Verify `cluster/` of a manager that has failed, because a recorded fork cannot be undone. Raises Rejected."""
        try:
            backup = await trio.to_thread.run_sync(
                restoring.read_backup, self._folder.path, unlock_key, self._context.entropy
            )
        except (Rejected, DriverError) as error:
            raise Rejected(Reason.UNAVAILABLE, f"this manager cannot go on alone: {error.message}") from error
        if backup.node_id != self._membership.node_id:
            raise Rejected(Reason.UNAVAILABLE, self._foreign_log)

    async def join(self, request: JoinSwarm, cause: Cause) -> None:
        """Return when this node is part of the cluster. Raises Rejected and DriverError. This node is then in no
        cluster, although the cluster may list it. But if it was admitted and then fails or waits for 20 s, it stays a
        member and keeps trying."""
        from engine.reactors.swarm.node.joining import ask_to_join

        async with self._turn:
            if self._membership.joined:
                await self._redirect(request)
                return
            self._check_no_foreign_log()
            deadline = trio.current_time() + JOIN_S
            place = await ask_to_join(self._context.drivers.peers, request, await self._networks.interfaces())
            joined = ReportJoined(
                at=self._context.clock.now_ns(),
                cluster_id=place.joined.cluster_id,
                node_id=place.joined.node_id,
                peer=place.joined.manager.peer if place.joined.manager is not None else 0,
                addresses=place.addresses,
                managers=place.joined.managers,
                history=place.joined.history,
            )
            unlock_key = place.joined.manager.unlock_key if place.joined.manager is not None else b""
            with trio.CancelScope(shield=True):
                await self._folder.remove()
                await trio.to_thread.run_sync(self._folder.key_file.write, place.keys, unlock_key)
                await self._context.application.execute(joined, cause=cause)
                await self._resume(unlock_key)
                if self._error:  # such as a port that another program has
                    words = self._error
                    self._folder.mark_disposable()
                    await self._leave(cause)
                    raise Rejected(Reason.SYSTEM, words)
        with trio.move_on_at(deadline):
            await self._prepared()
        if self._error:
            raise Rejected(Reason.SYSTEM, self._error)
        if self.status.state is LocalState.PENDING:
            raise Rejected(Reason.UNAVAILABLE, JOIN_LATE)

    async def _redirect(self, request: JoinSwarm) -> None:
        """Tell a worker that has lost its managers where they are now. Both sides prove by their certificates that they
        belong to one swarm, so the token is not needed. Raises Rejected on any other node of a swarm."""
        part = self._part
        if part is None or self._membership.peer or not part.agent.trouble or part.agent.removed:
            raise Rejected(Reason.UNAVAILABLE, ALREADY_JOINED)
        failures = []
        for address in request.managers:
            try:
                await (await part.agent.identity.dial(address)).frames.aclose()
            except DriverError as error:
                failures.append(f"It cannot use {address} as a manager of its present swarm: {error.message}.")
            else:
                await self._report(ReportManagers(managers=(join_address(*split_address(address, PORT)),)))
                return
        raise Rejected(Reason.UNAVAILABLE, " ".join((ALREADY_JOINED, *failures)))

    async def _prepared(self) -> None:
        """Return when this node has its role in the cluster, or has failed."""
        part, ended = self._part, self._ended
        if part is None:
            return

        async def watch() -> None:
            await ended.wait()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await part.prepared()
            nursery.cancel_scope.cancel()

    async def leave(self, *, force: bool, cause: Cause) -> None:
        """Raises Rejected UNAVAILABLE: a manager can leave only with force."""
        async with self._turn:
            own = self._membership
            if not own.joined:
                raise Rejected(Reason.UNAVAILABLE, NOT_JOINED)
            if self._locked and not force:
                raise Rejected(Reason.UNAVAILABLE, LEAVE_LOCKED)
            if own.peer and not force:
                raise Rejected(Reason.UNAVAILABLE, leaving_manager(*self._count_managers()))
            with trio.CancelScope(shield=True):
                await self._leave(cause)

    async def _leave(self, cause: Cause) -> None:
        """Only a manager that runs knows that the log is its own. Any other sets it aside."""
        was_manager = bool(self._membership.peer)
        if was_manager and self._part is not None:
            self._folder.mark_disposable()
        await self._context.application.execute(LeaveCluster(at=self._context.clock.now_ns()), cause=cause)
        await self._stop(goodbye=True)
        await self._clear(set_aside=was_manager)

    async def _clear(self, *, set_aside: bool = False) -> None:
        """Remove what a cluster has left on this node. The directory goes last: while it exists, each start does this
        again. set_aside: move a log that may not be deleted out of the way."""
        from engine.reactors.swarm.agent.task_agent import clear_node

        clear = partial(clear_node, self._context, self._support)
        is_clear = await log_failure(clear, "the swarm's tasks are not all removed")
        if self._folder.has_foreign_log and set_aside and is_clear:
            aside = await trio.to_thread.run_sync(self._folder.set_aside, "before-leave-")
            logger.warning("this manager could not use the swarm's log, which is in %s now", aside)
        elif self._folder.has_foreign_log:
            logger.warning("%s", self._foreign_log)
        elif is_clear:
            await self._folder.remove()

    async def unlock(self, key: str) -> None:
        """Continue with a cluster whose keys are locked. Raises Rejected."""
        from engine.eventlog.cluster_keys import parse_unlock_key

        async with self._turn:
            if not self._locked:
                self._require_manager()
                raise Rejected(Reason.CONFLICT, "swarm is not locked")
            try:
                unlock_key = parse_unlock_key(key)
            except ValueError as error:
                raise Rejected(Reason.INVALID, str(error)) from error
            await self._resume(unlock_key)
            if self._locked:
                raise Rejected(Reason.UNAUTHORIZED, "swarm could not be unlocked: invalid key provided")
            if self._error:
                raise Rejected(Reason.SYSTEM, f"swarm component could not be started: {self._error}")

    def _count_managers(self) -> tuple[int, int]:
        """Return the numbers of (reachable, unreachable) managers; zero if this manager does not know them."""
        if self._part is None or not self._part.is_prepared:
            return 0, 0
        manager = self._as_manager(self._part)
        managers = [node for node in manager.views.nodes if node.peer]
        reachable = sum(1 for node in managers if manager.can_vote_now(node))
        return reachable, len(managers) - reachable

    # -- orders of the leader ------------------------------------------------------------------------------------------

    async def take_orders(self, orders: SessionMessage) -> None:
        """Store the managers' addresses, and change this node's role if required."""
        own = self._membership
        if orders.managers != own.managers:
            await self._report(ReportManagers(managers=orders.managers))
        if (orders.manager.peer if orders.manager is not None else 0) != own.peer:
            self._nursery.start_soon(self._change_role, orders, name="change of role")

    async def _change_role(self, orders: SessionMessage) -> None:
        keys = orders.manager
        peer = keys.peer if keys is not None else 0
        async with self._turn:
            if not self._membership.joined or self._membership.peer == peer or self._part is None:
                return
            if self._membership.peer and orders.history != self._membership.history:
                return  # They arrived during a fork.
            identity = self._part.agent.identity
            await self._stop()
            try:
                # A manager needs the key of values after a crash, so it gets it first and, in `_resume`, loses it last.
                if keys is not None:
                    await identity.hold(keys.values, keys.unlock_key)
                else:
                    self._folder.mark_disposable()
                await self._report(ReportRole(at=self._context.clock.now_ns(), peer=peer, history=orders.history))
            except DriverError as error:
                logger.warning("this node's role can not be changed: %s", error.message)
                await trio.sleep(RESTART_S)  # its next session brings the same orders
            await self._resume(identity.unlock_key)

    async def _watch_addresses(self, part: Manager | Worker) -> None:
        """Return when the host has other addresses, with which the node's role then starts again."""
        agent = part.agent
        while True:
            own, interfaces = self._membership, await self._networks.interfaces(addressed_only=True)
            if own.joined:  # A new cluster is recorded after its manager has started.
                addresses = await current_addresses(own, interfaces, agent.identity.dial)
                if addresses != own.addresses:
                    self._nursery.start_soon(self._move, agent, addresses, name="change of address")
                    return
                if agent.condition.is_stranded != is_stranded(addresses, interfaces):
                    agent.condition.is_stranded = not agent.condition.is_stranded
                    part.describe_again()
            await trio.sleep(ADDRESS_CHECK_S)

    async def _move(self, agent: Agent, addresses: NodeAddresses) -> None:
        async with self._turn:
            if self._part is not None and self._part.agent is agent:
                await self._stop()
                await self._record_addresses(addresses)
                await self._resume(agent.identity.unlock_key)

    async def _record_addresses(self, addresses: NodeAddresses) -> None:
        if addresses != self._membership.addresses:
            logger.warning("this host's addresses have changed; it advertises %s now", addresses.advertise)
            await self._report(ReportAddresses(addresses=addresses))

    async def _report(self, command: Command) -> None:
        await self._context.report_with_retry("cluster", "orders", command)

    # -- the task of this node's part ----------------------------------------------------------------------------------

    @property
    def _membership(self) -> MembershipState:
        return self._context.application.state(MEMBERSHIP, SELF)

    def _new_membership(self, addresses: NodeAddresses) -> ReportJoined:
        entropy = self._context.entropy
        return ReportJoined(
            at=self._context.clock.now_ns(),
            cluster_id=new_cluster_id(entropy),
            node_id=new_node_id(entropy),
            peer=new_peer(entropy),
            addresses=addresses,
        )

    def _root_of(self, request: InitSwarm) -> Root:
        """Return the user's root, or a new one. Raises Rejected."""
        from engine.peers import certificates
        from engine.reactors.swarm.identity import utc

        brought = request.signing_root
        try:
            return certificates.root_of(brought.certificate, brought.key, utc(self._context.clock.now_ns()))
        except certificates.InvalidCertificateError as error:
            raise Rejected(Reason.INVALID, str(error)) from error

    async def _found(self, request: InitSwarm, joined: ReportJoined, cause: Cause) -> None:
        from engine.reactors.swarm.identity import NodeIdentity, first_keys, utc

        now, root = utc(joined.at), self._root_of(request)
        if not root.key:
            raise Rejected(Reason.INVALID, NO_ROOT_KEY)
        keys = first_keys(self._context.entropy, root, joined.node_id, joined.cluster_id, now)
        membership = MembershipState(
            cluster_id=joined.cluster_id, node_id=joined.node_id, peer=joined.peer, addresses=joined.addresses
        )
        await self._folder.remove()
        try:
            await trio.to_thread.run_sync(self._folder.key_file.write, keys)
            self._folder.mark_disposable()
            identity = NodeIdentity(self._context, self._folder.key_file, keys, peer=joined.peer)
            part = await self._start(membership, identity, found=True)
            await self._as_manager(part).settings.create(request, root, cause)
            await self._context.application.execute(joined, cause=cause)
        except BaseException:
            await self._stop()
            await self._folder.remove()
            raise
        self._folder.keep()

    async def _resume(self, unlock_key: bytes) -> None:
        """Start this node's role in its cluster. An error becomes part of this node's state."""
        from engine.eventlog.cluster_keys import KeysLockedError
        from engine.reactors.swarm.identity import NodeIdentity

        self._locked, self._error = False, ""
        try:
            keys = await trio.to_thread.run_sync(self._folder.key_file.read, unlock_key)
            identity = NodeIdentity(self._context, self._folder.key_file, keys, unlock_key, peer=self._membership.peer)
            self._check_folder(identity)
            if self._membership.peer:
                self._folder.keep()
            else:
                await identity.hold(b"")
                identity.check_expiry()
                await trio.to_thread.run_sync(self._folder.remove_log)
            await self._record_addresses(
                await current_addresses(self._membership, await self._networks.interfaces(), None)
            )
            if self._membership.must_fork:
                await self._report(ReportLogForked(point=await self._folder.fork_log(self._membership.peer)))
            with ungrouped():
                await self._start(self._membership, identity)
        except KeysLockedError:
            self._locked = True
        except Exception as error:
            self._fail(error, unlock_key)

    def _check_folder(self, identity: NodeIdentity) -> None:
        """Raises DriverError if `cluster/` belongs to another node, or to this worker as a former manager."""
        own = self._membership
        if identity.node_id != own.node_id or (not own.peer and self._folder.has_foreign_log):
            raise DriverError("take part in the swarm", self._foreign_log)

    def _fail(self, error: Exception, unlock_key: bytes) -> None:
        """Try again later, because a full disk or a taken port may pass."""
        if not isinstance(error, DriverError):
            logger.error("this node's part in its swarm has failed", exc_info=error)
            error = DriverError("take part in the swarm", FAILED)
        if error.message != self._last_logged:
            logger.error("this node takes no part in its swarm: %s", error.message)
        self._error = self._last_logged = error.message
        self._restart_key = unlock_key
        if not isinstance(error, LogDamaged):
            self._nursery.start_soon(self._restart, name="restart of the swarm")

    async def _start(
        self, membership: MembershipState, identity: NodeIdentity, *, found: bool = False
    ) -> Manager | Worker:
        from engine.reactors.swarm.agent.description import SelfDescription
        from engine.reactors.swarm.manager.manager import Manager
        from engine.reactors.swarm.node.worker import Worker

        describe = SelfDescription(self._context, self._support.describe, membership.addresses)
        await describe.use_key(identity.keys.tunnel_key)
        part: Manager | Worker
        if membership.peer:
            part = Manager(
                self._context, self._folder.path, membership, identity, describe, self.take_orders, found=found
            )
        else:
            part = Worker(self._context, membership, identity, describe, self.take_orders)
        self._stopping, self._ended = trio.Event(), trio.Event()
        await self._nursery.start(self._run, part, membership.node_id, describe)
        self._part = part
        return part

    async def _run(
        self, part: Manager | Worker, node_id: NodeID, description: SelfDescription, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run until stopped, or until the cluster's log is found damaged, which ends only this role and not the
        engine."""
        from engine.reactors.swarm.agent.task_agent import TaskAgent

        started, tasks = False, TaskAgent(self._context, self._support, node_id, part.services, part.agent.condition)
        try:
            with ungrouped():
                async with part.running(), trio.open_nursery() as nursery:
                    run_forever(nursery, "tasks", tasks.run)
                    run_forever(nursery, "description", partial(description.run, part.describe_again))
                    run_forever(nursery, "addresses", partial(self._watch_addresses, part))
                    identity = part.agent.identity
                    run_forever(nursery, "tunnel key", partial(description.follow_key, identity, part.describe_again))
                    data_root, condition = self._folder.path.parent, part.agent.condition
                    run_forever(
                        nursery, "disk", partial(watch_disk, self._context, data_root, condition, part.describe_again)
                    )
                    started, self.guests, self.router = True, tasks.guests, tasks.router
                    task_status.started()
                    await self._stopping.wait()
                    nursery.cancel_scope.cancel()
        except Exception as error:
            if not started:
                raise
            self._fail(error, part.agent.identity.unlock_key)
        finally:
            self._part = self.guests = self.router = None
            self._ended.set()

    async def _restart(self) -> None:
        await trio.sleep(RESTART_S)
        async with self._turn:
            if self._part is None and self._error and self._membership.joined:
                await self._resume(self._restart_key)

    async def _stop(self, *, goodbye: bool = False) -> None:
        """goodbye: tell the leader, which reports the node down. Not if it comes back at once in another role."""
        if goodbye and self._part is not None:
            await self._part.agent.say_goodbye()
        if self._part is not None:
            self._stopping.set()
            await self._ended.wait()
        self._locked, self._error, self._restart_key = False, "", b""

    @staticmethod
    def _as_manager(part: Manager | Worker) -> Manager:
        from engine.reactors.swarm.manager.manager import Manager

        assert isinstance(part, Manager), "the node's log says that it is a manager"
        return part
