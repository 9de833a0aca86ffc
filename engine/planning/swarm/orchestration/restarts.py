"""Replaces tasks that have ended, as their restart policy says, and lets the replacements start.

Such a replacement carries the earlier restart attempts of its slot (replica), unless the ended task was outdated. So
they are not forgotten when the leader changes or old tasks are removed.
"""

from engine.aggregates.swarm.service import UpdateState
from engine.aggregates.swarm.task import Phase, TaskOrigin, TaskState
from engine.aggregates.values.swarm.cluster import SECOND_NS
from engine.aggregates.values.swarm.service import RESTART_DELAY_NS, TaskRestartPolicy
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.enforcer import is_lost
from engine.projections.swarm.stopwatch import Stopwatch

DELAY_NS_MIN = SECOND_NS // 10
"""The shortest restart delay. Without it, a task that is rejected at once would quickly fill the log."""
CRASH_NS = 60 * SECOND_NS
"""A task that fails before it has run this long has crashed."""
INSTANT_EXIT_NS = 2 * SECOND_NS
"""A task that exits with code 0 this soon has crashed too, such as a shell without input or a server that forks."""
CRASHES_WITHOUT_BACKOFF = 100
BACKOFF_NS_MAX = 300 * SECOND_NS
"""The longest restart delay. A slot that keeps crashing waits ever longer, because each restart stays in the log."""
FAILURES_NS = 300 * SECOND_NS
FAILURES_KEPT = 25
PREDECESSOR_NS = 60 * SECOND_NS
"""How long a task waits for the end of the one that it replaces, beyond that one's grace period."""


def restart_ended(draft: Draft) -> None:
    """Replace the tasks that have ended, as the restart policy says.

    A job's completed task is not replaced. It stays as the record that this part of the job is done.
    """
    is_job = draft.service.spec.mode.is_job
    for task in draft.limited(draft.tasks):
        if not (task.is_wanted and task.has_ended):
            continue
        if is_job and (task.seen.phase is Phase.COMPLETE or task.revision != draft.service.version):
            continue
        # A task may be rejected before its own delay is over.
        if task.desired is not Phase.READY or _is_due(draft, task):
            _restart(draft, task)


def _is_due(draft: Draft, task: TaskState) -> bool:
    return draft.has_waited(task.id, task.created_at, task.delay_ns)


def _restart(draft: Draft, task: TaskState) -> None:
    policy = draft.service.spec.restart
    now = draft.now
    past = task.origin if draft.is_current(task) else TaskOrigin()
    recent = tuple(filter(None, (draft.if_recent(task, at, policy.window or 0) for at in past.attempted_at)))
    failed = task.seen.phase is not Phase.COMPLETE
    refusal = ""
    if policy.condition == "none" or (policy.condition == "on-failure" and not failed):
        refusal = f"it has ended, and the restart condition is {policy.condition}"
    elif policy.max_attempts and (len(recent) if policy.window else past.attempts) >= policy.max_attempts:
        refusal = f"it has ended, and the restart attempts ({policy.max_attempts}) are used up"
    draft.want(task, Phase.SHUTDOWN, refusal or "it has ended", gives_up=bool(refusal) and draft.is_current(task))
    if refusal or not draft.may_fill(task.slot) or any(map(draft.is_current, draft.staying(task.slot))):
        return
    update = draft.service.update
    if update is not None and update.state is UpdateState.ROLLBACK_STARTED and not draft.is_current(task):
        # The spec that has failed is gone, so nothing calls for a delay. The rollback waits for this task.
        reason = f"the service was rolled back (version {draft.service.version})"
        draft.create(task.slot, Phase.READY, TaskOrigin(reason=reason, replaces=task.id, by_update=True))
        return
    failures = [(node, at) for node, earlier in past.failures if (at := draft.if_recent(task, earlier, FAILURES_NS))]
    if failed:
        failures.append((task.node_id, now))
    crashes = past.crashes + 1 if _has_crashed(task, draft.ran_ns(task), policy) else 0
    origin = TaskOrigin(
        crashes=crashes,
        reason="the restart policy replaces a task that has ended",
        replaces=task.id,
        not_before=now + max(policy.delay_ns, DELAY_NS_MIN, _backoff_ns(crashes)),
        attempts=past.attempts + 1,
        attempted_at=(*recent, now) if policy.window and policy.max_attempts else (),
        failures=tuple(failures[-FAILURES_KEPT:]),
    )
    draft.create(task.slot, Phase.READY, origin)


def _has_crashed(task: TaskState, ran_ns: int, policy: TaskRestartPolicy) -> bool:
    # A longer delay than the default is a way to run a command periodically, so its successes never count.
    if task.seen.phase is Phase.COMPLETE:
        return ran_ns < INSTANT_EXIT_NS and policy.delay_ns <= RESTART_DELAY_NS
    return ran_ns < CRASH_NS


def is_in_crash_loop(task: TaskState, stopwatch: Stopwatch) -> bool:
    """Whether a task's start was delayed by earlier crashes, and it has not yet run for CRASH_NS."""
    has_recovered = task.is_running and stopwatch.age_ns(task.id, task.running_at) >= CRASH_NS
    return is_backed_off(task) and not has_recovered


def is_backed_off(task: TaskState) -> bool:
    """Whether a task that should run got a longer restart delay, because its predecessors crashed repeatedly."""
    return task.is_wanted and not task.has_ended and task.origin.crashes > CRASHES_WITHOUT_BACKOFF


def _backoff_ns(crashes: int) -> int:
    excess = crashes - CRASHES_WITHOUT_BACKOFF
    return min(SECOND_NS << min(excess, 16), BACKOFF_NS_MAX) if excess > 0 else 0


def start_ready(draft: Draft) -> None:
    """Let each prepared task start once its restart delay is over and the tasks that it replaces have stopped."""
    for task in draft.limited(draft.tasks):
        if task.desired is not Phase.READY or task.has_ended or not _is_due(draft, task):
            continue
        if not any(_is_stopping(draft, other) for other in draft.slots[task.slot].values()):
            draft.want(task, Phase.RUNNING, "its slot is free")


def _is_stopping(draft: Draft, task: TaskState) -> bool:
    if task.is_wanted or not task.occupies or is_lost(draft, draft.views.nodes.get(task.node_id)):
        return False
    limit_ns = draft.spec_of(task).container.stop_grace_ns + PREDECESSOR_NS
    return not draft.has_waited(task.id, task.updated_at, limit_ns)
