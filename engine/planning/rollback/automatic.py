"""Decides whether the engine rolls an update back by itself, for the label `ishmael.on-failed-update`. Pure.

The decision depends only on recorded facts, so an engine that has crashed comes to the same one. A `history` here is
the attempted one, whose current deployment may be a blocked update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.restart import wants_restart
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Verdict
from engine.aggregates.values.container.compose import one_off_scope, service_of
from engine.aggregates.values.labels import OnFailedUpdate
from engine.aggregates.values.volume.folders import parse_data
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import is_stopped
from engine.planning.rollback.essential import Services
from engine.planning.rollback.observations import Now, Observation, observe
from engine.planning.rollback.targets import best, predecessors
from engine.planning.rollback.verdicts import judge
from engine.planning.snapshot import blocks_restore, writes_to
from engine.projections.views import Views

QUIET_NS = 10 * SECOND_NS
"""How long clients must have left a project alone, unless the command that updates it is known to have ended."""
TARGET_AGE_NS_MAX = 3600 * SECOND_NS


class Trigger(NamedTuple):
    """A failure that asks for a rollback, and whether a label asks for the data too."""

    failure: str
    with_data: bool


class WayBack(NamedTuple):
    """The deployment that an automatic rollback returns to, and whether its data is restored."""

    target: Deployment
    with_data: bool


def decide_rollback(history: HistoryState, views: Views, now: Now) -> WayBack | None:
    """Return where the current update goes back to now; None if it stays for the present.

    Raises:
        Rejected: The update is never to be rolled back automatically, even if it has not failed yet.
    """
    due_at = quiet_at(history, views, now) if history.awaits_response else None
    if due_at is None or now.at < due_at:
        return None
    current = history.current
    essential = observe(current, views, now)
    if reason := intervention(essential):
        raise Rejected(Reason.CONFLICT, f"{reason} since the update")
    recorded = {member.container_id for member in current.members if member.failure}
    if not current.is_blocked and not recorded <= judge(current, essential, now).failures.keys():
        return None  # Some trouble has ended since the verdict was recorded.
    trigger = trigger_of(history, views)
    if trigger is None or running_jobs(history, views):
        return None
    return way_back(history, views, now, with_data=trigger.with_data)


def intervention(essential: Sequence[Observation]) -> str:
    """Return which essential container a client has stopped or removed during this deployment, or ""."""
    for each in (each for each in essential if each.has_vote):
        if each.is_removed and not each.member.is_pruned:
            return f"a client has removed {each.member.name}"
        if each.state.manually_stopped and is_stopped(each.state) and each.member.activity is not Activity.STOPPED:
            return f"a client has stopped {each.member.name}"
    return ""


def quiet_at(history: HistoryState, views: Views, now: Now) -> int | None:
    """Return when clients will have left the essential containers alone for `QUIET_NS`; None while they stop one.

    Containers that have not run yet count too, with those that they replace, because they may be the next update.
    """
    current = history.current
    containers = views.containers.of_scope(history.scope)
    essential = Services.of(current.members, views).essential(current.changed)
    roles = {member.role for member in current.members if member.service in essential}
    roles.update(state.roles[0] for state in containers if not state.run)
    stamps = [current.began_at]
    for state in (state for state in containers if state.roles[0] in roles):
        if state.manually_stopped and state.stop:
            return None
        stamps += (state.created_at, state.client_start_at)
        if state.manually_stopped:
            stamps += (state.finished_at, state.track_record.relieved_at)
    for member in (member for member in current.members if member.role in roles):
        if record := views.kept.of_container(member.container_id):
            stamps.append(record.at)
        if member.hook:
            stamps += (member.hook.started_at, member.hook.ended_at)
    return max(map(now.moment_of, stamps)) + (0 if now.has_update_ended(history) else QUIET_NS)


def trigger_of(history: HistoryState, views: Views) -> Trigger | None:
    """Return the recorded failure that asks for a rollback, if there is one."""
    current = history.current
    target = best(predecessors(history))
    failed = {member.service: member.failure for member in current.members if member.failure}
    if not failed:
        return None
    services = Services.of(current.members, views)
    changed = current.changed
    old = (target or current).services
    failures: list[str] = []
    with_data = False
    for service, label in {each.service: each.on_failure for each in current.members if each.is_labelled}.items():
        group = services._replace(labelled=[service]).essential(changed)
        if service in old and group & changed:
            failures += (failure for name, failure in failed.items() if name in group)
        # Whichever service has failed, this one's old version must not get the data that the new one has migrated.
        has_data = service in old or bool(target and target.snapshots)
        with_data = with_data or (label is OnFailedUpdate.ROLLBACK_WITH_DATA and has_data and bool(group & changed))
    return Trigger(failures[0], with_data) if failures else None


def running_jobs(history: HistoryState, views: Views) -> list[str]:
    """Return the names of the running jobs that a rollback might stop, or that can write to marked data.

    Jobs are hooks, containers of `compose run`, and services that are awaited or had completed in the target.
    """
    current = history.current
    target = best(predecessors(history)) or history.current
    marked = list(map(parse_data, current.marked | target.marked))
    is_restored = current.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA
    jobs = {member.service for member in target.members if member.activity is Activity.JOB}
    jobs.update(Services.of(current.members, views).awaited)
    names = []
    for state in views.containers:
        is_job = service_of(state.config.labels) in jobs
        is_job = is_job and not wants_restart(state.host.restart_policy, 0, 0, manually_stopped=False)
        if (state.alive or state.starting) and (is_job or one_off_scope(state.config.labels) == history.scope):
            is_replaced = state.container_id not in target.container_ids or shared_namespaces.dependencies(state)
            writes = any(writes_to(state, data, views) for data in marked)
            if (is_job and is_replaced) or writes or (is_restored and blocks_restore(state, marked, views)):
                names.append(state.name)
    return names


def way_back(history: HistoryState, views: Views, now: Now, *, with_data: bool) -> WayBack:
    """Return where the current update goes back to if it fails. Raises Rejected."""
    current = history.current
    containers = views.containers.of_scope(history.scope)
    if (target := best(predecessors(history))) is None:
        raise Rejected(Reason.NOT_FOUND, "all earlier deployments have failed too")
    if target.ended_at and now.at - now.moment_of(target.ended_at) >= TARGET_AGE_NS_MAX:
        raise Rejected(Reason.CONFLICT, f"deployment {target.number} ended more than an hour ago")
    untouched = {state.container_id for state in containers if not state.has_been_started}
    untouched -= {member.container_id for member in current.members if member.hook and member.hook.has_run}
    if target.lineage[-1] == current.lineage[-2] and current.container_ids - target.container_ids <= untouched:
        return WayBack(target, with_data=False)  # Nothing but the target has run on the data.
    later = (each for each in history.deployments if each.number > target.number)
    if with_data and any(each.is_return or each.verdict is Verdict.GOOD for each in later):
        raise Rejected(Reason.CONFLICT, f"the data of deployment {target.number} is older than this update")
    return WayBack(target, with_data)
