"""Answers `replay why` for tasks and services, across the swarm's log and the logs of the nodes.

The leader records a reason with each decision. This module follows a reason back to its cause: the person who drained
the node or changed the service, the node's loss, or the end of the container in the node's own log.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from engine.aggregates.container.events import ContainerHealthReported
from engine.aggregates.decider import Recorded
from engine.aggregates.swarm import node, service, task
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.swarm.cluster import Availability
from engine.aggregates.values.swarm.service import Amounts
from engine.gocompat.units import human_size
from engine.planning.swarm.orchestration.restarts import is_in_crash_loop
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
    def __init__(self, swarm: SwarmExplainer) -> None:
        self._swarm = swarm
        self._log, self._times = swarm.log, swarm.times

    def why(self, stream: str) -> Explanation:
        """Explain any object of the swarm."""
        explain = {"task": self._of_task, "service": self._of_service}.get(stream.partition(":")[0])
        return explain(list(self._log.history(stream))) if explain else self._swarm.why(stream)

    def _task(self, key: str, upto: int | None = None) -> TaskState:
        return state_of(self._log, task.DECIDER, key, upto)

    def _of_task(self, own: Sequence[Recorded]) -> Explanation:
        state = self._task(own[0].key)
        former = self._task(state.origin.replaces) if state.origin.replaces else None
        later = tasks_made(self._log, state.id, after=own[0].position) if not state.is_wanted else ()
        heir = next((self._task(key) for key, event in later if event.origin.replaces == state.id), None)
        container = self._container(former if former and former.seen.phase in FAILED and state.is_wanted else state)
        change = "" if former else self._last_change(state.service_id, own[0].position)
        told = self._swarm.story(
            own,
            self._fate(state),
            (
                "replaces" if state.running_at or state.is_wanted else "was to replace",
                self._fate(former) if former else "",
            ),
            ("origin", change and f"{state.origin.reason}: {change}"),
            ("replaced by", self._fate(heir) if heir else ""),
            ("container", container.verdict if container else self._without_container(state)),
            ("health check", self._last_probe(state)),
            ("crash loop", self._crash_loop(state)),
            ("requires", self._requirements(state)),
            failure=bool(state.seen.error),
        )
        return replace(told, output=container.output if container else ())

    def _container(self, state: TaskState) -> Explanation | None:
        log, stream = self._swarm.own_logs.get(state.node_id), f"container:{task.container_of(state.id)}"
        if log is None or not any(log.history(stream)):
            return None
        return why(log, stream, self._times, log.path.parent, log_end=end_of(log))

    def _last_probe(self, state: TaskState) -> str:
        """Return the result of the probe that made a task's container unhealthy; "" if there is none in the logs."""
        log = self._swarm.own_logs.get(state.node_id)
        stream = f"container:{task.container_of(state.id)}"
        events = [one.event for one in with_probe_output(log.history(stream), log.path.parent)] if log else []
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
        cpus = [f"{reserved.nano_cpus / 1e9:g} CPUs"] * bool(reserved.nano_cpus)
        memory = [f"{human_size(reserved.memory_bytes)} of memory"] * bool(reserved.memory_bytes)
        return ", ".join((*spec.placement.constraints, *cpus, *memory))

    def _crash_loop(self, state: TaskState) -> str:
        """Return why a task waits longer than its restart policy says; "" if it does not."""
        if state.desired is not Phase.READY or not is_in_crash_loop(state, state.updated_at):
            return ""
        label, start = self._swarm.label(f"task:{state.id}"), self._times.at(state.origin.not_before)
        return (
            f"{state.origin.crashes} tasks in a row have ended soon after their start, so {label} starts only {start}"
        )

    def _without_container(self, state: TaskState) -> str:
        unknown = state.seen.has_container and state.node_id not in self._swarm.own_logs
        return f"is in the log of node {state.node_id}: add that one with --log" if unknown else ""

    def _fate(self, state: TaskState) -> str:
        """Return what has become of a task, and why."""
        label, seen = self._swarm.label(f"task:{state.id}"), state.seen
        where, error = state.node_id and f" on node {state.node_id}", seen.error and f": {seen.error}"
        if state.is_wanted and not state.has_ended:
            return f"{label} has been {seen.phase.value}{where} since {self._times.since(state.seen_at)}{error}."
        own = list(self._log.history(f"task:{state.id}"))
        returns = [recorded.position for recorded in own if isinstance(recorded.event, task.TaskReinstated)]
        for recorded in (recorded for recorded in own if recorded.position > max(returns, default=0)):
            match recorded.event:
                case task.TaskWanted(desired=desired, reason=reason) if desired.is_end:
                    cause, when = self._cause(state, recorded.position, reason), self._times.at(recorded.time_ns)
                    return f"{label}{where} was told to end {when}, because {reason}. {cause}".rstrip()
                case task.TaskEnded():
                    break
        reasons = [one.event.reason for one in own if isinstance(one.event, task.TaskWanted) and one.event.given_up]
        given_up = f" The restart policy does not replace it: {reasons[-1]}." if state.given_up else ""
        return f"{label} {_ENDS.get(seen.phase, 'ended')}{where} {self._times.at(state.seen_at)}{error}.{given_up}"

    def _cause(self, state: TaskState, position: int, reason: str) -> str:
        """Return what made the leader end a task at a position. Only the enforcer's reasons are about the node."""
        if not reason.startswith("its node"):
            return f"{self._last_change(state.service_id, position)}."
        host = state_of(self._log, node.DECIDER, state.node_id or state.slot, position)
        own = list(self._log.history(f"node:{host.id}", upto=position))
        if host.status is node.NodeStatus.REMOVED:
            return f"{self._swarm.did(own[-1], 'removed the node')}."
        if host.status is node.NodeStatus.DOWN:
            return self._swarm.went_down([one for one in own if isinstance(one.event, node.NodeWentDown)][-1])
        if host.spec.availability is Availability.DRAIN:
            return f"{self._swarm.setting(own, 'availability')}."
        updates = [one for one in own if isinstance(one.event, node.NodeUpdated)]
        return f"{self._swarm.did(updates[-1], 'last changed the node')}." if updates else ""

    def _last_change(self, service_id: str, position: int) -> str:
        stream = f"service:{service_id}"
        last = [one for one in self._log.history(stream, upto=position) if type(one.event) in _CHANGES][-1]
        return self._swarm.did(last, f"{_CHANGES[type(last.event)]} {self._swarm.label(stream)}")

    def _of_service(self, own: Sequence[Recorded]) -> Explanation:
        state = state_of(self._log, service.DECIDER, own[0].key)
        change, mode = self._last_change(state.id, self._log.head), state.spec.mode
        if not state.is_present:
            return self._swarm.story(own, f"{change}.")
        living: list[TaskState] = living_at(self._log, [task.DECIDER], self._log.head).living("task")
        tasks = [one for one in living if one.service_id == state.id]
        goal = Phase.COMPLETE if mode.is_job else Phase.RUNNING
        well = {one.slot for one in tasks if one.seen.phase is goal and (mode.is_job or one.is_wanted)}
        wanted = len(well | {one.slot for one in tasks if one.is_wanted}) if mode.is_global else mode.slots
        # Of each other slot the newest task with an error, because its successor only waits.
        ill = {one.slot: one for one in sorted(tasks, key=lambda one: (bool(one.seen.error), one.serial))}
        troubles = [self._fate(one) for slot, one in ill.items() if slot not in well] if len(well) < wanted else []
        ended = max((one for one in tasks if not one.is_wanted), key=lambda one: one.seen_at, default=None)
        needs = (self._requirements(one) for one in ill.values())
        text = f"{self._swarm.label(own[0].stream)} has {len(well)} of {wanted} tasks {goal.value}."
        update = state.update if state.update is not None and not state.update.completed_at else None
        waiting = [one for one in tasks if one.is_wanted and not one.is_running and one.slot in well]
        if update is not None:
            text += f" The update that began {self._times.at(update.started_at)} is not finished: {update.message}."
            troubles += map(self._fate, waiting)
        is_stuck = update is not None and (not update.is_active or any(one.seen.error for one in waiting))
        return self._swarm.story(
            own,
            " ".join((text, *troubles[:1])),
            ("other tasks", " ".join(troubles[1:TASKS_MAX])),
            ("crash loop", next(filter(None, map(self._crash_loop, tasks)), "")),
            ("requires", next(filter(None, needs), "")),
            ("last ended", self._fate(ended) if ended and self._fate(ended) not in troubles else ""),
            ("update", state.update.message if state.update else ""),
            ("last change", change),
            failure=is_stuck or (bool(troubles) and len(well) < wanted),
        )

    def failures(self, events: Sequence[Recorded]) -> Iterator[Failure]:
        """Yield one failure for all tasks of a service that had the same error."""
        alike: dict[tuple[str, str], list[Recorded]] = {}
        for recorded in events:
            if isinstance(recorded.event, task.TaskEnded | task.TaskReported):
                seen = recorded.event.seen
                if seen.error and seen.phase in (*FAILED, Phase.PENDING):
                    alike.setdefault((self._task(recorded.key).service_id, seen.error), []).append(recorded)
        for group in sorted(alike.values(), key=lambda group: -group[-1].position)[:FAILURES_MAX]:
            first, last = group[0], group[-1]
            more = f" That happened {len(group)} times in this service." if group[1:] else ""
            text = self._swarm.readable(self._fate(self._task(last.key, last.position)) + more)
            yield Failure(position=last.position, time_ms=last.time_ns / 1e6, since_ms=first.time_ns / 1e6, text=text)
