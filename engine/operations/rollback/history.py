"""Records a deployment when its containers are being replaced, takes its snapshots, and drops it.

Nothing is recorded for a container that is merely removed. A deployment has its own copy of each container's secrets,
under a key that is erased when the deployment is dropped.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import takewhile

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER, DEPLOYMENT, SNAPSHOT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.deployment import (
    Deployment,
    DropDeployment,
    HistoryState,
    Member,
    RecordDeployment,
    ReportDeploymentSnapshots,
    role_of,
    scope_of,
)
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.snapshot import RemoveSnapshot, SnapshotStatus
from engine.aggregates.values.container.compose import REPLACE_LABEL
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.labels import ON_REPLACE, SKIP, SNAPSHOT_LABEL
from engine.concurrency.keyed_tasks import KeyedLocks, log_failure
from engine.drivers.interfaces.snapshots import Progress
from engine.errors import DriverError, Reason, Rejected
from engine.operations.context import EngineContext
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning import transactions
from engine.planning.rollback.recipes import Recipe, differences, recipe_of
from engine.planning.snapshot import has_own_files, timestamp_of
from engine.planning.undo.removals import is_same_command
from engine.projections.kept import Records


class DeploymentHistory:
    """The deployments of all scopes. Methods raise Rejected and DriverError."""

    def __init__(self, context: EngineContext, snapshots: SnapshotOperations) -> None:
        self._context = context
        self._snapshots = snapshots
        self.locks = KeyedLocks()
        """By scope. Held from reading a history until its change is in the log."""
        self._unused_keys: set[str] = set()

    def state(self, scope: str) -> HistoryState:
        return self._context.application.newest(DEPLOYMENT, scope)

    def containers(self, scope: str) -> list[ContainerState]:
        """Return the containers that a scope has now, oldest first."""
        views = self._context.views
        kind, _, name = scope.partition("/")
        candidates = views.containers if kind == "project" else filter(None, [views.containers.named(name)])
        return [state for state in candidates if scope_of(state) == scope and state.status is not Status.REMOVING]

    def last_containers(self, scope: str) -> list[ContainerState]:
        """Return the containers of a scope, or if it has none, those of the last removal that undo keeps."""
        removed = self._context.views.kept.of_scope(scope)
        if (present := self.containers(scope)) or not removed:
            return present
        last = max((next(reversed(records.values())) for records in removed.values()), key=lambda record: record.at)
        return list(_removed_by(last.by, last.at, removed).values())

    def recipe(self, state: ContainerState) -> Recipe:
        return recipe_of(state, partial(self._network_settings, state), self._context.vault.decrypt)

    def open(self, member: Member) -> Recipe:
        return msgspec.json.decode(self._context.vault.decrypt(member.recipe), type=Recipe)

    def _network_settings(self, container: ContainerState, name: str) -> NetworkSettings | None:
        """Return the user's network on which a container last ran, even if another one has its name now."""
        views = self._context.views
        used_at = max(container.created_at, container.started_at)
        since = list(takewhile(lambda record: record.at >= used_at, views.kept.networks_named(name)))
        if since and since[-1].removed.network is not None:
            return since[-1].removed.network.settings
        network = views.networks.named(name)
        return network.settings if network and network.user_defined and not network.settings.of_swarm else None

    # -- updates -------------------------------------------------------------------------------------------------------

    async def container_created(self, new: ContainerState, cause: Cause) -> None:
        """Record the present deployment if this container is the first of a command to replace one of it."""
        scope = scope_of(new)
        async with self.locks.hold(scope):
            history = self.state(scope)
            replaced = self._replaced_by(new, scope, cause) if history.rollback is None else []
            if not replaced:
                return
            old = replaced[0]
            if not differences(self.recipe(old), self.recipe(new)):
                return
            if _is_recorded(history, replaced, new, cause):
                return
            if self._context.config.undo.enabled or self._labelled_volumes(replaced):
                async with self.new_deployment(history, replaced, cause) as deployment:
                    record = RecordDeployment(scope=scope, deployment=deployment)
                    await self._context.application.execute(record, cause=cause)

    def _replaced_by(self, new: ContainerState, scope: str, cause: Cause) -> list[ContainerState]:
        """Return the container that a new one replaces, followed by the others of its deployment; or nothing."""
        role = _role(new)
        present = [state for state in self.containers(scope) if state.container_id != new.container_id]
        members = {_role(state): state for state in present if state.has_been_started}
        removed = self._context.views.kept.of_scope(scope)
        if role not in members:
            if role not in removed:
                return []
            last = next(reversed(removed[role].values()))
            members = _removed_by(last.by, last.at, removed) | members
        # This command may have removed orphans, scaled down, or recreated unchanged services before it came here.
        absent = {other: records for other, records in removed.items() if other not in members}
        members |= _removed_by(cause, new.created_at, absent, since=members[role].created_at)
        # A container that has not started yet is new, unless an earlier update has created it and its start has failed,
        # or it is all that is left of an equal one which undo does not keep.
        deployments = self.state(scope).deployments
        known_names = {member.name for member in deployments[-1].members} if deployments else set()
        waiting = (each for each in present if each.name in known_names or REPLACE_LABEL in (each.config.labels or {}))
        members = {_role(state): state for state in waiting} | members
        return list(map(_as_it_ran, (members.pop(role), *members.values())))

    def _labelled_volumes(self, containers: Sequence[ContainerState]) -> set[VolumeName]:
        """Return the containers' volumes that ask for snapshots, except those that were created anew since."""
        volumes = self._context.views.volumes
        return {
            volume.name
            for state in containers
            for volume in map(volumes.get, transactions.volume_names(state.mounts))
            if volume is not None and volume.labels.get(SNAPSHOT_LABEL) == ON_REPLACE
            if has_own_files(volume) and volume.created_at <= state.created_at
        }

    @asynccontextmanager
    async def new_deployment(
        self,
        history: HistoryState,
        containers: Sequence[ContainerState],
        cause: Cause,
        more_volumes: Iterable[VolumeName] = (),
    ) -> AsyncIterator[Deployment]:
        """Yield the next deployment, for the block to record. If it does not, the keys are erased."""
        context = self._context
        owners, members = [], []
        try:
            for state in sorted(containers, key=lambda state: state.name):
                owners.append(f"{DEPLOYMENT.stream(context.entropy.hex_id())}:{CONTAINER.stream(state.container_id)}")
                box = await context.vault.encrypt(owners[-1], msgspec.json.encode(self.recipe(state)))
                members.append(
                    Member(container_id=state.container_id, name=state.name, image_id=state.image_id, recipe=box)
                )
            now_ns = context.clock.now_ns()
            yield Deployment(
                number=history.next_number,
                deployed_at=max((state.created_at for state in containers), default=now_ns),
                replaced_at=now_ns,
                replaced_by=Cause(actor=cause.actor, correlation=cause.correlation),
                members=tuple(members),
                volumes=tuple(sorted(self._labelled_volumes(containers).union(more_volumes))),
                snapshot=f"deployment-{history.next_number}-{timestamp_of(now_ns)}",
            )
        finally:
            recorded = (member for each in self.state(history.scope).deployments for member in each.members)
            self._unused_keys |= set(owners) - {member.recipe.owner for member in recorded}
            with trio.CancelScope(shield=True):
                await log_failure(self.erase_unused_keys, "cannot erase the keys of a deployment")

    # -- snapshots -----------------------------------------------------------------------------------------------------

    async def before_start(self, state: ContainerState, cause: Cause) -> None:
        """Take the snapshots that the container's project is waiting for. Only a new container depends on them."""
        scope = scope_of(state)
        history = self._context.views.deployments.get(scope)
        if history is None or not history.awaiting_snapshots or state.alive:
            return
        if (state.config.labels or {}).get(SNAPSHOT_LABEL) == SKIP:
            await self.skip_snapshots(scope, f"{state.name} has the label {SNAPSHOT_LABEL}={SKIP}", cause)
            return
        try:
            await self.take_snapshots(scope, cause)
        except (Rejected, DriverError) as error:
            if state.has_been_started:
                return
            remedy = f"to start without one, give the container the label {SNAPSHOT_LABEL}={SKIP}"
            raise Rejected(
                Reason.SYSTEM, f"cannot take a snapshot before the update: {error.message}; {remedy}"
            ) from error

    async def take_snapshots(self, scope: str, cause: Cause) -> None:
        """Take the snapshots that deployments are waiting for. Those that exist already stay."""
        views = self._context.views
        async with self.locks.hold(scope):
            history = self.state(scope)
            for deployment in history.deployments:
                if deployment.number not in history.awaiting_snapshots:
                    continue
                names = (
                    name for name in deployment.volumes if not views.snapshots.ready(f"{name}@{deployment.snapshot}")
                )
                if volumes := [volume for volume in map(views.volumes.get, names) if volume and has_own_files(volume)]:
                    await self._snapshots.create(volumes, deployment.snapshot, Progress(), cause)
                report = ReportDeploymentSnapshots(scope=scope, number=deployment.number)
                await self._context.application.execute(report, cause=cause)

    async def skip_snapshots(self, scope: str, reason: str, cause: Cause) -> None:
        async with self.locks.hold(scope):
            numbers = sorted(self.state(scope).awaiting_snapshots)
            reports = [ReportDeploymentSnapshots(scope=scope, number=number, skipped=reason) for number in numbers]
            await self._context.application.execute(*reports, cause=cause)

    # -- dropping ------------------------------------------------------------------------------------------------------

    async def drop(
        self, scope: str, deployments: Sequence[Deployment], reason: str, cause: Cause, *first: Command
    ) -> None:
        """Drop deployments with their snapshots, after the commands `first`, and erase their keys. Hold the lock."""
        application = self._context.application
        commands: list[Command] = [*first]
        for deployment in deployments:
            commands.append(DropDeployment(scope=scope, number=deployment.number, reason=reason))
            snapshots = (application.newest(SNAPSHOT, reference) for reference in deployment.snapshots)
            commands += [RemoveSnapshot(reference=s.reference) for s in snapshots if s.status is SnapshotStatus.READY]
        with trio.CancelScope(shield=True):
            await application.execute(*commands, cause=cause)
            self._unused_keys |= {member.recipe.owner for deployment in deployments for member in deployment.members}
            await self.erase_unused_keys()

    async def erase_unused_keys(self) -> None:
        """Erase the keys of dropped deployments. After a crash, the next start finds them as keys without an owner."""
        if owners := sorted(self._unused_keys):
            await self._context.vault.erase(*owners)
            self._unused_keys.difference_update(owners)


