"""A cluster volume: a volume that a CSI storage plugin provides to the whole swarm. Stored in the swarm's log.

Before a node can use the volume, the plugin must attach it to that node, which CSI calls publishing. The volume's state
tells the engine which plugin call to make next. See docs/internals/design/cluster-volumes.md.
"""

import enum
from collections.abc import Callable, Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeID, check_version, refused
from engine.aggregates.values.swarm.cluster_volume import VolumeInfo, VolumeSettings
from engine.lib.errors import Reason, Rejected


class PublishState(enum.Enum):
    ATTACHING = "pending-publish"
    PUBLISHED = "published"
    UNMOUNTING = "pending-node-unpublish"
    DETACHING = "pending-controller-unpublish"


_P = PublishState
_WHEN_DONE = {_P.ATTACHING: _P.PUBLISHED, _P.UNMOUNTING: _P.DETACHING}
_WHEN_WITHDRAWN = {_P.ATTACHING: _P.DETACHING, _P.PUBLISHED: _P.UNMOUNTING}


class Publication(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The attachment of a cluster volume to one node. CSI calls attaching a volume "publishing" it.

    Attributes:
        serial: A sequence number, which increases each time the volume is attached to a node.
        csi_node_id: The plugin's name for the node.
        context: The data that the plugin on the leader passes to the plugin on the node.
        error: Why the last plugin call has failed, while that call is being retried; otherwise "".
    """

    serial: int
    state: PublishState
    csi_node_id: str
    context: Mapping[str, str] = {}
    error: str = ""
    is_written: bool = False
    """Whether a task on the node has been allowed to write."""

    @property
    def is_withdrawn(self) -> bool:
        return self.state not in _WHEN_WITHDRAWN


class ClusterVolumeCommand(Command, frozen=True, kw_only=True):
    volume_id: str
    at: int

    @property
    @override
    def key(self) -> str:
        return self.volume_id


class CreateClusterVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    """Create a cluster volume. The same transaction must reserve its name with `ReserveName`."""

    BEGINS: ClassVar[bool] = True
    settings: VolumeSettings
    secrets: EncryptedValue | None = None


class UpdateClusterVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    version: int
    availability: str


class ReportProvisioned(ClusterVolumeCommand, frozen=True, kw_only=True):
    info: VolumeInfo
    secrets: EncryptedValue | None = None


class ReportProvisionFailed(ClusterVolumeCommand, frozen=True, kw_only=True):
    """The plugin has failed to create or to delete the volume."""

    error: str


class PublishVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    """Request that the CSI plugin attach a cluster volume to a node.

    Does nothing if the volume is already published on another node with the same CSI node id. The plugin cannot tell
    the two nodes apart, so detaching the volume from one would detach it from both.
    """

    node_id: NodeID
    csi_node_id: str
    is_written: bool


class WithdrawVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    node_id: NodeID


class ReportPublication(ClusterVolumeCommand, frozen=True, kw_only=True):
    """Report the result of a CSI plugin call that attaches a volume to a node, unmounts it, or detaches it.

    `state` is the state that the attachment had when the call was made. Does nothing if that state has changed since.
    """

    node_id: NodeID
    serial: int
    state: PublishState
    context: Mapping[str, str] = {}
    error: str = ""


class RemoveClusterVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    """Have the plugin delete the volume."""


class ForgetClusterVolume(ClusterVolumeCommand, frozen=True, kw_only=True):
    """Remove a cluster volume from the swarm, after its plugin has deleted it or when a user forces the removal.

    The same transaction must release its name with `ReleaseName`.
    """


class ClusterVolumeCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.created"
    at: int
    settings: VolumeSettings
    secrets: EncryptedValue | None = None


class ClusterVolumeUpdated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.updated"
    at: int
    availability: str


class ClusterVolumeProvisioned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.provisioned"
    at: int
    info: VolumeInfo
    secrets: EncryptedValue | None = None


class ClusterVolumeFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.failed"
    at: int
    error: str


class PublicationChanged(Event, frozen=True, kw_only=True):
    """The attachment of a cluster volume to a node has begun, changed, or ended.

    `publication` is None if it has ended.
    """

    NAME: ClassVar[str] = "cluster_volume.publication_changed"
    at: int
    node_id: NodeID
    publication: Publication | None = None


class ClusterVolumeRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.remove_requested"
    at: int


class ClusterVolumeRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cluster_volume.removed"
    at: int


ClusterVolumeEvent = (
    ClusterVolumeCreated
    | ClusterVolumeUpdated
    | ClusterVolumeProvisioned
    | ClusterVolumeFailed
    | PublicationChanged
    | ClusterVolumeRemoveRequested
    | ClusterVolumeRemoved
)


class ClusterVolumeStatus(enum.Enum):
    ABSENT = "absent"
    CREATING = "creating"
    READY = "ready"
    REMOVING = "removing"
    REMOVED = "removed"


_V = ClusterVolumeStatus
TRANSITIONS: dict[tuple[ClusterVolumeStatus, type[Event]], tuple[ClusterVolumeStatus, str]] = {
    (_V.ABSENT, ClusterVolumeCreated): (_V.CREATING, "user"),
    (_V.CREATING, ClusterVolumeUpdated): (_V.CREATING, "user"),
    (_V.CREATING, ClusterVolumeFailed): (_V.CREATING, "leader"),
    (_V.CREATING, ClusterVolumeProvisioned): (_V.READY, "leader"),
    (_V.CREATING, ClusterVolumeRemoveRequested): (_V.REMOVING, "user"),
    (_V.CREATING, ClusterVolumeRemoved): (_V.REMOVED, "user, by force"),
    (_V.READY, ClusterVolumeUpdated): (_V.READY, "user"),
    (_V.READY, PublicationChanged): (_V.READY, "leader or node"),
    (_V.READY, ClusterVolumeRemoveRequested): (_V.REMOVING, "user"),
    (_V.READY, ClusterVolumeRemoved): (_V.REMOVED, "user, by force"),
    (_V.REMOVING, ClusterVolumeProvisioned): (_V.REMOVING, "leader"),
    (_V.REMOVING, ClusterVolumeFailed): (_V.REMOVING, "leader"),
    (_V.REMOVING, ClusterVolumeRemoved): (_V.REMOVED, "leader, or the user by force"),
}


class ClusterVolumeState(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster volume.

    Attributes:
        info: What the plugin has reported about the volume; None until the plugin has created it.
        error: The error of the volume's creation or deletion.
        serial: The serial number of the newest publication.
        version: Counts the changes by users.
        settings_secrets: An encrypted copy of `settings`, if secret values there were replaced by placeholders.
        info_secrets: An encrypted copy of `info`, if secret values there were replaced by placeholders.
    """

    id: str
    status: ClusterVolumeStatus = ClusterVolumeStatus.ABSENT
    settings: VolumeSettings = VolumeSettings()
    info: VolumeInfo | None = None
    error: str = ""
    publications: Mapping[NodeID, Publication] = {}
    serial: int = 0
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    settings_secrets: EncryptedValue | None = None
    info_secrets: EncryptedValue | None = None

    def opened(self, decrypt: Callable[[EncryptedValue], bytes]) -> ClusterVolumeState:
        """Return the state with its options, mount flags and context decrypted. Never write it to the event log."""
        settings = self.settings
        info = self.info
        if self.settings_secrets is not None:
            created = msgspec.json.decode(decrypt(self.settings_secrets), type=VolumeSettings)
            settings = replace(created, spec=replace(created.spec, availability=settings.spec.availability))
        if self.info_secrets is not None:
            info = msgspec.json.decode(decrypt(self.info_secrets), type=VolumeInfo)
        return replace(self, settings=settings, info=info, settings_secrets=None, info_secrets=None)

    @property
    def name(self) -> str:
        return self.settings.name

    @property
    def pending_error(self) -> str:
        """The error of a failed CSI plugin call for this volume that is being retried; "" if there is none."""
        return self.error or next(
            (publication.error for publication in self.publications.values() if publication.error), ""
        )


def evolve(state: ClusterVolumeState, event: ClusterVolumeEvent) -> ClusterVolumeState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0], updated_at=event.at)
    match event:
        case ClusterVolumeCreated():
            return replace(
                state, settings=event.settings, settings_secrets=event.secrets, created_at=event.at, version=1
            )
        case ClusterVolumeUpdated():
            spec = replace(state.settings.spec, availability=event.availability)
            return replace(state, settings=replace(state.settings, spec=spec), version=state.version + 1)
        case ClusterVolumeProvisioned():
            return replace(state, info=event.info, info_secrets=event.secrets, error="")
        case ClusterVolumeFailed():
            return replace(state, error=event.error)
        case PublicationChanged(publication=changed):
            publications = {
                key: publication
                for key, publication in {**state.publications, event.node_id: changed}.items()
                if publication
            }
            return replace(state, publications=publications, serial=max(state.serial, changed.serial if changed else 0))
        case ClusterVolumeRemoveRequested() | ClusterVolumeRemoved():
            return replace(state, error="")
        case _:
            assert_never(event)


