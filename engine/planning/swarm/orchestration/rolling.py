"""Rolling updates and rollbacks. Messages are those of swarmkit manager/orchestrator/update/updater.go.

The progress is read from the tasks: a slot is being updated while its new task does not run yet, and for the policy's
delay after that. With `start-first` the old task stays until a new one runs, however often the new one fails.
"""

from msgspec.structs import replace

from engine.aggregates.swarm.service import ReportUpdate, RollBackService, ServiceState, UpdateProgress, UpdateState
from engine.aggregates.swarm.task import Phase, TaskOrigin, TaskState
from engine.aggregates.values.swarm.cluster import SECOND_NS
from engine.aggregates.values.swarm.service import DEFAULT_UPDATE, MONITOR_NS, UpdatePolicy
from engine.lib.errors import Rejected
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.references import resolved_spec

PROBATION_NS = SECOND_NS
"""With `start-first` the old task stays until the new one has run this long, or for the policy's monitor period if that
is shorter. A process that fails at once has been running too."""


def _policy(service: ServiceState) -> UpdatePolicy:
    return (service.spec.rollback_config if _rolls_back(service) else service.spec.update_config) or DEFAULT_UPDATE


def _probation_ns(policy: UpdatePolicy) -> int:
    return min(PROBATION_NS, policy.monitor or MONITOR_NS) if policy.order == "start-first" else 0


def _monitor_ns(policy: UpdatePolicy, *, is_last: bool) -> int:
    """Return how long new tasks are watched. As in Docker, the last ones are watched for longer than the delay."""
    monitor_ns = policy.monitor or MONITOR_NS
    return policy.delay + SECOND_NS if is_last and policy.delay >= monitor_ns else monitor_ns


def _rolls_back(service: ServiceState) -> bool:
    return service.update is not None and service.update.state is UpdateState.ROLLBACK_STARTED


def _report_progress(draft: Draft, progress: UpdateProgress) -> None:
    draft.change(ReportUpdate(service_id=draft.service.id, progress=progress))


def _outdated_slots(draft: Draft) -> list[str]:
    """Return the slots whose tasks are all of an earlier spec, first those in which nothing runs."""
    with_old_tasks = {task.slot for task in draft.tasks if task.is_wanted and not draft.is_current(task)}
    slots = [
        slot for slot in with_old_tasks if not any(map(draft.is_current, draft.staying(slot))) and draft.may_fill(slot)
    ]
    return sorted(slots, key=lambda slot: (any(task.is_running for task in draft.wanted(slot)), len(slot), slot))


def watch_update(draft: Draft) -> None:
    """Begin a rolling update if tasks are outdated, and apply its failure action if too many new tasks fail.

    This must run before failed tasks are replaced.
    """
    service = draft.service
    progress = draft.service.update
    if service.spec.mode.is_job:
        return
    if progress is None or progress.completed_at:
        # After a completed update, a node that was paused may still have an old task.
        if slots := len(set(_outdated_slots(draft)) - set(progress.failed if progress else ())):
            _report_progress(
                draft,
                UpdateProgress(
                    state=UpdateState.UPDATING, message="update in progress", started_at=draft.now, slots=slots
                ),
            )
        return
    if not progress.is_active:
        return
    policy = _policy(service)
    monitor_ns = _monitor_ns(policy, is_last=set(_outdated_slots(draft)) <= set(progress.failed))
    failed = [task for task in draft.tasks if _has_failed(draft, task, monitor_ns)]
    failed_slots = tuple(sorted({*progress.failed, *(task.slot for task in failed)}))
    progress = replace(progress, slots=progress.slots or len(_outdated_slots(draft)) or 1, failed=failed_slots)
    if (
        not failed
        or policy.failure_action == "continue"
        or len(failed_slots) / progress.slots <= policy.max_failure_ratio
    ):
        _report_progress(draft, progress)
        return
    why = f"due to failure or early termination of task {failed[0].id}"
    if _rolls_back(service):
        _report_progress(draft, replace(progress, state=UpdateState.ROLLBACK_PAUSED, message=f"rollback paused {why}"))
    elif policy.failure_action != "rollback" or not service.previous:
        _report_progress(draft, replace(progress, state=UpdateState.PAUSED, message=f"update paused {why}"))
    elif obstacle := _rollback_obstacle(draft):
        message = f"update paused {why}, and cannot be rolled back: {obstacle}"
        _report_progress(draft, replace(progress, state=UpdateState.PAUSED, message=message))
    else:
        failure = f"update rolled back {why}"
        draft.change(RollBackService(service_id=service.id, at=draft.now, version=service.version, failure=failure))


