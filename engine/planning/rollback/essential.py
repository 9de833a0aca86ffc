"""Tells the services on which a verdict depends from those that only run beside them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, Member, Rollback
from engine.aggregates.values.container.compose import depends_on
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.encrypted import Decrypt
from engine.aggregates.values.ids import ContainerID
from engine.planning.rollback.changes import is_changed
from engine.planning.rollback.members import deployed_state, last_state
from engine.projections.views import Views


class Services(NamedTuple):
    """What the user has declared about the services of a project. Their names are like `shop/web`.

    Attributes:
        needs: The direct dependencies of each service.
        labelled: The services with the label `ishmael.on-failed-update`.
        awaited: The jobs whose completion another service awaits.
    """

    needs: Mapping[str, Collection[str]]
    labelled: Collection[str]
    awaited: Collection[str] = ()

    @classmethod
    def of(cls, members: Sequence[Member], views: Views) -> Services:
        """Read the labels of the members."""
        needs: dict[str, set[str]] = {}
        awaited = set()
        for member in members:
            project = member.service.partition("/")[0]
            state = last_state(member.container_id, views)
            for name, need in depends_on(state.config.labels if state else None).items():
                needs.setdefault(member.service, set()).add(f"{project}/{name}")
                if need is Need.COMPLETED:
                    awaited.add(f"{project}/{name}")
        return cls(needs, {member.service for member in members if member.is_labelled}, awaited)

    def with_dependencies(self, services: Iterable[str]) -> set[str]:
        """Return these services and all that they depend on, directly or not."""
        found = set(services)
        unvisited = list(found)
        while unvisited:
            new = set(self.needs.get(unvisited.pop(), ())) - found
            found |= new
            unvisited += new
        return found

    def essential(self, changed: Collection[str]) -> set[str]:
        """Return the labelled services and their changed dependencies; without the label, all changed services."""
        if not self.labelled:
            return set(changed)
        return self.with_dependencies(self.labelled).intersection(changed).union(self.labelled)

    def without_vote(self, deployment: Deployment) -> set[str]:
        """Return the services that were in trouble before the update, if neither they nor a dependency is changed."""
        troubled = {member.service for member in deployment.members if member.was_in_trouble}
        return {service for service in troubled if deployment.changed.isdisjoint(self.with_dependencies([service]))}


class Comparison(NamedTuple):
    """Compares containers with earlier ones.

    Attributes:
        recent_trouble: Returns the trouble that a container has now or has had within the observation period, or "".
    """

    views: Views
    decrypt: Decrypt
    recent_trouble: Callable[[ContainerState], str] = lambda _: ""

    def compared(self, member: Member, previous: Deployment | None, target: Deployment | None) -> Member:
        """Return a member of a new deployment, given the deployment that ends and the new one's rollback target."""
        before = previous.member_like(member) if previous else None
        original = target.member_like(member) if target else None
        # The target's version may not run on the data that another version has left, so going back is a change too.
        was_changed = previous is not target and before is not None and before.is_changed
        member = replace(member, is_changed=original is None or was_changed or self._differ(original, member))
        member = replace(member, was_in_trouble=before is not None and self._is_in_trouble(before))
        if before is not None and before.container_id == member.container_id:
            return replace(member, folders=before.folders, hook=before.hook, outage=before.outage)
        return member

    def unwatched(self, rollback: Rollback, ending: Deployment, *, is_automatic: bool) -> tuple[ContainerID, ...]:
        """Return the containers whose failure does not fail a rollback: those without the label that stay.

        For an automatic one, that includes those that were only recreated, or a bystander could prevent it. It
        never includes what had failed in the target, or an awaited job that had not completed there, unless that
        service has no vote in `ending`, the update that is taken back.
        """
        present = {member.role: member for member in rollback.former}
        awaited = Services.of(rollback.wanted, self.views).awaited
        without_vote = Services.of(ending.members, self.views).without_vote(ending)

        def is_needed(member: Member) -> bool:
            if member.service in without_vote:
                return False
            is_unfinished = member.service in awaited and member.activity is not Activity.JOB
            return member.is_labelled or bool(member.failure) or is_unfinished

        def stays(member: Member) -> bool:
            if (other := present.get(member.role)) is None:
                return False
            return not self._differ(member, other) if is_automatic else member.container_id == other.container_id

        return tuple(member.container_id for member in rollback.wanted if not is_needed(member) and stays(member))

    def _is_in_trouble(self, member: Member) -> bool:
        state = last_state(member.container_id, self.views)
        return bool(member.failure or member.outage or (state and self.recent_trouble(state)))

    def _differ(self, first: Member, second: Member) -> bool:
        if first.container_id == second.container_id:
            return False
        old, new = (deployed_state(each, self.views) for each in (first, second))
        return old is None or new is None or is_changed(old, new, self.decrypt)
