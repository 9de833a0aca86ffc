"""Decides what a rollback restores, and which failed versions later upgrades skip. Pure.

It also describes the rollback for the user.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import volume_of
from engine.aggregates.upgrade import Rollback, Upgrade, UpgradeState
from engine.aggregates.values.container.signals import SIGKILL, parse_signal
from engine.aggregates.values.ids import short
from engine.aggregates.values.upgrade import Baseline, Failure, Member
from engine.aggregates.values.volume.folders import Volume, is_within, parse_data
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import sources_of, writes_to
from engine.planning.upgrade.members import state_of
from engine.planning.upgrade.steps import Removals, changed_networks
from engine.projections.views import Views

UNATTENDED_NS_MAX = 3600 * SECOND_NS


def rollback_of(
    upgrade: Upgrade, present: Sequence[Member], restore: Sequence[str], by: Cause, views: Views
) -> Rollback:
    """Return the plan for rolling back an upgrade.

    The containers from before the upgrade replace the `present` ones, and the snapshots in `restore` are restored.
    """

    def wanted(member: Member) -> Member:
        is_other_job = member.baseline is Baseline.SUCCEEDED and member.service not in upgrade.services
        return replace(member, baseline=Baseline.STOPPED) if is_other_job else member  # It must not run once more.

    volumes = (data.name for data in map(parse_data, map(volume_of, restore)) if isinstance(data, Volume))
    return Rollback(
        number=upgrade.number,
        by=Cause(actor=by.actor, correlation=by.correlation),
        wanted=tuple(map(wanted, upgrade.members)),
        former=tuple(present),
        restore=tuple(restore),
        new_volumes=tuple(filter(views.volumes.is_gone, volumes)),
    )


def after_failure(rollback: Rollback, state: UpgradeState, failure: Failure) -> Rollback:
    """Add an upgrade's failure to its rollback, together with the versions that later upgrades are to skip.

    The new versions of the failed services are blamed. If none of those services changed, all new versions are blamed.

    Sometimes the blame is uncertain: the upgrade was interrupted, or the failed services were untouched or already
    broken. A version is then only marked as suspected the first time, and is skipped after the second time in a row.
    """
    upgrade = state.open
    assert upgrade is not None
    versions = tuple(version for version in upgrade.versions if version.service in failure.services) or upgrade.versions
    has_worked = set(upgrade.services) - upgrade.broken_services
    is_elsewhere = bool(failure.services) and has_worked.isdisjoint(failure.services)
    if not (failure.is_interruption or is_elsewhere):
        return replace(rollback, failure=failure, held_versions=versions)
    repeated = tuple(version for version in versions if any(map(version.is_same, state.suspected_versions)))
    suspected = tuple(version for version in versions if version not in repeated)
    return replace(rollback, failure=failure, held_versions=repeated, suspected_versions=suspected)


def may_have_written(upgrade: Upgrade, containers: Sequence[ContainerState], *, are_starts_known: bool) -> bool:
    """Return whether a new container or a hook may have run since the snapshot, and so may have changed the data.

    Compose removes the container of a hook, which leaves no trace. So if the upgrade has hooks, any new container
    counts, even one that never started. If `are_starts_known` is False, as after a power cut, a start that the log
    shows as failed counts too.
    """
    new = [state for state in containers if state.container_id not in upgrade.container_ids]
    has_run = any(
        upgrade.has_hooks
        or state.has_been_started
        or state.exits
        or state.starting
        or (state.run and not are_starts_known)
        for state in new
    )
    return has_run and upgrade.snapshot_at > 0


def killed_writers(upgrade: Upgrade, stopped: Iterable[ContainerState], views: Views) -> tuple[str, ...]:
    """Return the services that did not stop in time and were killed before an upgrade's snapshot.

    Only services that can write to a volume or folder in the snapshot count, because their files may be inconsistent.
    """
    was_up = {member.container_id for member in upgrade.members if member.was_up}
    saved = list(map(parse_data, upgrade.saved_data))

    def was_killed(state: ContainerState) -> bool:
        is_meant = parse_signal(state.config.stop_signal or "TERM") == SIGKILL or state.config.stop_timeout == 0
        return state.container_id in was_up and state.exit_code == 128 + SIGKILL and not is_meant

    killed = (state for state in stopped if was_killed(state) and any(writes_to(state, data, views) for data in saved))
    return tuple(sorted({state.service for state in killed}))


def other_writers(state: UpgradeState, views: Views) -> list[str]:
    """Return the containers outside a project that could write to the data that its rollback restores.

    Only those count that have run since the snapshot.
    """
    assert state.rollback is not None
    upgrade = state.numbered(state.rollback.number)
    restored = state.rollback.restored_data
    return [
        container.name
        for container in views.containers
        if container.project != state.project
        and (container.alive or (upgrade is not None and container.track_record.last_exit_at > upgrade.snapshot_at))
        and any(writes_to(container, data, views) for data in restored)
    ]


def other_readers(state: UpgradeState, views: Views) -> list[str]:
    """Return the running containers outside a project that mount a path inside a folder which its rollback restores.

    A mount refers to an inode, so if the restore has replaced that path, they still see the newer files.
    """
    assert state.rollback is not None
    restored = state.rollback.restored_data if state.data_restored_at else ()
    return [
        container.name
        for container in views.containers
        if container.alive
        and container.project != state.project
        and any(
            is_within(source, data) and source.name != data.name
            for source in sources_of(container, views)
            for data in restored
        )
    ]


def has_run_unattended(upgrade: Upgrade, containers: Sequence[ContainerState], engine_started_at: int) -> bool:
    """Return whether the new containers of an interrupted upgrade ran for too long to roll their data back.

    That is so if one still ran more than UNATTENDED_NS_MAX after the snapshot, before this engine started. Restoring
    the snapshot would discard what it wrote in that time.
    """

    def ran_until(state: ContainerState) -> int:
        has_outlived_engine = state.alive and state.started_at < engine_started_at - UNATTENDED_NS_MAX
        return engine_started_at if has_outlived_engine else state.track_record.last_exit_at

    new = (state for state in containers if state.container_id not in upgrade.container_ids)
    return any(ran_until(state) > upgrade.snapshot_at + UNATTENDED_NS_MAX for state in new)


def were_replaced_by_others(state: UpgradeState, target: Upgrade, present: Collection[str]) -> bool:
    """Return whether a client other than `docker upgrade` has created containers since an upgrade."""
    is_changed_since_last = not set(state.container_ids).issuperset(present)
    return is_changed_since_last or any(
        upgrade.follows_other_changes for upgrade in state.kept if upgrade.number > target.number
    )


def actions(rollback: Rollback, removals: Removals, running: Sequence[ContainerState], views: Views) -> Iterator[str]:
    """Yield a line for each thing that a rollback does to containers and networks, such as "remove shop-web-2".

    `running` has the containers that are to be running after the rollback.
    """
    former = {member.role: member for member in rollback.former}
    running_ids = {state.container_id for state in running}
    for member in rollback.wanted:
        present = former.pop(member.role, None)
        state = views.containers.get(member.container_id)
        if present is None or state is None:
            image = short(member.images[0].removeprefix("sha256:"))
            is_same_image = present is not None and present.images == member.images
            how = "the previous settings" if is_same_image else f"the image {image}"
            yield (
                f"replace {member.name} with the old container that has {how}" if present else f"restore {member.name}"
            )
        elif state.container_id in running_ids and (is_stopped(state) or state in removals.stop):
            yield f"{'start' if is_stopped(state) else 'restart'} {member.name}"
        elif state in removals.stop:
            yield f"stop {member.name}"
    yield from (f"remove {member.name}" for member in former.values())
    replaced = changed_networks(rollback.wanted, views)
    for name in (network.settings.name for network in removals.networks):
        yield f"{'replace' if name in replaced else 'remove'} network {name}"


def warnings(rollback: Rollback, removals: Removals, views: Views) -> Iterator[str]:
    """Yield a warning for each thing that a rollback leaves different than the user may expect.

    For example, a network keeps its newer settings if other containers use it.
    """
    for name in sorted(
        changed_networks(rollback.wanted, views) - {network.settings.name for network in removals.networks}
    ):
        yield f"The network {name} keeps its newer settings, because it is external or other containers use it."
    present = {member.role: views.containers.get(member.container_id) for member in rollback.former}
    for member in rollback.wanted:
        for volume in filter(None, map(views.volumes.get, member.volumes)):
            if volume.created_at != member.volumes[volume.name] and volume.name not in rollback.restored_volumes:
                yield (
                    f"The volume {volume.name} was removed and created again after the upgrade, "
                    "so it may not have the data that the old version used."
                )
        old, new = (_sources(state) for state in (state_of(member, views), present.get(member.role)))
        for path in sorted(path for path in old.keys() & new.keys() if old[path] != new[path]):
            yield (
                f"After the rollback, the container {member.name} mounts {old[path]} at {path}, "
                "as it did before the upgrade. "
                f"The data that the new version wrote stays in {new[path]}, which is no longer mounted there."
            )


def _sources(state: ContainerState | None) -> dict[str, str]:
    mounts = state.mounts if state else ()
    return {point.destination: point.name or point.source for point in mounts if point.type in ("bind", "volume")}
