"""Performs upgrades: it stops services, takes a snapshot, starts and checks the new version, then keeps or reverts it.

The client runs the commands of Compose (sessions.py). An upgrade is never resumed: if the client or the engine ends too
early, the upgrade has failed. A rollback is resumed until it has ended (rollback_workflow.py).
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, cast

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.container.events import ContainerExited
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import (
    UPGRADE_ACTOR,
    KeepUpgrade,
    ReportApplied,
    ReportOutcome,
    ReportSnapshotTaken,
    RequestRollback,
    SetBreakage,
    Upgrade,
    UpgradeState,
)
from engine.aggregates.values.upgrade import Failure
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore, follow_states
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, ErrorKind, Rejected
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.upgrade.observer import INTERVAL_S, ProjectObserver
from engine.operations.upgrade.rollback_workflow import RollbackWorkflow
from engine.operations.upgrade.sessions import Phase, Session, Sessions, Step
from engine.operations.upgrade.tags import LocalTags
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.upgrade import messages
from engine.planning.upgrade.check import Check, Expectation, Verdict
from engine.planning.upgrade.local_tags import exposed_elsewhere
from engine.planning.upgrade.members import hooks_of
from engine.planning.upgrade.rollback import (
    after_failure,
    has_run_unattended,
    killed_writers,
    may_have_written,
    rollback_of,
)

logger = logging.getLogger("ishmael.upgrade")
REPAIR_INTERVAL_S = 2.5
_ENGINE_GONE = Failure(cause="The engine or the host has restarted", is_interruption=True)
_SIGNALLED = 128
"""The docker CLI exits with more than this if a signal has ended Compose."""
_UNATTENDED = "because the new version has run for over an hour while the engine was down"
_TERMS = SnapshotTerms(keep_for_ns=0, has_any_size=True)
"""An upgrade's snapshot expires as soon as no upgrade needs it. The plan has checked its size."""