ClusterVolumeCommands = (
    CreateClusterVolume
    | UpdateClusterVolume
    | ReportProvisioned
    | ReportProvisionFailed
    | PublishVolume
    | WithdrawVolume
    | ReportPublication
    | RemoveClusterVolume
    | ForgetClusterVolume
)


def decide(state: ClusterVolumeState, command: ClusterVolumeCommands) -> tuple[Event, ...]:
    at = command.at
    if isinstance(command, CreateClusterVolume):
        return (ClusterVolumeCreated(at=at, settings=command.settings, secrets=command.secrets),)
    if state.status in (_V.ABSENT, _V.REMOVED):
        raise Rejected(Reason.NOT_FOUND, f"volume {state.id} not found")
    match command:
        case UpdateClusterVolume():
            if state.status is _V.REMOVING:
                raise refused("FailedPrecondition", f"volume {state.name} is being removed")
            check_version(state.version, command.version)
            return (ClusterVolumeUpdated(at=at, availability=command.availability),)
        case ReportProvisioned():
            return () if state.info else (ClusterVolumeProvisioned(at=at, info=command.info, secrets=command.secrets),)
        case ReportProvisionFailed(error=error):
            return (
                () if state.status is _V.READY or error == state.error else (ClusterVolumeFailed(at=at, error=error),)
            )
        case PublishVolume() | WithdrawVolume() | ReportPublication():
            after = _publication(state, command)
            is_new = state.status is _V.READY and after != state.publications.get(command.node_id)
            return (PublicationChanged(at=at, node_id=command.node_id, publication=after),) if is_new else ()
        case RemoveClusterVolume():
            if state.publications:
                raise refused("FailedPrecondition", "volume is still in use")
            return () if state.status is _V.REMOVING else (ClusterVolumeRemoveRequested(at=at),)
        case ForgetClusterVolume():
            return (ClusterVolumeRemoved(at=at),)
        case _:
            assert_never(command)


