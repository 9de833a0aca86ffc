"""Describes containers as the members of a deployment, and finds the volumes that are its data. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.shared_namespaces import namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, Hook, Member, Verdict, Version
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, SERVICE_LABEL, depends_on, project_of
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.labels import excluded_paths, on_failed_update
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.aggregates.volume import VolumeState
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.snapshot import has_own_files, marked_sources, outermost_folders, source_of
from engine.planning.transactions import volume_names
from engine.projections.views import Views


def last_state(container_id: str, views: Views) -> ContainerState | None:
    """Return a container as it is, or as an undo would restore it. None means that it is gone."""
    state = views.containers.get(container_id)
    record = views.kept.of_container(container_id)
    if state is None and record is not None:
        return CONTAINER.evolve(CONTAINER.initial(container_id), record.removed.container)
    return state


def with_removed(scope: str, views: Views) -> list[ContainerState]:
    """Return the containers of a scope that undo keeps, in the order of their removal, and then the present ones."""
    removed = (last_state(record.removed.key, views) for record in views.kept.of_scope(scope).values())
    states = (*filter(None, removed), *views.containers.of_scope(scope))
    return list({state.container_id: state for state in states}.values())


def deployed_state(member: Member, views: Views) -> ContainerState | None:
    """Like `last_state`, with the name and the networks that it had before an update took them for its successor."""
    state = last_state(member.container_id, views)
    return None if state is None else replace(state, name=member.name, networks=member.networks)


def version_of(state: ContainerState) -> Version | None:
    """Return the version of a Compose service that a container runs; None for any other container."""
    if not project_of(labels := state.config.labels or {}):
        return None
    # Compose replaces the name of another service with its container's id before it computes the hash.
    config_hash = "" if namespace_owners(state.host) or state.host.volumes_from else labels.get(CONFIG_HASH_LABEL, "")
    service = labels.get(SERVICE_LABEL, "")
    return Version(
        service=service,
        config_hash=config_hash,
        image=state.config.image,
        image_id=state.image_id,
        mounted_image_ids=tuple(sorted(point.image_id for point in state.mounts if point.image_id)),
    )


def member_of(state: ContainerState, views: Views, activity: Activity = Activity.SERVICE) -> Member:
    volumes = list(filter(None, map(views.volumes.get, volume_names(state.mounts))))
    return Member(
        container_id=state.container_id,
        name=state.name,
        role=state.roles[0],
        created_at=state.created_at,
        activity=activity,
        exits=state.exits,
        images=(state.image_id, *(point.image_id for point in state.mounts if point.image_id)),
        networks=tuple(_resolved(attachment, views) for attachment in state.networks),
        volumes={volume.name: volume.created_at for volume in volumes},
        marked=tuple(VolumeName(data.name) for data in marked_sources(state, views)),
        on_failure=on_failed_update(state.config.labels or {}),
    )


def _resolved(attachment: NetworkAttachment, views: Views) -> NetworkAttachment:
    network = None if attachment.network_id else views.networks.named(attachment.name)
    return replace(attachment, network_id=network.network_id) if network else attachment


def members_of(containers: Sequence[ContainerState], known: Iterable[Member], views: Views) -> tuple[Member, ...]:
    """Return the members of a deployment that begins now, given those of the one that ends.

    An older container that was stopped, or was never started and waits for nothing, is not expected to run.
    """
    older = {member.container_id for member in known}
    members = []
    for state in containers:
        was_stopped = state.was_interrupted or state.manually_stopped
        is_idle = was_stopped if state.has_been_started else not depends_on(state.config.labels)
        if state.container_id in older and is_stopped(state) and is_idle:
            activity = Activity.STOPPED
        else:
            activity = Activity.SERVICE
        members.append(member_of(state, views, activity))
    return revised(members, containers)


def adopted(containers: Sequence[ContainerState], views: Views, observation_ns: int) -> Deployment:
    """Return the first deployment for containers that have run without one.

    It is good if the last run of each has lasted the observation period.
    """
    has_lasted = all(state.finished_at - state.started_at >= observation_ns for state in containers)
    return Deployment(
        number=1,
        lineage=(1,),
        members=tuple(
            replace(member, exits=0, volumes=_own_volumes(member, views))
            for member in members_of(containers, (), views)
        ),
        began_at=max(state.created_at for state in containers),
        verdict=Verdict.GOOD if has_lasted else Verdict.UNTRIED,
    )


def _own_volumes(member: Member, views: Views) -> Mapping[VolumeName, int]:
    """Return the creation time of each of a member's volumes, in ns.

    A volume cannot be removed while a container has it, so only one that was created after the container's removal is
    another volume. That one gets the time of the removal, and `data_of` then leaves it out.

    The date of the container itself proves nothing: Docker dates a volume by the last change of its folder, so an
    imported volume can seem newer than its container.
    """
    removal = views.kept.of_container(member.container_id)
    if removal is None:
        return member.volumes
    return {name: min(created_at, removal.at) for name, created_at in member.volumes.items()}


def revised(members: Iterable[Member], containers: Sequence[ContainerState]) -> tuple[Member, ...]:
    """Return the members, updated with the current states of these containers.

    A stopped container stays as it was recorded, because an update stops containers too. One with the label is a
    service even if it has exited with 0, unless another awaits that.
    """
    states = {state.container_id: state for state in containers}
    conditions = (pair for state in containers for pair in depends_on(state.config.labels).items())
    awaited = {service for service, need in conditions if need is Need.COMPLETED}

    def revise(member: Member, state: ContainerState) -> Member:
        if state.alive:
            member = replace(member, name=state.name, networks=state.networks)
        may_complete = not member.is_labelled or (state.config.labels or {}).get(SERVICE_LABEL) in awaited
        if may_complete and has_completed(state):
            member = replace(member, activity=Activity.JOB)
        elif not is_stopped(state) or (member.activity is Activity.STOPPED and state.exits > member.exits):
            member = replace(member, activity=Activity.SERVICE)
        return replace(member, is_pruned=False)

    return tuple(revise(each, states[each.container_id]) if each.container_id in states else each for each in members)


def with_new_hook(member: Member, hook: ContainerState, views: Views, now_ns: int) -> Member:
    """Return a member whose hook is about to start."""
    state = views.containers.get(member.container_id)
    if state is None or not is_stopped(state):
        return member
    earlier = member.hook or Hook()
    images = {**earlier.images, hook.config.image: hook.image_id}
    new = Hook(container_id=hook.container_id, run=state.run, started_at=now_ns, has_run=earlier.has_run, images=images)
    return replace(member, hook=new)


def with_hook_outcome(member: Member, views: Views, now_ns: int) -> Member:
    """Return a member with what its hook has done so far."""
    hook = member.hook
    if hook is None or hook.ended_at:
        return member
    if (state := views.containers.get(hook.container_id)) is None:
        return replace(member, hook=replace(hook, ended_at=now_ns))
    hook = replace(hook, has_run=hook.has_run or state.has_been_started)
    if state.run and is_stopped(state):
        has_failed = state.track_record.trouble and not state.track_record.relieved_at
        trouble = f"the pre_start hook of {member.name} {state.track_record.trouble}" if has_failed else ""
        hook = replace(hook, ended_at=now_ns, trouble=trouble)
    return replace(member, hook=hook)


def without_excluded(ending: Deployment, labels: Mapping[str, Mapping[str, str]], views: Views) -> Deployment:
    """Return a deployment that no longer marks what the new `labels` of its services exclude with `-PATH`."""

    def marked(member: Member) -> tuple[VolumeName, ...]:
        state = last_state(member.container_id, views)
        paths = excluded_paths(labels.get(member.service, {}))
        sources = (source_of(point, views) for point in (state.mounts if state else ()) if point.destination in paths)
        excluded = {data.name for data in sources if data}
        return tuple(name for name in member.marked if name not in excluded)

    return replace(ending, members=tuple(replace(member, marked=marked(member)) for member in ending.members))


def data_of(ending: Deployment, also_marked: Iterable[VolumeName], views: Views) -> list[VolumeState | Folder]:
    """Return the volumes and folders that get a snapshot at the end of a deployment.

    A volume that was removed and created again is left out, because it no longer has the deployment's data.
    """
    marked = ending.marked.union(also_marked)
    used = {name: created_at for member in ending.members for name, created_at in member.volumes.items()}
    return outermost_folders(map(parse_data, marked)) + [
        volume
        for volume in map(views.volumes.get, sorted(marked))
        if volume is not None and has_own_files(volume)
        if (volume.created_at == used[volume.name] if volume.name in used else volume.created_at <= ending.began_at)
    ]
