"""Plans which objects a rollback removes and restores, so that a project gets its earlier containers back. Pure.

The plan is computed from the present state alone. After a crash, planning again gives the remaining steps.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.kept import KeptState, ObjectKey, ObjectKind
from engine.aggregates.network.network import NetworkSettings, NetworkState
from engine.aggregates.upgrade import Rollback
from engine.aggregates.values.container.compose import COMPOSE, PROJECT_LABEL
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.upgrade import Baseline, Member
from engine.lib.errors import Reason, Rejected
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.upgrade.members import ailment_of
from engine.planning.upgrade.targets import objects_of, records_of
from engine.projections.views import Views


class Removals(msgspec.Struct, frozen=True, kw_only=True):
    """The objects that a rollback stops or removes before it restores the earlier containers.

    Attributes:
        stop: The containers to stop.
        containers: The containers to remove. A wanted one whose name or networks differ is removed and restored.
        networks: The project's own networks that are not wanted, or have other settings.
    """

    stop: Sequence[ContainerState]
    containers: tuple[ContainerState, ...]
    networks: tuple[NetworkState, ...]


def to_restart(rollback: Rollback, views: Views) -> set[str]:
    """Return the ids of the containers that a rollback must stop even if it does not replace them.

    If the rollback restores data, these are all of the project's containers. Otherwise they are those that are
    restarting or unwell, which a fresh start may cure, and after a failed upgrade also those that were down before it.
    """
    was_down = {member.container_id for member in rollback.wanted if not member.was_up} if rollback.failure else set()
    states = filter(None, (views.containers.get(member.container_id) for member in rollback.former))
    return {
        state.container_id
        for state in states
        if rollback.restore or state.container_id in was_down or state.status is Status.RESTARTING or ailment_of(state)
    }


def removals(
    scope: str, wanted: Sequence[Member], others: Sequence[Member], restart: Collection[str], views: Views
) -> Removals:
    """Plan the first half of a rollback: which containers to stop, and which containers and networks to remove.

    Args:
        scope: The project.
        wanted: The containers that the project is to have afterwards.
        others: The containers that the wanted ones replace.
        restart: The ids of containers that must stop even if they stay.
        views: The existing objects.
    """
    members = {member.container_id: member for member in wanted}
    container_ids = dict.fromkeys(member.container_id for member in (*others, *wanted))
    states = list(filter(None, map(views.containers.get, container_ids)))
    networks = tuple(_unwanted_networks(scope, wanted, others, views))
    network_ids = {"", *views.networks.keys()} - {network.network_id for network in networks}
    leaving = tuple(state for state in states if not _can_stay(state, members.get(state.container_id), network_ids))
    stopping = {state.container_id for state in leaving}.union(restart)
    ordered = DependencyGraph(views.containers).in_start_order(states)
    for state in ordered:
        if stopping.intersection(shared_namespaces.dependencies(state)):
            stopping.add(state.container_id)
    stop = [state for state in ordered if state.container_id in stopping and not is_stopped(state)]
    return Removals(stop=stop, containers=leaving, networks=networks)


def _can_stay(state: ContainerState, member: Member | None, network_ids: Collection[str]) -> bool:
    if member is None or member.name != state.name or state.status is Status.REMOVING:
        return False
    has, had = ({attachment.name: attachment.config for attachment in owner.networks} for owner in (state, member))
    return has == had and all(attachment.network_id in network_ids for attachment in state.networks)


def _unwanted_networks(
    scope: str, wanted: Sequence[Member], others: Sequence[Member], views: Views
) -> Iterator[NetworkState]:
    own_ids = {member.container_id for member in (*wanted, *others)}
    foreign = [
        attachment for state in views.containers if state.container_id not in own_ids for attachment in state.networks
    ]
    needed, used = (
        [attachment for member in members for attachment in member.networks] for members in (wanted, others)
    )
    changed = changed_networks(wanted, views)
    for network in views.networks:
        settings = network.settings
        is_own = f"project/{settings.labels.get(PROJECT_LABEL)}" == scope and not _has(foreign, network)
        is_unwanted = settings.name in changed or not _has(needed, network)
        if is_own and is_unwanted and _has(used, network) and not (settings.of_swarm or settings.has_plugins):
            yield network


def _has(attachments: Sequence[NetworkAttachment], network: NetworkState) -> bool:
    return any(
        attachment.network_id == network.network_id or attachment.name == network.settings.name
        for attachment in attachments
    )


def changed_networks(wanted: Sequence[Member], views: Views) -> set[str]:
    """Return the names of the networks of these containers that have since been recreated with other settings."""

    def requested(settings: NetworkSettings) -> object:
        labels = {key: value for key, value in settings.labels.items() if not key.startswith(COMPOSE)}
        pools = () if settings.has_automatic_subnets else settings.pools
        return settings.driver, settings.internal, settings.enable_ipv6, settings.options, labels, pools

    removed = (record.removed.network for record in records_of(objects_of(wanted), views).values())
    pairs = ((old.settings, views.networks.named(old.settings.name)) for old in removed if old is not None)
    return {old.name for old, new in pairs if new is not None and requested(old) != requested(new.settings)}


def restores(wanted: Sequence[Member], views: Views) -> tuple[KeptState, ...]:
    """Plan the second half of a rollback: return the undo records of the objects to restore.

    These are the `wanted` containers that were removed, and their missing volumes, images and networks. Starting
    containers and moving tags are not part of this step.

    Raises:
        Rejected: CONFLICT if undo has not kept a container, a volume or an image, or if a name is taken.
    """
    records = records_of(objects_of(wanted), views)
    chosen: dict[ObjectKey, KeptState] = {}
    for member in wanted:
        if views.containers.get(member.container_id) is not None:
            continue
        if views.containers.named(member.name) is not None:
            raise Rejected(
                Reason.CONFLICT,
                f"another container has the name {member.name}; rename or remove that container, and try again",
            )
        missing: list[ObjectKey] = [(ObjectKind.CONTAINER, member.container_id)]
        missing += [(ObjectKind.VOLUME, name) for name in member.volumes if views.volumes.get(name) is None]
        missing += [(ObjectKind.IMAGE, image_id) for image_id in member.images if views.images.get(image_id) is None]
        chosen |= {key: _record_for(member, key, records) for key in missing}
        for attachment in member.networks:
            record = records.get((ObjectKind.NETWORK, attachment.network_id))
            if record is not None and record.is_intact and views.networks.named(record.removed.name) is None:
                chosen[ObjectKind.NETWORK, record.removed.name] = record
    return tuple(chosen.values())


def _record_for(member: Member, key: ObjectKey, records: Mapping[ObjectKey, KeptState]) -> KeptState:
    kind, name = key
    if (record := records.get(key)) is None or not record.is_restorable:
        what = f"container {member.name}" if kind is ObjectKind.CONTAINER else f"{kind.value} {name} of {member.name}"
        reason = f": {record.lost}" if record else ""
        remedy = "choose another upgrade with --to" if kind is ObjectKind.CONTAINER else "create it, and try again"
        raise Rejected(Reason.CONFLICT, f"{what} was removed and can no longer be restored{reason}; {remedy}")
    removed = record.removed
    if removed.container is not None:
        created = replace(removed.container, name=member.name, networks=member.networks)
        removed = replace(removed, name=member.name, was_running=False, container=created)
    elif removed.image is not None:
        removed = replace(removed, image=replace(removed.image, tags={}))
    return replace(record, removed=removed)


def must_run(member: Member, state: ContainerState) -> bool:
    """Return whether a container should be started after a rollback.

    A container is started if it was running or restarting before the upgrade. A job that had succeeded before the
    upgrade is started again only if its current state no longer shows a successful exit.
    """
    return member.was_up or (member.baseline is Baseline.SUCCEEDED and not has_completed(state))
