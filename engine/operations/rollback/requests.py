"""What `docker rollback` asks for: list deployments, roll back, forget. The reactor carries a rollback out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Cause
from engine.aggregates.deployment import (
    Deployment,
    HistoryState,
    RecordDeployment,
    RequestRollback,
    Rollback,
    check_idle,
    role_of,
    scope_of,
)
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.labels import ON_REPLACE, SNAPSHOT_LABEL
from engine.drivers.interfaces.registry import Credentials
from engine.errors import DriverError, Reason, Rejected
from engine.gocompat import regexp
from engine.gocompat.timestamps import timestamp_ns
from engine.operations.container.host_ports import port_conflicts
from engine.operations.context import EngineContext
from engine.operations.image.policy import PolicyEnforcer
from engine.operations.rollback.history import DeploymentHistory
from engine.operations.undo import UndoOperations
from engine.planning.rollback.recipes import Recipe, changes, differences
from engine.planning.rollback.steps import (
    Plan,
    deployment_at,
    missing_containers,
    plan_rollback,
    ports_to_acquire,
    refuse_if,
)


class Listed(NamedTuple):
    """A deployment for users.

    Attributes:
        number: None for the present one.
        changes: From the deployment before it.
    """

    number: int | None
    deployed_at: int
    snapshots: Sequence[str]
    changes: Sequence[str]


class _Subject(NamedTuple):
    """A scope, and the role of the one container that is meant, or ""."""

    scope: str
    role: str = ""


class RollbackOperations:
    """The requests about deployments. Methods raise Rejected and DriverError."""

    def __init__(
        self, context: EngineContext, history: DeploymentHistory, undo: UndoOperations, enforcer: PolicyEnforcer
    ) -> None:
        self._context = context
        self._history = history
        self._undo = undo
        self._enforcer = enforcer

    def names(self) -> list[str]:
        """Return the projects and containers that have earlier deployments."""
        return sorted({history.name for history in self._context.views.deployments})

    def deployments(self, name: str) -> list[Listed]:
        """Return the deployments of a project or container, oldest first. Members whose keys are erased are missing."""
        scope = self._find(name).scope
        rows: list[Listed] = []
        before: list[Recipe] = []
        for deployment in self._history.state(scope).deployments:
            readable = (
                member for member in deployment.members if self._context.vault.decrypt_if_possible(member.recipe)
            )
            recipes = list(map(self._history.open, readable))
            snapshots = list(filter(self._context.views.snapshots.ready, deployment.snapshots))
            rows.append(
                Listed(deployment.number, deployment.deployed_at, snapshots, changes(before, recipes) if rows else ())
            )
            before = recipes
        if containers := self._history.containers(scope):
            deployed_at = max(state.created_at for state in containers)
            rows.append(Listed(None, deployed_at, (), changes(before, map(self._history.recipe, containers))))
        return rows

    async def roll_back(
        self,
        name: str,
        moment: str,
        cause: Cause,
        credentials: Mapping[str, Credentials],
        *,
        with_data: bool,
        dry_run: bool,
    ) -> tuple[Deployment, Plan, list[str]]:
        """Put a project or container back to the deployment at a moment, by default the last, and wait for that.

        Returns:
            The deployment, the steps, and the registries from which images are pulled, with `credentials`.

        Raises:
            Rejected: SYSTEM if the rollback has begun and failed. Otherwise nothing has changed.
        """
        subject = self._find(name)
        async with self._history.locks.hold(subject.scope):
            target, plan = self._plan(subject, moment, with_data=with_data)
            await self._check_binds(plan)
            await self._check_policy(plan)
            refuse_if(await port_conflicts(self._context, ports_to_acquire(plan, self._context.views)))
            registries: set[str] = set()
            for image_id in dict.fromkeys(recipe.image_id for recipe in plan.create):
                registries.update(await self._undo.restore_image(image_id, cause, credentials, dry_run=dry_run))
            if dry_run:
                return target, plan, sorted(registries)
            target, plan = self._plan(subject, str(target.number), with_data=with_data)  # A pull can take long.
            await self._check_policy(plan)  # now also of the images that were restored
            await self._request(self._history.state(subject.scope), target, plan, cause)
        after = await self._context.pump.until(DEPLOYMENT, subject.scope, lambda history: history.rollback is None)
        if after.error:
            raise Rejected(Reason.SYSTEM, f"the rollback of {name} has failed: {after.error}")
        return target, plan, sorted(registries)

    async def forget(self, name: str, cause: Cause) -> int:
        """Drop all deployments of a project or container. Return their number when their keys are erased."""
        subject = self._find(name)
        if subject.role:
            project = self._history.state(subject.scope).name
            raise Rejected(Reason.INVALID, f"container {name} belongs to the project {project}: name the project")
        async with self._history.locks.hold(subject.scope):
            deployments = self._history.state(subject.scope).deployments
            await self._history.drop(subject.scope, deployments, "a user asked to forget it", cause)
        return len(deployments)

    def _find(self, name: str) -> _Subject:
        """Find a project, or else a container."""
        views = self._context.views
        subjects = [_Subject(f"project/{name}"), _Subject(f"container/{name}")]
        if (container := views.containers.named(name) or views.containers.get(name)) is not None:
            scope = scope_of(container)
            is_service = scope.startswith("project/")
            subjects.append(_Subject(scope, role_of(container.name, container.config.labels) if is_service else ""))
        for subject in subjects:
            if views.deployments.get(subject.scope) is not None:
                return subject
        raise Rejected(Reason.NOT_FOUND, f"no project or container named {name} has an earlier deployment")

    def _plan(self, subject: _Subject, moment: str, *, with_data: bool) -> tuple[Deployment, Plan]:
        context = self._context
        history = self._history.state(subject.scope)
        check_idle(history)
        present = list(map(self._history.recipe, self._history.containers(subject.scope)))
        if moment:
            target = deployment_at(history, moment, self._time_of)
        else:
            target = self._previous(history, present, subject.role)
        wanted = list(map(self._history.open, target.members))
        volumes = target.volumes
        if subject.role:
            chosen = [recipe for recipe in wanted if recipe.role == subject.role]
            wanted = [*chosen, *(recipe for recipe in present if recipe.role != subject.role)]
            volumes = tuple(name for name in volumes if any(name in recipe.volumes for recipe in chosen))
        if with_data and not volumes:
            reason = f"none of its volumes had the label {SNAPSHOT_LABEL}={ON_REPLACE}"
            raise Rejected(Reason.CONFLICT, f"deployment {target.number} has no data to go back to: {reason}")
        restore = [f"{volume}@{target.snapshot}" for volume in volumes] if with_data else []
        plan = plan_rollback(present, wanted, restore, context.views, is_whole=not subject.role)
        if not plan.actions:
            raise Rejected(Reason.CONFLICT, f"the containers are already those of deployment {target.number}")
        names = history.member_names | {recipe.container_id: recipe.name for recipe in present}
        refuse_if(missing_containers(plan, names, context.views))
        kept_images = {record.removed.key for record in context.views.kept.listed() if record.is_restorable}
        for recipe in plan.create:
            if context.views.images.get(recipe.image_id) is None and recipe.image_id not in kept_images:
                image = f"{recipe.request.config.image} ({recipe.image_id})"
                raise Rejected(Reason.CONFLICT, f"cannot roll back: the image {image} was removed, and is not kept")
        return target, plan

    def _time_of(self, moment: str) -> int:
        """Return a time in ns. `@412` stands for that of the event at this position of the log."""
        application = self._context.application
        if not regexp.fullmatch(r"@[0-9]{1,19}", moment):
            return timestamp_ns(moment, now_ns=self._context.clock.now_ns())
        position = int(moment[1:])
        if not 0 < position <= application.position:
            raise Rejected(Reason.INVALID, f"there is no event {moment}: the log ends at @{application.position}")
        return application.read(position - 1, 1)[0].time_ns

    async def _check_policy(self, plan: Plan) -> None:
        """Check the existing images that the new containers would run or mount."""
        images = self._context.views.images
        for recipe in plan.create:
            if (image := images.get(recipe.image_id)) is not None:
                await self._enforcer.check_use(recipe.request.config.image, image)
            for name in recipe.mounted_images:
                await self._enforcer.check_use(name, images.find(name))

    async def _check_binds(self, plan: Plan) -> None:
        """Check that the sources of binds exist, such as the files of secrets. Those of `--volume` are created."""
        obstacles = []
        for recipe in plan.create:
            for mount in recipe.request.host.mounts or ():
                if mount.type == "bind" and not (mount.bind_options and mount.bind_options.create_mountpoint):
                    try:
                        await self._context.drivers.host_paths.ensure(mount.source, create=False)
                    except DriverError as error:
                        obstacles.append(f"{recipe.name}: {error.message}")
        refuse_if(obstacles)

    def _previous(self, history: HistoryState, present: Sequence[Recipe], role: str) -> Deployment:
        """Return the last deployment; for one container, the last in which it was different."""
        current = next((recipe for recipe in present if recipe.role == role), None)
        for deployment in reversed(history.deployments):
            earlier = (recipe for recipe in map(self._history.open, deployment.members) if recipe.role == role)
            if current is None or any(differences(recipe, current) for recipe in earlier):
                return deployment
        raise Rejected(Reason.NOT_FOUND, f"{current.name if current else history.name} has no earlier deployment")

    async def _request(self, history: HistoryState, target: Deployment, plan: Plan, cause: Cause) -> None:
        """Record the present deployment and the rollback together."""
        context = self._context
        containers = self._history.last_containers(history.scope)
        restored = [VolumeName(reference.partition("@")[0]) for reference in plan.restore]
        existing = [name for name in restored if context.views.volumes.get(name) is not None]
        async with self._history.new_deployment(history, containers, cause, existing) as present:
            members = {member.container_id: member for member in (*present.members, *target.members)}
            newest = (context.newest(state.container_id) for state in containers)
            rollback = Rollback(
                to=target.number,
                stop=tuple(tuple(recipe.container_id for recipe in group) for group in plan.stop),
                remove=tuple(recipe.container_id for recipe in plan.remove),
                restore=tuple(plan.restore),
                keep_as=present.snapshot,
                remove_networks=tuple(network.network_id for network in plan.remove_networks),
                create=tuple(members[recipe.container_id] for recipe in plan.create),
                start=tuple(plan.start),
                manually_stopped=tuple(plan.manually_stopped),
                restarting=tuple(state.container_id for state in newest if state.status is Status.RESTARTING),
                by=present.replaced_by,
            )
            records = [RecordDeployment(scope=history.scope, deployment=present)] if containers else []
            request = RequestRollback(scope=history.scope, rollback=rollback)
            await context.application.execute(*records, request, cause=cause)
