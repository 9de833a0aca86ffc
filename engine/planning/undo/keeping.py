"""Decides what is kept of a removed object, so that `docker undo` can restore it. Pure.

The functions return the commands to add to the removal's transaction: one, or none if undo does not apply.
"""

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated, EarlierRuns
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import KeepObject, ObjectKind, RemovedImage, RemovedObject
from engine.aggregates.network.network import NetworkCreateRequested, NetworkState
from engine.aggregates.values.container.compose import scope_of
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.container.track_record import Requester
from engine.aggregates.values.ids import Digest, KeptID, short
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.aggregates.volume import VolumeCreated, VolumeState
from engine.planning.actors import SINGLE_COMMAND_PROGRAMS, is_same_command, program_of
from engine.planning.container.status import is_stopped
from engine.planning.image.removal import Removal
from engine.projections.images import Images
from engine.projections.views import Views

ORCHESTRATORS = frozenset({"cri-dockerd", "k3s", "kubelet", "nomad"})
"""Programs that remove things to free space. The kubelet evicts pods if a removal frees nothing."""

Commands = tuple[KeepObject, ...]


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions for keeping one removed object for `docker undo`, such as until when. Times are in ns.

    Attributes:
        no_room: Why no files can be kept now, or "".
        no_room_for_images: Why no layers can be kept now, or "".
    """

    kept_id: KeptID
    by: Cause
    at: int
    until: int
    no_room: str = ""
    no_room_for_images: str = ""

    def keep(self, removed: RemovedObject, lost: str = "") -> Commands:
        return (KeepObject(kept_id=self.kept_id, removed=removed, by=self.by, at=self.at, until=self.until, lost=lost),)


def container(terms: Terms | None, state: ContainerState, views: Views, by: Requester | None = None) -> Commands:
    """Return the commands that record a removed container for `docker undo`.

    The container is recorded as running if it runs now, or if the same client command stopped it just before, as
    `compose down` does. An undo then starts it again.
    """
    labels = state.config.labels or {}
    is_orchestrated = any(label in labels for label in ORCHESTRATOR_LABELS)
    if terms is None or (is_orchestrated and program_of(terms.by.actor) not in SINGLE_COMMAND_PROGRAMS):
        return ()
    networks = views.networks
    attached = (networks.get(attachment.network_id) or networks.named(attachment.name) for attachment in state.networks)
    if is_orchestrated:
        lost = "containers of Kubernetes and Nomad are not kept"
    elif state.host.auto_remove:
        lost = "containers with --rm are not kept"
    elif TASK_LABEL in labels or any(network and network.settings.of_swarm for network in attached):
        lost = "tasks and other containers on a swarm's networks are not kept"
    else:
        lost = terms.no_room
    was_running = state.alive or state.status is Status.RESTARTING
    if was_running:
        state = replace(state, track_record=replace(state.track_record, stopped_by=by))
    elif by and (stop := state.track_record.stopped_by):
        was_running = is_same_command(stop, by, terms.at - state.finished_at)
    scope = scope_of(state.name, labels)
    removed = RemovedObject(
        kind=ObjectKind.CONTAINER,
        key=state.container_id,
        name=state.name,
        was_running=was_running,
        # No other client may remove a container of a locked project.
        is_of_upgrade=any(locked.scope == scope for locked in views.upgrades.locked.values()),
        container=None if lost else _creation(state, terms.at, was_running=was_running),
    )
    return terms.keep(removed, lost)


def _creation(state: ContainerState, removed_at: int, *, was_running: bool) -> ContainerCreated:
    """Return the event that would create the container again. One that still runs is recorded as killed."""
    # An undo starts a container that was running. Unlike a client's start, that must not accept a recreated folder.
    undo_run = state.run + 1 if was_running else state.run
    earlier = EarlierRuns(
        run=state.run,
        exits=state.exits + state.alive,
        started_at=state.started_at,
        finished_at=removed_at if state.alive else state.finished_at,
        exit_code=128 + SIGKILL if state.alive else state.exit_code,
        oom_killed=state.oom_killed,
        error=state.error,
        restart_count=state.restart_count,
        manually_stopped=state.manually_stopped or state.alive,
        has_timed_out=state.has_timed_out,
        is_superseded=state.is_superseded,
        addresses=state.addresses if state.alive else state.last_addresses,
        checkpoints=state.checkpoints,
        resolved_binds=state.resolved_binds,
        recreated_binds=dict.fromkeys(state.recreated_binds, undo_run),
        is_from_backup=state.is_from_backup,
        ran_before_backup=state.ran_before_backup,
        was_interrupted=state.was_interrupted or not is_stopped(state),
        track_record=state.track_record.relieved(removed_at) if state.alive else state.track_record,
    )
    return ContainerCreated(
        at=state.created_at,
        name=state.name,
        image_id=state.image_id,
        layers=state.layers,
        config=state.config,
        env=state.env,
        config_secrets=state.config_secrets,
        log_secrets=state.log_secrets,
        mount_secrets=state.mount_secrets,
        host=state.host,
        networks=state.networks,
        mounts=state.mounts,
        platform=state.platform,
        runtime=state.runtime,
        selinux=state.selinux,
        links=state.links,
        needs_copy_up=False,
        earlier=earlier,
        recipe=state.recipe,
    )


def volume(terms: Terms | None, state: VolumeState) -> Commands:
    if terms is None:
        return ()
    lost = "its plugin has deleted the data" if PLUGIN in state.local_options else terms.no_room
    creation = VolumeCreated(
        at=state.created_at,
        driver=state.driver,
        options=state.options,
        labels=state.labels,
        anonymous=state.anonymous,
        mount_options=state.mount_options,
        secrets=state.secrets,
    )
    removed = RemovedObject(kind=ObjectKind.VOLUME, key=state.name, name=state.name, volume=None if lost else creation)
    return terms.keep(removed, lost)


def keeps_files(commands: Commands) -> bool:
    """Return whether these commands keep a removed object's files for `docker undo`, so that no space is freed."""
    return any(not command.lost for command in commands)


