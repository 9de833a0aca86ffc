"""Plans the transaction with which `docker undo` restores removed objects. Pure."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import ALL_DECIDERS, CONTAINER, IMAGE, IMAGE_NAME, KEPT, MANIFEST, NETWORK, VOLUME
from engine.aggregates.container.commands import RemoveContainer, StartContainer
from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.shared_namespaces import namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command, Decider
from engine.aggregates.image import image as images
from engine.aggregates.kept import KeptState, ObjectKind, RemovedImage, RemovedObject, RestoreKept
from engine.aggregates.network.network import CreateNetwork, NetworkSettings, NetworkState, ReportNetworkReady
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import ContainerID, Digest, ImageID, NetworkID, VolumeName, short
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, Target, image_alone
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.subnet import overlap
from engine.aggregates.values.sizes import check_name_length
from engine.aggregates.volume import CreateVolume, RestoreVolume
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.planning import transactions
from engine.planning.container.create import checked_name
from engine.planning.image.names import change_names, keep_target, record_documents
from engine.planning.image.references import tag_reference
from engine.planning.network import ipam
from engine.planning.network.create import PREDEFINED_NAMES, occupied_subnets
from engine.planning.network.requests import CreateNetworkBody
from engine.planning.undo.successors import successor_of_tag
from engine.planning.volume import check_name
from engine.projections.containers import Containers
from engine.projections.images import Images
from engine.projections.kept import KeptObjects
from engine.projections.networks import Networks
from engine.projections.states import States
from engine.projections.views import Views
from engine.projections.volumes import Volumes

_DECIDERS = {command: decider for decider in ALL_DECIDERS for command in decider.commands}


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """What one undo restores.

    Attributes:
        records: The undo records to restore: the chosen ones, those of the objects that their containers need, and
            those of other platforms of their images. An object that is restored under another name already has that
            name here.
        lost: The chosen records that cannot be restored.
        notes: Sentences for the user about what is left out, or will differ from before the removal.
    """

    records: tuple[KeptState, ...]
    lost: tuple[KeptState, ...] = ()
    notes: tuple[str, ...] = ()


def selection_of(chosen: Sequence[KeptState], views: Views, new_name: str = "") -> Selection:
    """Return everything that an undo restores: the chosen objects, and the removed objects that they depend on.

    For example, a container needs its image and its volumes. `chosen` must be in the order of the log.

    Raises:
        Rejected: No chosen record can be restored, a container needs a volume that cannot be restored, or `new_name` is
            invalid or is given for more than one object.
    """
    newest: dict[tuple[ObjectKind, str], KeptState] = {}
    lost: list[KeptState] = []
    notes: list[str] = []
    for record in reversed(chosen):
        removed = record.removed
        identity = (removed.kind, record.kept_id if removed.image is not None else removed.name)
        if not record.is_restorable and not (removed.image is not None and views.images.get(removed.key)):
            lost.append(record)
            notes.append(f"{removed} cannot be restored: {record.lost}")
        elif newest.setdefault(identity, record) is not record:
            notes.append(f"an earlier {removed} stays removed, because it has the same name")
    if not newest:
        raise Rejected(Reason.CONFLICT, "; ".join((*notes, "`docker undo --list` shows what is kept")))
    if new_name and len(newest) > 1:
        raise Rejected(Reason.INVALID, "only one object can be renamed: specify its name, and its type if needed")
    records = {record.kept_id: _renamed(record, new_name) if new_name else record for record in newest.values()}
    by_key: dict[tuple[ObjectKind, str], list[KeptState]] = {}
    for record in views.kept.listed():
        for key in {record.removed.key, record.removed.name}:
            by_key.setdefault((record.removed.kind, key), []).append(record)
    present = {(record.removed.kind, key) for record in records.values() for key in _keys(record)}
    for record in list(records.values()):
        for kind, key in _missing_for(record, views):
            later = (other for other in by_key.get((kind, key), ()) if other.at >= record.at)
            if (kind, key) not in present and (needed := _needed(record, kind, key, later)) is not None:
                records[needed.kept_id] = needed
                present.update((kind, key) for key in _keys(needed))
    for tag, part in _other_platforms(list(records.values()), views):
        if part.is_restorable:
            records.setdefault(part.kept_id, part)
        elif image := part.removed.image:
            notes.append(f"{parse(tag).familiar} comes back without its platform {image.added.platform}: {part.lost}")
    notes += _newer_volumes(list(records.values()), views)
    notes += _stopped_namespace_owners(list(records.values()), views)
    return Selection(records=tuple(records.values()), lost=tuple(lost), notes=tuple(notes))


def left_stopped(removed: RemovedObject) -> RemovedObject:
    """Return a removed container that neither its undo nor its restart policy starts, until a client has started it."""
    created = removed.container
    if created is None or created.earlier is None:
        return removed
    created = replace(created, earlier=replace(created.earlier, is_superseded=True))
    return replace(removed, was_running=False, container=created)


def _other_platforms(records: Sequence[KeptState], views: Views) -> list[tuple[str, KeptState]]:
    """Return the images without a name that were deleted with a tag of their index, each after that tag.

    The record is that of the image's first removal that can be restored, or else one that cannot.
    """
    images = [(record.at, record.removed.image) for record in records if record.removed.image is not None]
    untagged = {target.digest: (at, tag) for at, image in images for tag, target in image.tags.items()}
    restored = {record.removed.key for record in records}
    parts: dict[str, tuple[str, KeptState]] = {}
    for record in sorted(views.kept.listed() if untagged else (), key=lambda record: not record.is_restorable):
        image = record.removed.image
        key = record.removed.key
        if image is None or image.tags or key in restored:
            continue
        present = {index.descriptor.digest for index in views.images.indexes_of(key)}
        lacking = {index.descriptor.digest for index in image.documents.indexes} - present
        if tags := [tag for at, tag in map(untagged.__getitem__, lacking & untagged.keys()) if at <= record.at]:
            parts.setdefault(key, (min(tags), record))
    return list(parts.values())


def _newer_volumes(records: Sequence[KeptState], views: Views) -> Iterator[str]:
    """Yield a note for each container that gets a newer volume with the same name as its original one."""
    restored = {record.removed.key: record.removed.volume.at for record in records if record.removed.volume}
    for record in records:
        for name in transactions.volume_names(record.removed.container.mounts) if record.removed.container else ():
            existing = views.volumes.get(name)
            if restored.get(name, existing.created_at if existing else 0) > record.at:
                yield f"{record.removed} gets a volume {name} that was created after its removal, not its former data"


def _stopped_namespace_owners(records: Sequence[KeptState], views: Views) -> Iterator[str]:
    """Yield a note for each container that cannot start. It is still restored, because its files may be wanted."""
    starting = {record.removed.key: record.removed for record in records if record.removed.was_running}
    for removed in starting.values():
        for kind, owner_id in namespace_owners(removed.container.host).items() if removed.container else ():
            owner = views.containers.get(owner_id)
            if owner_id not in starting and not (owner is not None and owner.alive):
                name = short(owner_id) if owner is None else owner.name
                yield f"{removed} cannot start: it shares the {kind.value} namespace of {name}, which is not running"


def _keys(record: KeptState) -> tuple[str, str]:
    return record.removed.key, record.removed.name


def _missing_for(record: KeptState, views: Views) -> Iterator[tuple[ObjectKind, str]]:
    """Yield the volumes, networks and images that a container refers to and that do not exist."""
    created = record.removed.container
    if created is None:
        return
    for name in transactions.volume_names(created.mounts):
        if views.volumes.get(name) is None:
            yield ObjectKind.VOLUME, name
    for attachment in created.networks:
        if views.networks.named(attachment.name) is None:
            yield ObjectKind.NETWORK, attachment.network_id or attachment.name
    for image_id in (created.image_id, *(point.image_id for point in created.mounts if point.image_id)):
        if views.images.get(image_id) is None:
            yield ObjectKind.IMAGE, image_id


def _needed(container: KeptState, kind: ObjectKind, key: str, later: Iterable[KeptState]) -> KeptState | None:
    """Return the record from which to restore a volume, network or image that a container refers to.

    That is the object's first removal after the container's.

    A container can exist without its network and its image, but not without its volume.
    """
    record = next((other for other in later if other.removed.image is None or other.removed.image.deleted), None)
    if record is not None and record.is_restorable:
        return record
    if kind is ObjectKind.VOLUME:
        raise Rejected(
            Reason.CONFLICT,
            f"{container.removed} needs volume {key}, which cannot be restored: "
            f"{record.lost if record else 'it is no longer kept'}; create the volume, and try again",
        )
    return None


def _renamed(record: KeptState, name: str) -> KeptState:
    removed = record.removed
    if removed.container is not None:
        name = checked_name(name)
        removed = replace(removed, container=replace(removed.container, name=name))
    elif removed.network is not None:
        check_name_length("network", name)
        if not name.strip() or name in PREDEFINED_NAMES:
            raise Rejected(Reason.INVALID, f"invalid network name: {name}")
        settings = replace(removed.network.settings, name=name)
        removed = replace(removed, network=replace(removed.network, settings=settings))
    elif removed.image is not None:
        target = next(iter(removed.image.tags.values()), removed.image.target)
        removed = replace(
            removed, image=replace(removed.image, tags={str(tag_reference(name, "")): target}, digests={})
        )
    else:
        check_name(name)
        removed = replace(removed, key=name)
    return replace(record, removed=replace(removed, name=name))


def commands_for(records: Sequence[KeptState], views: Views, by: Cause, at: int) -> list[Command]:
    """Return the commands that recreate removed objects from their undo records, in one transaction.

    The undo workflow does the remaining work afterwards, such as starting containers.

    Raises:
        Rejected: Another object now has something that a restored one needs, such as its name or its subnet.
    """
    commands: list[Command] = [
        RestoreKept(
            kept_id=record.kept_id,
            by=by,
            needs_files=record.removed.image is None,
            stays_stopped=not record.removed.was_running,
        )
        for record in records
    ]
    commands += _images(records, views, at)
    networks = [(state.network_id, state.settings) for state in views.networks]
    for record in records:
        if (network := record.removed.network) is not None:
            network_id = NetworkID(record.removed.key)
            check_name_is_free(record, views.networks.named(network.settings.name))
            _check_network(network.settings, networks)
            networks.append((network_id, network.settings))
            commands += [
                ReserveName(kind=NameKind.NETWORK, name=network.settings.name, owner=network_id),
                CreateNetwork(network_id=network_id, at=network.at, settings=network.settings, restored=True),
            ]
    volumes = [(record, record.removed.volume) for record in records if record.removed.volume is not None]
    for record, volume in volumes:
        check_name_is_free(record, views.volumes.get(record.removed.key))
        commands.append(CreateVolume(name=VolumeName(record.removed.key), **msgspec.structs.asdict(volume)))
    network_ids = {network_id for network_id, _ in networks}
    for record in sorted(records, key=lambda record: record.removed.container.at if record.removed.container else 0):
        if (created := record.removed.container) is not None:
            check_name_is_free(record, views.containers.named(created.name))
            created = _following_names(created, network_ids)
            commands += transactions.restore(ContainerID(record.removed.key), created)
    # Last, because a volume gets no references while its folder moves.
    commands += [RestoreVolume(name=VolumeName(record.removed.key), kept_id=record.kept_id) for record, _ in volumes]
    return commands


def check_name_is_free(record: KeptState, owner: object | None) -> None:
    """Raise Rejected(CONFLICT) if a removed object cannot be restored because another (`owner`) has its name now."""
    if owner is not None:
        hint = _how_to_resolve_conflict(record.removed.name)
        raise Rejected(Reason.CONFLICT, f"the name of {record.removed} is in use; {hint}")


def _check_network(settings: NetworkSettings, others: Sequence[tuple[NetworkID, NetworkSettings]]) -> None:
    for subnet in occupied_subnets([settings]):
        for _, other in others:
            if any(overlap(subnet, other_subnet) for other_subnet in occupied_subnets([other])):
                message = f"the subnet {subnet} of network {settings.name} is in use by network {other.name}"
                raise Rejected(Reason.CONFLICT, message)
    ipam.check_bridge(settings, others)
    if not settings.config_only:
        body = CreateNetworkBody(name=settings.name, driver=settings.driver, options=dict(settings.options))
        ipam.check_parent(body, others)


def _following_names(created: ContainerCreated, network_ids: set[NetworkID]) -> ContainerCreated:
    """Attach a container by name to networks that are gone, because they may have been created again."""

    def followed(attachment: NetworkAttachment) -> NetworkAttachment:
        return attachment if attachment.network_id in network_ids else replace(attachment, network_id="")

    return replace(created, networks=tuple(map(followed, created.networks)))


def _images(records: Sequence[KeptState], views: Views, at: int) -> Iterator[Command]:
    """Add the images that do not exist, and their names. Of two records with one name, the first gets it.

    A record can also have a repository digest of another platform, as after `docker push --platform`. That name is
    restored only if its own image exists or is restored too.
    """
    targets: dict[str, Target] = {}
    restored_ways: set[Digest] = set()
    of_other_platforms: list[tuple[str, Target]] = []
    for record in records:
        image = record.removed.image
        if image is None:
            continue
        image_id = ImageID(record.removed.key)
        exists = views.images.get(image_id) is not None
        yield from (images.RequireImage(image_id=image_id),) if exists else _added(image_id, image)
        # An image that has arrived again gets its former manifests back only if their blobs were kept.
        documents = NO_DOCUMENTS if exists and record.held_image is None else image.documents
        yield from record_documents(documents)
        ways = _ways_to(image_id, documents, views.images.documents_of(image_id))
        restored_ways |= ways
        former_ways = _ways_to(image_id, image.documents)
        for name, target in image.tags.items():
            if successor_of_tag(name, target, views) is not None:
                familiar = parse(name).familiar
                hint = _how_to_resolve_conflict(familiar)
                raise Rejected(Reason.CONFLICT, f"the name {familiar} belongs to another image now; {hint}")
        for name, target in {**image.tags, **image.digests}.items():
            current = views.images.named(name)
            if "@" in name and current is not None and current.target.digest != target.digest:
                continue
            if target.digest in ways:
                is_gone = views.images.is_gone(target.image_id)  # After `rmi --platform`, it may be another image.
                targets.setdefault(name, replace(target, image_id=image_id) if is_gone else target)
            elif target.image_id != image_id and target.digest not in former_ways:
                of_other_platforms.append((name, target))  # Digests are removed with the last tag of their repository.
            elif current is None:
                targets.setdefault(name, _remainder(target, views.images, image_id, image.documents, ways))
        if not exists and not (image.tags or image.digests):
            yield from keep_target(views.images, image_id, image.target)
    for name, target in of_other_platforms:
        if target.digest in restored_ways or views.images.default_of(target) is not None:
            targets.setdefault(name, target)
    yield from change_names(views.images, targets, at)


def _remainder(target: Target, present: Images, image_id: ImageID, former: Documents, ways: set[Digest]) -> Target:
    """Replace a target that is gone: with the image's manifest in that index, or else with the only one that it has."""
    entries = (entry for index in former.indexes if index.descriptor.digest == target.digest for entry in index.entries)
    if entry := next((entry for entry in entries if entry.digest in ways), None):
        return Target(digest=entry.digest, image_id=image_id, platform=entry.platform)
    manifests = [digest for digest in ways if present.manifest(digest)]
    return Target(digest=manifests[0], image_id=image_id) if len(manifests) == 1 else image_alone(image_id)


