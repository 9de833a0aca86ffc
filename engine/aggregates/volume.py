"""A volume: created, referenced by containers, and removed. A container's removal releases its volumes."""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import Decrypt, EncryptedValue
from engine.aggregates.values.ids import ContainerID, KeptID, VolumeName
from engine.aggregates.values.protection import is_protected, protection_error
from engine.aggregates.values.volume.secrets import VolumeSecrets
from engine.lib.errors import Reason, Rejected

NAME_BYTES_MAX = 255
"""The longest volume name, which is the limit of a directory's name. Beyond it, Docker answers 500."""


class VolumeCommand(Command, frozen=True, kw_only=True):
    name: VolumeName

    @property
    @override
    def key(self) -> str:
        return self.name


class CreateVolume(VolumeCommand, frozen=True, kw_only=True):
    """Create a volume. If it exists with the same driver, it stays unchanged."""

    at: int
    driver: str
    options: Mapping[str, str]
    labels: Mapping[str, str]
    anonymous: bool
    mount_options: Mapping[str, str] | None = None
    secrets: EncryptedValue | None = None


class ReferenceVolume(VolumeCommand, frozen=True, kw_only=True):
    container_id: ContainerID


class ReleaseVolume(VolumeCommand, frozen=True, kw_only=True):
    """Drop a removed container's reference to the volume. A volume cannot be removed while it has references.

    Attributes:
        service: The container's Compose service, as `project/service`, or "".
        protects: Whether the container belonged to a Compose service and had the label `ishmael.keep`. If so, that
            service now protects the volume from removal. If not, any earlier protection by that service ends.
    """

    container_id: ContainerID
    service: str = ""
    protects: bool = False


class RemoveVolume(VolumeCommand, frozen=True, kw_only=True):
    """Remove a volume that no container uses.

    If `kept_id` is set, the volume's directory is kept for `docker undo` under that id instead of being deleted.
    """

    at: int
    kept_id: KeptID = KeptID("")
    overrides_protection: bool = False


class RestoreVolume(VolumeCommand, frozen=True, kw_only=True):
    """Give a volume back the files that were kept for `docker undo` when it was removed.

    The same transaction must first create the volume again.
    """

    kept_id: KeptID


class ReportVolumePrepared(VolumeCommand, frozen=True, kw_only=True):
    """Report that a new volume's directory has been created on the disk.

    The report is ignored unless `created_at` matches, because the volume may have been removed and created again.
    """

    created_at: int


class ReportVolumeRestored(VolumeCommand, frozen=True, kw_only=True):
    pass


class ReportVolumeRemoved(VolumeCommand, frozen=True, kw_only=True):
    pass


class ReportVolumeRemoveFailed(VolumeCommand, frozen=True, kw_only=True):
    error: str


class VolumeCreated(Event, frozen=True, kw_only=True):
    """A volume was created. Its directory may not exist yet.

    Until the event `volume.prepared` follows, each use of the volume creates the directory if it is missing.
    """

    NAME: ClassVar[str] = "volume.created"
    at: int
    driver: str
    options: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    anonymous: bool = False
    mount_options: Mapping[str, str] | None = None
    secrets: EncryptedValue | None = None


class VolumePrepared(Event, frozen=True, kw_only=True):
    """The volume's directory is on the disk. If it is missing later, its data is lost."""

    NAME: ClassVar[str] = "volume.prepared"


