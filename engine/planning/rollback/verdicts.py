"""Judges whether the containers of a deployment run well. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Member, Standing, Verdict
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback.members import last_state, needs_of, version_of
from engine.planning.rollback.targets import best, predecessors
from engine.projections.views import Views

CRASHES_MAX = 3
_BAD_COMMAND_CODES = (126, 127)
"""Any other failure of a start, such as a taken port, may be the host's."""


class Periods(NamedTuple):
    """The times by which containers are judged, in seconds.

    Attributes:
        healthy_s: How long a service with a health check must have been healthy.
        running_s: How long any other service must have been running.
        timeout_s: How long a container may take to come up or to complete.
        allows_crashes: Within that time, a container may crash any number of times.
    """

    healthy_s: int
    running_s: int
    timeout_s: int
    allows_crashes: bool = False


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


def counts(member: Member) -> bool:
    """Return whether the verdict of a deployment depends on this member."""
    return member.activity is not Activity.STOPPED and member.standing is not Standing.IGNORED


def with_verdicts(deployment: Deployment, views: Views, periods: Periods, now: int) -> tuple[Member, ...]:
    """Return the members with their own verdicts. One that depends on a failed member is not blamed."""
    members = tuple(_with_verdict(each, views, periods, deployment.began_at, now) for each in deployment.members)
    judged = replace(deployment, members=members)
    return tuple(
        replace(each, blamed=None)
        if each.blamed and any(other.failure for other, _ in needs_of(each, judged, views))
        else each
        for each in members
    )


def _with_verdict(member: Member, views: Views, periods: Periods, since: int, now: int) -> Member:
    state = views.containers.get(member.container_id)
    if not counts(member) or state is None or not state.run:
        return member
    found = _assess(member, state, periods, since, now)
    if found.verdict is Verdict.UNTRIED:
        return member
    verdict = Verdict.GOOD if member.verdict is Verdict.GOOD else found.verdict
    has_run = state.failed_run != state.run or state.failure_code in _BAD_COMMAND_CODES
    is_blamed = verdict is Verdict.FAILED and member.standing is Standing.CHANGED and has_run
    blamed = version_of(state) if is_blamed else None
    if found.problem == member.failure:  # A dependency that has recovered since may still have been the cause.
        blamed = member.blamed
    return replace(member, verdict=verdict, failure=found.problem, blamed=blamed)


def assess(members: Iterable[Member], views: Views, periods: Periods, since: int, now: int) -> Assessment:
    """Judge members by what they have done between two times, in ns."""
    parts = [
        _assess(member, last_state(member.container_id, views), periods, since, now)._replace(role=member.role)
        for member in filter(counts, members)
    ]
    due_at = min((part.due_at for part in parts if part.due_at is not None), default=None)
    for verdict in (Verdict.FAILED, Verdict.UNTRIED):
        if matching := [part for part in parts if part.verdict is verdict]:
            return max(matching, key=lambda part: bool(part.problem))._replace(due_at=due_at)
    return Assessment(Verdict.GOOD)


def known_activities(history: HistoryState, views: Views) -> dict[str, Activity]:
    """Return the activity (service or job) that each role had in a good deployment.

    A known service that exits with code 0 is then not mistaken for a job, nor an unchanged job that runs for a service.
    """
    current = history.current
    if current.verdict is Verdict.GOOD:
        return {member.role: member.activity for member in current.members}
    earlier = (
        m for previous in predecessors(history)[:1] if previous.verdict is Verdict.GOOD for m in previous.members
    )
    states = ((m.role, last_state(m.container_id, views)) for m in earlier if m.activity is Activity.SERVICE)
    known = {role: Activity.SERVICE for role, state in states if state is not None and not has_completed(state)}
    target = best(predecessors(history))
    originals = ((m.role, target and target.member_like(m)) for m in current.members if m.standing is Standing.IGNORED)
    return known | {role: each.activity for role, each in originals if each and each.activity is Activity.JOB}