def folder_of(commands: Commands) -> KeptID:
    """Return the id of the undo record that keeps a removed volume's files.

    The id is also the name of the folder for those files (`kept/ID`). Returns "" if `commands` do not keep the files.
    """
    return next((command.kept_id for command in commands if not command.lost), KeptID(""))


def network(terms: Terms | None, state: NetworkState) -> Commands:
    """Return the commands that record a removed network for `docker undo`. This works even if the disk is full."""
    if terms is None:
        return ()
    settings = state.settings
    lost = "networks of plugins are not kept" if settings.has_plugins else ""
    creation = None if lost else NetworkCreateRequested(at=state.created_at, settings=settings, restored=True)
    removed = RemovedObject(kind=ObjectKind.NETWORK, key=state.network_id, name=settings.name, network=creation)
    return terms.keep(removed, lost)


def image(terms: Terms | None, images: Images, removal: Removal, *, needs_space: bool = False) -> Commands:
    """Return the commands that record removed image names for `docker undo`, and the image too if it is deleted.

    `needs_space` means that the removal is meant to free space, as in a prune. The layers are then kept only if the
    image could not be pulled again.
    """
    state = removal.image
    if terms is None or state.platform is None or state.config is None:
        return ()
    added = ImageAdded(
        at=state.added_at,
        platform=state.platform,
        created_at=state.created_at,
        layers=state.layers,
        config=state.config,
        labels=state.labels,
        parent=state.parent,
        origin="undo",
    )
    names = (*removal.names, *(name for name, target in removal.narrowed.items() if state.image_id in target.without))
    targets = {name: images.resolve(name).current_target for name in names}
    removed_image = RemovedImage(
        added=added,
        deleted=removal.delete,
        target=images.resolve(state.image_id).target,
        tags={name: target for name, target in targets.items() if "@" not in name},
        digests={name: target for name, target in targets.items() if "@" in name},
        sources=tuple(sorted(state.sources)),
        documents=images.documents_of(state.image_id),
        compressed=state.compressed,
        blobs=tuple(sorted(images.blobs_of(state))),
        signatures=state.signatures,
    )
    name = next((parse(name).familiar for name in names), short(state.image_id.removeprefix("sha256:")))
    removed = RemovedObject(kind=ObjectKind.IMAGE, key=state.image_id, name=name, image=removed_image)
    is_pulled_again = needs_space and _was_in_registry(removed_image)
    pruned = "a prune does not keep layers that can be pulled again" if is_pulled_again else ""
    return terms.keep(removed, (terms.no_room or terms.no_room_for_images or pruned) if removal.delete else "")


def _was_in_registry(image: RemovedImage) -> bool:
    """Whether a registry has had the image, all its indexes, and the targets of its tags."""
    digests = {source.partition("@")[2] for source in image.sources}
    digests |= {target.digest for target in image.digests.values()}  # A push may have compressed the layers.
    needed = {target.digest for target in image.tags.values() if target.digest != Digest(target.image_id)}
    needed |= {index.descriptor.digest for index in image.documents.indexes}
    return bool(image.sources) and needed <= digests


def only_listed(terms: Terms | None, kind: ObjectKind, name: str, reason: str) -> Commands:
    """Return the commands that list a removed object for `docker undo`, although it cannot be restored.

    `docker undo` then explains that with `reason`, instead of restoring an older removal by surprise.
    """
    return () if terms is None else terms.keep(RemovedObject(kind=kind, key=name, name=name), reason)
