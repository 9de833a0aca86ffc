"""Finds out beforehand whether a failed update of a project with `ishmael.on-failed-update` could be rolled back.

A rehearsal is repeated when an event has changed what it depends on. No timer repeats it, so that an idle engine stays
idle. A change that makes no event, such as a folder that is moved, is therefore noticed at the project's next event.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import trio

from engine.aggregates.catalog import CONTAINER, DEPLOYMENT, KEPT, SNAPSHOT
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.deployment import AUTOMATIC_ACTOR, HistoryState
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.labels import OnFailedUpdate
from engine.aggregates.values.volume.folders import Data, Volume, overlap, parse_data
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError, Rejected
from engine.lib.gocompat.units import human_size
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.disk.watch import DiskWatch
from engine.operations.rollback.requests import RollbackOperations, RollbackOptions
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.container.status import is_stopped
from engine.planning.rollback.automatic import running_jobs, way_back
from engine.planning.rollback.members import data_of
from engine.planning.rollback.targets import best, predecessors
from engine.planning.snapshot import sources_of

DELAY_S = 1.0
"""Collects the events of one command."""
_MOUNTS_MAX = 20
_CAUSE = Cause(actor=AUTOMATIC_ACTOR, correlation="rehearsal")


class _Answer(NamedTuple):
    """The result of a rehearsal.

    Attributes:
        inputs: The facts on which `refusal` depends.
        occasion: The deployment and the snapshots at which `needed_bytes` was measured.
        unmarked: The advice for each mount that would not go back.
    """

    inputs: object = None
    refusal: str = ""
    occasion: object = None
    needed_bytes: int = 0
    unmarked: tuple[str, ...] = ()


class RollbackReadiness:
    """Keeps the answer of the last rehearsal for each project, and reports it as a condition."""

    def __init__(
        self,
        store: StateStore,
        history: DeploymentHistory,
        rollbacks: RollbackOperations,
        snapshots: SnapshotOperations,
        disk: DiskWatch,
    ) -> None:
        self._store = store
        self._history = history
        self._rollbacks = rollbacks
        self._snapshots = snapshots
        self._disk = disk
        self._answers: dict[str, _Answer] = {}

    def conditions(self) -> Iterator[Condition]:
        disk = self._disk.disk
        for scope, answer in self._answers.items():
            name = scope.partition("/")[2]
            problem = answer.refusal
            remedy = "The engine checks again when a container starts or stops that uses the project's data."
            if not problem and disk is not None and disk.free < answer.needed_bytes:
                problem = (
                    f"its copies need up to {human_size(answer.needed_bytes)}, and {human_size(disk.free)} is free"
                )
                remedy = "Free space in the data root, or mark less data."
            causes = [f"a failed update of {name} could not be rolled back: {problem}"] if problem else []
            if answer.unmarked:
                causes.append(f"{name} has unmarked data: {'; '.join(answer.unmarked[:_MOUNTS_MAX])}")
                remedy = remedy if problem else "Change the labels, and deploy the project again."
            if cause := ". ".join(causes):
                yield Condition(kind="no_rollback", subject=name, severity=Severity.WARNING, cause=cause, remedy=remedy)

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Rehearse for all projects, and again after each change, until cancelled."""
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "rehearsals of rollbacks", self._rehearse_forever)
            task_status.started()

    async def _rehearse_forever(self) -> None:
        views = self._store.views
        while True:
            await trio.sleep(DELAY_S)
            position = self._store.pump.position
            labelled = (each for each in views.deployments if each.current.on_failure is not OnFailedUpdate.NONE)
            scopes = [history.scope for history in labelled if views.containers.of_scope(history.scope)]
            self._answers = {scope: self._answers.get(scope, _Answer()) for scope in scopes}
            users = (
                [(s, data) for s in views.containers if not is_stopped(s) for data in sources_of(s, views)]
                if scopes
                else []
            )
            for scope in scopes:
                await trio.lowlevel.checkpoint()
                history = views.deployments.get(scope)
                present = views.containers.of_scope(scope)
                if history and not history.rollback and history.current.consists_of(s.container_id for s in present):
                    self._answers[scope] = await self._answer(history, users)
            other_topics = (CONTAINER.name, KEPT.name, SNAPSHOT.name) if views.deployments else ()
            await log_grows(self._store.pump, position, DEPLOYMENT.name, *other_topics)

    async def _answer(self, history: HistoryState, users: Sequence[tuple[ContainerState, Data]]) -> _Answer:
        views = self._store.views
        current = history.current
        answer = self._answers[history.scope]
        marked = list(map(parse_data, current.marked))
        with_data = current.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA
        runs = [(state.container_id, state.run) for state, data in users if any(map(partial(overlap, data), marked))]
        snapshots = [state.reference for state in views.snapshots.all_ready() if state.volume in current.marked]
        inputs = (history, runs, snapshots, list(views.kept.of_scope(history.scope)))
        if inputs == answer.inputs:
            return answer
        mounts = await self._history.unmarked(views.containers.of_scope(history.scope))
        answer = answer._replace(unmarked=tuple(mount.advice for mount in mounts))
        try:
            await self._rehearse_update(history, with_data=with_data)
            await self._rollbacks.check_return(history, _CAUSE, with_data=with_data)
            if (occasion := (current.number, current.verdict, snapshots)) != answer.occasion:
                sizes = await self._snapshots.copy_sizes(data_of(current, (), views))
                # A volume is copied for the update and for the restore. The snapshots of a folder share files.
                twice = sum(size for data, size in sizes.items() if with_data and isinstance(data, Volume))
                answer = answer._replace(occasion=occasion, needed_bytes=sum(sizes.values()) + twice)
        except (Rejected, DriverError) as error:
            is_outdated = views.deployments.get(history.scope) != history
            return answer if is_outdated else answer._replace(inputs=inputs, refusal=error.message)
        return answer._replace(inputs=inputs, refusal="")

    async def _rehearse_update(self, history: HistoryState, *, with_data: bool) -> None:
        """Rehearse the rollback of the current deployment, as long as the engine may still decide on one."""
        views = self._store.views
        if (
            history.awaits_response
            and history.current.changed
            and best(predecessors(history))
            and not running_jobs(history, views)
        ):
            target, with_data = way_back(history, views, self._history.now(), with_data=with_data)
            await self._rollbacks.plan(history, target, "", RollbackOptions(with_data=with_data), _CAUSE)
