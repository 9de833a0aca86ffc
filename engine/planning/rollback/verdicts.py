"""Judges whether the containers of a deployment run well. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, HistoryState, Member, Verdict
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback.members import last_state
from engine.planning.rollback.targets import best, predecessors
from engine.projections.views import Views

CRASHES_MAX = 3


class Periods(NamedTuple):
    """The times by which containers are judged, in seconds.

    Attributes:
        healthy_s: How long a service with a health check must have been healthy.
        running_s: How long any other service must have been running.
        timeout_s: How long a container may take to come up or to complete.
    """

    healthy_s: int
    running_s: int
    timeout_s: int


class Assessment(NamedTuple):
    """A verdict at one moment.

    Attributes:
        problem: What has failed, or which container was stopped; "" if waiting may be enough.
        due_at: When the verdict can change without an event, in ns; None for never.
        role: The role of the container that has the problem.
    """

    verdict: Verdict
    problem: str = ""
    due_at: int | None = None
    role: str = ""


def assess(members: Iterable[Member], views: Views, periods: Periods, since: int, now: int) -> Assessment:
    """Judge members by what they have done between two times, in ns."""
    expected = (member for member in members if member.activity is not Activity.STOPPED)
    parts = [
        _assess(member, last_state(member.container_id, views), periods, since, now)._replace(role=member.role)
        for member in expected
    ]
    due_at = min((part.due_at for part in parts if part.due_at is not None), default=None)
    for verdict in (Verdict.FAILED, Verdict.UNTRIED):
        if matching := [part for part in parts if part.verdict is verdict]:
            return max(matching, key=lambda part: bool(part.problem))._replace(due_at=due_at)
    return Assessment(Verdict.GOOD)


def known_activities(history: HistoryState, views: Views) -> dict[str, Activity]:
    """Return the activity (service or job) that each role had in a good deployment.

    A known service that exits with code 0 is then not mistaken for a job.
    """
    current = history.current
    if current.verdict is Verdict.GOOD:
        return {member.role: member.activity for member in current.members}
    earlier = (
        m for previous in predecessors(history)[:1] if previous.verdict is Verdict.GOOD for m in previous.members
    )
    states = ((m.role, last_state(m.container_id, views)) for m in earlier if m.activity is Activity.SERVICE)
    return {role: Activity.SERVICE for role, state in states if state is not None and not has_completed(state)}


def is_remainder(history: HistoryState) -> bool:
    """Return whether the current deployment is only what remains of a failed one after its failed service was removed.

    An example is a database that keeps running after `compose rm app`, if the rollback target has `app`. However long
    it runs, that does not show that the data is good.
    """
    roles, earlier = history.current.roles, predecessors(history)
    missing = target.roles - roles if (target := best(earlier)) else set()
    for previous in earlier:
        if previous.verdict is Verdict.GOOD or not roles < previous.roles:
            break
        if previous.failed_role in missing:
            return True
        roles = previous.roles
    return False


def _assess(member: Member, state: ContainerState | None, periods: Periods, since: int, now: int) -> Assessment:
    if state is None:
        return Assessment(Verdict.UNTRIED, f"{member.name} was removed")
    is_job, health = member.activity is Activity.JOB, state.health.status
    is_up = state.alive and not is_job and health in (HealthStatus.NONE, HealthStatus.HEALTHY)
    if is_up:
        period_s = periods.running_s if health is HealthStatus.NONE else periods.healthy_s
        due_at = max(since, state.health_since) + period_s * SECOND_NS
    else:
        due_at = max(since, state.started_at) + periods.timeout_s * SECOND_NS
    if (is_up and now >= due_at) or (is_job and has_completed(state)):
        return Assessment(Verdict.GOOD)
    if failure := _failure(member, state, since):
        return Assessment(Verdict.FAILED, f"{member.name} {failure}", due_at if is_up else None)
    if is_stopped(state) and (state.was_interrupted or has_completed(state)):
        return Assessment(Verdict.UNTRIED, f"{member.name} {'was stopped' if state.was_interrupted else 'has exited'}")
    if now >= due_at:
        problem = f"{'has not completed' if is_job else 'is not up'} after {periods.timeout_s} seconds"
        return Assessment(Verdict.FAILED, f"{member.name} {problem} (dependency-timeout)")
    return Assessment(Verdict.UNTRIED, due_at=due_at)


def _failure(member: Member, state: ContainerState, since: int) -> str:
    exits = state.exits - member.exits
    if min(state.restart_count, exits) >= CRASHES_MAX:
        return f"has crashed {CRASHES_MAX} times"
    if state.health.status is HealthStatus.UNHEALTHY and state.health_since >= since:
        return "has become unhealthy"
    if is_stopped(state) and 0 < state.failed_run == state.run and state.start_requested_at >= since:
        return f"could not be started: {state.error}"
    if is_stopped(state) and exits and state.exit_code and not state.was_interrupted:
        return f"has exited with code {state.exit_code}"
    return ""
