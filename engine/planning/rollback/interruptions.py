"""Tells an update's stops from a person's, by the recorded requests, and finds what an update has left down. Pure."""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import HistoryState
from engine.aggregates.values.container.dependencies import Readiness
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.container.track_record import Requester
from engine.planning.actors import is_same_command, local_pid
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped
from engine.planning.rollback.automatic import QUIET_NS, quiet_at
from engine.planning.rollback.members import with_removed
from engine.planning.rollback.observations import Now, observe
from engine.projections.views import Views


class Step(NamedTuple):
    """A request that has stopped, created or disconnected a container, and the moment at which that was done."""

    state: ContainerState
    by: Requester
    at: int

    def belongs_with(self, other: Step) -> bool:
        """Return whether one command has made both. Two local processes are two commands, even with one trace id."""
        pids = {local_pid(self.by.actor), local_pid(other.by.actor)} - {None}
        return len(pids) < 2 and is_same_command(self.by, other.by, abs(self.at - other.at))


class Stops:
    """The stops of a project's containers, with the other requests of the commands that have made them."""

    def __init__(self, history: HistoryState, views: Views, now: Now) -> None:
        self._scope = history.scope
        self._views = views
        self._now = now
        self._deployed = {key for deployment in history.deployments for key in deployment.container_ids}

    @cached_property
    def states(self) -> list[ContainerState]:
        """The project's containers, including the removed ones that undo keeps. A CI machine has a thousand."""
        return with_removed(self._scope, self._views)

    @cached_property
    def _changes(self) -> list[Step]:
        changes = []
        for state in self.states:
            if by := state.track_record.created_by:
                changes.append(Step(state, by, self._now.moment_of(state.created_at)))
            if by := state.track_record.disconnected_by:
                changes.append(Step(state, by, self._now.moment_of(state.finished_at)))
        return changes

    def of(self, state: ContainerState | None) -> Step | None:
        """Return the request that has ended a container's last run, if one has."""
        if state is None or not state.manually_stopped or state.track_record.stopped_by is None:
            return None
        return Step(state, state.track_record.stopped_by, self._now.moment_of(state.finished_at))

    def is_for_an_update(self, stop: Step) -> bool:
        """Return whether the command of a stop was replacing containers or networks.

        Ctrl-C in an attached `compose up` was not: its command had made all its changes, and had started them.
        """

        def is_reason(change: Step) -> bool:
            container_id = change.state.container_id
            is_successor = change.state.roles[0] == stop.state.roles[0] and container_id != stop.state.container_id
            return change.by.position > stop.by.position or is_successor or container_id not in self._deployed

        return any(is_reason(change) and change.belongs_with(stop) for change in self._changes)


def interrupted(history: HistoryState, views: Views, now: Now) -> list[ContainerState]:
    """Return the containers that an update has stopped or replaced and not started, unless a person's stop followed."""
    present = views.containers.of_scope(history.scope)
    down = [state for state in present if is_stopped(state) and (state.manually_stopped or not state.has_been_started)]
    if not down:
        return []
    stops = Stops(history, views, now)
    by_people = (stop for stop in map(stops.of, down) if stop and not stops.is_for_an_update(stop))
    since = max((stop.by.position for stop in by_people), default=0)
    last_in_role = {state.roles[0]: state for state in stops.states if state.has_been_started}
    found = {}
    for state in down:
        stop = stops.of(last_in_role.get(state.roles[0]))
        if stop and stop.by.position > since and stops.is_for_an_update(stop):
            found[state.roles[0]] = state
    return list(found.values())


def left_down(history: HistoryState, views: Views, now: Now) -> list[ContainerState]:
    """Return the `interrupted` containers once their client has gone, and an automatic rollback has had its turn.

    Unless its process has ended, the engine cannot see that a client has gone, because it may only poll. It then counts
    as gone if it is quiet and has nothing to wait for.
    """
    states = [] if history.rollback else interrupted(history, views, now)
    if not states or now.at - QUIET_NS < (quiet_at(history.attempted, views, now) or now.at):
        return []
    hooks = (views.containers.get(member.hook.container_id) for member in history.current.members if member.hook)
    is_busy = any(each.busy_since for each in observe(history.current, views, now))
    if is_busy or not all(map(is_stopped, filter(None, hooks))):
        return []
    graph = DependencyGraph(views.containers.of_scope(history.scope))
    return [state for state in states if now.has_update_ended(history) or not _may_be_awaited(state, graph, now)]


def _may_be_awaited(state: ContainerState, graph: DependencyGraph, now: Now) -> bool:
    """Return whether Compose may still wait for a dependency. It gives up on one that crashes or is unhealthy."""
    for dependency in graph.dependencies(state):
        other = graph.states.get(dependency.container_id)
        if other is not None and not other.restart_count and other.health.status is not HealthStatus.UNHEALTHY:
            is_recent = now.at - max(map(now.moment_of, (other.finished_at, other.health_since))) < 2 * QUIET_NS
            if is_recent or dependency.readiness is Readiness.PENDING:
                return True
    return False