class UpgradeWorkflow:
    """A background task that performs the upgrades and rollbacks that are requested in the event log.

    It also watches each project that a failed upgrade or rollback has left broken, and clears the error when the
    project works again or its failed containers are gone.
    """

    def __init__(
        self,
        store: StateStore,
        sessions: Sessions,
        observer: ProjectObserver,
        containers: ContainerOperations,
        snapshots: SnapshotOperations,
        rollbacks: RollbackWorkflow,
        tags: LocalTags,
    ) -> None:
        self._store = store
        self._sessions = sessions
        self._observer = observer
        self._containers = containers
        self._snapshots = snapshots
        self._rollbacks = rollbacks
        self._tags = tags
        self._started_at = 0
        self.cancel_scope = trio.CancelScope()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Handle the upgrades and rollbacks that a restart has interrupted, then those after log position `after`."""
        store = self._store
        self._started_at = store.clock.now_ns()
        with self.cancel_scope:
            await follow_states(store, UPGRADE, store.views.upgrades.keys(), self._dispatch, after, task_status)

    def _state(self, project: str) -> UpgradeState:
        return self._store.log.state(UPGRADE, project)

    def _dispatch(self, tasks: KeyedTasks, state: UpgradeState, _correlation: str) -> None:
        project = state.project
        if state.is_locked:
            tasks.start(project, partial(self._perform, project), lambda: self._state(project).is_locked)
        elif state.breakage is not None:
            tasks.start((project, "repair"), partial(self._await_repair, project), partial(self._is_broken, project))

    async def _perform(self, project: str) -> None:
        """Take a project to its next status. After a DriverError, this is called again."""
        state = self._state(project)
        if state.rollback is not None:
            await self._observer.booted.wait()
            await self._rollbacks.perform(state)
            return
        upgrade = state.open
        assert upgrade is not None
        if (session := self._sessions.get(project)) is None:
            containers = self._observer.containers(project)
            is_unattended = not upgrade.is_online and has_run_unattended(upgrade, containers, self._started_at)
            await self._observer.booted.wait()
            reason_to_stay = _UNATTENDED if is_unattended else _reason_to_stay(upgrade)
            await self._fail(project, _ENGINE_GONE, reason_to_stay, with_data=not upgrade.is_online)
            return
        if session.verdict is None:
            await self._attempt(session, upgrade)
        verdict = session.verdict
        assert verdict is not None
        if verdict.failure is None:
            await self._keep(project, verdict.unrepaired, session.assignment.selected)
        else:
            await session.drain()
            reason_to_stay = _reason_to_stay(upgrade) if session.phase is Phase.FAILED else ""
            with_data = not upgrade.is_online or session.phase is Phase.ABORTED_WITH_DATA
            await self._fail(project, verdict.failure, reason_to_stay, with_data=with_data)
        self._sessions.close(session)

    # -- the upgrade ---------------------------------------------------------------------------------------------------

    async def _attempt(self, session: Session, upgrade: Upgrade) -> None:
        """Deploy and check the new version. The result is left in the session, so that this is never repeated."""
        try:
            with session.cancel_scope:
                await self._save(session, upgrade)
                await self._apply(session, upgrade)
        except (Rejected, DriverError) as error:
            what = "The snapshot cannot be taken" if session.phase is Phase.SAVING else "The engine has failed"
            session.fail(Failure(cause=f"{what}: {error.message}", is_interruption=True))
        except Exception:
            session.fail(Failure(cause="The engine had an internal error. See the engine's log", is_interruption=True))
            raise

    async def _save(self, session: Session, upgrade: Upgrade) -> None:
        """Stop the services that change, and take the snapshot. Most files are copied before the stop."""
        store = self._store
        assignment = session.assignment
        cause = _cause(upgrade)

        async def stop() -> None:
            await until_first(stop_services, partial(self._observer.pass_stop_signals_on, assignment.stopped_ids))
            await assignment.check_stopped()

        async def stop_services() -> None:
            uses_compose = assignment.stopped_services and assignment.deploy is None
            if uses_compose and (problem := await self._run_stop(session, upgrade)):
                session.fail(Failure(cause=problem, is_interruption=True))
                await trio.lowlevel.checkpoint()
            states = filter(None, map(store.views.containers.get, assignment.stopped_ids))
            await self._containers.stop_in_order([state for state in states if not is_stopped(state)], cause)

        def report() -> list[ReportSnapshotTaken]:
            killed = killed_writers(upgrade, map(store.container, assignment.stopped_ids), store.views)
            return [ReportSnapshotTaken(project=session.project, at=store.clock.now_ns(), killed_services=killed)]

        if assignment.sources:
            terms = _TERMS._replace(commands=report, left_out=assignment.left_out)
            await self._snapshots.create(assignment.sources, upgrade.snapshot_name, Progress(), cause, terms, stop)
        else:
            await stop()
            await store.log.execute(*report(), cause=cause)

    async def _apply(self, session: Session, upgrade: Upgrade) -> None:
        """Start the new version, and check it."""
        store = self._store
        project = session.project
        cause = _cause(upgrade)
        expected = Expectation(upgrade.members, upgrade.replicas, upgrade.services, upgrade.changes)
        check = self._observer.new_check(expected, session.assignment.timeout_ns)
        session.end_saving(check)
        for state in filter(None, map(store.views.containers.get, session.assignment.orphan_ids)):
            await self._containers.remove(state, cause, force=True, volumes=False, requester=upgrade.by)
        await self._tags.point(session.assignment.tags, cause)

        async def start_others() -> None:
            if not upgrade.is_online:  # They were stopped only for the snapshot, and need not wait for a migration.
                await self._start_others(upgrade, upgrade.services)
            await trio.sleep_forever()

        deploy = session.assignment.deploy
        if upgrade.services:
            up = self._run_up if deploy is None else partial(self._deploy, partial(deploy, cause, upgrade.by))
            tasks = (partial(task, session, check) for task in (up, self._watch_up, self._watch_hooks))
            await until_first(*tasks, start_others, partial(self._observer.pass_stop_signals_on, upgrade.container_ids))
        if deploy is not None or not upgrade.services:
            session.skip_up()
        await trio.lowlevel.checkpoint()
        await store.log.execute(ReportApplied(project=project), cause=cause)
        await self._start_others(upgrade, upgrade.services)
        session.end(await self._observer.verdict(project, check))

    async def _run_stop(self, session: Session, upgrade: Upgrade) -> str:
        """Have the client stop the services. Return why that has failed, or ""."""
        with trio.move_on_after(session.assignment.stop_timeout_s):
            stop = await session.run_step(Step.STOP)
            if stop.exit_code and stop.failed_hook in upgrade.services:
                return f"A `pre_stop` hook of {stop.failed_hook} has failed"
            return f"`docker compose stop` has failed with exit code {stop.exit_code}" if stop.exit_code else ""
        return "`docker compose stop` has not finished in time"

    async def _run_up(self, session: Session, check: Check) -> None:
        while (up := await session.run_step(Step.UP)).exit_code:
            code = up.exit_code
            if up.failed_hook in session.assignment.selected:
                is_stopped_already = up.failed_hook in session.assignment.stopped_services
                kinds = "`post_start`" if is_stopped_already else "`pre_stop` or `post_start`"
                check.note_failed_hook(up.failed_hook, f"a {kinds} hook of {up.failed_hook} has failed")
            if not await self._may_repeat_up(session.project, check):
                failure = check.failure_of_up(f"`docker compose up` has failed with exit code {code}")
                is_killed = not 0 < code <= _SIGNALLED and not failure.services
                session.fail(replace(failure, is_interruption=failure.is_interruption or is_killed))
                return

    async def _deploy(self, deploy: Callable[[], Awaitable[str]], session: Session, check: Check) -> None:
        while problem := await deploy():
            if not await self._may_repeat_up(session.project, check):
                session.fail(check.failure_of_up(problem))
                return

    async def _may_repeat_up(self, project: str, check: Check) -> bool:
        while True:
            if (answer := check.may_repeat_up(await self._observer.observe(project), trio.current_time())) is not None:
                return answer
            await trio.sleep(INTERVAL_S)

    async def _watch_up(self, session: Session, check: Check) -> None:
        while True:
            if failure := check.while_starting(await self._observer.observe(session.project), trio.current_time()):
                session.fail(failure)
            await trio.sleep(INTERVAL_S)

    async def _watch_hooks(self, session: Session, check: Check) -> None:
        store = self._store
        async with aclosing(cast(Any, store.pump.subscribe(store.pump.position, ContainerExited.NAME))) as events:
            async for recorded in events:
                if isinstance(event := recorded.event, ContainerExited) and event.exit_code:
                    for hook in hooks_of(session.project, store.views):
                        if hook.container_id == recorded.key:
                            service = hook.service
                            text = f"a `pre_start` hook of {service} has exited with code {event.exit_code}"
                            check.note_failed_hook(service, text)

    async def _start_others(self, upgrade: Upgrade, except_services: Sequence[str] = ()) -> None:
        """Start, once, the containers that ran before the upgrade and are down now. The check finds any failure."""
        states = (
            state
            for member in upgrade.members
            if member.was_up and member.service not in except_services
            if (state := self._store.views.containers.get(member.container_id)) and is_stopped(state)
            if member.ports or not has_completed(state)
        )
        await self._rollbacks.start_in_order(list(states), _cause(upgrade))

    # -- its end -------------------------------------------------------------------------------------------------------

    async def _keep(self, project: str, unrepaired: Sequence[Failure], selected: Collection[str]) -> None:
        state = self._state(project)
        upgrade = state.open
        assert upgrade is not None
        await self._snapshot_absent_data(upgrade)
        containers = self._observer.containers(project)
        container_ids = tuple(container.container_id for container in containers)
        breakage = state.breakage
        if breakage is not None:
            broken_ids = {
                *breakage.container_ids,
                *(container_id for failure in unrepaired for container_id in failure.container_ids),
            }
            left = tuple(sorted(broken_ids.intersection(container_ids)))
            breakage = replace(breakage, container_ids=left) if left else None
        new = (container for container in containers if container.container_id not in upgrade.container_ids)
        crashed = {container.service for container in new if container.restart_count}
        crashed.difference_update(*(failure.services for failure in unrepaired))
        troubles = self._observer.troubles(
            project, upgrade.broken_services.intersection(selected) - set(upgrade.changes)
        )
        exposed = exposed_elsewhere(project, upgrade.tag_moves, self._store.views)
        others = (self._state(name) for name in exposed)
        warnings = [
            ReportOutcome(project=other.project, outcome=messages.exposed_by(project, other, exposed[other.project]))
            for other in others
            if not other.is_locked and messages.EXPOSED not in other.outcome.reasons
        ]
        if exposed:
            upgrade = replace(upgrade, omissions=(*upgrade.omissions, messages.about_other_projects(exposed)))
        outcome = messages.kept(
            project, upgrade, crashed, [failure.cause for failure in unrepaired], troubles, breakage
        )
        await self._store.log.execute(
            KeepUpgrade(project=project, container_ids=container_ids),
            SetBreakage(project=project, breakage=breakage),
            ReportOutcome(project=project, outcome=messages.for_summary(outcome) if upgrade.is_repeated else outcome),
            *warnings,
            cause=_cause(upgrade),
        )

    async def _fail(self, project: str, failure: Failure, reason_to_stay: str, *, with_data: bool) -> None:
        """Request the rollback of the open upgrade, unless there is a reason to leave a new version that has run."""
        store = self._store
        state = self._state(project)
        upgrade = state.open
        assert upgrade is not None
        cause = _cause(upgrade)
        containers = (*self._observer.containers(project), *hooks_of(project, store.views))
        has_run = may_have_written(upgrade, containers, are_starts_known=failure is not _ENGINE_GONE)
        if has_run:
            await self._snapshot_absent_data(upgrade)
        if has_run and reason_to_stay:
            await self._start_others(upgrade)
            breakage = messages.breakage_of(project, upgrade, failure, reason_to_stay, state.breakage)
            container_ids = tuple(container.container_id for container in self._observer.containers(project))
            await store.log.execute(
                KeepUpgrade(project=project, container_ids=container_ids, has_failed=True),
                SetBreakage(project=project, breakage=breakage),
                ReportOutcome(project=project, outcome=messages.broken(project, breakage, (), upgrade.omissions)),
                cause=cause,
            )
            return
        present = await self._observer.members(project)
        saved = upgrade.snapshots[: len(upgrade.saved_data)]
        restore = [
            reference for reference in upgrade.snapshots if reference in saved or store.views.snapshots.ready(reference)
        ]
        rollback = rollback_of(upgrade, present, restore if has_run and with_data else (), upgrade.by, store.views)
        keep_as = self._snapshots.new_name("rollback-", rollback.restored_volumes)
        rollback = after_failure(replace(rollback, keep_as=keep_as, may_have_written=has_run), state, failure)
        await store.log.execute(RequestRollback(project=project, rollback=rollback), cause=cause)

    async def _snapshot_absent_data(self, upgrade: Upgrade) -> None:
        """Give an empty snapshot to each volume and folder that the new version has created."""
        views = self._store.views
        for data in map(parse_data, upgrade.absent_data):
            source = data if isinstance(data, Folder) else views.volumes.get(data.name)
            try:
                if source is not None and not views.snapshots.ready(f"{data.name}@{upgrade.snapshot_name}"):
                    await self._snapshots.create_empty(source, upgrade.snapshot_name, _cause(upgrade), _TERMS)
            except (DriverError, Rejected) as error:
                if isinstance(error, Rejected) or error.kind is not ErrorKind.NOT_FOUND:
                    logger.warning("a rollback will not empty %s: %s", data.name, error.message)

    # -- a failure that was left in place ------------------------------------------------------------------------------

    def _is_broken(self, project: str) -> bool:
        state = self._state(project)
        return state.breakage is not None and not state.is_locked

    async def _await_repair(self, project: str) -> None:
        """End the error of a broken project when it works again, or when its failed containers are gone."""
        breakage = self._state(project).breakage
        assert breakage is not None
        await self._observer.booted.wait()
        check = self._observer.new_check(Expectation.unchanged(breakage.members))
        while True:
            await trio.sleep(REPAIR_INTERVAL_S)
            observations = await self._observer.observe(project)
            if not self._is_broken(project) or self._state(project).breakage != breakage:
                return
            present = {observation.state.container_id for observation in observations}
            are_gone = present.isdisjoint(breakage.container_ids) if breakage.container_ids else not present
            if are_gone or check.judge(observations, trio.current_time()) == Verdict():
                with suppress(Rejected):  # An upgrade has just begun.
                    await self._store.report("upgrade", project, SetBreakage(project=project, breakage=None))
                return


def _reason_to_stay(upgrade: Upgrade) -> str:
    return "" if upgrade.may_roll_back else "because of `--no-rollback`"


def _cause(upgrade: Upgrade) -> Cause:
    return Cause(actor=UPGRADE_ACTOR, correlation=upgrade.by.correlation)