def is_remainder(history: HistoryState) -> bool:
    """Return whether the current deployment is what remains of a failed one after a failed service was taken out.

    An example is a database that keeps running after `compose rm app`, if the rollback target has `app`. However long
    it runs, that does not show that the data is good.
    """
    services, earlier = history.current.services, predecessors(history)
    missing = target.services - services if (target := best(earlier)) else set()
    for previous in earlier:
        if previous.verdict is Verdict.GOOD or previous.services <= services:
            break
        if any(m.service in missing and (m.failure or m.role == previous.failed_role) for m in previous.members):
            return True
        services = previous.services
    return False


def _assess(member: Member, state: ContainerState | None, periods: Periods, since: int, now: int) -> Assessment:
    if state is None:
        return Assessment(Verdict.UNTRIED, f"{member.name} was removed")
    is_job, is_unchanged = member.activity is Activity.JOB, member.standing is Standing.WORKING
    allows_crashes = periods.allows_crashes or is_unchanged
    up_since = None if is_job else _up_since(member, state)
    # Restarts must not prolong the time of a container that may crash or exit.
    started_at = (member.may_exit and state.steady_since) or state.started_at
    due_at = max(since, state.client_start_at if allows_crashes else started_at) + periods.timeout_s * SECOND_NS
    is_late = now >= due_at and (up_since is None or (allows_crashes and up_since > due_at))
    if up_since is not None:
        period_s = periods.running_s if state.health.status is HealthStatus.NONE else periods.healthy_s
        due_at = max(since, up_since) + period_s * SECOND_NS
    if (up_since is not None and now >= due_at) or (is_job and has_completed(state)):
        return Assessment(Verdict.GOOD)
    failure, crashes = _failure(member, state, since), _crashes(member, state)
    was_stopped = state.was_interrupted or state.manually_stopped  # A client can also stop it between two runs.
    if not failure and is_stopped(state) and (was_stopped or (has_completed(state) and not is_unchanged)):
        return Assessment(Verdict.UNTRIED, f"{member.name} {'was stopped' if was_stopped else 'has exited'}")
    if crashes >= CRASHES_MAX and (is_late or failure or not allows_crashes):
        failure = f"has crashed {CRASHES_MAX} times"
    if is_late and not failure:
        problem = "has not completed" if is_job else "is not up"
        failure = (
            f"{problem if state.run else 'was not started'} after {periods.timeout_s} seconds (dependency-timeout)"
        )
    if failure and (is_late or not is_unchanged):
        return Assessment(Verdict.FAILED, f"{member.name} {failure}", None if up_since is None else due_at)
    return Assessment(Verdict.UNTRIED, due_at=due_at)


def _up_since(member: Member, state: ContainerState) -> int | None:
    """Return when the observation of a service has begun, in ns; None if it is not up.

    A helper may always exit before its first probe. So only a health check that has passed before must pass again.
    """
    if member.may_exit and 0 < state.steady_since <= state.finished_at and not is_stopped(state):
        if state.health.status is HealthStatus.NONE or not (member.was_healthy or state.first_healthy_at):
            return state.steady_since
        return state.first_healthy_at if state.first_healthy_at >= state.steady_since else None
    is_up = state.alive and state.health.status in (HealthStatus.NONE, HealthStatus.HEALTHY)
    return state.health_since if is_up else None


def _crashes(member: Member, state: ContainerState) -> int:
    count = state.failed_exits - member.failed_exits if member.may_exit else state.exits - member.exits
    return min(state.restart_count, count)


def _failure(member: Member, state: ContainerState, since: int) -> str:
    if state.health.status is HealthStatus.UNHEALTHY and state.health_since >= since:
        return "has become unhealthy"
    if is_stopped(state) and 0 < state.failed_run == state.run and state.start_requested_at >= since:
        return f"could not be started: {state.error}"
    if is_stopped(state) and state.exits > member.exits and state.exit_code and not state.was_interrupted:
        return f"has exited with code {state.exit_code}"
    return ""
