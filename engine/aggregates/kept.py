"""The record of a removed object, from which `docker undo` can restore it. Each record is one stream.

The record is created in the same transaction as the removal. If the object can be restored, the record contains the
event that would create it again. As long as the record keeps the object's files, the reactors that complete the removal
delete neither these files nor the object's encryption key. A record whose files are not kept can still be listed, so
that users can see what is lost. See docs/internals/design/undo.md.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.network.network import NetworkCreateRequested, NetworkSettings
from engine.aggregates.values.ids import ChainID, Digest, KeptID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.signature import Signature
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, Target
from engine.aggregates.volume import VolumeCreated
from engine.lib.errors import Reason, Rejected


class ObjectKind(enum.Enum):
    """The kind of a removed object.

    `docker undo` can restore containers, networks, volumes and images. It only lists the other kinds.
    """

    CONTAINER = "container"
    NETWORK = "network"
    VOLUME = "volume"
    IMAGE = "image"
    SERVICE = "service"
    SECRET = "secret"  # noqa: S105 - the word, not a password
    CONFIG = "config"
    NODE = "node"
    PLUGIN = "plugin"
    SNAPSHOT = "snapshot"
    CHECKPOINT = "checkpoint"
    CACHE = "cache"


ObjectKey = tuple[ObjectKind, str]
"""An object by its id, or a volume by its name."""


class RemovedImage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What `docker undo` needs to restore a removed image, or removed names of an image that still exists.

    Attributes:
        deleted: Whether the image itself was removed.
        target: The manifest or index that was recorded under the image's id.
        tags: The removed tags, with their targets.
        digests: The removed repository digests, with their targets.
        documents: The manifests and indexes that led to the image, and the attestations and artifacts in those.
        sources: All repository digests by which the image can be pulled.
    """

    added: ImageAdded
    deleted: bool
    target: Target
    tags: Mapping[str, Target] = {}
    digests: Mapping[str, Target] = {}
    sources: tuple[str, ...] = ()
    documents: Documents = NO_DOCUMENTS
    compressed: Mapping[Digest, Descriptor] = {}
    blobs: tuple[Digest, ...] = ()
    signatures: tuple[Signature, ...] = ()

    @property
    def chain(self) -> tuple[ChainID, ...]:
        return tuple(layer.chain_id for layer in self.added.layers)

    def documents_from(self, digest: Digest) -> set[Digest]:
        """Return what the image had of an index or a manifest: that document, and its own attestations in it."""
        manifests = {manifest.descriptor.digest: manifest.config.digest for manifest in self.documents.manifests}
        indexes = (index for index in self.documents.indexes if index.descriptor.digest == digest)
        entries = (entry for index in indexes for entry in index.entries if entry.digest in manifests)
        own = (entry for entry in entries if entry.subject and manifests.get(entry.subject) == self.added.config.digest)
        return {digest, *(entry.digest for entry in own)}

    def platforms(self) -> dict[Digest, Platform]:
        """Map the digest of each manifest or index of the image to the platform to request when pulling it."""
        image_id = self.added.config.digest
        own = self.added.platform
        manifests = (manifest for manifest in self.documents.manifests if manifest.config.digest == image_id)
        platforms = {manifest.descriptor.digest: own for manifest in manifests}
        return platforms | {
            index.descriptor.digest: entry.platform or own
            for index in self.documents.indexes
            for entry in reversed(index.entries)
            if entry.subject is None and entry.digest in (*platforms, image_id)
        }


