"""Cleans up after swarm services: old tasks, unused revisions of specs, and removed services with no task left."""

from engine.aggregates.swarm.service import DropRevisions, ReportServiceRemoved
from engine.aggregates.swarm.task import Phase, RemoveTask
from engine.aggregates.values.swarm.cluster import SwarmSpec
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.rolling import delays_update


def reap(draft: Draft) -> None:
    """Remove a service's ended tasks that are no longer needed, and the obsolete revisions of its spec.

    The history limit spares the newest task of each slot (replica), which records whether the restart policy has given
    up. It also spares a task if a rolling update still measures its delay from that task's start.
    """
    swarm = draft.views.swarm
    service = draft.service
    limit = (swarm.spec if swarm is not None else SwarmSpec()).task_history_limit
    surplus = []
    for slot, slot_tasks in draft.slots.items():
        node_is_removed = service.spec.mode.is_global and draft.views.nodes.get(slot) is None
        for age, task in enumerate(reversed(slot_tasks.values())):
            exceeds_limit = age > 0 and 0 <= limit <= age and not task.is_wanted and not delays_update(draft, task)
            if task.has_ended and (node_is_removed or exceeds_limit or task.desired is Phase.REMOVE):
                surplus.append(task)
    for task in draft.limited(reversed(surplus)):
        draft.apply(task.slot, RemoveTask(task_id=task.id, at=draft.now))
    used = {task.revision for task in draft.tasks}
    if service.is_present:
        draft.change(DropRevisions(service_id=service.id, versions=tuple(sorted(service.revisions.keys() - used))))
    elif not used:
        draft.change(ReportServiceRemoved(service_id=service.id))


def remove_tasks(draft: Draft) -> None:
    """Remove the tasks of a service that is being removed."""
    for task in draft.limited(draft.tasks):
        draft.want(task, Phase.REMOVE, "the service was removed")
