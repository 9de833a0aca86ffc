"""Shuts down tasks whose node is lost or drained, or no longer satisfies their placement constraints."""

from bisect import bisect

from engine.aggregates.swarm.node import NO_ASSIGNMENTS, SILENT, STOPPED, NodeState, NodeStatus
from engine.aggregates.swarm.task import ABOUT_NODE, Phase, ReinstateTask, RemoveTask, TaskState, WantTask
from engine.aggregates.values.swarm.cluster import HOUR_NS, SECOND_NS, Availability
from engine.planning.swarm.constraints import broken_constraint
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.volumes import volume_objection

RETURN_NS = 15 * SECOND_NS
"""Containers outlive their engine. A node whose engine has shut down cleanly keeps its tasks for this long."""
ORPHANED_NS = 24 * HOUR_NS
TOGETHER_NS = 20 * SECOND_NS
MASS_FAILURE_STEP_NS = 30 * SECOND_NS
MASS_FAILURE_NS = 300 * SECOND_NS
"""Nodes that fail together lose their running tasks one per step, and all of them within this time."""


def evict(draft: Draft) -> None:
    """Shut down the tasks that cannot stay on their nodes, for example because a node is down or drained.

    The replacements are created later, in slots.py.
    """
    spec = draft.service.spec
    respites = _respites(draft)
    for task in draft.limited(draft.tasks):
        if draft.awaits_successor(task):
            continue
        if task.serves and task.node_id in respites and not draft.has_waited(task.node_id, *respites[task.node_id]):
            continue
        if task.is_wanted and not task.has_ended and (reason := _eviction_reason(draft, task)):
            # The task of a job may have done its work, or may still do it. Only the policy can allow a second one.
            runs_only_once = spec.mode.is_job and task.occupies and spec.restart.condition == "none"
            if _may_return(draft, task):
                shutdown = WantTask(
                    task_id=task.id, at=draft.now, desired=Phase.SHUTDOWN, reason=reason, provisional=True
                )
                draft.apply(task.slot, shutdown)
            else:
                draft.want(task, Phase.SHUTDOWN, reason, gives_up=runs_only_once)


def is_mass_failure(failed: int, nodes: int) -> bool:
    """Whether so many nodes seem to have failed that the cause is more likely the leader or its network."""
    return failed > max(1, nodes // 2)


def _respites(draft: Draft) -> dict[str, tuple[int, int]]:
    """Return how long each node of a mass failure keeps its tasks: (start of the period, its length in ns).

    Their tasks probably still run, and would overload the few nodes that are left. A drained node is not spared.
    """
    nodes = [node for node in draft.views.nodes if node.runs_tasks or _is_newly_down(draft, node)]
    cut_off = [node for node in nodes if node.last_down_reason in (SILENT, NO_ASSIGNMENTS)]
    suspects = [node for node in cut_off if node.status is NodeStatus.DOWN]
    # Nodes that are back count too, or the first to return would end the respite of the others.
    failures = sorted(node.down_at for node in cut_off) if suspects else []

    def failed_with(node: NodeState) -> int:
        return bisect(failures, node.down_at + TOGETHER_NS) - bisect(failures, node.down_at - TOGETHER_NS)

    spared = [node for node in suspects if is_mass_failure(failed_with(node), len(nodes))]
    return {
        node.id: (node.down_at, turn * min(MASS_FAILURE_STEP_NS, MASS_FAILURE_NS // len(spared)))
        for turn, node in enumerate(spared, 1)
        if node.spec.availability is not Availability.DRAIN
    }


def _is_newly_down(draft: Draft, node: NodeState) -> bool:
    return draft.age_ns(node.id, node.down_at) < MASS_FAILURE_NS


def _may_return(draft: Draft, task: TaskState) -> bool:
    """Whether a task could continue if its node came back. It cannot with a cluster volume, which the node loses."""
    node = draft.views.nodes.get(task.node_id)
    is_down = node is not None and node.status is NodeStatus.DOWN
    return is_down and task.is_running and not (task.volumes or draft.service.spec.mode.is_job)


def settle_evictions(draft: Draft) -> None:
    """Confirm or cancel the shutdown of tasks whose node seemed to be lost.

    Such a shutdown is provisional at first if the task was running, is not part of a job, and has no cluster volume. It
    is cancelled if the node comes back before the task's replacement is assigned to a node. The replacement is then
    removed.

    The shutdown becomes final once the replacement is assigned. It also becomes final if the node is back, but the task
    is outdated or no longer allowed there.
    """
    for task in draft.limited(task for task in draft.tasks if task.provisional and task.occupies):
        successors = [other for other in draft.slots[task.slot].values() if other.serial > task.serial]
        node = draft.views.nodes.get(task.node_id)
        if any(other.node_id for other in successors):
            draft.want(task, Phase.SHUTDOWN, "its replacement was assigned to a node")
        elif node is None or node.status is not NodeStatus.READY:
            continue
        elif reason := _eviction_reason(draft, task) or ("" if draft.is_current(task) else "the service was updated"):
            draft.want(task, Phase.SHUTDOWN, reason)
        else:
            draft.apply(task.slot, ReinstateTask(task_id=task.id, at=draft.now))
            for other in successors:
                draft.want(other, Phase.REMOVE, f"task {task.id} is back")
                draft.report(other, Phase.SHUTDOWN)
                draft.apply(task.slot, RemoveTask(task_id=other.id, at=draft.now))


def _eviction_reason(draft: Draft, task: TaskState) -> str:
    if not task.node_id:
        return "" if draft.may_fill(task.slot) else f"{ABOUT_NODE} is no longer eligible"
    node = draft.views.nodes.get(task.node_id)
    if node is None:
        return f"{ABOUT_NODE} was removed"
    if is_lost(draft, node) and not (task.is_running and node.runs_tasks):
        return f"{ABOUT_NODE} is down: {node.message}"
    if node.spec.availability is Availability.DRAIN:
        return f"{ABOUT_NODE} is drained"
    broken = broken_constraint(node, draft.service.spec.placement)
    update = draft.service.update
    # An update that brings a new constraint moves the tasks at its own pace. A global service's cannot move.
    is_left_to_update = not (draft.service.spec.mode.is_global or (update and update.completed_at))
    if broken and (broken in draft.spec_of(task).placement.constraints or not is_left_to_update):
        return f"{ABOUT_NODE} no longer satisfies {broken}"
    for volume, home in draft.bindings(task).items():
        if home.node_id != node.id:
            return f"the volume {volume} is on node {home.hostname}"
    return volume_objection(draft.views, task)


def is_lost(draft: Draft, node: NodeState | None) -> bool:
    """Whether a node is not expected to report on its tasks any more."""
    if node is None or node.status is not NodeStatus.DOWN:
        return node is None
    return node.message != STOPPED or draft.has_waited(node.id, node.down_at, RETURN_NS)


def end_unattended(draft: Draft) -> None:
    """Mark tasks as ended if they should stop, but no node can report that they have.

    Such a task was never assigned to a node, or its node is removed or lost. On a lost node, the task is marked only
    after `ORPHANED_NS`, unless it is to be removed.
    """
    for task in draft.limited(draft.tasks):
        if task.is_wanted or task.has_ended:
            continue
        node = draft.views.nodes.get(task.node_id)
        if not task.node_id:
            draft.report(task, Phase.SHUTDOWN, task.seen.error)
        elif node is None or (
            is_lost(draft, node)
            and (task.desired is Phase.REMOVE or draft.has_waited(node.id, node.down_at, ORPHANED_NS))
        ):
            draft.report(task, Phase.ORPHANED)
