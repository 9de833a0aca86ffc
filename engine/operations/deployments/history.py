"""Records deployments as containers are started and removed, with their snapshots and verdicts.

Requests bring a project's record up to date before they change it, so the result does not depend on when the reactor
runs. See docs/internals/decisions/0037-deployments-are-recorded-when-they-begin.md.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice

from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.deployment import (
    ROLLBACK_ACTOR,
    BeginDeployment,
    Deployment,
    HistoryState,
    JudgeDeployment,
    Member,
    ReportMembers,
    Verdict,
    check_idle,
)
from engine.aggregates.values.container.compose import hooked_service, is_one_off, one_off_scope, project_of, service_of
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.labels import SKIP, SNAPSHOT_LABEL, OnFailedUpdate, on_failed_update
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.aggregates.values.volume.folders import Folder, overlap, parse_data
from engine.aggregates.volume import VolumeState
from engine.config.daemon import DEPENDENCY_TIMEOUT_S
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.timeline import Timeline
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.actors import CLIENT_PAUSE_NS_MAX, is_same_command, local_pid, program_of
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback.automatic import intervention
from engine.planning.rollback.choice import as_it_ends
from engine.planning.rollback.essential import Comparison
from engine.planning.rollback.members import (
    adopted,
    data_of,
    last_state,
    members_of,
    revised,
    with_hook_outcome,
    with_new_hook,
    without_excluded,
)
from engine.planning.rollback.observations import Now, observe, recent_trouble_of
from engine.planning.rollback.targets import best, drops, next_lineage, predecessors
from engine.planning.rollback.unmarked import (
    WAYS_OUT,
    UnmarkedMount,
    shared_fate_warnings,
    unmarked_mounts,
    wants_data,
)
from engine.planning.rollback.verdicts import is_remainder, judge, next_change_at, outages
from engine.planning.snapshot import marked_sources, sources_of
from engine.reactors.settings import LiveSettings

logger = logging.getLogger("ishmael.deployments")
OBSERVER = Cause(actor="reactor:deployments", correlation="deployments")
RETRY_NS = 60 * SECOND_NS


class DeploymentHistory:
    """The deployments of all scopes. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, settings: LiveSettings, snapshots: SnapshotOperations, host: Host) -> None:
        self._store = store
        self._settings = settings
        self._snapshots = snapshots
        self._host = host
        self.boot_id = host.facts().boot_id
        self.locks = KeyedLocks()
        """A lock for each scope. Held from reading a history until its change is in the log."""
        self._retry_at: dict[str, int] = {}
        """When to retry, by scope. A failed snapshot pauses containers, and those events must not cause the next."""
        self.timeline = Timeline(store.clock)
        """The time of all verdicts and waits. `DeploymentWatch` notes the recorded times in it."""
        self._earlier_runs = {(state.container_id, state.run) for state in store.views.containers}
        self._identified: dict[str, set[tuple[ContainerID, int]]] = {}
        """By scope, the containers and the times of the starts whose marked folders are recorded."""
        self._beginning: set[str] = set()
        self._last_clients: dict[str, str] = {}
        """By scope, the actor of the last request that has changed a container."""

    def state(self, scope: str) -> HistoryState:
        return self._store.log.newest(DEPLOYMENT, scope)

    @property
    def dependency_timeout_s(self) -> int:
        return self._settings.config.dependency_timeout_s

    def now(self) -> Now:
        """Return the present moment, with the periods that are configured now."""
        config = self._settings.config
        return Now(
            at=self.timeline.now(),
            moment_of=self.timeline.moment_of,
            observation_ns=config.deployment_observation_s * SECOND_NS,
            timeout_ns=(config.dependency_timeout_s or DEPENDENCY_TIMEOUT_S) * SECOND_NS,
            boot_id=self.boot_id,
            engine_started_at=self.timeline.origin,
            has_update_ended=self._has_update_ended,
        )

    def _has_update_ended(self, history: HistoryState) -> bool:
        actor = history.attempted.current.by.actor
        pid = local_pid(actor) if program_of(actor) == "docker-compose" else None
        return pid is not None and self._last_clients.get(history.scope) == actor and not self._host.has_process(pid)

    def _note_client(self, scope: str, cause: Cause) -> None:
        deployments = self._store.views.deployments
        self._last_clients = {key: actor for key, actor in self._last_clients.items() if deployments.get(key)}
        self._last_clients[scope] = cause.actor

    @property
    def comparison(self) -> Comparison:
        store = self._store
        return Comparison(store.views, store.vault.decrypt_if_possible, partial(recent_trouble_of, now=self.now()))

    def is_beginning(self, scope: str) -> bool:
        """Return whether a start waits for the snapshot before an update."""
        return scope in self._beginning

    def is_tracked(self, state: ContainerState) -> bool:
        """Return whether a container belongs in a deployment."""
        views = self._store.views
        labels = state.config.labels or {}
        if state.host.auto_remove or is_one_off(labels) or labels.keys() & {TASK_LABEL, *ORCHESTRATOR_LABELS}:
            return False
        has_label = on_failed_update(labels) is not OnFailedUpdate.NONE
        if has_label or views.deployments.get(state.scope) or marked_sources(state, views):
            return True
        is_service = bool(project_of(labels) or state.config.healthcheck or views.kept.of_scope(state.scope))
        return is_service and self._settings.config.undo.enabled

    # -- requests ------------------------------------------------------------------------------------------------------

    async def before_change(self, scope: str, cause: Cause) -> None:
        """Prepare for the creation, the stop or the removal of a container. Only a rollback in progress refuses it."""
        if cause.actor != ROLLBACK_ACTOR and (scope.startswith("project/") or self._store.views.deployments.get(scope)):
            self._note_client(scope, cause)
            await self.observe(scope, cause)
            check_idle(self.state(scope))

    async def before_removal(self, state: ContainerState, cause: Cause) -> None:
        """Like `before_change`. The outcome of a hook is recorded while its container still tells it."""
        if hooked_service(state.config.labels):
            await self.observe(one_off_scope(state.config.labels), cause)
        await self.before_change(state.scope, cause)

    async def unmarked(self, containers: Sequence[ContainerState]) -> list[UnmarkedMount]:
        """Return the volumes and folders that `rollback-with-data` would not restore for these containers."""
        mounts = list(unmarked_mounts(containers, self._store.views))
        return [mount for mount in mounts if not await self._snapshots.is_file(mount.data)]

    async def data_warnings(self, created: ContainerState) -> list[str]:
        """Warn of the unmarked data of a new container, and if it has the label also of that of the other services."""
        service = service_of(created.config.labels)
        in_scope = self._store.views.containers.of_scope(created.scope)
        if not any(map(wants_data, (created, *in_scope))) or not self.is_tracked(created):
            return []
        others = [state for state in self._containers(created.scope) if service_of(state.config.labels) != service]
        mounts = await self.unmarked([created, *others])
        unmarked = (f"{mount.advice}." for mount in mounts if wants_data(created) or mount.service == service)
        concerned = [created, *others] if wants_data(created) else [created]
        marked = (data for state in concerned for data in marked_sources(state, self._store.views))
        shares = await self._snapshots.shares_among(marked) if any(map(wants_data, (created, *others))) else []
        unrestorable = (
            f"A failed update could not be rolled back: {each}. To avoid that, {WAYS_OUT}." for each in shares
        )
        return [*unmarked, *unrestorable, *shared_fate_warnings(created, others, self._store.views)]

    def prune_commands(self, state: ContainerState) -> tuple[ReportMembers, ...]:
        """Return the commands for the transaction in which a prune removes a container."""
        if self._store.views.deployments.get(state.scope) is None:
            return ()
        members = (member for current in self.state(state.scope).deployments[-1:] for member in current.members)
        marked = (replace(m, is_pruned=True) if m.container_id == state.container_id else m for m in members)
        return (ReportMembers(scope=state.scope, members=tuple(marked)),)

    async def before_start(self, state: ContainerState, cause: Cause) -> None:
        """Take the snapshots of the updates whose data this container can reach, and begin their deployments."""
        if cause.actor == ROLLBACK_ACTOR or state.status is Status.REMOVING:
            return
        own = one_off_scope(state.config.labels) or state.scope
        service = hooked_service(state.config.labels)
        if self.is_tracked(state) or (service and any(map(self.is_tracked, self._containers(own)))):
            self._note_client(own, cause)
            async with self.locks.hold(own):
                check_idle(self.state(own))
                await self._adopt(own)
                await self._begin_update(own, state, cause)
                if service:
                    await self._record_hook(own, state, cause)
        for scope in self._updates_reached_by(state):
            async with self.locks.hold(scope):
                if self.state(scope).rollback is None:
                    await self._begin_update(scope, state, cause)

    def _updates_reached_by(self, state: ContainerState) -> list[str]:
        """Return the scopes with new containers whose marked data a container mounts, or whose `compose run` it is."""
        views = self._store.views
        scopes = []
        own = one_off_scope(state.config.labels)
        sources = sources_of(state, views)
        for history in views.deployments if own or sources else ():
            known = history.current.container_ids
            if new := [each for each in views.containers.of_scope(history.scope) if each.container_id not in known]:
                marked = [data for each in new for data in marked_sources(each, views)]
                marked += map(parse_data, history.current.marked)
                is_reached = history.scope == own or any(overlap(data, other) for data in sources for other in marked)
                if is_reached and any(map(self.is_tracked, new)):
                    scopes.append(history.scope)
        return scopes

    async def _begin_update(self, scope: str, starting: ContainerState, cause: Cause) -> None:
        """Make the containers that were created since the current deployment began members, if there are any."""
        history = self.state(scope)
        containers = self._containers(scope)
        known = history.current.container_ids if history.deployments else set()
        new = [state for state in containers if state.container_id not in known]
        if not new:
            return
        service = hooked_service(starting.config.labels) or None
        own = [s for s in new if s.container_id == starting.container_id or service_of(s.config.labels) == service]
        old_roles = {state.roles[0] for state in containers if state.container_id in known}
        # As long as Compose has not removed what it replaces, the old version may still write its last data.
        is_replacing = any(state.roles[0] in old_roles for state in new)
        if is_replacing and not own:
            return
        await self._judge(scope)
        history = self.state(scope)
        current = history.current.members if history.deployments else ()
        members = members_of(self._containers(scope), current, self._store.views)
        if history.deployments and not history.blocked and self._continues(history, members, cause):
            by_id = {member.container_id: member for member in current}
            earlier = predecessors(history)
            compare = partial(self.comparison.compared, previous=next(iter(earlier), None), target=best(earlier))
            members = tuple(by_id.get(member.container_id) or compare(member) for member in members)
            await self._store.log.execute(ReportMembers(scope=scope, members=members), cause=cause)
        elif members:
            await self._begin(scope, members, cause, with_data=not all(map(_skips_snapshot, own or new)))

    async def _record_hook(self, scope: str, hook: ContainerState, cause: Cause) -> None:
        store = self._store
        service = hooked_service(hook.config.labels)
        for current in self.state(scope).deployments[-1:]:
            members = tuple(
                with_new_hook(member, hook, store.views, store.clock.now_ns()) if member.service == service else member
                for member in current.members
            )
            await store.log.execute(ReportMembers(scope=scope, members=members), cause=cause)

    def _continues(self, history: HistoryState, members: Sequence[Member], cause: Cause) -> bool:
        """Return whether the command that began the current deployment is replacing its services one by one."""
        current = history.current
        older = {container_id for previous in predecessors(history)[:1] for container_id in previous.container_ids}
        keeps_its_own = current.container_ids - older <= {member.container_id for member in members}
        has_all_data = not older or all(current.marked.issuperset(member.marked) for member in members)
        stamps = (current.began_at, *(member.created_at for member in current.members))
        pause_ns = self.timeline.now() - max(map(self.timeline.moment_of, stamps))
        is_same = is_same_command(current.by, cause, pause_ns)
        return is_same and keeps_its_own and has_all_data and current.verdict is not Verdict.GOOD

    async def _adopt(self, scope: str) -> None:
        """Record the containers that have run before their scope was tracked, and judge them by their last runs."""
        views = self._store.views
        containers = self._containers(scope)
        if self.state(scope).deployments or not any(map(self.is_tracked, containers)):
            return
        older = [state for state in containers if state.has_been_started]
        if not older and scope.startswith("container/"):
            removed = (
                last_state(record.removed.key, views) for record in reversed(views.kept.of_scope(scope).values())
            )
            older = list(islice((state for state in removed if state and state.has_been_started), 1))
        if older:
            first = replace(adopted(older, views, self.now().observation_ns), boot_id=self.boot_id)
            await self._store.log.execute(BeginDeployment(scope=scope, deployment=first), cause=OBSERVER)

    async def _begin(self, scope: str, members: tuple[Member, ...], cause: Cause, *, with_data: bool) -> None:
        """End the current deployment and begin the next, in the transaction that completes the snapshots."""
        await self._judge(scope, is_ending=True)
        store = self._store
        history = self.state(scope)
        new = self._next_deployment(history, members, cause)
        marked: list[VolumeState | Folder] = []
        if history.deployments and with_data:
            labels = {member.service: store.container(member.container_id).config.labels or {} for member in members}
            marked = data_of(without_excluded(history.current, labels, store.views), new.marked, store.views)
        async with self._before_update(scope, new, cause):
            volumes = await self._snapshots.existing(marked, required=new.marked)
        missing = tuple(sorted({each.name for each in marked} - {each.name for each in volumes}))
        ending = [as_it_ends(history, store.views, self.now())] if history.deployments else []

        def begin(snapshots: tuple[str, ...] = ()) -> list[Command]:
            deployment = replace(new, began_at=store.clock.now_ns())
            return [
                *(ReportMembers(scope=scope, members=each.members) for each in ending),
                BeginDeployment(scope=scope, deployment=deployment, snapshots=snapshots, missing=missing),
            ]

        if not volumes:
            await store.log.execute(*begin(), cause=cause)
            return
        name = self._snapshots.new_name(f"deployment-{history.current.number}-", [each.name for each in volumes])
        references = tuple(f"{volume.name}@{name}" for volume in volumes)
        terms = SnapshotTerms(keep_for_ns=0, commands=partial(begin, references))
        async with self._before_update(scope, new, cause):
            await self._snapshots.create(volumes, name, Progress(), cause, terms)

    def _next_deployment(self, history: HistoryState, members: tuple[Member, ...], cause: Cause) -> Deployment:
        new = Deployment(
            number=history.next_number,
            lineage=next_lineage(history),
            members=members,
            began_at=self._store.clock.now_ns(),
            by=Cause(actor=cause.actor, correlation=cause.correlation),
            boot_id=self.boot_id,
        )
        if history.deployments:  # A new member that has exited before was restored by an undo.
            added = [member for member in members if member.container_id not in history.current.container_ids]
            new = replace(new, is_update=not any(each.exits for each in added) if added else self._goes_on(history))
        for earlier in history.deployments:
            is_undo = new.container_ids == earlier.container_ids and new.container_ids - history.current.container_ids
            if is_undo:
                new = replace(new, lineage=earlier.lineage, verdict=earlier.inherited_verdict, is_update=False)
        previous = history.current if history.deployments else None
        target = best(predecessors(replace(history, deployments=(*history.deployments, new))))
        return replace(new, members=tuple(self.comparison.compared(each, previous, target) for each in members))

    def _goes_on(self, history: HistoryState) -> bool:
        """Return whether an update may still be rolled back, because no essential container has been taken from it."""
        return history.awaits_response and not intervention(observe(history.current, self._store.views, self.now()))

    @asynccontextmanager
    async def _before_update(self, scope: str, new: Deployment, cause: Cause) -> AsyncIterator[None]:
        self._beginning.add(scope)
        try:
            yield
        except (Rejected, DriverError) as error:
            failure = f"cannot take a snapshot before the update: {error.message}"
            if new.is_update:
                known = self.state(scope).current.container_ids
                members = tuple(m if m.container_id in known else replace(m, failure=failure) for m in new.members)
                failed = replace(
                    new, members=members, began_at=self._store.clock.now_ns(), verdict=Verdict.FAILED, failure=failure
                )
                await self._store.log.execute(BeginDeployment(scope=scope, deployment=failed), cause=cause)
            remedy = f"to start without one, give the container the label {SNAPSHOT_LABEL}={SKIP}"
            raise Rejected(Reason.SYSTEM, f"{failure}; {remedy}") from error
        finally:
            self._beginning.discard(scope)

    def _containers(self, scope: str) -> list[ContainerState]:
        """Return the containers of a scope, without those whose removal is decided, even if it is not committed."""
        states = (self._store.newest(each.container_id) for each in self._store.views.containers.of_scope(scope))
        return [state for state in states if state.status not in (Status.REMOVING, Status.REMOVED)]

    # -- observation ---------------------------------------------------------------------------------------------------

    async def observe(self, scope: str, request: Cause | None = None) -> int | None:
        """Record what the containers have done, and apply the limits. A failure is only logged.

        Args:
            scope: The project.
            request: A request that is about to change it. If it belongs to another command, the last one has ended.

        Returns:
            The moment of `timeline` at which to observe again unless something happens before; None for never.
        """
        store = self._store
        async with self.locks.hold(scope):
            if self.state(scope).rollback is not None:
                return None
            self._retry_at = {key: at for key, at in self._retry_at.items() if at > self.timeline.now()}
            try:
                if not store.docker_import.reserved:  # Otherwise some of its containers may still be to come.
                    await self._adopt(scope)
                times = (
                    await self._judge(scope),
                    self._retry_at.get(scope) or await self._record_change(scope, request),
                )
                commands = drops(self.state(scope), store.views, self._settings.config, store.steady_clock.now_ns())
                await store.log.execute(*commands, cause=OBSERVER)
            except (Rejected, DriverError) as error:
                logger.warning("cannot record the deployment of %s: %s", scope, error.message)
                return self._retry_at.setdefault(scope, self.timeline.now() + RETRY_NS)
        return min(filter(None, times), default=None)

    async def _judge(self, scope: str, *, is_ending: bool = False) -> int | None:
        """Update the members and the verdict of the current deployment. Return when they may change by time alone."""
        store = self._store
        history = self.state(scope)
        if not history.deployments:
            return None
        members = await self._with_folders(scope, history.current.members)
        containers = self._containers(scope)
        is_intact = history.current.consists_of(state.container_id for state in containers)
        # An update renames and disconnects the old containers, which their deployment must not take over.
        members = revised(members, containers if is_intact else list(filter(has_completed, containers)))
        members = tuple(with_hook_outcome(member, store.views, store.clock.now_ns()) for member in members)
        current = replace(history.current, members=members)
        now = self.now()

        essential = observe(current, store.views, now)
        verdict, failures = judge(current, essential, now, is_ending=is_ending)
        has_all_members = current.consists_of(current.container_ids & {state.container_id for state in containers})
        if verdict is Verdict.GOOD and (is_remainder(history) or not has_all_members):
            verdict = Verdict.UNTRIED
        down = outages(current, essential, now)
        members = tuple(
            replace(each, failure=failures.get(each.container_id, ""), outage=down.get(each.container_id, ""))
            for each in current.members
        )
        failure, role = next(((each.failure, each.role) for each in members if each.failure), ("", ""))
        if members != history.current.members or current.verdict not in (verdict, Verdict.GOOD):
            # Together, or a failed deployment without a failed member would be reported as not rolled back.
            judgement = JudgeDeployment(scope=scope, verdict=verdict, failure=failure, role=role)
            await store.log.execute(ReportMembers(scope=scope, members=members), judgement, cause=OBSERVER)
        return next_change_at(current, essential, now)

    async def _with_folders(self, scope: str, members: tuple[Member, ...]) -> tuple[Member, ...]:
        """Record the folders of the members that have started. Before that is too early: a start may create them."""
        known = self._identified.pop(scope, set())
        starts = set()
        result = []
        for member in members:
            state = self._store.container(member.container_id)
            folders = [data for data in map(parse_data, member.marked) if isinstance(data, Folder)]
            # A folder may have been exchanged since a start that an earlier engine has recorded.
            is_new_run = state.run > state.failed_run and (state.container_id, state.run) not in self._earlier_runs
            if folders and not state.starting and (is_new_run or (state.alive and not member.folders)):
                starts.add(start := (state.container_id, state.started_at))
                found = () if start in known else await self._snapshots.existing(folders)
                identities = {each.name: each.identity for each in found if isinstance(each, Folder)}
                member = replace(member, folders={**member.folders, **identities})
            result.append(member)
        if starts:
            self._identified[scope] = starts
        return tuple(result)

    async def check_folders(self, members: Iterable[Member], remedy: str) -> None:
        """Raise Rejected(CONFLICT) if a marked folder is not the one on which its container has last started."""
        for member in members:
            state = last_state(member.container_id, self._store.views)
            marked = map(parse_data, member.marked if state is None or state.has_been_started else ())
            for path in (data.name for data in marked if isinstance(data, Folder)):
                try:
                    found = await self._snapshots.existing([Folder(path)], required=[path])
                except DriverError:  # It exists, and the error is for those who need a snapshot of it.
                    continue
                if not found or (path in member.folders and found != [Folder(path, member.folders[path])]):
                    problem = "is not the one on which it last started" if found else "is gone"
                    raise Rejected(Reason.CONFLICT, f"the folder {path} of {member.name} {problem}; {remedy}")

    async def checked_data(self, project: str) -> list[VolumeState | Folder]:
        """Return the marked data of a project's last deployment. Raises Rejected if a backup would miss some of it."""
        views = self._store.views
        scope = f"project/{project}"
        if views.deployments.get(scope) is None:
            return []
        await self.observe(scope)
        remedy = "bring it back, or if that was meant, accept it with `docker compose up -d --force-recreate`"
        for current in self.state(scope).deployments[-1:]:
            await self.check_folders(current.members, remedy)
            for member in current.members:
                for name in member.volumes.keys() & member.marked:
                    if (volume := views.volumes.get(name)) is None or volume.created_at != member.volumes[name]:
                        raise Rejected(Reason.CONFLICT, f"the volume {name} of {member.name} was removed; {remedy}")
            return await self._snapshots.existing(data_of(current, (), views), required=current.marked)
        return []

    async def _record_change(self, scope: str, request: Cause | None) -> int | None:
        """Begin a deployment for a change that no start has announced. If it has not settled, return when it will."""
        views = self._store.views
        history = self.state(scope)
        containers = self._containers(scope)
        known = {member.container_id: member for each in history.deployments[-1:] for member in each.members}
        if new := [state for state in containers if state.container_id not in known]:
            if any(state.alive and self.is_tracked(state) for state in new):
                # It was started under another name, and may have changed the data since.
                await self._begin(scope, members_of(containers, known.values(), views), OBSERVER, with_data=False)
            return None
        if all(map(is_stopped, containers)) or history.current.consists_of(s.container_id for s in containers):
            return None
        last = next(reversed(views.kept.of_scope(scope).values()), None)
        is_removing = len(containers) < len(views.containers.of_scope(scope))
        if last is None or is_removing or any(state.stop for state in containers):
            return None
        stamps = (last.at, *(state.finished_at for state in containers if state.manually_stopped))
        quiet_since = max(map(self.timeline.moment_of, stamps))
        pause_ns = self.timeline.now() - quiet_since
        if is_same_command(last.by, request, pause_ns) if request else pause_ns < CLIENT_PAUSE_NS_MAX:
            return quiet_since + CLIENT_PAUSE_NS_MAX
        staying = tuple(known[state.container_id] for state in containers)
        await self._begin(
            scope, staying, replace(last.by, actor=OBSERVER.actor), with_data=not any(map(_skips_snapshot, containers))
        )
        return None


def _skips_snapshot(state: ContainerState) -> bool:
    return (state.config.labels or {}).get(SNAPSHOT_LABEL) == SKIP