def _ways_to(image_id: ImageID, *recorded: Documents) -> set[Digest]:
    """Return the digests of the targets that lead to an image through these documents."""
    config = Digest(image_id)
    manifests = (manifest for documents in recorded for manifest in documents.manifests)
    ways = {config, *(manifest.descriptor.digest for manifest in manifests if manifest.config.digest == config)}
    indexes = (index for documents in recorded for index in documents.indexes)
    return ways | {index.descriptor.digest for index in indexes if any(entry.digest in ways for entry in index.entries)}


def _added(image_id: ImageID, image: RemovedImage) -> Iterator[Command]:
    added = msgspec.structs.asdict(image.added)
    del added["manifest"]
    yield images.AddImage(image_id=image_id, **added)
    for layer, blob in image.compressed.items():
        yield images.RecordCompressedLayer(image_id=image_id, layer=layer, blob=blob)
    for signature in image.signatures:
        yield images.RecordSignature(image_id=image_id, signature=signature)


class Rehearsal:
    """Tries out commands in memory to see whether they would succeed. Nothing is written to the event log.

    Args:
        newest: Returns the state of a stream in the log.
    """

    def __init__(self, newest: Callable[[Decider[Any], str], Any]) -> None:
        self._newest = newest
        self._states: dict[str, Any] = {}

    def state(self, decider: Decider[Any], key: str) -> Any:
        stream = decider.stream(key)
        return self._states[stream] if stream in self._states else self._newest(decider, key)

    def execute(self, commands: Iterable[Command]) -> None:
        """Apply commands to the in-memory copies of the states. Raises Rejected if a rule refuses a command."""
        for command in commands:
            decider = _DECIDERS[type(command)]
            state = self.state(decider, command.key)
            if isinstance(command, RemoveContainer) and state.starting:  # A real removal waits for the start's end.
                state = replace(state, status=Status.EXITED)
            for event in decider.decide(state, command):
                state = decider.evolve(state, event)
            self._states[decider.stream(command.key)] = state

    def views(self, before: Views) -> Views:
        """Return a copy of the projections as they would be after the commands that were tried out.

        Only containers, networks, volumes, images and undo records are updated.
        """
        after = replace(
            before,
            containers=Containers(),
            networks=Networks(),
            volumes=Volumes(),
            images=Images(before.images.host),
            kept=KeptObjects(),
        )
        projections: list[tuple[Decider[Any], States[Any], States[Any]]] = [
            (CONTAINER, before.containers, after.containers),
            (NETWORK, before.networks, after.networks),
            (VOLUME, before.volumes, after.volumes),
            (IMAGE, before.images, after.images),
            (IMAGE_NAME, before.images.parts[IMAGE_NAME.name], after.images.parts[IMAGE_NAME.name]),
            (MANIFEST, before.images.parts[MANIFEST.name], after.images.parts[MANIFEST.name]),
            (KEPT, before.kept, after.kept),
        ]
        for decider, original, copy in projections:
            prefix = decider.stream("")
            rehearsed = (stream.removeprefix(prefix) for stream in self._states if stream.startswith(prefix))
            for key in (*original.keys(), *rehearsed):
                copy.settle(decider.stream(key), self.state(decider, key))
        return after


