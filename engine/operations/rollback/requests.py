"""What `docker rollback` asks for: list deployments, roll back, forget. workflow.py carries a rollback out."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT, IMAGE
from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.deployment import (
    AUTOMATIC_ACTOR,
    Deployment,
    DropDeployment,
    HistoryState,
    ReportMembers,
    RequestRollback,
    Rollback,
)
from engine.aggregates.kept import DiscardKept, KeptState, ObjectKind
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.values.container.compose import one_off_scope, replica_of
from engine.aggregates.values.ids import short
from engine.aggregates.values.labels import SNAPSHOT_LABEL
from engine.aggregates.values.volume.folders import Data, Volume
from engine.drivers.interfaces.registry import Credentials
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected, prefixed
from engine.lib.gocompat import regexp
from engine.lib.gocompat.timestamps import timestamp_ns
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.undo.checks import HostChecks
from engine.operations.undo.requests import UndoOperations
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.container.status import is_stopped
from engine.planning.rollback import changes, steps, targets
from engine.planning.rollback.choice import as_it_ends, candidates_of, choose_target, rollback_to, with_starts
from engine.planning.rollback.held_versions import held_back
from engine.planning.rollback.members import data_of, deployed_state
from engine.planning.rollback.observations import trouble_of
from engine.planning.rollback.unmarked import WAYS_OUT
from engine.planning.snapshot import data_in, volume_for
from engine.planning.undo.restore import Rehearsal, commands_for
from engine.planning.undo.successors import Successors, check_kept, removal_of
from engine.reactors.container.start_stop import wait_until_settled
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.kept_files import wait_until_discarded
from engine.reactors.retention import RetentionPolicy
from engine.reactors.volume.freezing import users_of


class DeploymentRow(NamedTuple):
    """A deployment for users, with its remaining snapshots, and its changes from the one that is listed before it."""

    deployment: Deployment
    snapshots: Sequence[SnapshotState]
    changes: Mapping[str, str]
    is_target: bool


class RollbackOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `docker rollback`.

    Attributes:
        to: A deployment's number, a time, a position such as `@412`, or "".
        revision: The revision of a dry run that a user has confirmed, or "" to accept any.
        accept_folders: Go on although a marked folder of the target is gone or was exchanged.
    """

    to: str = ""
    revision: str = ""
    with_data: bool = False
    detach: bool = False
    dry_run: bool = False
    accept_folders: bool = False


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a rollback has done, or would do.

    Attributes:
        ended: The number of the deployment that the rollback ends.
        skipped: The newer deployments that are not the target.
        actions: The actions for containers and networks, as (verb, object).
        restored: The snapshots that volumes go back to.
        saved_as: The name of the snapshots with the replaced data, or "".
        registries: The host names of the registries from which images are pulled.
        revision: Identifies the deployments and containers for which it was planned.
    """

    target: Deployment
    ended: int
    skipped: Sequence[Deployment]
    actions: Sequence[tuple[str, str]]
    restored: Sequence[SnapshotState]
    saved_as: str
    warnings: Sequence[str]
    registries: Sequence[str] = ()
    revision: str = ""


class Plan(NamedTuple):
    """A rehearsed rollback, with the removed images that must be restored before it."""

    scope: str
    rollback: Rollback
    outcome: Outcome
    images: Sequence[KeptState]


def _revision(history: HistoryState, present: Sequence[ContainerState]) -> str:
    """Return a digest that changes with each new deployment, and with each container that is created or removed."""
    facts = (history.next_number, [state.container_id for state in present])
    return short(hashlib.sha256(msgspec.json.encode(facts)).hexdigest())


class RollbackOperations:
    """The requests about deployments. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        history: DeploymentHistory,
        undo: UndoOperations,
        snapshots: SnapshotOperations,
        enforcer: PolicyEnforcer,
        retention: RetentionPolicy,
        host: HostChecks,
    ) -> None:
        self._store = store
        self._history = history
        self._undo = undo
        self._snapshots = snapshots
        self._enforcer = enforcer
        self._retention = retention
        self._host = host

    def names(self) -> list[str]:
        """Return the projects and containers that have earlier deployments."""
        return sorted({history.name for history in self._store.views.deployments if len(history.deployments) > 1})

    def deployments(self, name: str) -> Iterator[DeploymentRow]:
        """Yield the deployments of a project or container, oldest first."""
        views = self._store.views
        decrypt = self._store.vault.decrypt_if_possible
        history, _ = self._find(name)
        deployments = history.deployments
        target = targets.best(candidates_of(history, views.containers.of_scope(history.scope)))
        for before, each in zip((deployments[0], *deployments), deployments, strict=False):
            snapshots = list(filter(None, map(views.snapshots.ready, each.snapshots)))
            yield DeploymentRow(
                each, snapshots, changes.changes(before.members, each.members, views, decrypt), each is target
            )

    async def forget(self, name: str, cause: Cause) -> tuple[int, list[str]]:
        """Drop the earlier deployments, and wait until their snapshots, containers and keys are gone.

        Returns:
            The number of dropped deployments, and the snapshots that stay because a rollback has replaced their data.
        """
        store = self._store
        views = self._store.views
        history, role = self._find(name)
        if role:
            raise Rejected(Reason.INVALID, f"container {name} belongs to the project {history.name}: use that name")
        # A service that has just been removed must leave the current deployment before its container is erased.
        await self._history.observe(history.scope, cause)
        async with self._history.locks.hold(history.scope):
            history, _ = self._find(name)
            dropped = history.deployments[: -1 if targets.has_containers(history, views) else None]
            reason = "a user asked to forget it"
            commands: list[Command] = [
                DropDeployment(scope=history.scope, number=each.number, reason=reason) for each in dropped
            ]
            references = (reference for each in dropped for reference in each.snapshots)
            snapshots = list(filter(None, map(views.snapshots.ready, references)))
            staying = [each for each in snapshots if (each.expires_at or 0) > store.steady_clock.now_ns()]
            container_ids = {key for each in history.deployments for key in each.container_ids}
            if dropped == history.deployments:  # After `down`, the last containers are an ordinary removal.
                container_ids -= history.current.container_ids
            records = list(filter(None, map(views.kept.of_container, sorted(container_ids))))
            commands += [DiscardKept(kept_id=record.kept_id, reason=reason, forget=True) for record in records]
            await self._snapshots.remove([each for each in snapshots if each not in staying], cause, *commands)
        for record in records:
            await wait_until_discarded(store, record)
        return len(dropped), [snapshot.reference for snapshot in staying]

    async def roll_back(
        self, name: str, options: RollbackOptions, cause: Cause, credentials: Mapping[str, Credentials]
    ) -> Outcome:
        """Put a project or container back to an earlier deployment, and wait for that.

        Raises:
            Rejected: SYSTEM if the rollback has begun and failed. Otherwise no container or volume has changed.
        """
        store = self._store
        time_ns = await self._time_of(options.to)
        await self._history.before_change(self._find(name)[0].scope, cause)
        history, role = self._find(name)
        present = store.views.containers.of_scope(history.scope)
        if options.revision not in ("", _revision(history, present)):
            problem = f"the containers of {history.name} have changed since the plan was shown"
            raise Rejected(Reason.CONFLICT, f"{problem}, so nothing was rolled back; try again to see the new plan")
        if options.to:
            target = self._deployment_at(history, options.to, time_ns)
            skipped = list[Deployment]()
        else:
            target, skipped = choose_target(history, present, role, with_data=options.with_data)
        plan = await self.plan(history, target, role, options, cause)
        outcome = replace(plan.outcome, skipped=skipped)
        if options.dry_run:
            return outcome
        await self.request(plan, cause, credentials)
        after = await store.pump.outcome(DEPLOYMENT, history.scope, lambda state: state.rollback is None)
        if after.error:
            raise Rejected(Reason.SYSTEM, after.error)
        return replace(outcome, warnings=after.warnings)

    async def plan(
        self, history: HistoryState, target: Deployment, role: str, options: RollbackOptions, cause: Cause
    ) -> Plan:
        """Rehearse a rollback without a change. `role` is the one container that goes back, or "" for all."""
        store = self._store
        present = self._store.views.containers.of_scope(history.scope)
        if not target.ended_at:
            target = as_it_ends(self._history.state(history.scope), store.views, self._history.now(), is_target=True)
        target = with_starts(target, present, store.views)
        with prefixed(f"cannot roll back to deployment {target.number}: "):
            rollback = rollback_to(target, present, role, store.views, with_data=options.with_data)
            is_automatic = cause.actor == AUTOMATIC_ACTOR
            unwatched = self._history.comparison.unwatched(rollback, history.current, is_automatic=is_automatic)
            rollback = replace(
                rollback,
                keep_as=self._snapshots.new_name("rollback-", history.current.marked.union(rollback.restored_volumes)),
                detach=options.detach,
                unwatched=unwatched,
                held_back=held_back(history.current.members, rollback.wanted, store.views, self._history.now()),
                by=Cause(actor=cause.actor, correlation=cause.correlation),
            )
            if not options.accept_folders:
                remedy = "bring it back, or if that was meant, use `docker rollback --accept-folders`"
                await self._history.check_folders((m for m in target.members if role in ("", m.role)), remedy)
            outcome, images = await self._rehearse_when_settled(history, rollback, target)
            snapshots = [store.views.snapshots.find(reference) for reference in rollback.restore]
            await self._snapshots.rehearse(snapshots)
            data_warnings = await self._snapshots.restore_warnings(snapshots)
        now = self._history.now()
        roles = {member.role for member in rollback.wanted if member.container_id in unwatched}
        troubles = (trouble_of(state, now) for state in present if state.roles[0] in roles)
        warnings = (
            *changes.unchanged_with_data(rollback, history.current.changed),
            *(f"{each} before the rollback, and is not awaited" for each in troubles if each),
            *outcome.warnings,
            *data_warnings,
        )
        outcome = replace(outcome, warnings=warnings, revision=_revision(history, present))
        return Plan(history.scope, replace(rollback, warnings=warnings), outcome, images)

    async def request(
        self,
        plan: Plan,
        cause: Cause,
        credentials: Mapping[str, Credentials],
        *also: Command,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        """Record a rollback in one transaction with `also`, unless the project has changed since it was planned.

        `is_wanted` is asked at the last moment. If it says no, nothing is recorded.
        """
        store = self._store
        scope = plan.scope
        with prefixed(f"cannot roll back to deployment {plan.rollback.to}: "):
            await self._undo.restore_records(plan.images, cause, credentials)
            async with self._history.locks.hold(scope):
                if not is_wanted():
                    return
                history = self._history.state(scope)
                present = store.views.containers.of_scope(scope)
                if _revision(history, present) != plan.outcome.revision:
                    raise Rejected(Reason.CONFLICT, f"the containers of {history.name} have changed: try again")
                ending = as_it_ends(history, store.views, self._history.now())
                await store.log.execute(
                    ReportMembers(scope=scope, members=ending.members),
                    *also,
                    RequestRollback(scope=scope, rollback=plan.rollback),
                    cause=cause,
                )

    async def check_return(self, history: HistoryState, cause: Cause, *, with_data: bool) -> None:
        """Raise Rejected if the next update could not be rolled back to the current deployment, whatever it changes."""
        views = self._store.views
        current = history.current
        await self._history.check_folders(current.members, "bring it back, or if that was meant, restart the container")
        data = await self._snapshots.existing(data_of(current, (), views), required=current.marked)
        if with_data and not data:
            raise Rejected(Reason.CONFLICT, f"there is no data to restore: mark it with the label {SNAPSHOT_LABEL}")
        for problem in await self._snapshots.shares_among(map(data_in, data) if with_data else ()):
            raise Rejected(Reason.CONFLICT, f"{problem}; {WAYS_OUT}")
        present = views.containers.of_scope(history.scope)
        terms = partial(self._retention.unconditional_terms, cause)
        check_kept(list(removal_of(Successors(containers=tuple(present), networks=()), views, terms)))
        one_offs = (s.container_id for s in views.containers if one_off_scope(s.config.labels) == history.scope)
        running = [state for state in present if not is_stopped(state)]
        replaced_data = list(map(data_in, data)) if with_data else []
        await self._check_others(current.container_ids.union(one_offs), replaced_data, running)
        await self._host.check_binds_and_devices(running)

    def _find(self, name: str) -> tuple[HistoryState, str]:
        """Return the history of a project or else of a container, and for one container of a project its role."""
        views = self._store.views
        subjects = [(f"project/{name}", ""), (f"container/{name}", "")]
        if (container := views.containers.named(name) or views.containers.get(name)) is not None:
            subjects.append((container.scope, replica_of(container.config.labels)))
        for scope, role in subjects:
            if (history := views.deployments.get(scope)) is not None:
                return history, role
        hint = "`docker rollback --list` shows which have one, and `docker undo` restores removed objects"
        raise Rejected(Reason.NOT_FOUND, f"no project or container named {name} has an earlier deployment; {hint}")

    def _deployment_at(self, history: HistoryState, moment: str, time_ns: int | None) -> Deployment:
        if time_ns is None:
            found = history.numbered(int(moment))
        else:
            found = next((each for each in history.deployments if each.began_at <= time_ns < each.ended_at), None)
        if found is None:
            hint = f"see `docker rollback --list {history.name}`"
            raise Rejected(Reason.NOT_FOUND, f"no earlier deployment of {history.name} matches {moment}; {hint}")
        return found

    async def _time_of(self, moment: str) -> int | None:
        """Return a time in ns; None for "" and for a deployment's number. `@412` is the time of that event."""
        if regexp.fullmatch(r"[0-9]{0,8}", moment):  # Longer numbers are Unix times.
            return None
        application = self._store.log
        if not regexp.fullmatch(r"@[0-9]{1,19}", moment):
            return timestamp_ns(moment, now_ns=self._store.clock.now_ns())
        position = int(moment[1:])
        if not 0 < position <= application.position:
            raise Rejected(Reason.INVALID, f"there is no event {moment}: the log ends at @{application.position}")
        (event,) = await trio.to_thread.run_sync(application.read, position - 1, 1)
        return event.time_ns

    # -- the rehearsal -------------------------------------------------------------------------------------------------

    async def _rehearse_when_settled(
        self, history: HistoryState, rollback: Rollback, target: Deployment
    ) -> tuple[Outcome, list[KeptState]]:
        """Rehearse again if a container has changed meanwhile, because one that is starting cannot be removed."""
        store = self._store
        while True:
            settled = [await wait_until_settled(store, each.container_id, pauses=True) for each in rollback.former]
            try:
                return await self._rehearse(history, rollback, target)
            except Rejected:
                pairs = ((before, store.newest(before.container_id)) for before in settled)
                if all((before.run, before.status) == (now.run, now.status) for before, now in pairs):
                    raise

    async def _rehearse(
        self, history: HistoryState, rollback: Rollback, target: Deployment
    ) -> tuple[Outcome, list[KeptState]]:
        """Decide the removals, restores and starts without a change. Also return the images that must be restored."""
        store = self._store
        views = self._store.views
        restored = list(map(views.snapshots.find, rollback.restore))
        new_volumes = [
            volume_for(each, store.clock.now_ns()) for each in restored if each.volume in rollback.new_volumes
        ]
        restart = steps.to_restart(rollback, views)
        removals = steps.removals(history.scope, rollback.wanted, rollback.former, restart, views)
        successors = Successors(containers=removals.containers, networks=removals.networks)
        before = [
            *removal_of(successors, views, lambda: self._retention.unconditional_terms(rollback.by)),
            *new_volumes,
        ]
        check_kept(before)
        rehearsal = Rehearsal(store.log.newest)
        rehearsal.execute(before)
        records = steps.restores(rollback.wanted, rehearsal.views(views))
        found = (views.containers.get(each.container_id) or deployed_state(each, views) for each in rollback.wanted)
        states = list(filter(None, found))
        pairs = zip(rollback.wanted, states, strict=True)
        running = [state for member, state in pairs if steps.must_run(member, state, rollback.unwatched)]
        watched = [state for state in running if state.container_id not in rollback.unwatched]
        describe = partial(changes.actions, rollback, removals, views=views, decrypt=store.vault.decrypt_if_possible)
        now = self._history.now()
        untroubled = [state for state in running if not trouble_of(state, now)]
        if not describe([*watched, *untroubled]) and not restored:
            raise Rejected(Reason.CONFLICT, "its containers are running already")
        own = {each.container_id for each in (*rollback.wanted, *rollback.former)}
        paused = await self._check_others(own, [each.data for each in restored], watched, running)
        starting = {state.container_id: state for state in running if is_stopped(state) or state in removals.stop}
        needed = {key: state for key, state in starting.items() if key not in rollback.unwatched}
        await self._host.check_binds_and_devices(list(needed.values()))
        images = [record for record in records if record.removed.kind is ObjectKind.IMAGE]
        rehearsal.execute(commands_for(images, views, rollback.by, store.clock.now_ns()))
        await self._check_policy(states, rehearsal)
        started = [replace(r, removed=replace(r.removed, was_running=r.removed.key in needed)) for r in records]
        registries = await self._undo.rehearse_records(started, rollback.by, before)
        warnings = [
            *await self._host.bind_warnings(starting.values()),
            *(f"{state.name} is paused during the restore, because it mounts a folder above" for state in paused),
            *changes.warnings(rollback, removals, states, views),
        ]
        outcome = Outcome(
            target=target,
            ended=history.current.number,
            skipped=(),
            actions=describe(running),
            restored=restored,
            saved_as=rollback.keep_as if len(new_volumes) < len(restored) else "",
            warnings=list(dict.fromkeys(warnings)),
            registries=registries,
        )
        return outcome, images

    async def _check_others(
        self,
        own: Collection[str],
        restored: Sequence[Data],
        running: Sequence[ContainerState],
        also_running: Sequence[ContainerState] = (),
    ) -> list[ContainerState]:
        """Check the containers that use the restored data, or that `running` need. Return those to pause."""
        paused = await self._snapshots.check_folders(restored, own, may_pause=True)
        for data, user in users_of(self._store, (each for each in restored if isinstance(each, Volume))):
            if user.container_id not in own and not is_stopped(user):
                problem = f"container {user.name} uses volume {data.name}"
                raise Rejected(Reason.CONFLICT, f"{problem}; stop it, or make it a service of the project")
        available = {state.container_id for state in (*running, *also_running)}
        for state in running:
            for other in map(self._store.container, set(shared_namespaces.dependencies(state)) - available):
                if other.container_id in own or not other.alive:
                    name = other.name or short(other.container_id)
                    problem = "was removed" if other.status in (Status.REMOVED, Status.ABSENT) else "is not running"
                    problem = "the rollback would remove" if other.alive else problem
                    raise Rejected(Reason.CONFLICT, f"{state.name} needs {name}, which {problem}")
        return paused

    async def _check_policy(self, states: Sequence[ContainerState], rehearsal: Rehearsal) -> None:
        """Check the images that the restored containers would run or mount."""
        for state in states:
            if self._store.views.containers.get(state.container_id) is None:
                mounted = ((point.source, point.image_id) for point in state.mounts if point.image_id)
                for name, image_id in ((state.config.image, state.image_id), *mounted):
                    await self._enforcer.check_use(name, rehearsal.state(IMAGE, image_id))
