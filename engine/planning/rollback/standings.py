"""Tells the services that an update has changed from those that only run beside them. Pure.

The theory of operation in aggregates/deployment.py defines the standings and bystanders.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Member, Rollback, Standing, Verdict
from engine.aggregates.values.encrypted import Decrypt
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.volume.folders import overlap, parse_data
from engine.lib.clock import SECOND_NS
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped
from engine.planning.rollback.changes import is_changed
from engine.planning.rollback.members import last_state
from engine.planning.snapshot import sources_of
from engine.projections.views import Views

RETRIES_NS = 3600 * SECOND_NS
"""How long the attempts at one update may take, besides the wait for its containers."""


class Comparison(NamedTuple):
    """Compares containers with earlier ones at one moment. Times are in ns."""

    views: Views
    decrypt: Decrypt
    now_ns: int
    observation_ns: int

    def works(self, member: Member) -> bool:
        """Return whether a service is up and not unhealthy, or was so until it was stopped.

        After a failure it must have lasted the observation period, because its policy or the update may just have
        started it again.
        """
        state = last_state(member.container_id, self.views)
        if state is None or not state.steady_since:
            return False
        if is_stopped(state) and not (state.was_interrupted or state.manually_stopped):
            return False
        until = state.finished_at if is_stopped(state) else self.now_ns
        return not state.follows_failure or until - state.steady_since >= self.observation_ns

    def with_standing(self, member: Member, previous: Deployment | None, target: Deployment | None) -> Member:
        """Return a member of a new deployment, given the deployment that ends and the new one's rollback target."""
        before, original = (each.member_like(member) if each else None for each in (previous, target))
        has_passed = before and (before.container_id, before.verdict) == (member.container_id, Verdict.GOOD)
        old = original and last_state(original.container_id, self.views)
        member = replace(
            member,
            standing=Standing.CHANGED,
            may_exit=original is None or bool(old and old.clean_exits),
            was_healthy=bool(old and old.first_healthy_at),
            folders=before.folders if before and before.container_id == member.container_id else {},
            verdict=Verdict.GOOD if has_passed else Verdict.UNTRIED,
            failure="",
            blamed=None,
        )
        if original is None or previous is None or self._differ(original, member):
            return member
        if original.activity is Activity.JOB:
            return replace(member, standing=Standing.IGNORED, activity=Activity.JOB)
        # What the last attempt at this update has broken was not already failing.
        is_retry = previous.verdict is not Verdict.GOOD and self.now_ns - previous.began_at <= RETRIES_NS
        has_worked = before is None or (is_retry and before.standing is Standing.WORKING) or self.works(before)
        if before is not None and self._differ(before, member):  # The failure of another version excuses nothing.
            has_worked = has_worked or self.works(original)
        return replace(member, standing=Standing.WORKING if has_worked else Standing.IGNORED)

    def unwatched(self, history: HistoryState, rollback: Rollback, *, is_automatic: bool) -> dict[ContainerID, str]:
        """Return the unchanged containers that a rollback does not wait for, each with a warning or "".

        These are the jobs on which nothing depends, the services that were already failing, and bystanders. A person's
        rollback does wait for a bystander that works.
        """
        current, present = history.current, {member.role: member for member in rollback.former}
        states = list(filter(None, (last_state(member.container_id, self.views) for member in rollback.wanted)))
        marked = current.marked.union(*(member.marked for member in rollback.wanted))
        needed, aside = _dependencies(states), uninvolved(states, marked, self.views)
        found = {}
        for member in rollback.wanted:
            last, key = current.member_like(member), member.container_id
            if last is None or self._differ(member, present.get(member.role, last)):
                continue
            is_failing, state = not self.works(last), self.views.containers.get(key)
            was_failing = is_failing if current.verdict is Verdict.GOOD else last.standing is Standing.IGNORED
            if member.activity is Activity.JOB:
                if key not in needed or (state is not None and state.alive):
                    found[key] = ""
            elif member.activity is Activity.SERVICE and (was_failing or (is_failing and key in aside)):
                found[key] = f"{member.name} is unchanged and was failing before the rollback, so it is not awaited"
            elif is_automatic and key in aside:
                found[key] = ""
        return found

    def _differ(self, first: Member, second: Member) -> bool:
        if first.container_id == second.container_id:
            return False
        old, new = (last_state(each.container_id, self.views) for each in (first, second))
        return old is None or new is None or is_changed(old, new, self.decrypt)


def uninvolved(states: Sequence[ContainerState], marked: Collection[str], views: Views) -> set[ContainerID]:
    """Return the containers that mount none of the marked data, and on which none of the others depends."""
    return {
        state.container_id
        for state in states
        if not any(overlap(data, parse_data(name)) for data in sources_of(state, views) for name in marked)
    } - _dependencies(states)


def _dependencies(states: Sequence[ContainerState]) -> set[ContainerID]:
    graph = DependencyGraph(states)
    return {dependency.container_id for state in states for dependency in graph.dependencies(state)}