class VolumeReferenced(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.referenced"
    container_id: ContainerID


class VolumeReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.released"
    container_id: ContainerID
    protected_by: tuple[str, ...] = ()
    """All services, as `project/service`, whose last removed container had the label `ishmael.keep`."""


class VolumeRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.remove_requested"
    at: int
    kept_id: KeptID = KeptID("")
    """The record under which its folder is kept for `docker undo`; "" if the folder is deleted."""


class VolumeRestoreRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.restore_requested"
    kept_id: KeptID


class VolumeRestored(Event, frozen=True, kw_only=True):
    """The volume has the files that it had before its removal."""

    NAME: ClassVar[str] = "volume.restored"


class VolumeRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.removed"


class VolumeRemoveFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "volume.remove_failed"
    error: str


VolumeEvent = (
    VolumeCreated
    | VolumePrepared
    | VolumeReferenced
    | VolumeReleased
    | VolumeRemoveRequested
    | VolumeRemoved
    | VolumeRemoveFailed
    | VolumeRestoreRequested
    | VolumeRestored
)


class VolumeStatus(enum.Enum):
    ABSENT = "absent"
    READY = "ready"
    REMOVING = "removing"
    RESTORING = "restoring"


TRANSITIONS: dict[tuple[VolumeStatus, type[Event]], tuple[VolumeStatus, str]] = {
    (VolumeStatus.ABSENT, VolumeCreated): (VolumeStatus.READY, "user"),
    (VolumeStatus.READY, VolumePrepared): (VolumeStatus.READY, "volumes reactor"),
    (VolumeStatus.READY, VolumeReferenced): (VolumeStatus.READY, "user"),
    (VolumeStatus.READY, VolumeReleased): (VolumeStatus.READY, "lifecycle reactor"),
    (VolumeStatus.READY, VolumeRemoveRequested): (VolumeStatus.REMOVING, "user"),
    (VolumeStatus.REMOVING, VolumeRemoved): (VolumeStatus.ABSENT, "volumes reactor"),
    (VolumeStatus.REMOVING, VolumeRemoveFailed): (VolumeStatus.READY, "volumes reactor"),
    (VolumeStatus.READY, VolumeRestoreRequested): (VolumeStatus.RESTORING, "user"),
    (VolumeStatus.RESTORING, VolumeReleased): (VolumeStatus.RESTORING, "lifecycle reactor"),
    (VolumeStatus.RESTORING, VolumeRestored): (VolumeStatus.READY, "volumes reactor"),
}


class VolumeState(msgspec.Struct, frozen=True, kw_only=True):
    """One volume. After its removal the state is ABSENT again, so that the name can be reused.

    Attributes:
        options: The driver's options as the user gave them.
        mount_options: The options translated for the driver `local`, if the volume has another driver.
        secrets: An encrypted copy of `options` and `mount_options`, if secret values there were replaced by
            placeholders (values/volume/secrets.py).
        kept_id: The undo record (kept.py) to which the volume's directory is moved on removal, or from which it is
            restored.
        protected_by: The Compose services, as `project/service`, whose last removed container had the label
            `ishmael.keep`. They protect the volume from removal.
        is_prepared: The volume's directory has been created. If it is missing now, the data is lost.
    """

    name: VolumeName
    status: VolumeStatus = VolumeStatus.ABSENT
    created_at: int = 0
    driver: str = ""
    options: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    anonymous: bool = False
    references: frozenset[ContainerID] = frozenset()
    remove_error: str = ""
    kept_id: KeptID = KeptID("")
    mount_options: Mapping[str, str] | None = None
    secrets: EncryptedValue | None = None
    protected_by: tuple[str, ...] = ()
    is_prepared: bool = False

    @property
    def is_protected(self) -> bool:
        """Whether the label `ishmael.keep` forbids the volume's removal.

        The label may be on the volume itself, or have been on a removed Compose container that used the volume.
        """
        return is_protected(self.labels) or bool(self.protected_by)

    @property
    def local_options(self) -> Mapping[str, str]:
        """The options with which the driver `local` mounts the volume."""
        return self.options if self.mount_options is None else self.mount_options

    def opened(self, decrypt: Decrypt) -> VolumeState:
        """Return the state with its secret driver options decrypted.

        If they cannot be decrypted, the placeholders stay. Never write the result to the event log.
        """
        if self.secrets is None or (plaintext := decrypt(self.secrets)) is None:
            return self
        secrets = msgspec.json.decode(plaintext, type=VolumeSecrets)
        return replace(self, options=secrets.options, mount_options=secrets.mount_options)


def initial(key: str) -> VolumeState:
    return VolumeState(name=VolumeName(key))


def evolve(state: VolumeState, event: VolumeEvent) -> VolumeState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    status = row[0]
    match event:
        case VolumeCreated():
            return VolumeState(
                name=state.name,
                status=status,
                created_at=event.at,
                driver=event.driver,
                options=event.options,
                labels=event.labels,
                anonymous=event.anonymous,
                mount_options=event.mount_options,
                secrets=event.secrets,
            )
        case VolumePrepared():
            return replace(state, is_prepared=True)
        case VolumeReferenced():
            return replace(state, references=state.references | {event.container_id})
        case VolumeReleased():
            return replace(state, references=state.references - {event.container_id}, protected_by=event.protected_by)
        case VolumeRemoveRequested():
            return replace(state, status=status, remove_error="", kept_id=event.kept_id)
        case VolumeRestoreRequested():
            return replace(state, status=status, kept_id=event.kept_id)
        case VolumeRestored():
            return replace(state, status=status, kept_id=KeptID(""))
        case VolumeRemoved():
            return VolumeState(name=state.name)
        case VolumeRemoveFailed():
            return replace(state, status=status, remove_error=event.error, kept_id=KeptID(""))
        case _:
            assert_never(event)


VolumeCommands = (
    CreateVolume
    | ReferenceVolume
    | ReleaseVolume
    | RemoveVolume
    | ReportVolumePrepared
    | ReportVolumeRemoved
    | ReportVolumeRemoveFailed
    | RestoreVolume
    | ReportVolumeRestored
)


def decide(state: VolumeState, command: VolumeCommands) -> tuple[Event, ...]:
    match command:
        case CreateVolume():
            return _create(state, command)
        case ReferenceVolume():
            if state.status is not VolumeStatus.READY:
                raise _missing(state)
            is_referenced = command.container_id in state.references
            return () if is_referenced else (VolumeReferenced(container_id=command.container_id),)
        case ReleaseVolume():
            return (released(state, command),) if command.container_id in state.references else ()
        case RemoveVolume():
            if state.status is not VolumeStatus.READY:
                raise _missing(state)
            if state.is_protected and not command.overrides_protection:
                raise protection_error("volume", state.name, state.protected_by)
            if state.references:
                users = ", ".join(sorted(state.references))
                raise Rejected(Reason.CONFLICT, f"remove {state.name}: volume is in use - [{users}]")
            return (VolumeRemoveRequested(at=command.at, kept_id=command.kept_id),)
        case RestoreVolume():
            if state.status is not VolumeStatus.READY:
                raise _missing(state)
            return (VolumeRestoreRequested(kept_id=command.kept_id),)
        case ReportVolumePrepared():
            is_current = state.status is VolumeStatus.READY and state.created_at == command.created_at
            return (VolumePrepared(),) if is_current and not state.is_prepared else ()
        case ReportVolumeRestored():
            return (VolumeRestored(),) if state.status is VolumeStatus.RESTORING else ()
        case ReportVolumeRemoved():
            return (VolumeRemoved(),) if state.status is VolumeStatus.REMOVING else ()
        case ReportVolumeRemoveFailed():
            return (VolumeRemoveFailed(error=command.error),) if state.status is VolumeStatus.REMOVING else ()
        case _:
            assert_never(command)


def released(state: VolumeState, command: ReleaseVolume) -> VolumeReleased:
    others = tuple(service for service in state.protected_by if service != command.service)
    protected_by = (*others, command.service) if command.protects else others
    return VolumeReleased(container_id=command.container_id, protected_by=protected_by)


def _create(state: VolumeState, command: CreateVolume) -> tuple[Event, ...]:
    if state.status is VolumeStatus.REMOVING:
        raise Rejected(Reason.CONFLICT, f"volume {state.name} is being removed")
    if state.status is VolumeStatus.RESTORING:
        raise Rejected(Reason.CONFLICT, f"volume {state.name} is being restored")
    if state.status is VolumeStatus.READY:
        if state.driver.removesuffix(":latest") != command.driver.removesuffix(":latest"):
            raise Rejected(
                Reason.CONFLICT,
                f"create {state.name}: driver '{state.driver}' already has volume '{state.name}': "
                "volume name must be unique",
            )
        return ()
    if len(state.name.encode()) > NAME_BYTES_MAX:
        raise Rejected(Reason.SYSTEM, f"create {state.name}: mkdir {state.name}: file name too long")
    return (
        VolumeCreated(
            at=command.at,
            driver=command.driver,
            options=command.options,
            labels=command.labels,
            anonymous=command.anonymous,
            mount_options=command.mount_options,
            secrets=command.secrets,
        ),
    )


def _missing(state: VolumeState) -> Rejected:
    return Rejected(Reason.NOT_FOUND, f"get {state.name}: no such volume")


DECIDER: Decider[VolumeState] = Decider(
    name="volume",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is VolumeStatus.ABSENT,
    commands=VolumeCommands.__args__,
    events=VolumeEvent.__args__,
    endings=(VolumeRemoved,),
)
