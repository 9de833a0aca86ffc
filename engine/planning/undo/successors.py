"""Finds the objects that `docker undo --replace` removes, because they have taken the names of removed ones. Pure."""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from engine.aggregates.container.commands import RemoveContainer
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.image import ImageState
from engine.aggregates.kept import KeepObject, KeptState, ObjectKind
from engine.aggregates.network.network import NetworkState, RemoveNetwork, ReportNetworkRemoved
from engine.aggregates.system.names import NameKind, ReleaseName
from engine.aggregates.values.container.compose import replica_of
from engine.aggregates.values.image.target import Target
from engine.aggregates.volume import RemoveVolume, ReportVolumeRemoved, VolumeState
from engine.lib.errors import Reason, Rejected
from engine.planning import transactions
from engine.planning.image.names import change_names
from engine.planning.image.removal import Removal
from engine.planning.undo import keeping
from engine.projections.views import Views


class Successors(msgspec.Struct, frozen=True, kw_only=True):
    """The existing objects that have taken the names of the objects which an undo is to restore.

    Attributes:
        users: The other containers that use these networks and volumes. They are removed too, and then restored.
        tags: For each tag to restore, the image that has it now. That image loses the tag, but is not deleted.
    """

    containers: tuple[ContainerState, ...]
    users: tuple[ContainerState, ...] = ()
    networks: tuple[NetworkState, ...]
    volumes: tuple[VolumeState, ...] = ()
    tags: Mapping[str, ImageState] = {}


def successors_of(records: Sequence[KeptState], views: Views) -> Successors:
    def names(kind: ObjectKind) -> Iterator[str]:
        return (record.removed.name for record in records if record.removed.kind is kind)

    containers = tuple(filter(None, map(views.containers.named, names(ObjectKind.CONTAINER))))
    networks = tuple(filter(None, map(views.networks.named, names(ObjectKind.NETWORK))))
    volumes = tuple(filter(None, map(views.volumes.get, names(ObjectKind.VOLUME))))
    references = {reference for network in networks for reference in (network.network_id, network.settings.name)}

    def is_user(state: ContainerState) -> bool:
        is_attached = any((attachment.network_id or attachment.name) in references for attachment in state.networks)
        return is_attached or any(state.container_id in volume.references for volume in volumes)

    leaving = {state.container_id for state in containers}
    users = tuple(state for state in views.containers if state.container_id not in leaving and is_user(state))
    tags = {
        tag: owner
        for record in records
        if record.removed.image is not None
        for tag, target in record.removed.image.tags.items()
        if (owner := successor_of_tag(tag, target, views))
    }
    return Successors(containers=containers, users=users, networks=networks, volumes=volumes, tags=tags)


def successor_of_tag(tag: str, removed: Target, views: Views) -> ImageState | None:
    """Return the other image that has taken a tag since the tag was removed; None if there is none.

    `removed` is what the tag referred to before. Another platform of the same index counts as the same, unless the tag
    is or was pinned to one platform's image.
    """
    current = views.images.named(tag)
    if current is None or current.image.image_id == removed.image_id:
        return None
    is_narrowed = removed.image_id in current.target.without
    is_pinned = removed.is_pinned or current.target.is_pinned
    is_same_name = current.target.digest == removed.digest and (is_narrowed or not is_pinned)
    return None if is_same_name else current.image


def superseded(views: Views) -> set[str]:
    """Return the ids of the removed containers that a newer container has replaced.

    The newer one has the same name, or is the same replica of the same Compose service. It may be removed by now too.
    """
    taken = {role for state in views.containers for role in state.roles}
    ids = set()
    for record in reversed(views.kept.listed()):
        removed = record.removed
        if removed.kind is ObjectKind.CONTAINER:
            roles = {removed.name, replica_of(removed.container.config.labels) if removed.container else ""} - {""}
            if roles & taken:
                ids.add(removed.key)
            taken |= roles
    return ids


def removal_of(successors: Successors, views: Views, new_terms: Callable[[], keeping.Terms]) -> Iterator[Command]:
    """Yield the commands that simulate removing the objects which are in the way of `docker undo --replace`.

    They are meant for a `Rehearsal`, so they include the reports that reactors send in a real removal. `new_terms` is
    called once for each object.
    """
    for state in (*successors.containers, *successors.users):
        terms = new_terms()
        yield from keeping.container(terms, state, views)
        yield RemoveContainer(container_id=state.container_id, at=terms.at, force=True, volumes=False)
        yield from transactions.removed(state, terms.at, views.networks.lookup)
    for network in successors.networks:
        terms = new_terms()
        yield from keeping.network(terms, network)
        yield RemoveNetwork(network_id=network.network_id, at=terms.at)
        yield ReportNetworkRemoved(network_id=network.network_id)
        yield ReleaseName(kind=NameKind.NETWORK, name=network.settings.name, owner=network.network_id)
    for volume in successors.volumes:
        terms = new_terms()
        yield from keeping.volume(terms, volume)
        yield RemoveVolume(name=volume.name, at=terms.at)
        yield ReportVolumeRemoved(name=volume.name)
    yield from untagging(successors, views, new_terms)


def check_kept(removal: Sequence[Command]) -> None:
    """Raise Rejected(CONFLICT) if these commands would remove an object that `docker undo` could not restore."""
    for command in removal:
        if isinstance(command, KeepObject) and command.lost:
            raise not_kept(str(command.removed), command.lost)


def not_kept(objects: str, reason: str) -> Rejected:
    return Rejected(Reason.CONFLICT, f"cannot replace {objects}, because that could not be undone: {reason}")


def untagging(successors: Successors, views: Views, new_terms: Callable[[], keeping.Terms]) -> Iterator[Command]:
    """Yield the commands that remove the tags which are in the way of `docker undo --replace`.

    Each tag gets an undo record of its own. Tags that no longer exist are skipped.
    """
    current = {tag: named.image for tag in successors.tags if (named := views.images.named(tag))}
    for tag, image in current.items():
        yield from keeping.image(new_terms(), views.images, Removal(image=image, names=(tag,), delete=False))
    yield from change_names(views.images, dict.fromkeys(current), at=0)
