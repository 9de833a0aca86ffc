"""Chooses the upgrade that `docker rollback` takes back, and decides what must be kept for rollbacks. Pure."""

from collections.abc import Iterable, Iterator

from engine.aggregates.decider import Command
from engine.aggregates.kept import KeptState, ObjectKey, ObjectKind
from engine.aggregates.upgrade import DropUpgrade, ForgetProject, Upgrade, UpgradeState
from engine.aggregates.values.container.compose import PROJECT_LABEL
from engine.aggregates.values.upgrade import Member
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.config.daemon import DaemonConfig
from engine.projections.views import Views


def default_target(state: UpgradeState, *, with_data: bool = False) -> Upgrade | None:
    """Return the upgrade that `docker rollback` reverts if `--to` is not given, or None.

    That is normally the newest upgrade that has not been reverted. There are two exceptions. If failed upgrades have
    left the project broken, it is the first of them. If the user's last rollback restored no data, and no upgrade was
    kept since, `--with-data` chooses the same upgrade again, to restore the data too.
    """
    if with_data and (unrestored := state.numbered(state.unrestored)):
        return unrestored
    if state.breakage and (failed := state.numbered(state.breakage.number)):
        return failed
    return next((upgrade for upgrade in reversed(state.kept) if not upgrade.is_taken_back), None)


def protected(state: UpgradeState) -> list[Upgrade]:
    """Return the upgrades for which a rollback must stay possible, whatever the limits and the free disk space.

    These are the upgrade in progress, the `default_target`, and the upgrade of the user's last rollback if that
    restored no data and no upgrade was kept since.
    """
    return list(filter(None, (state.open, default_target(state), state.numbered(state.unrestored))))


def drops(state: UpgradeState, views: Views, config: DaemonConfig, now_ns: int) -> list[Command]:
    """Return the commands that forget a project's old upgrades, which can then no longer be rolled back.

    The oldest are forgotten when there are more than the configured number, not counting the `protected` ones. All are
    forgotten some time after the project's containers were removed (`expiry_of`).
    """
    if state.is_locked:
        return []
    if (expires_at := expiry_of(state, views, config)) is not None and expires_at <= now_ns:
        return [ForgetProject(project=state.project)]
    others = [upgrade for upgrade in state.kept if upgrade not in protected(state)]
    reason = f"only {config.upgrades_kept} upgrades are kept besides the last one"
    surplus = others[: max(0, len(others) - config.upgrades_kept)]
    return [DropUpgrade(project=state.project, number=upgrade.number, reason=reason) for upgrade in surplus]


def expiry_of(state: UpgradeState, views: Views, config: DaemonConfig) -> int | None:
    """Return when the engine forgets the upgrade history of a removed project, as a timestamp in ns.

    That happens when the project's newest undo record expires, or at once (0) if it has none. Return None if the
    history must stay: the project still has containers, an upgrade or a rollback is in progress, or the
    `default_target` has failed and may have damaged data that still exists.
    """
    if has_containers(state, views):
        return None
    last = next(reversed(views.kept.of_scope(state.scope).values()), None)
    if last is None:
        return 0
    target = default_target(state)
    damaged = map(parse_data, target.saved_data if target and target.has_failed else ())
    if any(isinstance(data, Folder) or views.volumes.get(data.name) for data in damaged):
        return None
    return min(last.until, last.at + config.undo.keep_for_ns)


def has_containers(state: UpgradeState, views: Views) -> bool:
    return state.is_locked or bool(views.containers.of_scope(state.scope))


def protected_members(state: UpgradeState) -> Iterator[Member]:
    """Yield the containers that must stay restorable for `docker rollback`, even if the disk is full.

    These are the containers from before each upgrade that `protected` returns. During a rollback, both the containers
    that it restores and those that it replaces are included.
    """
    yield from (member for upgrade in protected(state) for member in upgrade.members)
    if state.rollback is not None:
        yield from (*state.rollback.wanted, *state.rollback.former)


