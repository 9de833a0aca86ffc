"""Describes what is true now of the essential containers of a deployment. Pure.

All times here are moments of a `Timeline`, in ns. A recorded time is never used without `Now.moment_of`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.restart import STEADY_RUN_NS
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Deployment, HistoryState, Hook, Member
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.container.track_record import TrackRecord
from engine.planning.container.status import is_stopped
from engine.planning.rollback.essential import Services
from engine.planning.rollback.members import last_state
from engine.projections.views import Views


class Now(NamedTuple):
    """The present moment, and the periods of the rules.

    Attributes:
        at: The present moment.
        moment_of: Converts one of the times that `stamps_of` yields.
        observation_ns: The option `deployment-observation`: the guide's "minute".
        timeout_ns: The option `dependency-timeout`: the guide's "five minutes".
        boot_id: The host's current boot.
        engine_started_at: Stands for the time of that boot, because no container runs before the engine.
        has_update_ended: Whether the last request to a project came from the Compose that has begun its last update,
            and that was a local process which has ended.
    """

    at: int
    moment_of: Callable[[int], int]
    observation_ns: int
    timeout_ns: int
    boot_id: str = ""
    engine_started_at: int = 0
    has_update_ended: Callable[[HistoryState], bool] = lambda _: False


class Observation(NamedTuple):
    """An essential container at one moment.

    Attributes:
        is_removed: It no longer exists, and `state` is its last one.
        is_awaited: Another service awaits its completion.
        trouble: Its present trouble, as a sentence with its name; or "".
        recent_trouble: Its trouble within the observation period, or "".
        busy_since: When its running hook was started, or it itself if it is a running awaited job; else 0.
        good_at: When it will have worked for long enough; None if it does not work.
        grace_from: The last of its moments from which the deadline counts.
        has_vote: It counts for the verdict, and not only for outages. See `Services.without_vote`.
    """

    member: Member
    state: ContainerState
    is_removed: bool
    is_awaited: bool
    trouble: str
    recent_trouble: str
    busy_since: int
    good_at: int | None
    grace_from: int
    has_vote: bool = True


def observe(deployment: Deployment, views: Views, now: Now) -> list[Observation]:
    """Return an observation of each essential container, except stopped ones that have a replacement."""
    services = Services.of(deployment.members, views)
    essential = services.essential(deployment.changed)
    members = (member for member in deployment.members if member.service in essential)
    observed = [_observation(member, views, now, is_awaited=member.service in services.awaited) for member in members]
    without_vote = services.without_vote(deployment)
    observed = [each._replace(has_vote=each.member.service not in without_vote) for each in observed]
    # Portainer removes the old container only after the start of its replacement, so both are members.
    newest = {each.member.role: each for each in sorted(observed, key=lambda each: each.member.created_at)}
    return [each for each in observed if each is newest[each.member.role] or not is_stopped(each.state)]


def _observation(member: Member, views: Views, now: Now, *, is_awaited: bool) -> Observation:
    state = last_state(member.container_id, views) or CONTAINER.initial(member.container_id)
    is_removed = views.containers.get(member.container_id) is None
    hook = member.hook or Hook()
    hook_trouble = hook.trouble if hook.run == state.run else ""

    record = views.kept.of_container(member.container_id) if is_removed else None
    last_seen_at = now.moment_of(record.at) if record else now.at
    recent_trouble = hook_trouble or trouble_of(state, now, since=last_seen_at - now.observation_ns)
    # A removal is no repair.
    trouble = (member.failure or recent_trouble) if is_removed else (hook_trouble or trouble_of(state, now))

    busy_since = 0
    hook_state = views.containers.get(hook.container_id)
    if hook_state is not None and not is_stopped(hook_state):
        busy_since = now.moment_of(hook.started_at)
    elif is_awaited and (state.alive or state.starting):
        busy_since = now.moment_of(state.client_start_at or state.start_requested_at)

    start_period_ns = state.config.healthcheck.start_period if state.config.healthcheck else 0
    grace_from = max(
        now.moment_of(state.track_record.first_started_at) + start_period_ns,
        now.moment_of(state.track_record.first_finished_at) if is_awaited else 0,
        now.moment_of(hook.ended_at),
    )
    good_at = None if trouble else _good_at(member, state, now, is_awaited=is_awaited)
    return Observation(member, state, is_removed, is_awaited, trouble, recent_trouble, busy_since, good_at, grace_from)


def _good_at(member: Member, state: ContainerState, now: Now, *, is_awaited: bool) -> int | None:
    record = state.track_record
    if record.completed_at and (is_awaited or not member.is_labelled):
        return max(now.moment_of(record.first_started_at), now.moment_of(record.relieved_at)) + now.observation_ns
    if is_awaited or (since := up_since(state, now)) is None:
        return None
    if member.is_labelled and state.health.status is HealthStatus.NONE:
        return since + max(now.timeout_ns, now.observation_ns)
    return since + now.observation_ns


def up_since(state: ContainerState, now: Now) -> int | None:
    """Return since when a container has been running, and healthy if it has a check; None if it is not."""
    is_up = state.alive and state.health.status in (HealthStatus.NONE, HealthStatus.HEALTHY)
    return now.moment_of(state.health_since) if is_up else None


def trouble_of(state: ContainerState, now: Now, *, since: int | None = None) -> str:
    """Return the trouble that a container has now, or has had after the moment `since`; "" if there is none."""
    record = state.track_record
    is_over = record.relieved_at and trouble_ends_at(state, now) <= (now.at if since is None else since)
    return f"{state.name} {record.trouble}" if record.trouble and not is_over else ""


def recent_trouble_of(state: ContainerState, now: Now) -> str:
    """Return the trouble that a container has now, or has had within the observation period."""
    return trouble_of(state, now, since=now.at - now.observation_ns)


def trouble_ends_at(state: ContainerState, now: Now) -> int:
    """Return when the last trouble of a container has ended or will end; 0 if there was none, or no end is in sight.

    A restart by the policy has succeeded when the container is healthy or, as in moby, has run for ten seconds.
    Otherwise a program that crashes once a minute would be in trouble for only 100 ms at a time.
    """
    relieved_at = state.track_record.relieved_at
    is_restarted = state.alive and state.restart_count > 0 and relieved_at == state.started_at
    if is_restarted and state.health.status is not HealthStatus.HEALTHY:
        return now.moment_of(relieved_at) + STEADY_RUN_NS
    return now.moment_of(relieved_at)


def stamps_of(history: HistoryState, views: Views) -> Iterator[int]:
    """Yield all recorded times that the rules use for a project."""
    yield from stamps_of_history(history)
    for state in views.containers.of_scope(history.scope):
        yield from stamps_of_container(state)
    for record in views.kept.of_scope(history.scope).values():
        yield record.at
        if (created := record.removed.container) and created.earlier:
            yield from (created.at, created.earlier.finished_at, *_stamps_of_record(created.earlier.track_record))


def stamps_of_history(history: HistoryState) -> Iterator[int]:
    """Yield the part of `stamps_of` that events of deployments record."""
    yield from (response.at for response in history.responses)
    for deployment in history.attempted.deployments:
        yield from (deployment.began_at, deployment.ended_at)
    for hook in filter(None, (member.hook for member in history.current.members)):
        yield from (hook.started_at, hook.ended_at)


def stamps_of_container(state: ContainerState) -> Iterator[int]:
    """Yield the part of `stamps_of` that the events of one container record."""
    yield from (state.created_at, state.client_start_at, state.start_requested_at, state.health_since)
    yield from (state.finished_at, *_stamps_of_record(state.track_record))


def _stamps_of_record(record: TrackRecord) -> Iterator[int]:
    yield from (record.first_started_at, record.first_finished_at, record.completed_at)
    yield from (record.troubled_at, record.relieved_at, record.troubled_before_at)
