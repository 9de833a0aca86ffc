"""Decides whether the engine rolls an update back by itself, for the label `ishmael.on-failed-update`. Pure.

The decision depends only on recorded facts, so an engine that has crashed comes to the same one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.restart import wants_restart
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Member, Response, Standing, Verdict
from engine.aggregates.values.container.compose import one_off_scope
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.labels import OnFailedUpdate
from engine.aggregates.values.volume.folders import parse_data
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import is_stopped
from engine.planning.rollback.members import last_state, needs_of, version_of
from engine.planning.rollback.standings import RETRIES_NS, Comparison, uninvolved
from engine.planning.rollback.targets import best, predecessors
from engine.planning.rollback.verdicts import counts, is_remainder
from engine.planning.snapshot import blocks_restore, writes_to
from engine.projections.views import Views

QUIET_NS = 10 * SECOND_NS
"""How long clients must have left a project alone, so that the command that updates it has ended."""
Target = tuple[Deployment, bool]
"""The deployment that an automatic rollback returns to, and whether its data is restored too."""


def response_due_at(history: HistoryState, views: Views) -> int | None:
    """Return the earliest time at which the engine may decide to roll back the current deployment, in ns.

    None means that no decision is due until another event happens.
    """
    return quiet_at(history, views) if history.awaits_response else None


def quiet_at(history: HistoryState, views: Views) -> int | None:
    """Return when clients will have left a project alone for `QUIET_NS`, in ns; None while they stop a container."""
    containers = _involved(history, views)
    stopped = [state for state in containers if state.manually_stopped]
    if any(state.stop for state in stopped):
        return None
    changes = (
        history.current.began_at,
        *(max(state.created_at, state.client_start_at) for state in containers),
        *(state.finished_at for state in stopped),
        *(record.at for record in views.kept.of_scope(history.scope).values()),
    )
    return max(changes) + QUIET_NS


def _involved(history: HistoryState, views: Views) -> list[ContainerState]:
    """Return the containers of a project without its bystanders."""
    containers = views.containers.of_scope(history.scope)
    unchanged = {member.container_id for member in history.current.members if member.standing is not Standing.CHANGED}
    bystanders = unchanged and unchanged & uninvolved(containers, history.current.marked, views)
    return [state for state in containers if state.container_id not in bystanders]


def triggers(history: HistoryState, views: Views) -> Iterator[tuple[Member, OnFailedUpdate]]:
    """Yield each member whose failure asks for a rollback, with the label that says so."""
    current, target = history.current, best(predecessors(history))
    if current.verdict is not Verdict.FAILED or is_remainder(history):
        return
    is_blocked = not current.failed_role  # The snapshot has failed, and no container.
    for member in current.members:
        if member.on_failure is OnFailedUpdate.NONE or (target and member.service not in target.services):
            continue
        if is_blocked and not (target and member.container_id in target.container_ids):
            yield member, member.on_failure
        jobs = (other for other, need in needs_of(member, current, views) if need is Need.COMPLETED)
        for each in (member, *jobs):
            if each.standing is Standing.CHANGED and each.verdict is Verdict.FAILED:
                yield each, member.on_failure


def awaited_jobs(history: HistoryState, views: Views) -> list[str]:
    """Return the names of the running jobs that a rollback might stop, or that can write to marked data.

    A container of `compose run` is a job too, and so is a replaced one that was a job in the target.
    """
    current, target = history.current, best(predecessors(history)) or history.current
    marked, names = list(map(parse_data, current.marked | target.marked)), []
    is_restored = current.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA
    jobs = {m.role for each in (current, target) for m in each.members if m.activity is Activity.JOB}
    for state in views.containers:
        is_job = state.scope == history.scope and state.roles[0] in jobs
        is_job = is_job and not wants_restart(state.host.restart_policy, 0, 0, manually_stopped=False)
        if (state.alive or state.starting) and (is_job or one_off_scope(state.config.labels) == history.scope):
            is_replaced = state.container_id not in target.container_ids or shared_namespaces.dependencies(state)
            writes = any(writes_to(state, data, views) for data in marked)
            if (is_job and is_replaced) or writes or (is_restored and blocks_restore(state, marked, views)):
                names.append(state.name)
    return names


def target_of(history: HistoryState, comparison: Comparison, boot_id: str, timeout_s: int) -> Target | None:
    """Return the deployment to go back to once a response is due; None while nothing asks for a rollback.

    Args:
        history: The project's deployments.
        comparison: The existing objects, and the current time.
        boot_id: The host's current boot id.
        timeout_s: How long a container may take to come up or to complete.

    Raises:
        Rejected: The update is never to be rolled back automatically, even if it has not failed yet.
    """
    current, views = history.current, comparison.views
    expected = {member.container_id for member in current.members if counts(member)}
    if current.boot_id != boot_id:
        raise Rejected(Reason.CONFLICT, "the host has booted since the update")
    if not current.consists_of(state.container_id for state in views.containers.of_scope(history.scope)):
        raise Rejected(Reason.CONFLICT, "a client has created or removed containers since the update")
    for state in _involved(history, views):
        if state.container_id in expected and state.manually_stopped and is_stopped(state):
            raise Rejected(Reason.CONFLICT, f"a client has stopped {state.name} since the update")
    failed = list(triggers(history, views))
    for member, _ in failed:
        for other, _ in needs_of(member, current, views) if member.failure else ():
            if other.standing is Standing.WORKING and not comparison.works(other):
                raise Rejected(Reason.CONFLICT, f"{member.name} needs {other.name}, which is unchanged and fails too")
    with_data = any(label is OnFailedUpdate.ROLLBACK_WITH_DATA for _, label in failed)
    return way_back(history, views, comparison.now_ns, timeout_s, with_data=with_data) if failed else None


def way_back(history: HistoryState, views: Views, now_ns: int, timeout_s: int, *, with_data: bool) -> Target:
    """Return where the current update goes back to if it fails. Raises Rejected."""
    current, containers = history.current, views.containers.of_scope(history.scope)
    if (target := best(predecessors(history))) is None:
        raise Rejected(Reason.NOT_FOUND, "all earlier deployments have failed too")
    unstarted = {state.container_id for state in containers if not state.has_been_started}
    if target.lineage[-1] == current.lineage[-2] and current.container_ids - target.container_ids <= unstarted:
        return target, False  # Nothing but the target has run on the data.
    later = (each for each in history.deployments if each.number > target.number)
    are_attempts = all(each.is_update and each.verdict is not Verdict.GOOD for each in later)
    is_recent = now_ns - target.ended_at <= RETRIES_NS + timeout_s * SECOND_NS
    if with_data and not (are_attempts and is_recent):
        raise Rejected(Reason.CONFLICT, f"the data of deployment {target.number} is older than this update")
    return target, with_data


def response_to(history: HistoryState, views: Views, now_ns: int) -> Response:
    """Return the record of a decision to roll the current deployment back."""
    failures = (member.failure for member, _ in triggers(history, views) if member.failure)
    return Response(number=history.current.number, at=now_ns, failure=next(failures, history.current.failure))


def reason_to_skip(history: HistoryState, hashes: Mapping[str, str], views: Views) -> str:
    """Return why `compose up` would repeat a failed update, or "". `hashes` has Compose's `config_hash` by service."""
    states = filter(None, (last_state(member.container_id, views) for member in history.current.members))
    deployed = set(filter(None, map(version_of, states)))
    for version, failure in reversed(history.failed_versions):
        if (
            version.service in hashes
            and version.config_hash in ("", hashes[version.service])
            and version not in deployed
        ):
            with suppress(Rejected):  # The image is gone, so `up` pulls or builds one.
                if views.images.find(version.image).image_id == version.image_id:
                    return f"{version.service} would get the version that has failed before: {failure}"
    return ""
