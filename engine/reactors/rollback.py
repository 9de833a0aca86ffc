"""Carries rollbacks out, and drops the deployments that are no longer kept.

Each step of a rollback first looks whether it is still needed, so after a crash all steps are run again. The data is
copied before anything is stopped. It is exchanged after the newer containers are removed, so that a restart policy
cannot start them on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT, KEPT, NETWORK, SNAPSHOT
from engine.aggregates.container.events import ContainerRemoved
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Recorded
from engine.aggregates.deployment import HistoryState, ReportDataRolledBack, ReportRolledBack, Rollback, scope_of
from engine.aggregates.network.network import NetworkSettings, NetworkStatus
from engine.aggregates.snapshot import SnapshotStatus
from engine.aggregates.values.ids import ContainerID
from engine.concurrency.bulkhead import run_forever
from engine.concurrency.keyed_tasks import RETRY_S_MAX, KeyedLocks, KeyedTasks, log_failure, retry_until_done
from engine.drivers.interfaces.snapshots import Progress
from engine.errors import DriverError, ErrorKind, Reason, Rejected, ungrouped
from engine.operations.container.create import CreateOptions
from engine.operations.container.files import ContainerFiles
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.start_stop import StopOptions, wait_until_settled
from engine.operations.context import EngineContext, follow_log
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.rollback.history import DeploymentHistory
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.rollback.recipes import Recipe, request_for
from engine.planning.rollback.steps import late_obstacles, network_request

NAME = "rollback"
DEPLOYMENTS_KEPT = 3
TIDY_DELAY_S = 1.0
START_RETRY_DELAYS_S = (0.5, 2.0)
_LEAVING = (Status.REMOVING, Status.REMOVED, Status.ABSENT)
_SETTLED_SNAPSHOT = (SnapshotStatus.ABSENT, SnapshotStatus.READY)


class RollbackReactor:
    """Performs what the histories of deployments require.

    Args:
        booted: Set when restart policies have started their containers, which a rollback may have to stop again.
    """

    def __init__(
        self,
        context: EngineContext,
        history: DeploymentHistory,
        containers: ContainerOperations,
        files: ContainerFiles,
        networks: NetworkOperations,
        snapshots: SnapshotOperations,
        booted: trio.Event,
    ) -> None:
        self._context = context
        self._history = history
        self._containers = containers
        self._files = files
        self._networks = networks
        self._snapshots = snapshots
        self._booted = booted
        self._running = KeyedLocks()
        self.cancel_scope = trio.CancelScope()
        self._tidy_due = trio.Event()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Continue the rollbacks of an earlier engine, then follow the log from `after`."""
        with self.cancel_scope:
            async with trio.open_nursery() as nursery:
                tasks = KeyedTasks(nursery)
                for history in self._context.views.deployments:
                    self._dispatch(tasks, history.scope, "start-up")
                run_forever(nursery, "limits of deployments", self._tidy_forever)
                task_status.started()
                topics = (DEPLOYMENT.name, KEPT.name, ContainerRemoved.NAME)
                await follow_log(self._context, NAME, after, *topics, handle=partial(self._handle, tasks))

    def _handle(self, tasks: KeyedTasks, recorded: Recorded) -> None:
        if recorded.kind == DEPLOYMENT.name:
            self._dispatch(tasks, recorded.key, recorded.cause.correlation)
        elif self._context.views.deployments:
            self._tidy_due.set()

    def _dispatch(self, tasks: KeyedTasks, scope: str, correlation: str) -> None:
        def is_open() -> bool:
            return self._context.application.state(DEPLOYMENT, scope).rollback is not None

        self._tidy_due.set()
        if is_open():
            cause = Cause(actor=f"reactor:{NAME}", correlation=correlation)
            tasks.start((scope, correlation), partial(self._roll_back, scope, cause), is_open)

    # -- rollbacks -----------------------------------------------------------------------------------------------------

    async def _roll_back(self, scope: str, cause: Cause) -> None:
        """Run all steps, and record the outcome. An error that may pass is raised, so that they are run again."""
        await self._booted.wait()
        async with self._running.hold(scope):
            history = self._context.application.state(DEPLOYMENT, scope)
            if (rollback := history.rollback) is None:
                return
            errors = []
            try:
                await self._replace(history, rollback, cause)
            except (Rejected, DriverError) as error:
                if isinstance(error, DriverError) and error.retriable and error.kind is not ErrorKind.INVALID:
                    raise
                errors.append(error.message)
            is_untouched = bool(errors) and self._is_untouched(scope)
            await self._settle_snapshots(scope, cause, is_wanted=not is_untouched)
            if is_untouched:  # Also those that the earlier deployment does not have must run again.
                stopped = (self._context.container(each) for group in reversed(rollback.stop) for each in group)
                rollback = replace(rollback, start=tuple(state.name for state in stopped))
            errors += await self._start(rollback, history.deployments[-1].replaced_at, cause)
            await self._finish(scope, "; ".join(errors), cause, is_untouched=is_untouched)

    async def _replace(self, history: HistoryState, rollback: Rollback, cause: Cause) -> None:
        context = self._context
        recipes = list(map(self._history.open, rollback.create))
        if rollback.restore:
            await self._restore(rollback, recipes, cause)
            await context.application.execute(ReportDataRolledBack(scope=history.scope), cause=cause)
        elif any(map(context.views.containers.get, rollback.remove)):
            await self._take_down(rollback, recipes, cause)
        for network in filter(None, map(context.views.networks.get, rollback.remove_networks)):
            if network.status is not NetworkStatus.REMOVING:
                await self._networks.remove(network, cause, requester=rollback.by)
            await context.pump.until(NETWORK, network.network_id, lambda now: now.status is not NetworkStatus.REMOVING)
        for recipe in recipes:
            options = CreateOptions(image_id=recipe.image_id, manually_stopped=recipe.name in rollback.manually_stopped)
            await self._create(recipe, options, history, cause)

    async def _create(self, recipe: Recipe, options: CreateOptions, history: HistoryState, cause: Cause) -> None:
        """Create a container and copy its files into it, as far as an earlier attempt has not."""
        views = self._context.views
        state = views.containers.named(recipe.name)
        if state is None or scope_of(state) != history.scope or state.image_id != recipe.image_id:
            for settings in recipe.networks:
                await self._ensure_network(settings, cause)
            request = request_for(recipe, history.member_names, lambda name: views.volumes.get(name) is not None)
            await self._containers.create(recipe.name, request, options, cause)
            state = views.containers.find(recipe.name)
        if state.status is Status.CREATED:
            for copy in filter(None, recipe.copies[len(state.copies) :]):
                await self._files.repeat(state.container_id, copy, cause)

    async def _restore(self, rollback: Rollback, recipes: Sequence[Recipe], cause: Cause) -> None:
        """Restore the volumes, and take the containers down just before. A copy that fails is not tried again."""
        context = self._context
        former = [f"{reference.partition('@')[0]}@{rollback.keep_as}" for reference in rollback.restore]
        for reference in former:  # An earlier attempt is being completed or removed.
            await context.pump.until(SNAPSHOT, reference, lambda state: state.status in _SETTLED_SNAPSHOT)
        if any(map(context.views.snapshots.ready, former)):
            return
        snapshots = [context.views.snapshots.find(reference) for reference in rollback.restore]

        async def take_down() -> None:
            attempt = partial(self._take_down, rollback, recipes, cause)
            await retry_until_done(attempt, "cannot stop containers for a rollback")

        try:
            await self._snapshots.restore(snapshots, Progress(), cause, keep_as=rollback.keep_as, stop_users=take_down)
        except DriverError as error:
            raise Rejected(Reason.SYSTEM, error.message) from error

    async def _take_down(self, rollback: Rollback, recipes: Sequence[Recipe], cause: Cause) -> None:
        context = self._context
        for group in rollback.stop:
            with ungrouped():
                async with trio.open_nursery() as nursery:
                    for container_id in group:
                        nursery.start_soon(self._stop, container_id, cause, name="stop for a rollback")
        can_turn_back = all(context.newest(each).status not in _LEAVING for each in rollback.remove)
        if can_turn_back and (obstacles := dict.fromkeys(late_obstacles(rollback, recipes, context.views))):
            raise Rejected(Reason.CONFLICT, "; ".join(obstacles))
        for container_id in rollback.remove:
            state = context.newest(container_id)
            if state.status is Status.REMOVING:
                await self._containers.wait(state, "removed")
            elif state.status is not Status.REMOVED:
                await self._containers.remove(state, cause, force=True, volumes=False, requester=rollback.by)

    async def _stop(self, container_id: ContainerID, cause: Cause) -> None:
        with suppress(Rejected):  # It does not run. If it cannot be killed, the next step says so.
            state = await self._containers.stop(self._context.container(container_id), StopOptions(), cause)
            await self._containers.wait_for_stop(state)

    async def _ensure_network(self, settings: NetworkSettings, cause: Cause) -> None:
        """Create a network that is missing, with other subnets if its own have been taken."""
        if (network := self._context.views.networks.named(settings.name)) is not None:
            await self._context.pump.until(NETWORK, network.network_id, lambda now: now.settled)
            return
        try:
            await self._networks.create(network_request(settings, with_subnets=True), cause)
        except Rejected:
            await self._networks.create(network_request(settings, with_subnets=False), cause)

    async def _settle_snapshots(self, scope: str, cause: Cause, *, is_wanted: bool) -> None:
        """Take the snapshots of the replaced deployment. Unlike an update, a rollback goes on without them."""
        try:
            if is_wanted:
                await self._history.take_snapshots(scope, cause)
            else:
                await self._history.skip_snapshots(scope, "the rollback has failed", cause)
        except (Rejected, DriverError) as error:
            await self._history.skip_snapshots(scope, error.message, cause)

    async def _start(self, rollback: Rollback, began_at: int, cause: Cause) -> list[str]:
        """Start the containers that were created or stopped, each after its dependencies. Return the errors."""
        errors = []
        dependencies = self._containers.dependency_wait()
        created = {member.name for member in rollback.create}
        for name in rollback.start:
            if (state := self._context.views.containers.named(name)) is None:
                continue
            state = await wait_until_settled(self._context, state.container_id)
            is_new = name in created and state.container_id not in rollback.remove
            was_active = state.finished_at >= began_at or state.container_id in rollback.restarting
            is_due = not state.has_been_started if is_new else was_active
            if state.alive or not is_due:
                continue
            if failure := await dependencies.wait(state):
                errors.append(f"cannot start {name}: {failure}")
                continue
            try:
                await self._start_patiently(state, cause)
            except Rejected as error:
                if error.reason is not Reason.NOT_MODIFIED:
                    errors.append(f"cannot start {name}: {error.message}")
        return errors

    async def _start_patiently(self, state: ContainerState, cause: Cause) -> None:
        """Start a container, and try again after a failure of the system, such as the loss of the supervisor."""
        for delay_s in START_RETRY_DELAYS_S:
            try:
                await self._containers.start(state, cause)
            except Rejected as error:
                if error.reason is not Reason.SYSTEM:
                    raise
            else:
                return
            await trio.sleep(delay_s)
        await self._containers.start(state, cause)

    def _is_untouched(self, scope: str) -> bool:
        """Return whether the containers and the data are still those from before the rollback."""
        history = self._history.state(scope)
        if history.rollback is None or not all(map(self._context.views.containers.get, history.rollback.remove)):
            return False
        present = history.deployments[-1]
        has_all = {state.container_id for state in self._history.last_containers(scope)} == {
            member.container_id for member in present.members
        }
        is_recorded_for_it = present.snapshot == history.rollback.keep_as
        return is_recorded_for_it and has_all and not any(map(self._context.views.snapshots.ready, present.snapshots))

    async def _finish(self, scope: str, error: str, cause: Cause, *, is_untouched: bool) -> None:
        """Record the outcome. If nothing was replaced, the deployment that was recorded for it is still the present."""
        async with self._history.locks.hold(scope):
            needless = self._history.state(scope).deployments[-1:] if is_untouched else ()
            report = ReportRolledBack(scope=scope, error=error)
            await self._history.drop(scope, needless, "the rollback has changed nothing", cause, report)

    # -- limits --------------------------------------------------------------------------------------------------------

    async def _tidy_forever(self) -> None:
        while True:
            await self._tidy_due.wait()
            await trio.sleep(TIDY_DELAY_S)
            self._tidy_due = trio.Event()
            if not await log_failure(self._tidy, "cannot drop deployments"):
                await trio.sleep(RETRY_S_MAX)
                self._tidy_due.set()

    async def _tidy(self) -> None:
        """Drop all but the last deployments, and all of a scope that has no containers, not even kept ones."""
        cause = Cause(actor=f"reactor:{NAME}", correlation="deployments")
        await self._history.erase_unused_keys()
        for scope in self._context.views.deployments.keys():  # noqa: SIM118 - a projection, not a dict
            async with self._history.locks.hold(scope):
                history = self._history.state(scope)
                if history.rollback is not None:
                    continue
                if not (self._history.containers(scope) or self._context.views.kept.of_scope(scope)):
                    await self._history.drop(scope, history.deployments, "all its containers are gone", cause)
                elif oldest := history.deployments[:-DEPLOYMENTS_KEPT]:
                    await self._history.drop(scope, oldest, f"only the last {DEPLOYMENTS_KEPT} are kept", cause)
