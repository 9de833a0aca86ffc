"""Removes ended tasks beyond the history limit, revisions without tasks, and services without tasks."""

from __future__ import annotations

from engine.aggregates.swarm.service import DropRevisions, ReportServiceRemoved
from engine.aggregates.swarm.task import Phase, RemoveTask
from engine.aggregates.values.swarm.cluster import ClusterSpec
from engine.planning.swarm.orchestration.draft import Draft


def reap(draft: Draft) -> None:
    """The newest task of a slot always stays, because it records whether the restart policy has given up."""
    cluster, service = draft.views.cluster, draft.service
    limit = (cluster.spec if cluster is not None else ClusterSpec()).task_history_limit
    surplus = []
    for slot, held in draft.slots.items():
        gone = service.spec.mode.is_global and draft.views.nodes.get(slot) is None
        for age, task in enumerate(reversed(held.values())):
            old = age > 0 and 0 <= limit <= age and not task.is_wanted
            if task.has_ended and (gone or old or task.desired is Phase.REMOVE):
                surplus.append(task)
    for task in draft.limited(reversed(surplus)):
        draft.apply(task.slot, RemoveTask(task_id=task.id, at=draft.now))
    used = {task.revision for task in draft.tasks}
    if service.is_present:
        draft.change(DropRevisions(service_id=service.id, versions=tuple(sorted(service.revisions.keys() - used))))
    elif not used:
        draft.change(ReportServiceRemoved(service_id=service.id))


def remove_tasks(draft: Draft) -> None:
    """For a service that is being removed."""
    for task in draft.limited(draft.tasks):
        draft.want(task, Phase.REMOVE, "the service was removed")
