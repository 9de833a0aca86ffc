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
from engine.planning.container.status import is_stopped
from engine.planning.rollback.essential import Services
from engine.planning.rollback.interruptions import was_stopped_for_dependency
from engine.planning.rollback.members import last_state, member_of, revised
from engine.planning.rollback.observations import Now
from engine.planning.rollback.steps import must_run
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


def with_downtime(deployment: Deployment, present: Sequence[ContainerState], views: Views, now: Now) -> Deployment:
    """Return a deployment with `Member.down_since` for the services that it has long run without, if still down.

    The result must be recorded when the deployment ends. A container only has the times of its last run, so once the
    other members have been started again, nothing shows how long they had run.
    """
    states = {key: state for key in deployment.container_ids if (state := last_state(key, views))}
    successors = (state for state in present if state.container_id not in states)
    update_at = now.moment_of(deployment.ended_at) or now.at
    update_at = min([update_at, *(now.moment_of(state.created_at) for state in successors)])
    ran_until = max((_ran_until(state, update_at, now) for state in states.values()), default=0)

    def down_since(member: Member) -> int | None:
        state = states.get(member.container_id)
        if state is None or not is_stopped(state) or not must_run(member, state):
            return None
        is_long_ago = now.moment_of(state.finished_at) + now.observation_ns < ran_until
        return state.finished_at if is_long_ago or member.down_since == state.finished_at else None

    return replace(deployment, members=tuple(replace(each, down_since=down_since(each)) for each in deployment.members))


def as_it_ended(target: Deployment, present: Sequence[ContainerState], views: Views, now: Now) -> Deployment:
    """Return the target, in which the containers that it had long been running without count as left stopped.

    An example is the job of an inactive profile that failed last week: started again, it would overwrite the data.
    Members that are labelled, updated or needed by others stay as they are, and so does the cause of a failed verdict.
    """
    target = with_downtime(target, present, views, now)
    states = {key: state for key in target.container_ids if (state := last_state(key, views))}
    replaced = {state.roles[0]: state for state in present if state.container_id not in states}

    def was_down(member: Member) -> bool:
        state = states[member.container_id]
        successor = replaced.get(member.role)
        is_updated = successor is not None and (successor.run > 0 or state.manually_stopped)
        if member.is_labelled or member.failure or is_updated or was_stopped_for_dependency(state, views, now):
            return False
        return member.down_since is not None

    known = (member for member in target.members if member.container_id in states)
    services = [member for member in known if must_run(member, states[member.container_id])]
    dependencies = Services.of(target.members, views)
    running = (member.service for member in services if not was_down(member))
    needed = dependencies.with_dependencies(running)
    idle = [member for member in services if member.service not in needed]
    members = (replace(member, activity=Activity.STOPPED) if member in idle else member for member in target.members)
    return replace(target, members=tuple(members))


def _ran_until(state: ContainerState, limit: int, now: Now) -> int:
    """Return the last moment up to `limit` at which a container is known to have run, or 0."""
    if now.moment_of(state.start_requested_at) >= limit:
        return 0
    return limit if state.alive else min(limit, now.moment_of(state.finished_at))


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
