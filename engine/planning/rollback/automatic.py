"""Decides whether the engine rolls an update back by itself, for the label `ishmael.on-failed-update`. Pure.

The decision depends only on recorded facts, so an engine that has crashed comes to the same one.
"""

from __future__ import annotations

from engine.aggregates.deployment import Activity, Deployment, HistoryState, Response, Verdict
from engine.aggregates.values.labels import OnFailedUpdate
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import is_stopped
from engine.planning.rollback.targets import best, predecessors
from engine.planning.rollback.verdicts import is_remainder
from engine.projections.views import Views

QUIET_NS = 10 * SECOND_NS
"""How long clients must have left a project alone, so that the command that updates it has ended."""
RETRIES_NS = 3600 * SECOND_NS
"""How long the attempts at one update may take, besides the wait for its containers."""
Target = tuple[Deployment, bool]
"""The deployment that an automatic rollback returns to, and whether its data is restored too."""


def response_due_at(history: HistoryState, views: Views) -> int | None:
    """Return the earliest time at which the engine may decide to roll back the current deployment, in ns.

    None means that no decision is due until another event happens.
    """
    if not history.awaits_response or is_remainder(history):
        return None
    containers = views.containers.of_scope(history.scope)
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


def target_of(history: HistoryState, views: Views, boot_id: str, timeout_s: int, now_ns: int) -> Target | None:
    """Return the deployment to go back to once a response is due; None while the update has not failed.

    Args:
        history: The project's deployments.
        views: The existing objects.
        boot_id: The host's current boot id.
        timeout_s: How long a container may take to come up or to complete.
        now_ns: The current time.

    Raises:
        Rejected: The update is never to be rolled back automatically, even if it has not failed yet.
    """
    current, containers = history.current, views.containers.of_scope(history.scope)
    expected = {member.container_id for member in current.members if member.activity is not Activity.STOPPED}
    if current.boot_id != boot_id:
        raise Rejected(Reason.CONFLICT, "the host has booted since the update")
    if not current.consists_of(state.container_id for state in containers):
        raise Rejected(Reason.CONFLICT, "a client has created or removed containers since the update")
    for state in containers:
        if state.container_id in expected and state.manually_stopped and is_stopped(state):
            raise Rejected(Reason.CONFLICT, f"a client has stopped {state.name} since the update")
    if current.verdict is not Verdict.FAILED:
        return None
    if (target := best(predecessors(history))) is None:
        raise Rejected(Reason.NOT_FOUND, "all earlier deployments have failed too")
    unstarted = {state.container_id for state in containers if not state.has_been_started}
    if target.lineage[-1] == current.lineage[-2] and current.container_ids - target.container_ids <= unstarted:
        return target, False  # Nothing but the target has run on the data.
    later = (each for each in history.deployments if each.number > target.number)
    are_attempts = all(each.is_update and each.verdict is not Verdict.GOOD for each in later)
    is_recent = now_ns - target.ended_at <= RETRIES_NS + timeout_s * SECOND_NS
    if current.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA and not (are_attempts and is_recent):
        raise Rejected(Reason.CONFLICT, f"the data of deployment {target.number} is older than this update")
    return target, current.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA


def response_to(history: HistoryState, now_ns: int) -> Response:
    """Return the record of a decision to roll the current deployment back."""
    current = history.current
    proven = {image for each in history.deployments if each.verdict is Verdict.GOOD for image in each.images}
    images = current.images - proven
    return Response(
        number=current.number,
        at=now_ns,
        failure=current.failure,
        images=tuple(sorted(images)),
        has_failed_before=any(each.failure and images.intersection(each.images) for each in history.responses),
    )