def _rollback_obstacle(draft: Draft) -> str:
    """Return why the previous spec can no longer be used, such as a secret that was removed since; "" if it can."""
    service = draft.service
    try:
        resolved_spec(draft.views, service.revisions[service.previous].spec, service.id)
    except Rejected as error:
        return error.message
    return ""


def _is_new(draft: Draft, task: TaskState) -> bool:
    """Whether the task belongs to the update. Scaling a service in the middle of an update does not change that."""
    return (
        task.is_wanted and draft.is_current(task) and (task.origin.by_update or task.revision == draft.service.version)
    )


def _has_failed(draft: Draft, task: TaskState, monitor_ns: int) -> bool:
    return task.has_ended and _is_new(draft, task) and draft.watched_ns(task) <= monitor_ns


def delays_update(draft: Draft, task: TaskState) -> bool:
    """Whether a task of the current update was shut down, but the update's delay since its start has not passed.

    Such a task still holds up the update. Otherwise a version that crashes would reach all slots sooner than one that
    works.
    """
    service = draft.service
    is_updating = service.is_present and service.update is not None and service.update.is_active
    if not (is_updating and task.desired is Phase.SHUTDOWN):
        return False
    is_of_update = task.origin.by_update and task.revision == service.version
    return is_of_update and not draft.has_waited(task.id, task.running_at or task.updated_at, _policy(service).delay)


def advance_update(draft: Draft) -> None:
    """Replace the next batch of outdated tasks in a rolling update, or mark the update as completed."""
    if draft.service.spec.mode.is_job:
        return
    _make_way(draft)
    _hand_over(draft)
    progress = draft.service.update
    policy = _policy(draft.service)
    if progress is None or not progress.is_active:
        return
    failed = frozenset(progress.failed)
    waiting = [slot for slot in _outdated_slots(draft) if slot not in failed]
    new = [task for task in draft.tasks if _is_new(draft, task) and task.origin.by_update]
    pause_ns = max(policy.delay, _probation_ns(policy)) if waiting else _monitor_ns(policy, is_last=True)
    busy = sum(not (task.running_at and draft.has_waited(task.id, task.running_at, pause_ns)) for task in new)
    if waiting:
        busy += sum(delays_update(draft, task) for task in draft.tasks)
    if not waiting and not busy:
        is_rollback = _rolls_back(draft.service)
        state = UpdateState.ROLLBACK_COMPLETED if is_rollback else UpdateState.COMPLETED
        message = "rollback completed" if is_rollback else "update completed"
        _report_progress(draft, replace(progress, state=state, message=message, completed_at=draft.now))
    for slot in draft.limited(waiting[: max(0, policy.parallelism - busy)] if policy.parallelism else waiting):
        _replace(draft, slot, starts_first=policy.order == "start-first")


def _replace(draft: Draft, slot: str, *, starts_first: bool) -> None:
    old = draft.wanted(slot)
    verb = "rolled back" if _rolls_back(draft.service) else "updated"
    reason = f"the service was {verb} (version {draft.service.version})"
    for task in old:
        if not (starts_first and task.is_running):
            draft.want(task, Phase.SHUTDOWN, reason)
    origin = TaskOrigin(reason=reason, replaces=old[0].id, by_update=True)
    draft.create(slot, Phase.RUNNING if starts_first else Phase.READY, origin)


def _make_way(draft: Draft) -> None:
    """Shut down the old tasks for which a `start-first` update has waited, after a change to `stop-first`.

    The new task may need their port. That change of the spec has ended the update, and begins none for these slots.
    """
    if draft.service.update is not None or _policy(draft.service).order == "start-first":
        return
    for slot in draft.limited(slot for slot, tasks in draft.slots.items() if len(tasks) > 1):
        if any(
            task.origin.by_update and not task.running_at and draft.is_current(task) for task in draft.staying(slot)
        ):
            for task in [task for task in draft.wanted(slot) if not draft.is_current(task)]:
                draft.want(task, Phase.SHUTDOWN, "the order of updates was changed to stop-first")


def _hand_over(draft: Draft) -> None:
    """Once a task of the current spec runs, shut down the others of its slot."""
    probation_ns = _probation_ns(_policy(draft.service))
    for slot in draft.limited(slot for slot, tasks in draft.slots.items() if len(tasks) > 1):
        successor = next((task for task in draft.staying(slot) if task.is_running and draft.is_current(task)), None)
        for task in draft.wanted(slot):
            if (
                successor is not None
                and task is not successor
                and draft.has_waited(successor.id, successor.running_at, probation_ns)
            ):
                draft.want(task, Phase.SHUTDOWN, f"task {successor.id} has taken over its slot")
