"""Checks whether a rollback would succeed, without changing anything.

This is done before an upgrade begins (unless it has `--no-rollback`), and before `docker rollback` reverts one.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE
from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.kept import KeptState, ObjectKind
from engine.aggregates.upgrade import Rollback
from engine.aggregates.values.ids import short
from engine.aggregates.values.volume.folders import Data, Volume
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.undo.checks import HostChecks
from engine.operations.undo.requests import UndoOperations
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import volume_for
from engine.planning.undo.restore import Rehearsal, commands_for
from engine.planning.undo.successors import Successors, check_kept, removal_of
from engine.planning.upgrade import steps
from engine.planning.upgrade.members import state_of
from engine.planning.upgrade.rollback import actions, warnings
from engine.reactors.container.start_stop import wait_until_settled
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.retention import RetentionPolicy
from engine.reactors.volume.freezing import users_of


class Rehearsed(NamedTuple):
    """What a rollback would do.

    Attributes:
        actions: What it does to containers and networks, such as "remove shop-web-2".
        images: The removed images that must be restored first.
        registries: The host names of the registries from which these are pulled.
    """

    actions: Sequence[str]
    warnings: Sequence[str]
    images: Sequence[KeptState]
    registries: Sequence[str]


class RollbackRehearsal:
    """Checks whether a rollback would succeed, without changing anything.

    Methods raise Rejected for a rollback that would fail, and DriverError.
    """

    def __init__(
        self,
        store: StateStore,
        undo: UndoOperations,
        snapshots: SnapshotOperations,
        enforcer: PolicyEnforcer,
        retention: RetentionPolicy,
        host: HostChecks,
    ) -> None:
        self._store = store
        self._undo = undo
        self._snapshots = snapshots
        self._enforcer = enforcer
        self._retention = retention
        self._host = host

    async def check_return(
        self, containers: Sequence[ContainerState], replaced: Sequence[ContainerState], cause: Cause
    ) -> None:
        """Before an upgrade, check that a rollback could bring back the project's present `containers`.

        `replaced` are those among them that the upgrade stops, and may replace or remove.
        """
        terms = partial(self._retention.unconditional_terms, cause)
        check_kept(list(removal_of(Successors(containers=tuple(replaced), networks=()), self._store.views, terms)))
        running = [state for state in containers if not is_stopped(state)]
        self._check_namespace_owners({state.container_id for state in containers}, running)
        await self._host.check_binds_and_devices(running)
        await self._check_policy(replaced, Rehearsal(self._store.log.newest))

    async def rehearse(self, scope: str, rollback: Rollback) -> Rehearsed:
        """Do a dry run of a rollback, and return what it would do.

        If it is refused and a container has changed its state meanwhile, it is repeated. The refusal may be temporary:
        for example, a container cannot be removed while it is starting.
        """
        store = self._store
        while True:
            settled = [await wait_until_settled(store, member.container_id, pauses=True) for member in rollback.former]
            try:
                return await self._rehearse(scope, rollback)
            except Rejected:
                pairs = ((before, store.newest(before.container_id)) for before in settled)
                if all((before.run, before.status) == (now.run, now.status) for before, now in pairs):
                    raise

    async def _rehearse(self, scope: str, rollback: Rollback) -> Rehearsed:
        store = self._store
        views = store.views
        now_ns = store.clock.now_ns()
        snapshots = list(map(views.snapshots.find, rollback.restore))
        removals = steps.removals(scope, rollback.wanted, rollback.former, steps.to_restart(rollback, views), views)
        successors = Successors(containers=removals.containers, networks=removals.networks)
        before = [
            *removal_of(successors, views, partial(self._retention.unconditional_terms, rollback.by)),
            *(volume_for(snapshot, now_ns) for snapshot in snapshots if snapshot.volume in rollback.new_volumes),
        ]
        check_kept(before)
        rehearsal = Rehearsal(store.log.newest)
        rehearsal.execute(before)
        records = steps.restores(rollback.wanted, rehearsal.views(views))
        states = [(member, state) for member in rollback.wanted if (state := state_of(member, views))]
        running = [state for member, state in states if steps.must_run(member, state)]
        own_ids = {member.container_id for member in (*rollback.wanted, *rollback.former)}
        paused = await self._check_other_users(own_ids, [snapshot.data for snapshot in snapshots])
        self._check_namespace_owners(own_ids, running)
        starting = {state.container_id: state for state in running if is_stopped(state) or state in removals.stop}
        await self._host.check_binds_and_devices(list(starting.values()))
        await self._host.check_redirects(starting.values(), snapshots)
        images = [record for record in records if record.removed.kind is ObjectKind.IMAGE]
        rehearsal.execute(commands_for(images, views, rollback.by, now_ns))
        await self._check_policy((s for _, s in states if views.containers.get(s.container_id) is None), rehearsal)
        started = [replace(r, removed=replace(r.removed, was_running=r.removed.key in starting)) for r in records]
        registries = await self._undo.rehearse_records(started, rollback.by, before)
        await self._snapshots.rehearse(snapshots)
        found = (
            *await self._host.bind_warnings(starting.values()),
            *(
                f"{state.name} is paused during the restore, because it mounts a parent folder of the restored data"
                for state in paused
            ),
            *warnings(rollback, removals, views),
            *await self._snapshots.restore_warnings(snapshots),
        )
        return Rehearsed(
            list(actions(rollback, removals, running, views)), list(dict.fromkeys(found)), images, registries
        )

    async def _check_other_users(self, own_ids: Collection[str], restored: Sequence[Data]) -> list[ContainerState]:
        """Check the containers outside the project that use the restored data, and return those to pause."""
        for data, user in users_of(self._store, (data for data in restored if isinstance(data, Volume))):
            if user.container_id not in own_ids and not is_stopped(user):
                problem = f"container {user.name} uses volume {data.name}"
                raise Rejected(Reason.CONFLICT, f"{problem}; stop it, or make it a service of the project")
        return await self._snapshots.check_folders(restored, own_ids, may_pause=True)

    def _check_namespace_owners(self, own_ids: Collection[str], running: Sequence[ContainerState]) -> None:
        available = {state.container_id for state in running}
        for state in running:
            for other in map(self._store.container, set(shared_namespaces.dependencies(state)) - available):
                if other.container_id in own_ids or not other.alive:
                    name = other.name or short(other.container_id)
                    problem = "was removed" if other.status in (Status.REMOVED, Status.ABSENT) else "is not running"
                    problem = "the rollback would remove" if other.alive else problem
                    raise Rejected(
                        Reason.CONFLICT,
                        f"{state.name} shares the network or another namespace "
                        f"of the container {name}, which {problem}",
                    )

    async def _check_policy(self, restored: Iterable[ContainerState], rehearsal: Rehearsal) -> None:
        """Check the images that the restored containers would run or mount."""
        for state in restored:
            mounted = ((point.source, point.image_id) for point in state.mounts if point.image_id)
            for name, image_id in ((state.config.image, state.image_id), *mounted):
                await self._enforcer.check_use(name, rehearsal.state(IMAGE, image_id))
