"""The draft of one transaction for one service, to which the planners add their commands in turn.

Each command is applied at once to the draft's copy of the states, by the same deciders that the log uses. A planner
therefore sees the work of earlier planners, and one commit can create a task, place it and give it addresses.
"""

import functools
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Mapping
from math import inf

from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm import service as services
from engine.aggregates.swarm import task as tasks
from engine.aggregates.swarm import volume_home
from engine.aggregates.swarm.service import BeginPlan, ServiceState
from engine.aggregates.swarm.task import (
    CreateTask,
    Phase,
    ReportTask,
    TaskCommands,
    TaskOrigin,
    TaskState,
    TaskStatus,
    WantTask,
)
from engine.aggregates.swarm.volume_home import BindVolume, ReleaseVolume, VolumeHome, VolumeHomeState
from engine.aggregates.values.swarm.cluster import ID_BYTES, SECOND_NS, Availability, new_id
from engine.aggregates.values.swarm.service import Revision, ServiceSpec, TaskID
from engine.planning.swarm.constraints import broken_constraint, is_eligible
from engine.planning.swarm.devices import missing_device
from engine.planning.swarm.service_labels import is_disposable
from engine.planning.swarm.specs import with_defaults
from engine.planning.swarm.volume_homes import homes_of, private_volumes
from engine.projections.swarm.views import SwarmViews

STEP_COMMANDS = 200
"""A loop of a planner stops when it has added this many commands. The next plan continues."""
REPORTS_NS = 60 * SECOND_NS
"""The time that nodes get to find a new leader and report to it."""


class Freshness:
    """Tells which tasks of a service an update has to replace."""

    def __init__(self, views: SwarmViews, service: ServiceState) -> None:
        self._nodes = views.nodes
        self._placement = service.spec.placement
        current = _task_settings(service.revisions[service.version])
        self._equivalent_revisions = {
            key: revision.spec.placement
            for key, revision in service.revisions.items()
            if _task_settings(revision) == current
        }

    def is_current(self, task: TaskState) -> bool:
        """Whether a task matches the service's spec.

        New constraints alone do not replace a task whose node satisfies them. Neither do new preferences, or a higher
        limit of replicas for each node.
        """
        placement = self._equivalent_revisions.get(task.revision)
        if placement is None or (self._placement.max_replicas or inf) < (placement.max_replicas or inf):
            return False
        if placement.constraints == self._placement.constraints:
            return True
        node = self._nodes.get(task.node_id)
        return not task.node_id or (node is not None and not broken_constraint(node, self._placement))


def _task_settings(revision: Revision) -> object:
    """Return the settings whose change replaces a task.

    Defaults are filled in, because clients send back the defaults that `inspect` has inserted, and that is no change.
    """
    spec = with_defaults(revision.spec)
    return (
        replace(spec.task_template, placement=replace(spec.placement, constraints=(), preferences=(), max_replicas=0)),
        revision.compared_secrets,
        revision.editions,
        spec.endpoint.ports,
    )