def protected_objects(views: Views) -> set[ObjectKey]:
    """Return the objects that undo must keep even if the disk is full, because `docker rollback` may need them."""
    return objects_of(member for state in views.upgrades for member in protected_members(state))


def rollback_objects(states: Iterable[UpgradeState]) -> set[ObjectKey]:
    """Return the objects that undo must keep, because a rollback of one of these projects would need them.

    Volumes are included only for a rollback in progress and for the upgrades that `protected` returns.
    """
    objects: set[ObjectKey] = set()
    for state in states:
        needed = objects_of(member for upgrade in state.kept for member in upgrade.members)
        objects.update((kind, key) for kind, key in needed if kind is not ObjectKind.VOLUME)
        objects.update(objects_of(protected_members(state)))
    return objects


def objects_in_progress(state: UpgradeState, views: Views) -> set[ObjectKey]:
    """Return the objects that an upgrade or a rollback in progress works with.

    They need protection from prunes, because between two steps they can look unused.
    """
    objects = objects_of(protected_members(state))
    versions = state.open.versions if state.open else ()
    objects.update((ObjectKind.IMAGE, image_id) for version in versions for image_id in version.images.values())
    for container in views.containers:
        if container.project == state.project:
            objects.add((ObjectKind.CONTAINER, container.container_id))
    networks = (network for network in views.networks if network.settings.labels.get(PROJECT_LABEL) == state.project)
    objects.update((ObjectKind.NETWORK, network.network_id) for network in networks)
    volumes = (volume for volume in views.volumes if volume.labels.get(PROJECT_LABEL) == state.project)
    objects.update((ObjectKind.VOLUME, volume.name) for volume in volumes)
    return objects


def objects_of(members: Iterable[Member]) -> set[ObjectKey]:
    objects: set[ObjectKey] = set()
    for member in members:
        objects.add((ObjectKind.CONTAINER, member.container_id))
        objects.update((ObjectKind.IMAGE, image_id) for image_id in member.images)
        objects.update((ObjectKind.NETWORK, attachment.network_id) for attachment in member.networks)
        objects.update((ObjectKind.VOLUME, name) for name in member.volumes)
    return objects


def records_of(objects: set[ObjectKey], views: Views) -> dict[ObjectKey, KeptState]:
    """Return the newest undo record of each of these objects. Volumes and images that exist again are left out."""
    records = {}
    for record in views.kept.listed() if objects else ():
        removed = record.removed
        if removed.image is not None and not (removed.image.deleted and views.images.is_gone(removed.key)):
            continue
        is_replaced = removed.kind is ObjectKind.VOLUME and not views.volumes.is_gone(removed.key)
        if (removed.kind, removed.key) in objects and not is_replaced:
            records[removed.kind, removed.key] = record
    return records


def snapshots_of(state: UpgradeState) -> list[str]:
    """Return the references of the snapshots that a project's rollbacks may need."""
    return [reference for upgrade in (state.open, *state.kept) if upgrade for reference in upgrade.snapshots]


def projects_needing(views: Views) -> dict[str, str]:
    """Return the undo records that existing projects need for a rollback: record id -> project name."""
    names: dict[ObjectKey, str] = {}
    for state in views.upgrades:
        if has_containers(state, views):
            names |= dict.fromkeys(rollback_objects([state]), state.project)
    return {record.kept_id: names[key] for key, record in records_of(set(names), views).items()}


def forgetting_warnings(records: Iterable[KeptState], views: Views) -> Iterator[str]:
    """Yield a warning for each project whose upgrade snapshots would no longer be kept without these undo records.

    That happens if the project has no containers, and these are its last undo records.
    """
    forgotten = {record.kept_id for record in records}
    for state in views.upgrades:
        is_ending = not has_containers(state, views) and views.kept.of_scope(state.scope).keys() <= forgotten
        if is_ending and (snapshots := ", ".join(filter(views.snapshots.ready, snapshots_of(state)))):
            yield (
                f"once its last removed containers are deleted for good, {state.project} can no longer be rolled back, "
                f"so these snapshots of its upgrades are no longer kept: {snapshots}"
            )
