"""Carries rollbacks out, and returns to the former state if the target does not run.

Each step is planned from the present state, so after a crash all steps are run again. The data is copied before
anything is stopped. It is exchanged after the newer containers are removed and before the older ones are restored, so
that a restart policy cannot start either on the data of the other.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import aclosing, contextmanager
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT, NETWORK, SNAPSHOT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.deployment import (
    ROLLBACK_ACTOR,
    AbortRollback,
    Activity,
    BeginDeployment,
    Deployment,
    HistoryState,
    HistoryStatus,
    Member,
    ReportDataRolledBack,
    ReportRolledBack,
    Rollback,
    Verdict,
)
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.snapshot import RESUMED, SnapshotStatus
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore, follow_states
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import KeyedTasks, retry_until_done
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected, StuckError
from engine.lib.printable import abridged
from engine.operations.container.dependencies import DependencyWait
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.undo.requests import UndoOperations
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped
from engine.planning.rollback import steps
from engine.planning.rollback.changes import unrestored_mounts
from engine.planning.rollback.essential import Services
from engine.planning.rollback.members import data_of, member_of
from engine.planning.rollback.observations import trouble_of
from engine.planning.rollback.verdicts import STAY_UP_S, judge_restored
from engine.planning.snapshot import mounts_only_above
from engine.reactors.container.start_stop import wait_until_settled
from engine.reactors.volume.freezing import users_of

logger = logging.getLogger("ishmael.rollback")
CHECK_INTERVAL_S = 0.25
REPLACED_DATA_NS = 7 * 86_400 * SECOND_NS
RETRY_DELAYS_S = (0.5, 2.0)
_NAMES_MAX = 5
_SETTLED_SNAPSHOT = (SnapshotStatus.ABSENT, SnapshotStatus.READY)


class RollbackWorkflow:
    """Performs the rollbacks that the log has.

    Args:
        booted: Set when restart policies have started their containers, which a rollback may have to stop again.
    """

    def __init__(
        self,
        store: StateStore,
        history: DeploymentHistory,
        containers: ContainerOperations,
        networks: NetworkOperations,
        undo: UndoOperations,
        snapshots: SnapshotOperations,
        booted: trio.Event,
    ) -> None:
        self._store = store
        self._history = history
        self._containers = containers
        self._networks = networks
        self._undo = undo
        self._snapshots = snapshots
        self._booted = booted
        self.cancel_scope = trio.CancelScope()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Continue the rollbacks of an earlier engine, then follow the log from `after`."""
        store = self._store
        with self.cancel_scope:
            await follow_states(store, DEPLOYMENT, store.views.deployments.keys(), self._dispatch, after, task_status)

    def _dispatch(self, tasks: KeyedTasks, history: HistoryState, _correlation: str) -> None:
        state = partial(self._store.log.state, DEPLOYMENT, history.scope)
        if history.rollback is not None:
            tasks.start(history.scope, lambda: self._perform(state()), lambda: state().rollback is not None)

    async def _perform(self, history: HistoryState) -> None:
        """Go to the target or back, and record the outcome. After a DriverError, it is called again."""
        rollback = history.rollback
        scope = history.scope
        assert rollback is not None
        await self._booted.wait()
        execute = partial(self._store.log.execute, cause=_cause(rollback))
        if history.status is HistoryStatus.COMPENSATING:
            try:
                with _giving_up_when_stuck():
                    errors = await self._compensate(history, rollback)
            except Rejected as failure:
                errors = [failure.message]
            if errors:
                result = f"could not be undone ({'; '.join(errors)})"
            else:
                result = (
                    f"was undone, so the former containers{' and data' if history.is_data_restored else ''} are back"
                )
            error = f"the rollback of {history.name} has failed and {result}: {history.error}"
            await execute(ReportRolledBack(scope=scope, error=error + self._note_on_used_data(history, rollback)))
            return
        try:
            with _giving_up_when_stuck():
                members = await self._bring_back(history, rollback)
                error = await self._run_members(history, rollback, members)
        except Rejected as failure:
            await execute(AbortRollback(scope=scope, error=failure.message))
        else:
            report = ReportRolledBack(scope=scope, warnings=tuple(self._warnings(history, rollback)))
            await execute(self._next_deployment(history, rollback, members, error), report)

    def _note_on_used_data(self, history: HistoryState, rollback: Rollback) -> str:
        """Return a sentence about marked data on which the target of a failed rollback has run; "" if there is none."""
        if references := self._saved_data(history, rollback):
            snapshots = abridged(references, _NAMES_MAX)
            return f". If the other version has changed the marked data, restore it from the snapshot {snapshots}"
        return ""

    def _saved_data(self, history: HistoryState, rollback: Rollback) -> tuple[str, ...]:
        """Return the snapshots that a rollback has taken of the marked data that it does not restore."""
        views = self._store.views
        unrestored = data_of(history.current, rollback.restored_volumes, views)
        return tuple(filter(views.snapshots.ready, (f"{data.name}@{rollback.keep_as}" for data in unrestored)))

    async def _bring_back(self, history: HistoryState, rollback: Rollback) -> tuple[Member, ...]:
        """Restore the data and the containers, and return the members. Raises Rejected."""
        store = self._store
        cause = _cause(rollback)
        for snapshot in store.views.snapshots:
            if snapshot.name == rollback.keep_as:  # The copy of an earlier attempt is being swapped or removed.
                await store.pump.outcome(SNAPSHOT, snapshot.reference, lambda now: now.status in _SETTLED_SNAPSHOT)
        for data in rollback.restored_data if history.is_data_restored else ():
            reference = f"{data.name}@{rollback.keep_as}"
            is_kept = data.name not in rollback.new_volumes
            restore = store.views.snapshots.find(reference) if is_kept else store.log.state(SNAPSHOT, reference)
            if error_text := restore.error:
                raise Rejected(Reason.SYSTEM, f"the restore of {data.name} has failed: {error_text}")
        restart = () if history.is_data_restored else steps.to_restart(rollback, store.views)
        take_down = partial(self._take_down, history.scope, rollback, rollback.wanted, rollback.former, restart)
        if rollback.restore and not history.is_data_restored:
            try:
                await self._snapshots.restore(
                    list(map(store.views.snapshots.find, rollback.restore)),
                    Progress(),
                    cause,
                    keep_as=rollback.keep_as,
                    may_pause=True,
                    stop_users=partial(retry_until_done, take_down, "cannot stop containers for a rollback"),
                    terms=SnapshotTerms(REPLACED_DATA_NS, lambda: [ReportDataRolledBack(scope=history.scope)]),
                )
            except DriverError as error:  # A copy that has failed is not tried again.
                raise Rejected(Reason.SYSTEM, error.message) from error
        else:
            await take_down()
        await self._save_data(history.current, rollback)
        await _with_retries(partial(self._restore, rollback.wanted, cause))
        return self._as_they_are(rollback.wanted)

    async def _run_members(self, history: HistoryState, rollback: Rollback, members: Sequence[Member]) -> str:
        """Start the members, and wait until they run well.

        Returns:
            What does not run, for an automatic rollback with data. Undoing it would bring the damaged data back.

        Raises:
            Rejected: Any other rollback has met a member that does not run.
        """
        problems: dict[str, str] = {}
        goes_on = history.is_responding and bool(rollback.restore)
        async with aclosing(self._problems(rollback, members)) as found:
            async for container_id, problem in found:
                problems.setdefault(container_id, problem)
                if not goes_on:
                    break
        if not problems:
            return ""
        states = [self._store.container(member.container_id) for member in members]
        # A mount that has kept its newer data is a likely cause.
        mounts = list(unrestored_mounts(states, rollback.restored_data, self._store.views))
        if not goes_on:
            hint = "" if history.is_responding or rollback.detach else " (--detach does not wait for the containers)"
            raise Rejected(Reason.SYSTEM, "; ".join((*problems.values(), *mounts)) + hint)
        advice = self._advice(history, rollback, [member for member in members if member.container_id in problems])
        return "; ".join((*problems.values(), advice, *mounts))  # A message may be cut after the advice.

    def _advice(self, history: HistoryState, rollback: Rollback, failing: Sequence[Member]) -> str:
        """Return a clause with a command that may help if old containers do not run on the restored data.

        A container's new version helps only if a mount has kept newer data. One that has failed would damage the rest.
        """
        views = self._store.views
        failed = {member.service for member in history.current.members if member.failure}
        replaced = (member for member in failing if member.container_id not in history.current.container_ids)
        states = [self._store.container(member.container_id) for member in replaced if member.service not in failed]
        for state in DependencyGraph(views.containers).in_start_order(states):
            if any(unrestored_mounts([state], rollback.restored_data, views)):
                command = f"docker rollback --to {history.current.number} {state.name}"
                return f"`{command}` returns only that container to its new version"
        return f"`docker rollback --list {history.name}` shows the earlier deployments"

    async def _problems(self, rollback: Rollback, members: Sequence[Member]) -> AsyncGenerator[tuple[str, str], None]:
        """Start the members, and yield the id and the problem of each watched one as soon as it has failed."""
        store = self._store
        dependencies = DependencyWait(store, self._history.dependency_timeout_s, rollback.unwatched)
        for state in self._to_start(members, rollback.unwatched):
            is_watched = state.container_id not in rollback.unwatched
            if (unmet := await dependencies.wait(state)) and is_watched:
                yield state.container_id, f"cannot start {state.name}: {unmet}"
            if (error := await self._start(state, _cause(rollback))) and is_watched:
                yield state.container_id, f"cannot start {state.name}: {error}"

        awaited = Services.of(members, store.views).awaited
        watched = [
            m for m in members if m.container_id not in rollback.unwatched and m.activity is not Activity.STOPPED
        ]
        timeout_s = self._history.now().timeout_ns // SECOND_NS
        deadline = trio.current_time() + timeout_s + STAY_UP_S
        while not rollback.detach:
            is_late = trio.current_time() >= deadline
            verdicts = set()
            for member in watched:
                state = store.container(member.container_id)
                verdict, problem = judge_restored(
                    member, state, self._history.now(), is_awaited=member.service in awaited
                )
                verdicts.add(verdict)
                if verdict is Verdict.FAILED:
                    yield member.container_id, problem
                elif verdict is Verdict.UNTRIED and is_late:
                    yield member.container_id, f"{problem} after {timeout_s} seconds (dependency-timeout)"
            if is_late or Verdict.UNTRIED not in verdicts:
                return
            await trio.sleep(CHECK_INTERVAL_S)

    def _as_they_are(self, members: Sequence[Member]) -> tuple[Member, ...]:
        store = self._store
        fresh = ((member_of(store.container(m.container_id), store.views, m.activity), m) for m in members)
        return tuple(replace(new, is_changed=old.is_changed, folders=old.folders) for new, old in fresh)

    def _warnings(self, history: HistoryState, rollback: Rollback) -> Iterator[str]:
        """Yield the warnings of a rollback that has succeeded."""
        views = self._store.views
        now = self._history.now()
        yield from rollback.warnings
        yield from filter(None, (trouble_of(self._store.container(key), now) for key in rollback.unwatched))
        for snapshot in views.snapshots.all_ready():
            if snapshot.name.startswith(rollback.keep_as + RESUMED) and snapshot.volume in rollback.restored_volumes:
                yield f"what the host wrote while the engine was down is in the snapshot {snapshot.reference}"
        for data in data_of(history.current, (), views):
            if views.snapshots.ready(f"{data.name}@{rollback.keep_as}") is None:
                yield f"deployment {history.current.number} has no snapshot of {data.name}; the engine's log says why"

    async def _compensate(self, history: HistoryState, rollback: Rollback) -> list[str]:
        """Bring back the former containers and data. Return what has failed."""
        store = self._store
        cause = _cause(rollback)
        restored = rollback.restored_data if history.is_data_restored else ()
        replaced = [f"{data.name}@{rollback.keep_as}" for data in restored if data.name not in rollback.new_volumes]
        restart = {each.container_id for each in rollback.former if restored or each.activity is Activity.STOPPED}
        restart -= steps.spared_jobs(rollback, store.views)
        try:
            await self._take_down(history.scope, rollback, rollback.former, rollback.wanted, restart)
            # Other containers may have been started on the restored data meanwhile.
            users = (user for data, user in users_of(store, restored) if not mounts_only_above(user, data, store.views))
            others = list({user.name: user for user in users if not is_stopped(user)}.values())
            await self._containers.stop_in_order(others, cause)
            await _with_retries(partial(self._snapshots.swap_back, replaced, cause))
        except Rejected as error:
            return [error.message, *(f"the former data is in the snapshot {each} for seven days" for each in replaced)]
        try:
            await _with_retries(partial(self._restore, rollback.former, cause))
        except Rejected as error:
            return [error.message]
        dependencies = DependencyWait(self._store, self._history.dependency_timeout_s)
        errors = []
        for state in (*self._to_start(rollback.former), *(each for each in others if not each.host.auto_remove)):
            await dependencies.wait(state)  # It ran before, so it starts also if a condition is not met.
            if error_text := await self._start(state, cause):
                errors.append(f"cannot start {state.name}: {error_text}")
        for member in rollback.former:
            state = store.container(member.container_id)
            if state.alive and state.stop is not None:  # The stop is stuck, and will end it later.
                errors.append(f"{state.name} is still being stopped")
        return errors

    async def _restore(self, members: Sequence[Member], cause: Cause) -> None:
        await self._undo.restore_records(steps.restores(members, self._store.views), cause, {})

    async def _take_down(
        self,
        scope: str,
        rollback: Rollback,
        wanted: Sequence[Member],
        others: Sequence[Member],
        restart: Collection[str],
    ) -> None:
        store = self._store
        cause = _cause(rollback)
        removals = steps.removals(scope, wanted, others, restart, store.views)
        with _giving_up_when_stuck():
            await self._containers.stop_in_order(removals.stop, cause)
            for state in removals.containers:
                if store.newest(state.container_id).status in (Status.REMOVING, Status.REMOVED, Status.ABSENT):
                    await self._containers.wait_for_removal(state.container_id)
                else:
                    await self._containers.remove(state, cause, force=True, volumes=False, requester=rollback.by)
            for network in removals.networks:
                if network.status is not NetworkStatus.REMOVING:
                    await self._networks.remove(network, cause, requester=rollback.by)
                await store.pump.outcome(
                    NETWORK, network.network_id, lambda now: now.status is not NetworkStatus.REMOVING
                )

    async def _save_data(self, ending: Deployment, rollback: Rollback) -> None:
        """Snapshot the marked volumes that are not restored. Unlike an update, a rollback goes on if that fails."""
        views = self._store.views
        name = rollback.keep_as
        volumes = [
            volume
            for volume in data_of(ending, (), views)
            if volume.name not in rollback.restored_volumes and not views.snapshots.ready(f"{volume.name}@{name}")
        ]
        try:
            if volumes := await self._snapshots.existing(volumes):
                await self._snapshots.create(
                    volumes, name, Progress(), _cause(rollback), SnapshotTerms(REPLACED_DATA_NS)
                )
        except (Rejected, DriverError) as error:
            logger.warning("cannot take the snapshot %s: %s", name, error.message)

    def _to_start(self, members: Sequence[Member], unwatched: Collection[str] = ()) -> list[ContainerState]:
        states = ((member, self._store.container(member.container_id)) for member in members)
        stopped = (state for member, state in states if not state.alive and steps.must_run(member, state, unwatched))
        return DependencyGraph(self._store.views.containers).in_start_order(stopped)

    async def _start(self, state: ContainerState, cause: Cause) -> str:
        """Start a container, and return the error or ""."""
        settled = await wait_until_settled(self._store, state.container_id)
        try:
            await _with_retries(partial(self._containers.start, settled, cause))
        except Rejected as error:
            return "" if error.reason is Reason.NOT_MODIFIED else error.message
        return ""

    def _next_deployment(
        self, history: HistoryState, rollback: Rollback, members: tuple[Member, ...], error: str
    ) -> BeginDeployment:
        """If only one container has gone back, the mixture takes the place of the deployment that ends."""
        target = history.numbered(rollback.to)
        assert target is not None, "nothing is dropped during a rollback"
        is_whole = target.container_ids == {member.container_id for member in members}
        has_all_data = rollback.restore and rollback.restore == target.snapshots
        deployment = Deployment(
            number=history.next_number,
            lineage=(target if is_whole else history.current).lineage,
            # After an error, only the labelled services decide whether it becomes good.
            members=tuple(replace(each, is_changed=each.is_changed and not error) for each in members),
            began_at=self._store.clock.now_ns(),
            boot_id=self._history.boot_id,
            verdict=target.inherited_verdict if is_whole and not error else Verdict.UNTRIED,
            rollback_error=error,
            left_out=target.left_out if has_all_data else (target.number, *target.left_out[-1:]),
        )
        snapshots = self._saved_data(history, rollback)
        return BeginDeployment(scope=history.scope, deployment=deployment, snapshots=snapshots)


@contextmanager
def _giving_up_when_stuck() -> Iterator[None]:
    """Raise Rejected for a step that is stuck. On a full disk no end could be recorded, so the rollback waits."""
    try:
        yield
    except StuckError as error:
        if error.kind is ErrorKind.DISK_FULL:
            raise
        raise Rejected(Reason.SYSTEM, error.message) from error


async def _with_retries(step: Callable[[], Awaitable[None]]) -> None:
    """Repeat a step a few times after a failure of the system, such as a lost supervisor.

    Raises:
        Rejected: The step was refused, or keeps failing.
        DriverError: The disk is full. No other step could be recorded either, so the rollback waits for space.
    """
    for delay_s in (*RETRY_DELAYS_S, None):
        try:
            await step()
        except DriverError as error:
            if error.kind is ErrorKind.DISK_FULL:
                raise
            if delay_s is None or isinstance(error, StuckError):
                raise Rejected(Reason.SYSTEM, error.message) from error
        except Rejected as error:
            if delay_s is None or error.reason is not Reason.SYSTEM:
                raise
        else:
            return
        await trio.sleep(delay_s)


def _cause(rollback: Rollback) -> Cause:
    return Cause(actor=ROLLBACK_ACTOR, correlation=rollback.by.correlation)
