"""Finds the services that an update has stopped or replaced, and that nobody is going to start. Pure."""

from __future__ import annotations

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, HistoryState, Verdict
from engine.aggregates.values.container.compose import project_of, restarts_with, service_of
from engine.aggregates.values.container.dependencies import Readiness
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped
from engine.planning.rollback.automatic import QUIET_NS, quiet_at
from engine.planning.rollback.members import last_state
from engine.planning.rollback.observations import Now, observe
from engine.projections.views import Views

_STOPS_NS = 2 * QUIET_NS
"""How long Compose may take to stop the other dependents of a service. By default, each may need ten seconds."""


def left_down(history: HistoryState, views: Views, now: Now) -> list[ContainerState]:
    """Return the replacements and their stopped dependents that are not started although their client has gone.

    The engine cannot see a client that only polls. It has gone if it has done nothing for twice `QUIET_NS`, so that an
    automatic rollback comes first, and has nothing to wait for.
    """
    containers = views.containers.of_scope(history.scope)
    unstarted = [state for state in containers if not state.has_been_started and is_stopped(state)]
    is_good = history.current.verdict is Verdict.GOOD
    dependents = [] if is_good else [state for state in containers if was_stopped_for_dependency(state, views, now)]
    if not (unstarted or dependents) or history.rollback:
        return []
    if now.at - QUIET_NS < (quiet_at(history.attempted, views, now) or now.at):
        return []
    hooks = (views.containers.get(member.hook.container_id) for member in history.current.members if member.hook)
    if not all(map(is_stopped, filter(None, hooks))) or any(
        each.busy_since for each in observe(history.current, views, now)
    ):
        return []
    graph = DependencyGraph(containers)
    replacements = [state for state in unstarted if has_replaced(state, history, views, now)]
    return [state for state in (*replacements, *dependents) if not _may_be_awaited(state, graph, now)]


def is_interrupted(history: HistoryState, views: Views, now: Now) -> bool:
    """Return whether an update has left a replacement unstarted, and no client has stopped anything since."""
    containers = views.containers.of_scope(history.scope)
    unstarted = [state for state in containers if not state.has_been_started]
    if not any(has_replaced(state, history, views, now) for state in unstarted):
        return False
    ended_at = max(now.moment_of(state.created_at) for state in unstarted) + _STOPS_NS
    replaced = {state.roles[0] for state in unstarted}
    stopped = (state for state in containers if state.manually_stopped and state.roles[0] not in replaced)
    return all(now.moment_of(state.finished_at) <= ended_at for state in stopped)


def was_stopped_for_dependency(state: ContainerState, views: Views, now: Now) -> bool:
    """Return whether it was Compose that stopped a container, to replace a dependency with `restart: true`.

    Compose stops all such dependents, creates the new container, and only then stops the old one. This no longer counts
    once a client has stopped or removed the dependency too.
    """
    names = restarts_with(state.config.labels)
    if not (names and state.manually_stopped and is_stopped(state)):
        return False
    services = {f"{project_of(state.config.labels)}/{name}" for name in names}
    containers = views.containers.of_scope(state.scope)
    dependencies = [each for each in containers if service_of(each.config.labels) in services]
    if all(each.manually_stopped for each in dependencies):
        return False
    removed = (last_state(record.removed.key, views) for record in views.kept.of_scope(state.scope).values())
    dependencies += (each for each in removed if each and service_of(each.config.labels) in services)

    siblings = (each for each in containers if each is not state and names & restarts_with(each.config.labels))
    grace_s = max([0, *(each.config.stop_timeout or 0 for each in siblings)])
    first = now.moment_of(state.finished_at)
    stops = (now.moment_of(each.finished_at) for each in dependencies if each.manually_stopped)
    last = min([first + _STOPS_NS + grace_s * SECOND_NS, *(at for at in stops if at >= first)])
    return any(first <= now.moment_of(each.created_at) <= last for each in dependencies)


def has_replaced(state: ContainerState, history: HistoryState, views: Views, now: Now) -> bool:
    """Return whether the last container that has run in this role was a service, and was stopped for a successor."""
    members = (m for each in reversed(history.deployments) for m in each.members if m.role == state.roles[0])
    pairs = ((member, last_state(member.container_id, views)) for member in members)
    member, old = next(((member, old) for member, old in pairs if old and old.has_been_started), (None, None))
    if member is None or old is None or member.activity is not Activity.SERVICE or not is_stopped(old):
        return False
    removed = (last_state(record.removed.key, views) for record in views.kept.of_scope(history.scope).values())
    others = (s for s in (state, *removed) if s and s.roles[0] == member.role and not s.has_been_started)
    first = now.moment_of(old.created_at)
    last = now.moment_of(old.finished_at) + QUIET_NS
    return old.manually_stopped and any(first <= now.moment_of(each.created_at) <= last for each in others)


def _may_be_awaited(state: ContainerState, graph: DependencyGraph, now: Now) -> bool:
    """Return whether Compose may still wait for a dependency. It gives up on one that crashes or is unhealthy."""
    for dependency in graph.dependencies(state):
        other = graph.states.get(dependency.container_id)
        if other is not None and not other.restart_count and other.health.status is not HealthStatus.UNHEALTHY:
            is_recent = now.at - max(map(now.moment_of, (other.finished_at, other.health_since))) < 2 * QUIET_NS
            if is_recent or dependency.readiness is Readiness.PENDING:
                return True
    return False
