"""Spreads the tasks of a service out again after a node has returned or joined, if the service asks for that.

A task moves only if the scheduler would give its successor a node with at least two tasks fewer. Each move therefore
makes the spread more even, and the moves end.
"""

from engine.aggregates.swarm.task import Phase, TaskOrigin, TaskState
from engine.aggregates.values.swarm.cluster import SECOND_NS
from engine.aggregates.values.swarm.service import DEFAULT_UPDATE, MONITOR_NS
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.scheduler import candidates_of, needs_of, tree_of
from engine.planning.swarm.service_labels import rebalances

STABLE_NS = 60 * SECOND_NS
"""A node gets the tasks of others only when nothing about it has changed for this long."""


def rebalance(draft: Draft) -> None:
    """Move one task from the node that has most, once all tasks have run for as long as `update_config` asks."""
    service = draft.service
    if not rebalances(service.spec) or (service.update is not None and not service.update.completed_at):
        return
    policy = service.spec.update_config or DEFAULT_UPDATE
    tasks = [task for task in draft.tasks if task.is_wanted]
    if not tasks or len(tasks) != service.spec.mode.slots or not all(task.serves for task in tasks):
        return
    pause_ns = max(policy.delay, policy.monitor or MONITOR_NS)
    if not all(draft.has_waited(task.id, task.running_at, pause_ns) for task in tasks):
        return
    candidates = candidates_of(draft)
    task = max(tasks, key=lambda task: candidates[task.node_id].replicas)
    source = candidates[task.node_id]
    most = source.replicas
    starts_first = policy.order == "start-first"
    source.replicas -= not starts_first
    placed = tree_of(draft, candidates).take(needs_of(draft, service.spec))
    if placed is None:
        draft.lacks_resources = True
        return
    target = candidates[placed[0]]
    if target.replicas >= most or not draft.has_waited(target.node.id, target.node.updated_at, STABLE_NS):
        return
    if any(other.node_id == target.node.id and _has_failed_lately(draft, other) for other in draft.tasks):
        return
    reason = f"the service's tasks are spread out to node {target.node.id}"
    if not starts_first:
        draft.want(task, Phase.SHUTDOWN, reason)
    origin = TaskOrigin(reason=reason, replaces=task.id, rebalances=True)
    draft.create(task.slot, Phase.RUNNING if starts_first else Phase.READY, origin)


def _has_failed_lately(draft: Draft, task: TaskState) -> bool:
    """Whether a task of the current spec has failed, and nothing about its node has changed since."""
    node = draft.views.nodes.find(task.node_id)
    has_failed = task.seen.phase in (Phase.FAILED, Phase.REJECTED) and draft.is_current(task)
    return has_failed and draft.age_ns(task.id, task.seen_at) <= draft.age_ns(node.id, node.updated_at)
