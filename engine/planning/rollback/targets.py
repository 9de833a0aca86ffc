"""Chooses the deployment that a rollback returns to, and decides what must be kept for it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from engine.aggregates.deployment import Deployment, DropDeployment, HistoryState, Member, Verdict
from engine.aggregates.kept import KeptState, ObjectKind
from engine.aggregates.snapshot import volume_of
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.config.daemon import DaemonConfig
from engine.projections.views import Views

ObjectKey = tuple[ObjectKind, str]


def predecessors(history: HistoryState) -> list[Deployment]:
    """Return the deployments before the current one, newest first, without those that a rollback has left behind."""
    by_place = {deployment.lineage[-1]: deployment for deployment in history.deployments}
    return [by_place[place] for place in reversed(history.current.lineage[:-1]) if place in by_place]


def next_lineage(history: HistoryState) -> tuple[int, ...]:
    """Return the `Deployment.lineage` of the next update."""
    earlier = [*reversed(predecessors(history)), history.current] if history.deployments else []
    return (*(deployment.lineage[-1] for deployment in earlier), history.next_number)


def best(candidates: Sequence[Deployment]) -> Deployment | None:
    """Return the first deployment that is good or has the data of a good one, or else the first untried one."""
    good = [each for each in candidates if each.verdict is Verdict.GOOD or each.rollback_error]
    return next(iter(good or [each for each in candidates if each.verdict is Verdict.UNTRIED]), None)


def protected(history: HistoryState) -> list[Deployment]:
    """Return the deployments that are never dropped.

    These are the current deployment, its rollback target, and the deployments in the `left_out` of these two.
    """
    pair = list(filter(None, (history.current, best(predecessors(history)))))
    return [*pair, *filter(None, (history.numbered(number) for each in pair for number in each.left_out))]


def drops(history: HistoryState, views: Views, config: DaemonConfig, now_ns: int) -> list[DropDeployment]:
    """Return the commands that drop old deployments.

    All are dropped if the project is gone and has expired. Otherwise those beyond the limit are dropped: failed ones
    first, then the oldest. The one that the current deployment has taken back does not go first, because the messages
    about that rollback describe it, and may advise `docker rollback --to` with its number.
    """
    if history.rollback is not None or not history.deployments:
        return []
    if (ends_at := expiry_of(history, views, config)) is not None and ends_at <= now_ns:
        dropped = list(history.deployments)
        reason = "all its containers are gone"
    else:
        numbers = {deployment.number for deployment in protected(history)}
        others = [deployment for deployment in history.deployments if deployment.number not in numbers]
        taken_back = history.current.number - 1 if history.current.is_return else 0
        others.sort(key=lambda deployment: deployment.verdict is not Verdict.FAILED or deployment.number == taken_back)
        dropped = others[: max(0, len(others) - config.deployments_kept)]
        reason = f"only {config.deployments_kept} are kept besides the target"
    return [DropDeployment(scope=history.scope, number=deployment.number, reason=reason) for deployment in dropped]


def expiry_of(history: HistoryState, views: Views, config: DaemonConfig) -> int | None:
    """Return when the deployments of a removed project expire, which is when undo forgets its last container (ns).

    None means that it has containers, or that its last update has failed and a volume may still need the target's data.
    """
    if has_containers(history, views):
        return None
    last = next(reversed(views.kept.of_scope(history.scope).values()), None)
    if last is None:
        return 0
    target = best(predecessors(history)) if history.current.verdict is Verdict.FAILED else None
    saved = (parse_data(volume_of(reference)) for reference in (target.snapshots if target else ()))
    if any(isinstance(data, Folder) or views.volumes.get(data.name) for data in saved):
        return None
    return min(last.until, last.at + config.undo.keep_for_ns)


def has_containers(history: HistoryState, views: Views) -> bool:
    """Return whether the project exists. A container without Compose may have been renamed to make room."""
    members = map(views.containers.get, history.current.container_ids)
    return bool(history.rollback or views.containers.of_scope(history.scope) or any(members))


def active_histories(views: Views) -> Iterator[HistoryState]:
    """Yield the histories of projects that have containers, data with snapshots, or a failed update.

    The containers of other projects count as ordinary removals.
    """
    for history in views.deployments:
        earlier = (deployment.verdict for deployment in history.deployments)
        has_failed = history.current.verdict is Verdict.FAILED and Verdict.GOOD in earlier
        if has_failed or has_containers(history, views) or any(deployment.marked for deployment in history.deployments):
            yield history


def protected_objects(views: Views) -> set[ObjectKey]:
    """Return the objects that undo must keep, however little space is free."""
    return {key for history in active_histories(views) for key in objects_of(protected_members(history))}


def protected_members(history: HistoryState) -> Iterator[Member]:
    """Yield the containers of the protected deployments, and of a rollback in progress."""
    yield from (member for deployment in protected(history) for member in deployment.members)
    if history.rollback is not None:
        yield from (*history.rollback.wanted, *history.rollback.former)


def deployed_objects(histories: Iterable[HistoryState]) -> set[ObjectKey]:
    """Return the objects that undo must keep for the deployments in these histories.

    A removed volume is kept only for the deployments that `protected` returns.
    """
    objects: set[ObjectKey] = set()
    for history in histories:
        needed = objects_of(member for deployment in history.deployments for member in deployment.members)
        objects.update((kind, key) for kind, key in needed if kind is not ObjectKind.VOLUME)
        objects.update(objects_of(protected_members(history)))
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
    """Return the last removal of each object, except for volumes and images that exist again."""
    records = {}
    for record in views.kept.listed() if objects else ():
        removed = record.removed
        if removed.image is not None and not (removed.image.deleted and views.images.is_gone(removed.key)):
            continue
        is_replaced = removed.kind is ObjectKind.VOLUME and not views.volumes.is_gone(removed.key)
        if (removed.kind, removed.key) in objects and not is_replaced:
            records[removed.kind, removed.key] = record
    return records


def projects_needing(views: Views) -> dict[str, str]:
    """Return the undo records that existing projects need for a rollback: record id -> project name."""
    names: dict[ObjectKey, str] = {}
    for history in views.deployments:
        if has_containers(history, views):
            names |= dict.fromkeys(deployed_objects([history]), history.name)
    return {record.kept_id: names[key] for key, record in records_of(set(names), views).items()}


def forgetting_warnings(records: Iterable[KeptState], views: Views) -> Iterator[str]:
    """Yield a warning for each removed project whose snapshots go when undo forgets these records."""
    forgotten = {record.kept_id for record in records}
    for history in views.deployments:
        references = (reference for each in history.deployments for reference in each.snapshots)
        is_ending = not has_containers(history, views) and views.kept.of_scope(history.scope).keys() <= forgotten
        if is_ending and (snapshots := ", ".join(filter(views.snapshots.ready, references))):
            yield f"the deployments of {history.name} end with its last containers, and no longer keep {snapshots}"