class Draft:
    """A transaction that is being planned for one swarm service.

    It collects commands, and shows the service and its tasks as they would be after those commands.

    Attributes:
        now: The time of the plan, in ns since the epoch. It is only recorded. Durations are measured with a
            monotonic clock, the stopwatch.
        due_at: The stopwatch time at which the service must be planned again; 0 if no planner waits for a time.
        lacks_resources: Whether the service waits for something that another service may release.
    """

    def __init__(self, views: SwarmViews, service: ServiceState, now: int, led_since: int) -> None:
        self.views = views
        self.service = service
        self.now = now
        self.is_current = Freshness(views, service).is_current
        self.due_at = 0
        self.lacks_resources = False
        self.slots: dict[str, dict[TaskID, TaskState]] = {}
        """The tasks of each slot, oldest first."""
        for task in sorted(views.tasks.of(service.id), key=lambda task: task.serial):
            self.slots.setdefault(task.slot, {})[task.id] = task
        self._reading = views.stopwatch.now_ns()
        self._led_ns = self._reading - led_since
        self._original = service
        self._commands: list[Command] = []
        self._new_tasks = 0
        self._homes: dict[str, VolumeHomeState] = {}
        self._private_volumes: dict[tuple[int, str], Mapping[str, bool]] = {}

    @property
    def commands(self) -> tuple[Command, ...]:
        original = self._original
        if not self._commands or not original.is_present:
            return tuple(self._commands)
        begin = BeginPlan(
            service_id=original.id, version=original.version, tasks_made=original.tasks_made, new_tasks=self._new_tasks
        )
        return (begin, *self._commands)

    @property
    def tasks(self) -> list[TaskState]:
        return [task for slot in self.slots.values() for task in slot.values()]

    def wanted(self, slot: str) -> list[TaskState]:
        """Return the tasks that should run in a slot (one replica of the service).

        That is normally one task. There are two while a replacement starts before the old task stops (`start-first`).
        """
        return [task for task in self.slots.get(slot, {}).values() if task.is_wanted]

    def staying(self, slot: str) -> list[TaskState]:
        """Return the tasks that should run in a slot (one replica), except those that are about to move.

        A task that is rebalanced, or is on a drained node, is left out if it only serves until its replacement runs.
        """
        wanted = self.wanted(slot)
        moving = {task.origin.replaces for task in wanted if task.origin.rebalances}
        return [task for task in wanted if task.id not in moving and not self.awaits_successor(task)]

    def awaits_successor(self, task: TaskState) -> bool:
        """Whether a task on a drained node keeps serving until its replacement runs (`start-first`).

        A task with a cluster volume, or with a volume that binds it, does not wait: its replacement needs that volume.
        """
        spec = self.service.spec
        if spec.update_config is None or spec.update_config.order != "start-first" or spec.mode.is_global:
            return False
        node = self.views.nodes.get(task.node_id)
        is_drained = node is not None and node.runs_tasks and node.spec.availability is Availability.DRAIN
        return is_drained and task.serves and not task.volumes and not self.bindings(task)

    def private_volumes(self, task: TaskState) -> Mapping[str, bool]:
        """Return the local volumes that no other replica uses, and whether the task may write to each."""
        key = task.revision, task.slot
        if key not in self._private_volumes:
            replicas = self.service.spec.mode.slots
            self._private_volumes[key] = private_volumes(self.spec_of(task), self.service.id, task.slot, replicas)
        return self._private_volumes[key]

    def homes_of(self, volume: str) -> Mapping[str, VolumeHome]:
        """Return the homes of a volume, by the name of the service."""
        return self._homes[volume].homes if volume in self._homes else homes_of(self.views, volume)

    def bindings(self, task: TaskState) -> dict[str, VolumeHome]:
        """Return the volumes that keep a task on their node."""
        volumes = () if is_disposable(self.service.spec) else self.private_volumes(task)
        return {volume: home for volume in volumes if (home := self.homes_of(volume).get(self.service.name))}

    def change_home(self, command: BindVolume | ReleaseVolume) -> None:
        state = VolumeHomeState(volume=command.volume, homes=self.homes_of(command.volume))
        if events := volume_home.decide(state, command):
            self._homes[command.volume] = functools.reduce(volume_home.DECIDER.evolve, events, state)
            self._commands.append(command)

    def newest(self, slot: str) -> TaskState | None:
        """Return the newest task of a slot (one replica); None if there is none, or if it is being removed."""
        task = next(reversed(self.slots.get(slot, {}).values()), None)
        return task if task is not None and task.desired is not Phase.REMOVE else None

    def spec_of(self, task: TaskState) -> ServiceSpec:
        return self.service.revisions[task.revision].spec

    def may_fill(self, slot: str) -> bool:
        """Whether a slot (one replica) can get a new task now. For a global service, its node must be eligible."""
        spec = self.service.spec
        if not spec.mode.is_global:
            return True
        node = self.views.nodes.get(slot)
        return node is not None and is_eligible(node, spec.placement) and not missing_device(node, spec)

    def limited[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield items, but stop once the caller's loop has added STEP_COMMANDS commands to the draft.

        That keeps a transaction small. A later plan handles the remaining items.
        """
        limit = len(self._commands) + STEP_COMMANDS
        return itertools.takewhile(lambda _: len(self._commands) < limit, items)

    def age_ns(self, owner: str, moment: int) -> int:
        """Return how much time has certainly passed since `moment`, a timestamp of the task or node `owner`.

        It is measured with the stopwatch, so changes of the wall clock do not affect it.
        """
        return self._reading - self.views.stopwatch.reading_at(owner, moment, self._reading)

    def ran_ns(self, task: TaskState) -> int:
        """Return how long a task that has ended was seen running."""
        return self.age_ns(task.id, task.running_at) - self.age_ns(task.id, task.seen_at) if task.running_at else 0

    def has_waited(self, owner: str, since: int, wait_ns: int) -> bool:
        """Return whether `wait_ns` have passed since the timestamp `since`. If not, set `due_at` to plan again then.

        While the swarm has no leader, no node can report that it is back or that a task has failed. So a new leader
        also waits from the beginning of its own term, for `wait_ns` but at most REPORTS_NS. Without that cap, frequent
        elections could keep a long wait from ever ending.
        """
        left_ns = max(wait_ns - self.age_ns(owner, since), min(wait_ns, REPORTS_NS) - self._led_ns)
        if left_ns > 0:
            at = self._reading + left_ns
            self.due_at = min(self.due_at or at, at)
        return left_ns <= 0

    def watched_ns(self, task: TaskState) -> int:
        """Return how long an ended task was seen running, without the time before the current leader was elected."""
        return min(self.ran_ns(task), self._led_ns - self.age_ns(task.id, task.seen_at))

    def if_recent(self, task: TaskState, at: int, window_ns: int) -> int | None:
        """Convert `at`, a timestamp in `task.origin`, to this plan's clock; None if it is older than `window_ns`.

        Each plan converts the timestamps that it passes on to a new task. So `at` and the task's `created_at` come from
        the same clock, and their difference is reliable. A timestamp from before the current leader's term also gives
        None, because the stopwatch may have missed time before that term.
        """
        age_ns = task.created_at - at + self.age_ns(task.id, task.created_at)
        return self.now - age_ns if age_ns < min(window_ns, self._led_ns) else None

    def change(self, command: services.ServiceCommands) -> None:
        if events := services.decide(self.service, command):
            self.service = functools.reduce(services.DECIDER.evolve, events, self.service)
            self.is_current = Freshness(self.views, self.service).is_current
            self._private_volumes.clear()
            self._commands.append(command)

    def create(self, slot: str, desired: Phase, origin: TaskOrigin) -> None:
        """Add the command that creates a task in a slot (one replica), from the service's current spec.

        The task's id is a hash of the service, a serial number and the time. The serial number alone would repeat after
        a restore from a backup, and a node would mistake the task for one that it has already run.
        """
        self._new_tasks += 1
        service = self.service
        serial = self._original.tasks_made + self._new_tasks
        task_id = TaskID(new_id(hashlib.sha256(f"{service.id}/{serial}/{self.now}".encode()).digest()[:ID_BYTES]))
        self.slots.setdefault(slot, {})[task_id] = TaskState(id=task_id)
        self.apply(
            slot,
            CreateTask(
                task_id=task_id,
                at=self.now,
                service_id=service.id,
                serial=serial,
                revision=service.version,
                slot=slot,
                desired=desired,
                origin=origin,
            ),
        )

    def want(self, task: TaskState, desired: Phase, reason: str, *, gives_up: bool = False) -> None:
        given_up = self.service.version if gives_up else 0
        self.apply(task.slot, WantTask(task_id=task.id, at=self.now, desired=desired, reason=reason, given_up=given_up))

    def report(self, task: TaskState, phase: Phase, error: str = "") -> None:
        seen = replace(task.seen, phase=phase, error=error)
        self.apply(task.slot, ReportTask(task_id=task.id, at=self.now, node_id=task.node_id, seen=seen))

    def apply(self, slot: str, command: TaskCommands) -> None:
        """Apply a command to the draft's copy of a task, and add it to the transaction unless it changes nothing."""
        slot_tasks = self.slots[slot]
        task_id = command.task_id
        if events := tasks.decide(slot_tasks[task_id], command):
            slot_tasks[task_id] = functools.reduce(tasks.DECIDER.evolve, events, slot_tasks[task_id])
            self._commands.append(command)
        if slot_tasks[task_id].status is TaskStatus.REMOVED:
            del slot_tasks[task_id]
