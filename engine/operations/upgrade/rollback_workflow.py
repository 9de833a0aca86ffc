"""Performs rollbacks. If the old containers or their data cannot be restored, it brings the newer ones back.

Each step is planned from the present state, so a rollback can continue after a crash.

If the data is rolled back too, the snapshots are copied before the rollback stops anything. The data is exchanged after
the newer containers are removed and before the older ones are restored, so that a restart policy does not start one
version on the other version's data.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import trio

from engine.aggregates.catalog import NETWORK, SNAPSHOT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.snapshot import RESUMED, SnapshotStatus
from engine.aggregates.upgrade import (
    ROLLBACK_ACTOR,
    AbortRollback,
    EndRollback,
    NoteImages,
    ReportDataRolledBack,
    ReportOutcome,
    Rollback,
    SetBreakage,
    UpgradeState,
    UpgradeStatus,
)
from engine.aggregates.values.upgrade import Failure, Member, Outcome
from engine.aggregates.values.volume.folders import Folder
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected, StuckError
from engine.operations.container.dependencies import DependencyWait
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.undo.requests import UndoOperations
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.tags import LocalTags
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import mounts_only_above
from engine.planning.upgrade import local_tags, messages, steps
from engine.planning.upgrade.check import Expectation
from engine.planning.upgrade.members import Observation, hooks_of
from engine.planning.upgrade.rollback import other_readers, other_writers
from engine.reactors.container.start_stop import wait_until_settled
from engine.reactors.volume.freezing import users_of

logger = logging.getLogger("ishmael.rollback")
REPLACED_DATA_NS = 7 * 86_400 * SECOND_NS
RETRY_DELAYS_S = (0.5, 2.0)
_SETTLED_SNAPSHOT = (SnapshotStatus.ABSENT, SnapshotStatus.READY)


class RollbackWorkflow:
    """Performs the rollback that is recorded as in progress in a project's `UpgradeState`."""

    def __init__(
        self,
        store: StateStore,
        observer: ProjectObserver,
        containers: ContainerOperations,
        networks: NetworkOperations,
        undo: UndoOperations,
        snapshots: SnapshotOperations,
        tags: LocalTags,
    ) -> None:
        self._store = store
        self._observer = observer
        self._containers = containers
        self._networks = networks
        self._undo = undo
        self._snapshots = snapshots
        self._tags = tags

    async def perform(self, state: UpgradeState) -> None:
        """Carry out the next phase of a project's rollback. After a DriverError, call it again.

        The first phase restores and starts the older version. If the restore fails, a second phase brings the newer
        version back.
        """
        rollback = state.rollback
        assert rollback is not None
        if state.status is UpgradeStatus.COMPENSATING:
            try:
                with _giving_up_when_stuck():
                    errors = await self._compensate(state, rollback)
            except Rejected as error:
                errors = [error.message]
            await self._end(state, *messages.not_rolled_back(state, errors))
            return
        try:
            with _giving_up_when_stuck():
                await self._bring_back(state, rollback)
        except Rejected as error:
            abort = AbortRollback(project=state.project, error=error.message)
            await self._store.log.execute(abort, cause=_cause(rollback))
        else:
            await self._start_and_check(self._store.views.upgrades.locked[state.project], rollback)

    async def _bring_back(self, state: UpgradeState, rollback: Rollback) -> None:
        """Restore the data and the containers. Raises Rejected."""
        store = self._store
        cause = _cause(rollback)
        for snapshot in store.views.snapshots:
            if snapshot.name == rollback.keep_as:  # The copy of an earlier attempt is being swapped or removed.
                await store.pump.outcome(SNAPSHOT, snapshot.reference, lambda now: now.status in _SETTLED_SNAPSHOT)
        for data in rollback.restored_data if state.data_restored_at else ():
            reference = f"{data.name}@{rollback.keep_as}"
            is_kept = data.name not in rollback.new_volumes
            restore = store.views.snapshots.find(reference) if is_kept else store.log.state(SNAPSHOT, reference)
            if error_text := restore.error:
                raise Rejected(Reason.SYSTEM, f"the restore of {data.name} has failed: {error_text}")
        # A stop that the upgrade has begun must end first, or the container would count as running and not be started.
        present = self._observer.containers(state.project)
        restart: set[str] = {container.container_id for container in present if container.stop is not None}
        restart.update(() if state.data_restored_at else steps.to_restart(rollback, store.views))
        take_down = partial(self._take_down, state, rollback, rollback.wanted, rollback.former, restart)

        def report() -> list[ReportDataRolledBack]:
            return [ReportDataRolledBack(project=state.project, at=store.clock.now_ns())]

        if rollback.restore and not state.data_restored_at:
            try:
                await self._snapshots.restore(
                    list(map(store.views.snapshots.find, rollback.restore)),
                    Progress(),
                    cause,
                    keep_as=rollback.keep_as,
                    may_pause=True,
                    stop_users=partial(retry_until_done, take_down, "cannot stop containers for a rollback"),
                    terms=SnapshotTerms(REPLACED_DATA_NS, report),
                )
            except DriverError as error:  # A copy that has failed is not tried again.
                raise Rejected(Reason.SYSTEM, error.message) from error
        else:
            await take_down()
        if rollback.failure is None and not rollback.restore:
            await self._save_data(state, rollback)
        await _with_retries(partial(self._restore, rollback.wanted, cause))

    async def _save_data(self, state: UpgradeState, rollback: Rollback) -> None:
        """Snapshot the data before the old version runs on it. Unlike an upgrade, a rollback goes on if that fails."""
        views = self._store.views
        upgrade = state.numbered(rollback.number)
        earlier = list(filter(None, map(views.snapshots.ready, upgrade.snapshots if upgrade else ())))
        unsaved = [
            snapshot.data for snapshot in earlier if not views.snapshots.ready(f"{snapshot.volume}@{rollback.keep_as}")
        ]
        found = (data if isinstance(data, Folder) else views.volumes.get(data.name) for data in unsaved)
        left_out = {str(snapshot.volume): snapshot.spec.left_out for snapshot in earlier}
        terms = SnapshotTerms(REPLACED_DATA_NS, left_out=left_out, has_any_size=True)
        try:
            if sources := await self._snapshots.existing(filter(None, found)):
                await self._snapshots.create(sources, rollback.keep_as, Progress(), _cause(rollback), terms)
        except (Rejected, DriverError) as error:
            logger.warning("cannot take the snapshot %s: %s", rollback.keep_as, error.message)

    async def _start_and_check(self, state: UpgradeState, rollback: Rollback) -> None:
        """Start all that can start, and end the rollback. Undoing it now would bring the damaged data back."""
        views = self._store.views
        upgrade = state.numbered(rollback.number)
        await self._tags.roll_back(state, _cause(rollback))
        errors = await self.start_in_order(self._to_start(rollback.wanted), _cause(rollback))
        checked = [member for member in rollback.wanted if upgrade is None or member.service in upgrade.replicas]
        check = self._observer.new_check(Expectation.unchanged(checked))
        failure = (await self._observer.verdict(state.project, check)).failure
        saved = [candidate for candidate in views.snapshots.all_ready() if candidate.name.startswith(rollback.keep_as)]
        notes = [
            "The engine was down during the rollback. "
            f"Files that were changed in that time are kept in the snapshot {snapshot.reference}."
            for snapshot in saved
            if snapshot.name.startswith(rollback.keep_as + RESUMED) and snapshot.volume in rollback.restored_volumes
        ]
        if saved and rollback.keep_as and not rollback.restore:
            notes.append(
                f"The data as it was before this rollback is in the snapshot @{rollback.keep_as} for seven days."
            )
        exposed = local_tags.exposed_after_rollback(state, views.images)
        facts = messages.RollbackFacts(
            (*errors, *notes), other_writers(state, views), other_readers(state, views), exposed
        )
        if failure is not None:
            await self._end(state, *messages.old_version_broken(state, failure, checked, facts))
        else:  # After a failed upgrade, the project is as it was, and so is any earlier error.
            breakage = state.breakage if state.open else None
            await self._end(state, messages.rolled_back(state, breakage, facts), breakage)

    async def _end(self, state: UpgradeState, outcome: Outcome, breakage: Failure | None) -> None:
        project = state.project
        assert state.rollback is not None
        moves = (*state.noted.set_aside, *local_tags.undone_moves(state))
        await self._store.log.execute(
            EndRollback(
                project=project, container_ids=tuple(s.container_id for s in self._observer.containers(project))
            ),
            NoteImages(project=project, set_aside=local_tags.still_aside(moves, self._store.views.images)),
            SetBreakage(project=project, breakage=breakage),
            ReportOutcome(project=project, outcome=outcome),
            cause=_cause(state.rollback),
        )

    async def _compensate(self, state: UpgradeState, rollback: Rollback) -> list[str]:
        """Bring back the former containers and data. Return what has failed."""
        store = self._store
        cause = _cause(rollback)
        restored = rollback.restored_data if state.data_restored_at else ()
        replaced = [f"{data.name}@{rollback.keep_as}" for data in restored if data.name not in rollback.new_volumes]
        restart = {member.container_id for member in rollback.former if restored or not member.was_up}
        try:
            await self._take_down(state, rollback, rollback.former, rollback.wanted, restart)
            # Other containers may have been started on the restored data meanwhile.
            users = (user for data, user in users_of(store, restored) if not mounts_only_above(user, data, store.views))
            others = list({user.name: user for user in users if not is_stopped(user)}.values())
            await self._containers.stop_in_order(others, cause)
            await _with_retries(partial(self._snapshots.swap_back, replaced, cause))
        except Rejected as error:
            return [
                error.message,
                *(
                    f"the data from before the rollback is kept in the snapshot {reference} for seven days"
                    for reference in replaced
                ),
            ]
        try:
            await _with_retries(partial(self._restore, rollback.former, cause))
        except Rejected as error:
            return [error.message]
        # The upgrade may have stopped containers that it has not replaced.
        unreplaced = [
            member for member in rollback.wanted if state.open and store.views.containers.get(member.container_id)
        ]
        members = [member for member in (*rollback.former, *unreplaced) if member.was_up]
        errors = await self.start_in_order(
            [*self._to_start(members), *(s for s in others if not s.host.auto_remove)], cause
        )
        for container in (store.container(member.container_id) for member in rollback.former):
            if container.alive and container.stop is not None:  # The stop is stuck, and will end it later.
                errors.append(f"{container.name} is still being stopped")
        return errors

    async def _restore(self, members: Sequence[Member], cause: Cause) -> None:
        await self._undo.restore_records(steps.restores(members, self._store.views), cause, {})

    async def _take_down(
        self,
        state: UpgradeState,
        rollback: Rollback,
        wanted: Sequence[Member],
        others: Sequence[Member],
        restart: Collection[str],
    ) -> None:
        store = self._store
        cause = _cause(rollback)
        # A hook is no member, and neither is a container whose creation has ended after the rollback began.
        present = (*self._observer.containers(state.project), *hooks_of(state.project, store.views))
        others = (*others, *self._observer.members_of(map(Observation, present)))
        removals = steps.removals(state.scope, wanted, others, restart, store.views)
        with _giving_up_when_stuck():
            await self._containers.stop_in_order(removals.stop, cause)
            for container in removals.containers:
                if store.newest(container.container_id).status in (Status.REMOVING, Status.REMOVED, Status.ABSENT):
                    await self._containers.wait_for_removal(container.container_id)
                else:
                    await self._containers.remove(container, cause, force=True, volumes=False, requester=rollback.by)
            for network in removals.networks:
                if network.status is not NetworkStatus.REMOVING:
                    await self._networks.remove(network, cause, requester=rollback.by)
                await store.pump.outcome(
                    NETWORK, network.network_id, lambda now: now.status is not NetworkStatus.REMOVING
                )

    def _to_start(self, members: Sequence[Member]) -> list[ContainerState]:
        states = ((member, self._store.container(member.container_id)) for member in members)
        return [state for member, state in states if not state.alive and steps.must_run(member, state)]

    async def start_in_order(self, states: Sequence[ContainerState], cause: Cause) -> list[str]:
        """Start containers in dependency order, and return a message for each one that fails to start.

        Each container first waits for its `depends_on` conditions, but is started even if they fail or time out.
        """
        store = self._store
        dependencies = DependencyWait(store, int(self._observer.limits().timeout_s))
        errors = []
        for state in DependencyGraph(store.views.containers).in_start_order(
            {s.container_id: s for s in states}.values()
        ):
            await dependencies.wait(state)
            try:
                await _with_retries(
                    partial(self._containers.start, await wait_until_settled(store, state.container_id), cause)
                )
            except Rejected as error:
                if error.reason is not Reason.NOT_MODIFIED:
                    errors.append(f"{state.name} cannot start: {error.message}")
        return errors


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
