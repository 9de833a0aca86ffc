"""Keeps the right number of tasks for a service: one in each of its slots.

A slot is one replica of a replicated service, one required completion of a job, or one node of a global service. A job
runs again whenever its spec changes.
"""

import itertools
from collections import Counter

from engine.aggregates.swarm.task import Phase, TaskOrigin
from engine.planning.swarm.orchestration.draft import Draft


def fill_slots(draft: Draft) -> None:
    mode = draft.service.spec.mode
    if mode.is_job and not _clear_earlier_runs(draft):
        return
    if mode.is_global:
        vacant = [str(node.id) for node in draft.views.nodes if _is_vacant(draft, node.id) and draft.may_fill(node.id)]
    elif mode.replicated_job is not None:
        active = sum(task.is_wanted and task.seen.phase is not Phase.COMPLETE for task in draft.tasks)
        room = max(0, (mode.replicated_job.max_concurrent or mode.slots) - active)
        vacant = [slot for slot in map(str, range(mode.slots)) if _is_vacant(draft, slot)][:room]
    else:
        vacant = [slot for slot in _replicas(draft, mode.slots) if _is_vacant(draft, slot)]
    for slot in draft.limited(vacant):
        last = draft.newest(slot)
        if last is None:
            draft.create(slot, Phase.RUNNING, TaskOrigin(reason=f"the {mode.name} service has a new slot"))
        else:
            reason = "the node of its slot is drained" if draft.wanted(slot) else "its slot has lost its task"
            draft.create(slot, Phase.READY, TaskOrigin(reason=reason, replaces=last.id))


def _is_vacant(draft: Draft, slot: str) -> bool:
    last = draft.newest(slot)
    if last is None:
        return True
    # Each `stack deploy` makes a new version. That retries a task that has failed, but repeats no finished work.
    is_done = bool(last.given_up) and last.seen.phase is Phase.COMPLETE and draft.is_current(last)
    return not (is_done or draft.staying(slot) or last.given_up == draft.service.version)


def _clear_earlier_runs(draft: Draft) -> bool:
    """Return whether all tasks of the job's earlier runs are being removed."""
    version = draft.service.version
    for task in draft.limited(draft.tasks):
        if task.revision != version:
            draft.want(task, Phase.REMOVE, "the job runs again")
    return all(task.revision == version or task.desired is Phase.REMOVE for task in draft.tasks)


def _replicas(draft: Draft, count: int) -> list[str]:
    """Remove surplus slots. Return those that stay, and new ones with the lowest free numbers."""
    used = sorted((slot for slot in draft.slots if draft.newest(slot)), key=int)
    if len(used) <= count:
        free = (slot for slot in map(str, itertools.count(1)) if not draft.newest(slot))
        return [*used, *itertools.islice(free, count - len(used))]
    # Slots without a running task go first, then those on the nodes that have most.
    on_node: Counter[str] = Counter()
    ranks = {}
    for slot in used:
        node_id = next((task.node_id for task in draft.wanted(slot) if task.is_running), "")
        on_node[node_id] += 1
        ranks[slot] = (not node_id, on_node[node_id])
    used.sort(key=ranks.__getitem__)
    for slot in draft.limited(reversed(used[count:])):
        for task in list(draft.slots[slot].values()):
            draft.want(task, Phase.REMOVE, f"the service was scaled to {count}")
    return used[:count]