class RemovedObject(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An object as it was before its removal.

    At most one of `container`, `network`, `volume` and `image` is set: the one that matches `kind`.

    Attributes:
        key: The id of a container, network or image. For other kinds, the object's name.
        name: The object's name as users write it.
        was_running: The container ran before the command that removed it.
        is_of_upgrade: An upgrade or a rollback has removed the container, so the data may be of another version.
    """

    kind: ObjectKind
    key: str
    name: str
    was_running: bool = False
    is_of_upgrade: bool = False
    container: ContainerCreated | None = None
    network: NetworkCreateRequested | None = None
    volume: VolumeCreated | None = None
    image: RemovedImage | None = None

    @property
    def key_owner(self) -> str:
        """The stream whose encryption key protects the object's secrets, such as `container:<id>`, or ""."""
        if self.container is not None:
            return f"container:{self.key}"
        secrets = self.volume.secrets if self.volume else self.network.settings.secrets if self.network else None
        return secrets.owner if secrets else ""

    @override
    def __str__(self) -> str:
        return f"{self.kind.value} {self.name}"


class KeptCommand(Command, frozen=True, kw_only=True):
    kept_id: KeptID

    @property
    @override
    def key(self) -> str:
        return self.kept_id


class KeepObject(KeptCommand, frozen=True, kw_only=True):
    """Record an object that is being removed, so that `docker undo` can list or restore it until `until` (ns).

    `by` is the request that removes it. If its files are not kept, `lost` says why.
    """

    BEGINS: ClassVar[bool] = True
    removed: RemovedObject
    by: Cause
    at: int
    until: int
    lost: str = ""


class ReportKeptSize(KeptCommand, frozen=True, kw_only=True):
    size: int
    is_empty: bool = False


class DiscardKept(KeptCommand, frozen=True, kw_only=True):
    """Delete the files and the encryption key that were kept so that `docker undo` could restore an object.

    With `forget`, the object is no longer listed either. Does nothing while the object is being restored.
    """

    reason: str
    forget: bool = False


class ReportKeptDiscarded(KeptCommand, frozen=True, kw_only=True):
    pass


class RestoreKept(KeptCommand, frozen=True, kw_only=True):
    """Mark a removed object as being restored by `docker undo`.

    The same transaction has the commands that create the object again. It is rejected if the record is gone, or is
    already being restored or discarded.

    Attributes:
        needs_files: Also reject the command if the object's files are no longer kept. False for images.
        stays_stopped: Do not start the container, even if it ran.
    """

    by: Cause
    needs_files: bool = True
    stays_stopped: bool = False


class ReportKeptRestored(KeptCommand, frozen=True, kw_only=True):
    """Report that `docker undo` has restored a removed object.

    If the restore has failed, `error` says why, and the object stays listed as removed.
    """

    error: str = ""


class ObjectKept(Event, frozen=True, kw_only=True):
    """An object is being removed, and its record for `docker undo` expires at `until` (ns).

    Attributes:
        by: The request that removes it.
        lost: Why its files are not kept; "" if they are.
    """

    NAME: ClassVar[str] = "kept.added"
    SCHEMA: ClassVar[int] = 3
    removed: RemovedObject
    by: Cause
    at: int
    until: int
    lost: str = ""


class KeptMeasured(Event, frozen=True, kw_only=True):
    """The files of a removed container or volume, which are kept for `docker undo`, take `size` bytes.

    Attributes:
        is_empty: The volume, or the container's layer, has no data. A container's output does not count.
    """

    NAME: ClassVar[str] = "kept.measured"
    size: int
    is_empty: bool = False


class KeptDiscardRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "kept.discard_requested"
    reason: str
    forget: bool = False


class KeptFilesDiscarded(Event, frozen=True, kw_only=True):
    """The files and the encryption key of a removed object were deleted.

    The object is still listed, so that `docker undo` can report that its files are gone.
    """

    NAME: ClassVar[str] = "kept.files_discarded"


class KeptForgotten(Event, frozen=True, kw_only=True):
    """The files and the encryption key of a removed object were deleted, and `docker undo` no longer lists it."""

    NAME: ClassVar[str] = "kept.forgotten"


class KeptRestoreRequested(Event, frozen=True, kw_only=True):
    """A removed object is being restored. The same transaction creates it again.

    If it is a container that was running before its removal, the engine starts it next.

    Attributes:
        stays_stopped: Do not start the container although it ran, for example because a rollback starts it itself.
    """

    NAME: ClassVar[str] = "kept.restore_requested"
    by: Cause
    stays_stopped: bool = False


class KeptRestored(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "kept.restored"


class KeptRestoreFailed(Event, frozen=True, kw_only=True):
    """A removed network could not be restored, because the kernel refused to create it again."""

    NAME: ClassVar[str] = "kept.restore_failed"
    error: str


KeptEvent = (
    ObjectKept
    | KeptMeasured
    | KeptDiscardRequested
    | KeptFilesDiscarded
    | KeptForgotten
    | KeptRestoreRequested
    | KeptRestored
    | KeptRestoreFailed
)


class KeptStatus(enum.Enum):
    ABSENT = "absent"
    KEPT = "kept"
    DISCARDING = "discarding"
    RESTORING = "restoring"


_K = KeptStatus
TRANSITIONS: dict[tuple[KeptStatus, type[Event]], tuple[KeptStatus, str]] = {
    (_K.ABSENT, ObjectKept): (_K.KEPT, "user"),
    (_K.KEPT, KeptMeasured): (_K.KEPT, "kept files reactor"),
    (_K.KEPT, KeptDiscardRequested): (_K.DISCARDING, "user, undo workflow"),
    (_K.DISCARDING, KeptDiscardRequested): (_K.DISCARDING, "user, undo workflow"),
    (_K.DISCARDING, KeptFilesDiscarded): (_K.KEPT, "kept files reactor"),
    (_K.DISCARDING, KeptForgotten): (_K.ABSENT, "kept files reactor"),
    (_K.KEPT, KeptRestoreRequested): (_K.RESTORING, "user"),
    (_K.RESTORING, KeptRestored): (_K.ABSENT, "undo workflow"),
    (_K.RESTORING, KeptRestoreFailed): (_K.KEPT, "undo workflow"),
}
_NOBODY = Cause(actor="", correlation="")


class KeptState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record of one removed object. It has the fields of `ObjectKept`, and the following ones.

    Attributes:
        size: The size of a container's or volume's files, in bytes; None until they are measured.
        is_empty: The volume, or the container's writable layer, has no data. A container's logs do not count.
        forget: The record itself is deleted as soon as its files have been discarded.
        restored_by: The request that restores it.
        error: Why the last attempt to restore it failed.
    """

    kept_id: KeptID
    status: KeptStatus = KeptStatus.ABSENT
    removed: RemovedObject = RemovedObject(kind=ObjectKind.CONTAINER, key="", name="")
    by: Cause = _NOBODY
    at: int = 0
    until: int = 0
    lost: str = ""
    size: int | None = None
    is_empty: bool = False
    forget: bool = False
    restored_by: Cause = _NOBODY
    error: str = ""

    @property
    def is_intact(self) -> bool:
        """Whether the removed object's files and encryption key are still kept for `docker undo`."""
        return self.status is KeptStatus.KEPT and not self.lost

    @property
    def is_listed(self) -> bool:
        """Whether `docker undo` lists this removed object."""
        return self.status is KeptStatus.KEPT or (self.status is KeptStatus.DISCARDING and not self.forget)

    @property
    def held_image(self) -> RemovedImage | None:
        """The deleted image whose blobs and layers are still kept for `docker undo`, or None."""
        image = self.removed.image
        return image if image is not None and image.deleted and self.is_intact else None

    @property
    def is_restorable(self) -> bool:
        """Whether the removed object can be restored: its files are kept, or it is an image that can be pulled."""
        return not self.lost or bool(self.removed.image and self.removed.image.sources)


def fixed_networks(records: Sequence[KeptState]) -> list[NetworkSettings]:
    """Return the removed networks in `records` that must be restored with exactly their old subnets.

    That applies if a user chose the network's subnets, or if a removed container in `records` has a static address on
    it.
    """
    containers = filter(None, (record.removed.container for record in records))
    with_static_addresses = {
        attachment.name
        for created in containers
        for attachment in created.networks
        if (request := attachment.config.ipam_config) and (request.ipv4_address or request.ipv6_address)
    }
    networks = (record.removed.network.settings for record in records if record.removed.network)
    return [net for net in networks if not net.has_automatic_subnets or net.name in with_static_addresses]


def initial(key: str) -> KeptState:
    return KeptState(kept_id=KeptID(key))


def evolve(state: KeptState, event: KeptEvent) -> KeptState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case ObjectKept():
            return replace(state, removed=event.removed, by=event.by, at=event.at, until=event.until, lost=event.lost)
        case KeptMeasured():
            return replace(state, size=event.size, is_empty=event.is_empty)
        case KeptDiscardRequested():
            return replace(state, lost=state.lost or event.reason, forget=event.forget)
        case KeptFilesDiscarded():
            return state
        case KeptRestoreRequested():
            removed = replace(state.removed, was_running=False) if event.stays_stopped else state.removed
            return replace(state, removed=removed, restored_by=event.by, error="")
        case KeptRestoreFailed():
            return replace(state, error=event.error)
        case KeptForgotten() | KeptRestored():
            return initial(state.kept_id)
        case _:
            assert_never(event)


KeptCommands = KeepObject | ReportKeptSize | DiscardKept | ReportKeptDiscarded | RestoreKept | ReportKeptRestored


def decide(state: KeptState, command: KeptCommands) -> tuple[Event, ...]:
    match command:
        case KeepObject():
            if state.status is not KeptStatus.ABSENT:
                return ()
            return (
                ObjectKept(
                    removed=command.removed, by=command.by, at=command.at, until=command.until, lost=command.lost
                ),
            )
        case ReportKeptSize():
            return (KeptMeasured(size=command.size, is_empty=command.is_empty),) if state.is_intact else ()
        case DiscardKept():
            has_effect = state.is_listed if command.forget else state.is_intact
            return (KeptDiscardRequested(reason=command.reason, forget=command.forget),) if has_effect else ()
        case ReportKeptDiscarded():
            if state.status is not KeptStatus.DISCARDING:
                return ()
            return (KeptForgotten() if state.forget else KeptFilesDiscarded(),)
        case RestoreKept():
            if state.status is not KeptStatus.KEPT or (state.lost and command.needs_files):
                raise Rejected(Reason.CONFLICT, "some of these objects were just restored or discarded")
            stays_stopped = command.stays_stopped and state.removed.was_running
            return (KeptRestoreRequested(by=command.by, stays_stopped=stays_stopped),)
        case ReportKeptRestored():
            if state.status is not KeptStatus.RESTORING:
                return ()
            return (KeptRestoreFailed(error=command.error) if command.error else KeptRestored(),)
        case _:
            assert_never(command)


DECIDER: Decider[KeptState] = Decider(
    name="kept",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is KeptStatus.ABSENT,
    commands=KeptCommands.__args__,
    events=KeptEvent.__args__,
    endings=(KeptForgotten, KeptRestored),
)
