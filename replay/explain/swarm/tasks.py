"""Answers `replay why` for tasks and services, across the swarm's log and the logs of the nodes.

The leader records a reason with each decision. This module follows a reason back to its cause: the person who drained
the node or changed the service, the node's loss, or the end of the container in the node's own log.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from engine.aggregates.container.events import ContainerHealthReported
from engine.aggregates.decider import Recorded
from engine.aggregates.swarm import node, service, task, volume_home
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.swarm.cluster import Availability
from engine.aggregates.values.swarm.service import Amounts
from engine.lib.gocompat.units import human_size
from engine.planning.swarm.orchestration.restarts import is_backed_off
from engine.planning.swarm.volume_homes import about_binding, private_volumes
from replay.explain.container.facts import why
from replay.explain.explanation import FAILURES_MAX, Explanation, Failure
from replay.explain.swarm.nodes import SwarmExplainer
from replay.log.log_end import end_of
from replay.log.probe_output import with_probe_output
from replay.log.state import living_at
from replay.log.swarm_objects import state_of, tasks_made

FAILED = (Phase.FAILED, Phase.REJECTED)
TASKS_MAX = 5
_ENDS = {Phase.COMPLETE: "completed", Phase.FAILED: "failed", Phase.REJECTED: "was rejected"}
_CHANGES = {
    service.ServiceCreated: "created",
    service.ServiceUpdated: "updated",
    service.ServiceRolledBack: "rolled back",
    service.ServiceRemoveRequested: "removed",
}


class TaskExplainer:
    """Explains services and tasks, and leaves the other objects of a swarm to a SwarmExplainer."""

    def __init__(self, swarm: SwarmExplainer) -> None:
        self._swarm = swarm
        self._log = swarm.log
        self._times = swarm.times

    def why(self, stream: str) -> Explanation:
        """Explain any object of the swarm."""
        explain = {"task": self._explain_task, "service": self._explain_service}.get(stream.partition(":")[0])
        return explain(list(self._log.history(stream))) if explain else self._swarm.why(stream)

    def _task(self, key: str, upto: int | None = None) -> TaskState:
        return state_of(self._log, task.DECIDER, key, upto)

    def _explain_task(self, history: Sequence[Recorded]) -> Explanation:
        state = self._task(history[0].key)
        predecessor = self._task(state.origin.replaces) if state.origin.replaces else None
        later = tasks_made(self._log, state.id, after=history[0].position) if not state.is_wanted else ()
        successor = next((self._task(key) for key, event in later if event.origin.replaces == state.id), None)
        container = self._container(
            predecessor if predecessor and predecessor.seen.phase in FAILED and state.is_wanted else state
        )
        change = "" if predecessor else self._last_change(state.service_id, history[0].position)
        explanation = self._swarm.explanation_of(
            history,
            self._outcome(state),
            (
                "replaces" if state.running_at or state.is_wanted else "was to replace",
                self._outcome(predecessor) if predecessor else "",
            ),
            ("origin", change and f"{state.origin.reason}: {change}"),
            ("replaced by", self._outcome(successor) if successor else ""),
            ("container", container.verdict if container else self._without_container(state)),
            ("health check", self._last_probe(state)),
            ("crash loop", self._crash_loop(state)),
            ("requires", self._requirements(state)),
            failure=bool(state.seen.error),
        )
        return replace(explanation, output=container.output if container else ())

    def _container(self, state: TaskState) -> Explanation | None:
        log = self._swarm.node_logs.get(state.node_id)
        stream = f"container:{task.container_of(state.id)}"
        if log is None or not any(log.history(stream)):
            return None
        return why(log, stream, self._times, log.path.parent, log_end=end_of(log))

    def _last_probe(self, state: TaskState) -> str:
        """Return the result of the probe that made a task's container unhealthy; "" if there is none in the logs."""
        log = self._swarm.node_logs.get(state.node_id)
        stream = f"container:{task.container_of(state.id)}"
        events = [recorded.event for recorded in with_probe_output(log.history(stream), log.path.parent)] if log else []
        for event in reversed(events):
            if isinstance(event, ContainerHealthReported) and event.status is HealthStatus.UNHEALTHY:
                return f"exit code {event.last.exit_code}: {event.last.output.strip()}".removesuffix(": ")
        return ""

    def _requirements(self, state: TaskState) -> str:
        """Return what a task that waits for a node asks of it."""
        if state.status is not task.TaskStatus.PENDING:
            return ""
        spec = state_of(self._log, service.DECIDER, state.service_id).revisions[state.revision].spec
        reserved = spec.resources.reservations or Amounts()
        cpus = [f"{reserved.nano_cpus / 1e9:g} CPUs"] if reserved.nano_cpus else []
        memory = [f"{human_size(reserved.memory_bytes)} of memory"] if reserved.memory_bytes else []
        return ", ".join((*spec.placement.constraints, *cpus, *memory))

    def _binding(self, state: service.ServiceState, tasks: Sequence[TaskState]) -> str:
        """Return which volume keeps a service's task on a node; "" if none does."""
        for slot in sorted({task_state.slot for task_state in tasks}):
            for volume in private_volumes(state.spec, state.id, slot, state.spec.mode.slots):
                if home := state_of(self._log, volume_home.DECIDER, volume).homes.get(state.name):
                    return about_binding(state.name, volume, home.hostname)
        return ""

    def _crash_loop(self, state: TaskState) -> str:
        """Return why a task waits longer than its restart policy says; "" if it does not."""
        if state.desired is not Phase.READY or not is_backed_off(state):
            return ""
        label = self._swarm.label(f"task:{state.id}")
        start = self._times.at(state.origin.not_before)
        return (
            f"{state.origin.crashes} tasks in a row have ended soon after their start, so {label} starts only {start}"
        )

    def _without_container(self, state: TaskState) -> str:
        unknown = state.seen.has_container and state.node_id not in self._swarm.node_logs
        return f"is in the log of node {state.node_id}: add that log with --log" if unknown else ""

    def _outcome(self, state: TaskState) -> str:
        """Return what has become of a task, and why."""
        label = self._swarm.label(f"task:{state.id}")
        seen = state.seen
        where = state.node_id and f" on node {state.node_id}"
        error = seen.error and f": {seen.error}"
        if state.is_wanted and not state.has_ended:
            return f"{label} has been {seen.phase.value}{where} since {self._times.since(state.seen_at)}{error}."
        history = list(self._log.history(f"task:{state.id}"))
        returns = [recorded.position for recorded in history if isinstance(recorded.event, task.TaskReinstated)]
        for recorded in (recorded for recorded in history if recorded.position > max(returns, default=0)):
            match recorded.event:
                case task.TaskWanted(desired=desired, reason=reason) if desired.is_end:
                    cause = self._cause(state, recorded.position, reason)
                    when = self._times.at(recorded.time_ns)
                    return f"{label}{where} was asked to stop {when}, because {reason}. {cause}".rstrip()
                case task.TaskEnded():
                    break
        reasons = [
            recorded.event.reason
            for recorded in history
            if isinstance(recorded.event, task.TaskWanted) and recorded.event.given_up
        ]
        given_up = f" The restart policy does not replace it: {reasons[-1]}." if state.given_up else ""
        return f"{label} {_ENDS.get(seen.phase, 'ended')}{where} {self._times.at(state.seen_at)}{error}.{given_up}"

    def _cause(self, state: TaskState, position: int, reason: str) -> str:
        """Return what made the leader end a task at a position. Only the enforcer's reasons are about the node."""
        if not reason.startswith(task.ABOUT_NODE):
            return f"{self._last_change(state.service_id, position)}."
        host = state_of(self._log, node.DECIDER, state.node_id or state.slot, position)
        history = list(self._log.history(f"node:{host.id}", upto=position))
        if host.status is node.NodeStatus.REMOVED:
            return f"{self._swarm.action_clause(history[-1], 'removed the node')}."
        if host.status is node.NodeStatus.DOWN:
            return self._swarm.went_down(
                [recorded for recorded in history if isinstance(recorded.event, node.NodeWentDown)][-1]
            )
        if host.spec.availability is Availability.DRAIN:
            return f"{self._swarm.setting(history, 'availability')}."
        updates = [recorded for recorded in history if isinstance(recorded.event, node.NodeUpdated)]
        return f"{self._swarm.action_clause(updates[-1], 'last changed the node')}." if updates else ""

    def _last_change(self, service_id: str, position: int) -> str:
        stream = f"service:{service_id}"
        last = [recorded for recorded in self._log.history(stream, upto=position) if type(recorded.event) in _CHANGES][
            -1
        ]
        return self._swarm.action_clause(last, f"{_CHANGES[type(last.event)]} {self._swarm.label(stream)}")

    def _explain_service(self, history: Sequence[Recorded]) -> Explanation:
        state = state_of(self._log, service.DECIDER, history[0].key)
        change = self._last_change(state.id, self._log.head)
        mode = state.spec.mode
        if not state.is_present:
            return self._swarm.explanation_of(history, f"{change}.")
        living: list[TaskState] = living_at(self._log, [task.DECIDER], self._log.head).living("task")
        tasks = [candidate for candidate in living if candidate.service_id == state.id]
        goal = Phase.COMPLETE if mode.is_job else Phase.RUNNING
        wanted = [task_state for task_state in tasks if task_state.is_wanted]
        counted = tasks if mode.is_job else wanted
        healthy_slots = {task_state.slot for task_state in counted if task_state.seen.phase is goal}
        desired_count = (
            len(healthy_slots | {task_state.slot for task_state in wanted}) if mode.is_global else mode.slots
        )
        lacks_tasks = len(healthy_slots) < desired_count

        # Of each slot the newest task with an error, because its successor only waits. An error from before the
        # latest update says nothing about the present version.
        since = state.update.started_at if state.update else 0
        by_relevance = sorted(
            tasks,
            key=lambda task_state: (bool(task_state.seen.error) and task_state.seen_at >= since, task_state.serial),
        )
        task_by_slot = {task_state.slot: task_state for task_state in by_relevance}
        troubles = []
        if lacks_tasks:
            troubles = [
                self._outcome(task_state) for slot, task_state in task_by_slot.items() if slot not in healthy_slots
            ]

        ended = max(
            (task_state for task_state in tasks if not task_state.is_wanted),
            key=lambda task_state: task_state.seen_at,
            default=None,
        )
        requirements = (self._requirements(candidate) for candidate in task_by_slot.values())
        text = f"{self._swarm.label(history[0].stream)} has {len(healthy_slots)} of {desired_count} tasks {goal.value}."
        is_stuck = False
        if (update := state.update) is not None and not update.completed_at:
            text += f" The update that began {self._times.at(update.started_at)} is not finished: {update.message}."
            successors = [
                task_state for task_state in wanted if not task_state.is_running and task_state.slot in healthy_slots
            ]
            troubles += map(self._outcome, successors)
            is_stuck = not update.is_active or any(task_state.seen.error for task_state in successors)
        return self._swarm.explanation_of(
            history,
            " ".join((text, *troubles[:1])),
            ("other tasks", " ".join(troubles[1:TASKS_MAX])),
            ("crash loop", next(filter(None, map(self._crash_loop, tasks)), "")),
            ("requires", next(filter(None, requirements), "")),
            ("volume", self._binding(state, tasks)),
            ("last ended", self._outcome(ended) if ended and self._outcome(ended) not in troubles else ""),
            ("update", state.update.message if state.update else ""),
            ("last change", change),
            failure=is_stuck or (lacks_tasks and bool(troubles)),
        )

    def failures(self, events: Sequence[Recorded]) -> Iterator[Failure]:
        """Yield the latest task failures in `events`, newest first, at most `FAILURES_MAX`.

        Tasks of one service that had the same error count as one failure.
        """
        by_error: dict[tuple[str, str], list[Recorded]] = {}
        for recorded in events:
            if isinstance(recorded.event, task.TaskEnded | task.TaskReported):
                seen = recorded.event.seen
                if seen.error and seen.phase in (*FAILED, Phase.PENDING):
                    by_error.setdefault((self._task(recorded.key).service_id, seen.error), []).append(recorded)
        for group in sorted(by_error.values(), key=lambda group: -group[-1].position)[:FAILURES_MAX]:
            first = group[0]
            last = group[-1]
            more = f" That happened {len(group)} times in this service." if group[1:] else ""
            text = self._swarm.readable(self._outcome(self._task(last.key, last.position)) + more)
            yield Failure(position=last.position, time_ms=last.time_ns / 1e6, since_ms=first.time_ns / 1e6, text=text)
