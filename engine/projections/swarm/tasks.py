"""The tasks of a swarm, by service and by node, with the sums that the scheduler needs."""

from collections import Counter
from collections.abc import Collection
from typing import override

from engine.aggregates.swarm.task import DECIDER, TaskState
from engine.projections.states import States
from engine.projections.swarm.stopwatch import Stopwatch


class TaskIndex(States[TaskState]):
    """The tasks by id, with indexes by service, node and cluster volume."""

    def __init__(self, stopwatch: Stopwatch) -> None:
        super().__init__(DECIDER, TaskState)
        self._stopwatch = stopwatch
        self._owned: dict[str, dict[str, TaskState]] = {}
        self._revisions: dict[str, int] = {}
        self._claimed: dict[str, Counter[str]] = {}
        self._addresses: dict[str, set[str]] = {}

    def of(self, owner: str) -> Collection[TaskState]:
        """Return the tasks of a service (oldest first), a node or a cluster volume. Valid until the next event."""
        return self._owned.get(owner, {}).values()

    def revision_of(self, owner: str) -> int:
        """Return a number that changes when `of(owner)` does."""
        return self._revisions.get(owner, 0)

    def claimed(self, node_id: str) -> Counter[str]:
        """Return the sum of the claims on a node, and under `tasks` how many tasks occupy it. The caller owns it."""
        return Counter(self._claimed.get(node_id))

    def addresses(self, network_id: str) -> Collection[str]:
        """Return the addresses that tasks hold on a network."""
        return self._addresses.get(network_id, ())

    @override
    def reset(self) -> None:
        super().reset()
        for index in (self._owned, self._revisions, self._claimed, self._addresses):
            index.clear()

    @override
    def changed(self, key: str, before: TaskState | None, after: TaskState | None) -> None:
        task = after or before
        if task is None:
            return
        self.revision += 1
        moments = (after.created_at, after.running_at, after.seen_at, after.updated_at) if after is not None else ()
        self._stopwatch.note(key, *moments)
        change = (after is not None and after.occupies) - (before is not None and before.occupies)
        if change:
            self._count(task, change)
        for owner in filter(None, {task.service_id, task.node_id, *(volume.id for volume in task.volumes)}):
            owned = self._owned.setdefault(owner, {})
            owned[key] = task
            self._revisions[owner] = self.revision
            if after is None:
                del owned[key]
            if not owned:
                del self._owned[owner], self._revisions[owner]
                self._claimed.pop(owner, None)

    def _count(self, task: TaskState, change: int) -> None:
        claimed = self._claimed.setdefault(task.node_id, Counter())
        for name, amount in (("tasks", 1), *task.claims.items()):
            claimed[name] += change * amount
        for network_id, addresses in task.addresses.items():
            # While the projection catches up, an address may reach its next task before it has left the last one. Each
            # change therefore toggles it, which gives the same result in any order.
            self._addresses.setdefault(network_id, set()).symmetric_difference_update(addresses)
            if not self._addresses[network_id]:
                del self._addresses[network_id]
