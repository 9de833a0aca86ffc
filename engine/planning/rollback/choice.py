"""Turns the options of `docker rollback` into a target, and into the containers and snapshots to bring back. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Member, Rollback
from engine.aggregates.snapshot import volume_of
from engine.aggregates.values.labels import SNAPSHOT_LABEL
from engine.aggregates.values.volume.folders import Volume
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback.essential import Services
from engine.planning.rollback.interruptions import Stops
from engine.planning.rollback.members import last_state, member_of, revised
from engine.planning.rollback.observations import Now
from engine.planning.rollback.targets import best, predecessors
from engine.planning.snapshot import sources_of
from engine.projections.views import Views


def candidates_of(history: HistoryState, present: Sequence[ContainerState]) -> list[Deployment]:
    """Return the deployments before the present containers, newest first.

    If containers were replaced but none has started yet, there is no new deployment, so the list begins with the
    current one.
    """
    is_changed = present and not history.current.consists_of(state.container_id for state in present)
    return [history.current, *predecessors(history)] if is_changed else predecessors(history)


def choose_target(
    history: HistoryState, present: Sequence[ContainerState], role: str, *, with_data: bool
) -> tuple[Deployment, list[Deployment]]:
    """Return the target of a rollback without `--to`, and the deployments that it skips.

    Args:
        history: The project's deployments.
        present: The project's present containers.
        role: The one container that goes back; "" for all.
        with_data: Whether the data goes back too.

    Raises:
        Rejected: NOT_FOUND if there is no earlier deployment, or if all have failed.
    """
    candidates = candidates_of(history, present)
    left_out = next(filter(None, map(history.numbered, history.current.left_out)), None)
    if with_data and left_out is not None and history.current not in candidates:
        return left_out, []
    if role:
        candidates = _with_older_container(history, candidates, present, role)
    if (target := best(candidates)) is None:
        problem = "has no earlier deployment that did not fail" if candidates else "is at its oldest deployment"
        remedy = f"`docker rollback --list {history.name}` shows the deployments that `--to` accepts"
        remedy = remedy if present else f"`docker undo {history.name}` restores it"
        raise Rejected(Reason.NOT_FOUND, f"{role or history.name} {problem}; {remedy}")
    skipped = candidates[: candidates.index(target)]
    return target, skipped if present else [history.current, *skipped]


def _with_older_container(
    history: HistoryState, candidates: Sequence[Deployment], present: Sequence[ContainerState], role: str
) -> list[Deployment]:
    """Return the candidates whose container in a role was first deployed before the present one."""
    first = {member.container_id: each.number for each in reversed(history.deployments) for member in each.members}
    newest = max(first.get(state.container_id, history.next_number) for state in present if role in state.roles)
    return [each for each in candidates if any(m.role == role and first[m.container_id] < newest for m in each.members)]


def as_it_ends(history: HistoryState, views: Views, now: Now, *, is_target: bool = False) -> Deployment:
    """Return the current deployment with the last `Activity` of each member, to be recorded when it ends.

    A container that the next update has stopped was still to run. So was one that a command has stopped together with
    one that it has removed or that is replaced, as in `compose down`, or in `compose stop` before `compose up`.
    With `is_target`, a rollback goes to this deployment itself. If it is intact, that takes back the last stop.
    """
    current = history.current
    states = {key: state for key in current.container_ids if (state := last_state(key, views))}
    present = views.containers.of_scope(history.scope)
    replaced = {state.roles[0] for state in present if state.container_id not in states}

    def has_made_way(member: Member) -> bool:
        record = views.kept.of_container(member.container_id)
        return member.role in replaced or (record is not None and record.removed.was_running)

    stops = Stops(history, views, now)
    own = {
        member.container_id: stop for member in current.members if (stop := stops.of(states.get(member.container_id)))
    }
    for_update = [own[each.container_id] for each in current.members if each.container_id in own and has_made_way(each)]
    for_update += [stop for stop in own.values() if stop not in for_update and stops.is_for_an_update(stop)]
    if is_target and not replaced:
        for_update += sorted(own.values(), key=lambda stop: stop.by.position)[-1:]

    def activity_of(member: Member) -> Activity:
        state = states.get(member.container_id)
        if state is None or not is_stopped(state) or (member.is_labelled and member.activity is Activity.SERVICE):
            return member.activity
        if state.has_been_started and not (state.was_interrupted or state.manually_stopped):
            return Activity.JOB if has_completed(state) else Activity.FAILED
        stop = own.get(member.container_id)
        is_for_update = has_made_way(member) or (stop is not None and any(map(stop.belongs_with, for_update)))
        was_running = state.has_been_started and member.activity is not Activity.STOPPED
        return Activity.SERVICE if was_running and is_for_update else Activity.STOPPED

    return replace(current, members=tuple(replace(each, activity=activity_of(each)) for each in current.members))


def with_starts(target: Deployment, present: Sequence[ContainerState], views: Views) -> Deployment:
    """Return a deployment that has ended, in which only the members that a rollback starts are services.

    Those are the ones that were to run, the stopped ones that have been started since, and what they all depend on.
    A job that has failed, such as an import in an inactive profile, could overwrite the data if it ran again.
    """
    up = {state.roles[0] for state in present if not is_stopped(state)}

    def is_started(member: Member) -> bool:
        if member.activity is Activity.SERVICE:
            return not _was_long_down(member, present, views)
        is_alone = len(target.services) == 1 and member.activity is not Activity.JOB
        return is_alone or (member.activity is Activity.STOPPED and member.role in up)

    started = [member for member in target.members if is_started(member)]
    services = Services.of(target.members, views)
    needed = services.with_dependencies(other for each in started for other in services.needs.get(each.service, ()))

    def activity_of(member: Member) -> Activity:
        if member.activity is Activity.JOB:
            return Activity.JOB
        return Activity.SERVICE if member in started or member.service in needed else Activity.STOPPED

    members = (replace(member, activity=activity_of(member), down_since=None) for member in target.members)
    return replace(target, members=tuple(members))


def _was_long_down(member: Member, present: Sequence[ContainerState], views: Views) -> bool:
    """Return whether version 0.5 has recorded the member as down, and would have left it so."""
    state = None if member.down_since is None else last_state(member.container_id, views)
    if state is None or state.finished_at != member.down_since or not is_stopped(state):
        return False
    successors = (each for each in present if each.roles[0] == member.role and each is not state)
    is_updated = any(each.run or state.manually_stopped for each in successors)
    return not (member.is_labelled or member.failure or is_updated)


def rollback_to(
    target: Deployment, present: Sequence[ContainerState], role: str, views: Views, *, with_data: bool
) -> Rollback:
    """Return the members and the snapshots of a rollback. The arguments are those of `choose_target`.

    Raises:
        Rejected: CONFLICT if the target lacks the container or the data.
    """
    chosen = tuple(member for member in target.members if role in ("", member.role))
    if not chosen:
        raise Rejected(Reason.CONFLICT, "that deployment does not include this container")
    renamed = filter(None, (views.containers.get(member.container_id) for member in chosen))
    states = list({state.container_id: state for state in (*present, *renamed)}.values())
    former = revised((member_of(state, views, Activity.STOPPED) for state in states), states)
    staying = (member for member in former if role and member.role != role)
    last = last_state(chosen[0].container_id, views)
    mounted = [data.name for data in sources_of(last, views)] if last else []
    restore = tuple(each for each in target.snapshots if not role or volume_of(each) in (*mounted, *chosen[0].volumes))
    if with_data and not restore:
        if target.missing:
            reason = f"{', '.join(target.missing)} was missing or could not have snapshots at the update"
        elif not any(member.marked for member in chosen):
            reason = f"the label {SNAPSHOT_LABEL} marked none of its volumes or folders"
        elif target.ended_at:
            reason = "its snapshot was skipped, or its volumes were removed first (see `docker undo --list`)"
        else:
            reason = "no other container has been started since, so leave out --with-data"
        raise Rejected(Reason.CONFLICT, f"that deployment has no data to restore: {reason}")
    rollback = Rollback(
        to=target.number, wanted=(*chosen, *staying), former=former, restore=restore if with_data else ()
    )
    volumes = (data.name for data in rollback.restored_data if isinstance(data, Volume))
    return replace(rollback, new_volumes=tuple(filter(views.volumes.is_gone, volumes)))
