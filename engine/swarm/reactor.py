"""The engine's front for its swarm.

An engine without a swarm imports only this module, drivers.py, node/folder.py and agent/task_support.py. The rest is
loaded through a factory of engine/daemon/bootstrap.py, when the node is a member or is asked to become one.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Cause
from engine.aggregates.swarm.membership import SELF, AddressRequest
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.swarm.cluster import NodeID
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import Reason, Rejected
from engine.lib.files import exists
from engine.planning.swarm.membership import NO_MANAGER, InitSwarm, JoinSwarm, SwarmStatus
from engine.swarm.agent.task_support import TaskSupport
from engine.swarm.drivers import NodeDrivers
from engine.swarm.node.folder import SwarmFolder

if TYPE_CHECKING:
    from engine.planning.swarm.assignment.items import Assigned
    from engine.swarm.agent.attachments import NodeAttachments
    from engine.swarm.agent.router import Router
    from engine.swarm.manager.manager import Manager
    from engine.swarm.node.membership import Membership
    from engine.swarm.node.worker import Worker

LoadSwarm = Callable[[], "type[Membership]"]
"""Imports everything that a member of a swarm needs."""


class SwarmReactor:
    """Answers questions about this node's swarm, and passes commands on to `Membership`."""

    def __init__(
        self, store: StateStore, drivers: NodeDrivers, data_root: str, support: TaskSupport, load_swarm: LoadSwarm
    ) -> None:
        self._store = store
        self._drivers = drivers
        self._support = support
        self._load_swarm = load_swarm
        self._folder = SwarmFolder(Path(data_root))
        self._membership: Membership | None = None
        self._nursery: trio.Nursery

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Continue with the swarm in the node's log, until cancelled. `after` is not needed: the state suffices."""
        async with trio.open_nursery() as self._nursery:
            if self._is_joined or exists(self._folder.path):
                await self._load().recover()
            run_forever(self._nursery, "swarm", trio.sleep_forever)  # Keeps the nursery open for a later membership.
            task_status.started()

    def _load(self) -> Membership:
        if self._membership is None:
            membership_class = self._load_swarm()
            self._membership = membership_class(self._store, self._drivers, self._folder, self._support, self._nursery)
        return self._membership

    @property
    def _is_joined(self) -> bool:
        return self._store.log.state(MEMBERSHIP, SELF).joined

    # -- questions -----------------------------------------------------------------------------------------------------

    @property
    def status(self) -> SwarmStatus:
        """What `docker info` shows."""
        if not self._is_joined:
            return SwarmStatus(error=self._folder.foreign_log_message if self._folder.has_foreign_log else "")
        # A read-only engine does not run its swarm.
        return self._membership.runner.status if self._membership else SwarmStatus()

    @property
    def role(self) -> Manager | Worker | None:
        """None while the node is in no swarm, is locked, or has failed."""
        return self._membership.runner.role if self._membership else None

    @property
    def manager(self) -> Manager:
        """See `RoleRunner.require_manager`."""
        if self._membership is None:
            raise Rejected(Reason.UNAVAILABLE, NO_MANAGER)
        return self._membership.runner.require_manager()

    @property
    def attachments(self) -> NodeAttachments | None:
        """Attaches standalone containers to the swarm's networks, while a role runs."""
        agent = self._membership.runner.agent if self._membership else None
        return agent.attachments if agent else None

    @property
    def router(self) -> Router | None:
        """Keeps this node's networks and tunnels, while a role runs."""
        agent = self._membership.runner.agent if self._membership else None
        return agent.router if agent else None

    @property
    def assignments(self) -> Assigned | None:
        """The assignments that this node's networks follow, while a role runs."""
        return self.router.in_force if self.router else None

    @property
    def certificate_validity(self) -> tuple[int, int] | None:
        """The start and the end (ns) of this node's certificate, while a role runs."""
        return self.role.identity.validity if self.role else None

    @property
    def node_conditions(self) -> tuple[Condition, ...]:
        """The conditions that the swarm's log has for this node."""
        if self.role is None:
            return ()
        state = self._store.log.state(MEMBERSHIP, SELF)
        node = self.manager.views.nodes.get(state.node_id) if state.peer else None
        return node.conditions if node else self.role.session.logged_conditions

    # -- commands: see `Membership` ------------------------------------------------------------------------------------

    async def init(self, request: InitSwarm, cause: Cause) -> NodeID:
        return await self._load().init(request, cause)

    async def join(self, request: JoinSwarm, cause: Cause) -> None:
        await self._load().join(request, cause)

    async def leave(self, *, force: bool, cause: Cause) -> None:
        await self._load().leave(force=force, cause=cause)

    async def unlock(self, key: str) -> None:
        await self._load().unlock(key)

    async def restore(self, path: Path, requested: AddressRequest, unlock_key: bytes, cause: Cause) -> list[str]:
        return await self._load().restore(path, requested, unlock_key, cause)

    async def stop(self) -> None:
        if self._membership:
            await self._membership.stop()

    async def teardown(self) -> None:
        if self._membership:
            await self._membership.teardown()