def _removed_by(command: Cause, at: int, removed: Mapping[str, Records], since: int = 0) -> dict[str, ContainerState]:
    """Return, by role, the last container that a command has removed.

    Args:
        command: One of its requests.
        at: The time of that request, in ns.
        removed: The candidates, by role.
        since: Earlier removals do not count.
    """
    found = {}
    for role, records in removed.items():
        for record in takewhile(lambda record: record.at >= since, reversed(records.values())):
            if record.removed.container and is_same_command(record.by, command, abs(at - record.at)):
                found[role] = CONTAINER.evolve(CONTAINER.initial(record.removed.key), record.removed.container)
            if role in found or record.at < at:
                break
    return found


def _as_it_ran(state: ContainerState) -> ContainerState:
    """Return a container with the networks of its last run.

    To change a network, Compose first stops its containers, disconnects them, and connects them without their aliases.
    """
    return state if state.alive else replace(state, networks=state.last_networks or state.networks)


def _is_recorded(history: HistoryState, replaced: Sequence[ContainerState], new: ContainerState, cause: Cause) -> bool:
    """Return whether the last deployment has these containers: from the same command, or from one that has failed."""
    if not history.deployments:
        return False
    last = history.deployments[-1]
    recorded = {member.container_id for member in last.members}
    if replaced[0].container_id not in recorded:
        return False
    has_no_old_snapshots = not last.volumes or last.number in history.awaiting_snapshots
    is_repeated = has_no_old_snapshots and recorded == {state.container_id for state in replaced}
    return is_repeated or is_same_command(last.replaced_by, cause, new.created_at - last.replaced_at)


def _role(state: ContainerState) -> str:
    return role_of(state.name, state.config.labels)
