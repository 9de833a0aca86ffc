"""Finds the tasks that `docker exec` names on a manager, and remembers the execs that were created in them."""

from contextlib import AbstractAsyncContextManager

from engine.aggregates.decider import Cause
from engine.aggregates.swarm.membership import ReportTaskExec
from engine.aggregates.swarm.task import Phase, TaskState, container_of
from engine.aggregates.values.ids import ExecID
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.interfaces import SwarmManager, TaskConnection

SHORT_ID_LENGTH = 12
"""A shorter prefix is more likely the name of something else: `docker inspect db` asks for a container first."""
EXECS_MAX = 4096


class TaskExecs:
    """The execs of one manager in the swarm's tasks. It never waits for the manager's views to be current."""

    def __init__(self, store: StateStore, manager: SwarmManager) -> None:
        self._store = store
        self.manager = manager
        self._tasks: dict[str, TaskState] = {}
        """By the id of the exec, the most recently used last."""

    def find_task(self, reference: str) -> TaskState | None:
        """Find a running task by its id, its container's id, `web.1.<id>`, or `web.1`, which prefers a healthy task.

        Raises:
            Rejected: INVALID for an ambiguous prefix.
        """
        views = self.manager.views
        name = reference.removeprefix("/")
        named = [
            task
            for service in views.services
            if name.startswith(f"{service.spec.name}.")
            for task in views.tasks.of(service.id)
            if _runs(task) and task.name_in(service.spec.name) in (name, f"{name}.{task.id}")
        ]
        if named or len(reference) < SHORT_ID_LENGTH or not reference.isalnum():
            return max(named, key=lambda task: (task.serves, task.serial), default=None)
        matches = [
            task
            for task in views.tasks
            if _runs(task) and (task.id.startswith(reference) or container_of(task.id).startswith(reference))
        ]
        if len(matches) > 1:
            raise Rejected(Reason.INVALID, f"multiple IDs found with provided prefix: {reference}")
        return matches[0] if matches else None

    def task_of_exec(self, exec_id: str) -> TaskState | None:
        if (task := self._tasks.pop(exec_id, None)) is not None:
            self._tasks[exec_id] = task
        return task

    def connect(self, task: TaskState, cause: Cause) -> AbstractAsyncContextManager[TaskConnection]:
        """See `SwarmManager.connect_to_task`."""
        return self.manager.connect_to_task(task, cause.actor)

    async def add(self, exec_id: ExecID, task: TaskState, cause: Cause) -> None:
        """Record an exec that a task's node has created."""
        self._tasks[exec_id] = task
        try:
            command = ReportTaskExec(exec_id=exec_id, task_id=task.id, node_id=task.node_id)
            await self._store.log.execute(command, cause=cause)
        except BaseException:
            self._tasks.pop(exec_id, None)
            raise
        if len(self._tasks) > EXECS_MAX:
            del self._tasks[next(iter(self._tasks))]


def _runs(task: TaskState) -> bool:
    # A task is starting until its health check passes.
    return task.seen.phase in (Phase.STARTING, Phase.RUNNING)
