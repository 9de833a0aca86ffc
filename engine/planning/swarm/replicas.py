"""How many tasks a service has and should have, and which of its slots lack one. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.values.container.config import HealthConfig
from engine.aggregates.values.swarm.cluster import SECOND_NS, Availability
from engine.planning.swarm.constraints import broken_constraint, has_platform, is_eligible
from engine.projections.swarm.views import SwarmViews

START_NS = 30 * SECOND_NS
"""How long a slot may be empty: enough to stop a task, wait for the default restart delay, and start the next."""
FIRST_START_NS = 300 * SECOND_NS
"""The time for a slot that has never run, whose node may have to pull the image."""
FIRST_CHECK_NS = 30 * SECOND_NS
"""The default interval of a health check."""
STEADY_NS = 10 * SECOND_NS
"""After a crash, the replacement task counts as filling its slot only when it has run this long."""


class TaskCounts(NamedTuple):
    """The numbers of `docker service ls`. Only jobs have completed tasks."""

    running: int
    desired: int
    completed: int


def count_tasks(views: SwarmViews, service: ServiceState) -> TaskCounts:
    """Count a service's tasks. One on a node that is down does not run, whatever that node has reported last."""
    mode = service.spec.mode
    tasks = [task for task in views.tasks.of(service.id) if not mode.is_job or task.revision == service.version]
    completed = sum(mode.is_job and task.seen.phase is Phase.COMPLETE for task in tasks)
    desired = len({task.slot for task in tasks if task.is_wanted}) - completed if mode.is_global else mode.slots
    if mode.replicated_job is not None:
        desired = min(desired - completed, mode.replicated_job.max_concurrent or desired)
    return TaskCounts(sum(_runs(views, task) for task in tasks), max(0, desired), completed)


def _runs(views: SwarmViews, task: TaskState) -> bool:
    return task.is_running and (node := views.nodes.get(task.node_id)) is not None and node.runs_tasks


class Vacancies(NamedTuple):
    """The filled and the empty slots of a service that is not a job.

    Attributes:
        filled: The number of slots with a task that works.
        empty: The other slots that should have one, each with the time that its start may take, in ns.
    """

    filled: int
    empty: dict[str, int]


def find_vacancies(views: SwarmViews, service: ServiceState) -> Vacancies:
    slots: dict[str, list[TaskState]] = {}
    for task in sorted(views.tasks.of(service.id), key=lambda task: task.serial):
        if task.desired is not Phase.REMOVE:
            slots.setdefault(task.slot, []).append(task)
    filled = 0
    empty = {}
    for slot, tasks in slots.items():
        if any(_works(views, task) for task in tasks):
            filled += 1
        elif not _rests(tasks) and (
            not service.spec.mode.is_global or is_eligible(views.nodes.get(slot), service.spec.placement)
        ):
            empty[slot] = _start_ns(service, tasks)
    if service.spec.mode.is_global and not filled:
        placement = service.spec.placement
        for node in views.nodes:
            is_missed = node.status is NodeStatus.DOWN and node.spec.availability is not Availability.DRAIN
            fits = not broken_constraint(node, placement) and has_platform(node, placement)
            if is_missed and fits and not (node.id in slots and _rests(slots[node.id])):
                empty[node.id] = START_NS
    return Vacancies(filled, empty)


def _works(views: SwarmViews, task: TaskState) -> bool:
    is_steady = not task.origin.crashes or views.stopwatch.age_ns(task.id, task.running_at) >= STEADY_NS
    return task.serves and _runs(views, task) and is_steady


def _rests(tasks: Sequence[TaskState]) -> bool:
    """Whether a slot's last run has succeeded, and the restart policy wants no next one, or not yet."""
    newest = tasks[-1]
    is_waiting = newest.desired is Phase.READY and not newest.origin.crashes
    last_run = tasks[-2] if is_waiting and len(tasks) > 1 else newest
    return last_run.seen.phase is Phase.COMPLETE


def _start_ns(service: ServiceState, tasks: Sequence[TaskState]) -> int:
    task = tasks[-1]
    if task.origin.crashes or not (task.is_wanted and task.node_id):
        return START_NS
    start_ns = FIRST_START_NS
    if any(other.running_at for other in tasks):
        grace_ns = max(service.revisions[other.revision].spec.container.stop_grace_ns for other in tasks)
        start_ns = START_NS + (task.delay_ns or grace_ns)
    if task.seen.phase is not Phase.STARTING:
        return start_ns
    health = service.spec.container.healthcheck or HealthConfig()
    return start_ns + health.start_period + (health.interval or FIRST_CHECK_NS)
