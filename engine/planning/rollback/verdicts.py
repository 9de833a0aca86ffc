"""Judges whether the containers of a deployment run well, by the rules in docs/guides/updates.md. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Member, Verdict
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback.observations import Now, Observation, trouble_ends_at, trouble_of, up_since
from engine.planning.rollback.targets import best, predecessors

STAY_UP_S = 5
"""How long a service without a health check must run for a rollback to succeed."""


class Judgement(NamedTuple):
    """A verdict at one moment, with the trouble of each container that makes it FAILED."""

    verdict: Verdict
    failures: Mapping[ContainerID, str] = {}


def judge(deployment: Deployment, essential: Sequence[Observation], now: Now, *, is_ending: bool = False) -> Judgement:
    """Return the verdict on a deployment.

    Args:
        deployment: The current deployment.
        essential: Its essential containers.
        now: The present moment.
        is_ending: A client is replacing the deployment, so this verdict is its last.
    """
    if deployment.verdict is Verdict.GOOD:
        return Judgement(Verdict.GOOD)
    essential = [each for each in essential if each.has_vote]
    recent = {each.member.container_id: each.trouble or each.recent_trouble for each in essential}
    if is_ending and any(recent.values()):
        return Judgement(Verdict.FAILED, {key: trouble for key, trouble in recent.items() if trouble})
    if any(each.busy_since for each in essential):
        return Judgement(Verdict.UNTRIED)

    is_late = now.at >= deadline_of(deployment, essential, now)
    failed = [each for each in essential if each.trouble and (is_late or is_stopped(each.state))]
    if failed:
        return Judgement(Verdict.FAILED, {each.member.container_id: each.trouble for each in failed})

    is_observed = now.at >= now.moment_of(deployment.began_at) + now.observation_ns
    have_worked = all(each.good_at is not None and now.at >= each.good_at for each in essential)
    return Judgement(Verdict.GOOD if is_observed and have_worked else Verdict.UNTRIED)


def deadline_of(deployment: Deployment, essential: Sequence[Observation], now: Now) -> int:
    """Return the moment from which trouble counts."""
    booted_at = 0 if deployment.boot_id == now.boot_id else now.engine_started_at
    return max(now.moment_of(deployment.began_at), booted_at, *(each.grace_from for each in essential)) + now.timeout_ns


def outages(deployment: Deployment, essential: Sequence[Observation], now: Now) -> dict[ContainerID, str]:
    """Return the `Member.outage` of each labelled container that no client has stopped or removed by name."""
    deadline = deadline_of(deployment, essential, now)
    is_busy = any(each.busy_since for each in essential)
    found = {}
    for each in essential:
        is_given_up = each.state.manually_stopped or (each.is_removed and not each.member.is_pruned)
        if each.member.is_labelled and not is_given_up:
            since = up_since(each.state, now)
            has_recovered = since is not None and now.at >= since + now.timeout_ns
            if not has_recovered and not (each.is_awaited and each.state.track_record.completed_at):
                found[each.member.container_id] = each.member.outage or (
                    "" if is_busy else outage_of(each, deadline, now)
                )
    return found


def outage_of(observed: Observation, deadline: int, now: Now) -> str:
    """Return why a labelled container is an error now, or "". Its recorded outage does not count."""
    state = observed.state
    record = observed.state.track_record
    if not observed.is_awaited and has_completed(state):
        return f"{state.name} has exited with code 0, but its label is for services that stay up"
    if now.at < deadline:
        return ""
    if not observed.trouble:
        return f"{state.name} has been down with nothing to start it" if is_stopped(state) and not state.resumes else ""
    began_at = now.moment_of(record.troubled_at)
    has_lasted = now.at >= began_at + now.observation_ns
    is_repeated = now.moment_of(record.troubled_before_at) >= max(deadline, began_at - now.timeout_ns)
    return observed.trouble if has_lasted or is_repeated else ""


def next_change_at(deployment: Deployment, essential: Sequence[Observation], now: Now) -> int | None:
    """Return the next moment at which time alone may change the verdict or an outage; None for never."""
    moments = [now.moment_of(deployment.began_at) + now.observation_ns, deadline_of(deployment, essential, now)]
    for each in essential:
        moments += (
            each.good_at or 0,
            trouble_ends_at(each.state, now),
            now.moment_of(each.state.track_record.troubled_at) + now.observation_ns,
            now.moment_of(each.state.health_since) + now.timeout_ns,
        )
    return min((moment for moment in moments if moment > now.at), default=None)


def is_remainder(history: HistoryState) -> bool:
    """Return whether the current deployment is what remains of a failed one after a failed service was taken out.

    An example is a database that keeps running after `compose rm app`, if the rollback target has `app`. However long
    it runs, that does not show that the data is good.
    """
    services = history.current.services
    earlier = predecessors(history)
    missing = target.services - services if (target := best(earlier)) else set()
    for previous in earlier:
        if previous.verdict is Verdict.GOOD or previous.services <= services:
            break
        if any(m.service in missing and (m.failure or m.role == previous.failed_role) for m in previous.members):
            return True
        services = previous.services
    return False


def judge_restored(member: Member, state: ContainerState, now: Now, *, is_awaited: bool) -> tuple[Verdict, str]:
    """Return whether a container that a rollback waits for works, or may still come to work; and if not, why."""
    is_job = is_awaited or member.activity is Activity.JOB
    is_periodic = not member.is_labelled and not is_stopped(state) and state.track_record.completed_at
    if is_periodic or (is_job and has_completed(state)):
        return Verdict.GOOD, ""
    if is_stopped(state) or state.health.status is HealthStatus.UNHEALTHY:
        end = "has exited" if has_completed(state) else "was stopped"
        return Verdict.FAILED, trouble_of(state, now) or f"{member.name} {end}"
    if is_job:
        return Verdict.UNTRIED, f"{member.name} has not completed"
    since = up_since(state, now)
    if since and (state.health.status is HealthStatus.HEALTHY or now.at >= since + STAY_UP_S * SECOND_NS):
        return Verdict.GOOD, ""
    return Verdict.UNTRIED, f"{member.name} is not up"