def rehearse_starts(
    rehearsal: Rehearsal, records: Sequence[KeptState], views: Views, ephemeral: transactions.EphemeralRange
) -> None:
    """Simulate the start of each restored container that was running when it was removed.

    This checks that it would get its networks, addresses and ports. `rehearsal` must already have executed the commands
    that restore the objects.

    Raises:
        Rejected: CONFLICT, with what is missing or taken.
    """
    network_ids = {state.settings.name: state.network_id for state in views.networks}
    for record in records:
        if record.removed.network is not None:
            network_ids[record.removed.name] = NetworkID(record.removed.key)
            rehearsal.execute([ReportNetworkReady(network_id=NetworkID(record.removed.key))])

    def find_network(reference: str) -> NetworkState | None:
        state: NetworkState = rehearsal.state(NETWORK, network_ids.get(reference, reference))
        return state if state.settled else None

    restored = [rehearsal.state(CONTAINER, record.removed.key) for record in records if record.removed.container]
    containers = [*views.containers, *restored]
    for record in records:
        if record.removed.was_running:
            state: ContainerState = rehearsal.state(CONTAINER, record.removed.key)
            intent = StartContainer(container_id=state.container_id, at=record.at)
            try:
                start = transactions.start(
                    state,
                    intent,
                    find_network=find_network,
                    endpoint_ids=str,
                    seed=bytes,
                    ephemeral=ephemeral,
                    containers=containers,
                )
                rehearsal.execute(start)
            except Rejected as error:
                raise Rejected(Reason.CONFLICT, f"{record.removed} could not run: {error.message}") from error


def _how_to_resolve_conflict(name: str) -> str:
    return shell.message(
        t"--replace removes the conflicting object and keeps it for another undo, "
        t"and `docker undo {name} --as NAME` restores it under another name"
    )