def _publication(
    state: ClusterVolumeState, command: PublishVolume | WithdrawVolume | ReportPublication
) -> Publication | None:
    current = state.publications.get(command.node_id)
    if isinstance(command, PublishVolume):
        if current is None and not any(
            publication.csi_node_id == command.csi_node_id for publication in state.publications.values()
        ):
            current = Publication(serial=state.serial + 1, state=_P.ATTACHING, csi_node_id=command.csi_node_id)
        return current and replace(current, is_written=current.is_written or command.is_written)
    if current is None:
        return None
    if isinstance(command, WithdrawVolume):
        return current if current.is_withdrawn else replace(current, state=_WHEN_WITHDRAWN[current.state], error="")
    if (current.serial, current.state) != (command.serial, command.state) or current.state is _P.PUBLISHED:
        return current
    if command.error:
        return replace(current, error=command.error)
    next_state = _WHEN_DONE.get(current.state)
    return next_state and replace(current, state=next_state, context=command.context, error="")


def call_outcome(volume: ClusterVolumeState, node_id: NodeID, at: int, error: str = "") -> ReportPublication:
    """Return the command that reports the result of the CSI plugin call for this volume on the node `node_id`.

    The call has attached, unmounted or detached the volume. An empty `error` means success.
    """
    pending = volume.publications[node_id]
    return ReportPublication(
        volume_id=volume.id, at=at, node_id=node_id, serial=pending.serial, state=pending.state, error=error
    )


DECIDER: Decider[ClusterVolumeState] = Decider(
    name="cluster_volume",
    initial=lambda key: ClusterVolumeState(id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is ClusterVolumeStatus.REMOVED,
    commands=ClusterVolumeCommands.__args__,
    events=ClusterVolumeEvent.__args__,
    endings=(ClusterVolumeRemoved,),
)
