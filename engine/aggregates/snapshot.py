"""A snapshot: a copy of a volume or a folder, named `VOLUME@NAME` or `/PATH@NAME` (docs/guides/snapshots.md).

Restores and clones use this aggregate too. They copy their source into a new snapshot, and then *swap* that copy with
the volume's files, so the new snapshot ends up with the volume's previous data. A failure before the swap is requested
removes the copy. Once requested, the swap is completed even after a crash. If it keeps failing, the volume stays
*held*, which means that no container can start on it, until the swap is reverted or a user steps in as described below.
Snapshots that belong together change in one transaction.

A folder cannot be swapped atomically, so it is restored in place. While the folder is held, its current files are
copied to the new snapshot, and then the folder is overwritten from the source. After a crash, the folder is saved once
more and overwritten again. After a failure it is not overwritten again, because somebody may be repairing it by hand.
It stays held until a user abandons the restore or requests another one. A volume whose directory is a mount point or a
symbolic link is also restored in place, because a swap would move the mount or link away.

If the user discards the current data, a restore saves nothing, and overwrites an existing volume in place.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.aggregates.values.volume.folders import Data, Volume, parse_data
from engine.lib.errors import NameInUseError, Reason, Rejected

RESUMED = "-resumed"
"""Follows the name of a restore in that of the snapshot which is taken before it continues after a crash."""


def volume_of(reference: str) -> VolumeName:
    """Return the volume name or folder path in a snapshot's reference, such as `data` for `data@monday`."""
    return VolumeName(reference.rpartition("@")[0])


class ProjectData(msgspec.Struct, frozen=True, kw_only=True):
    """Information about a Compose project, stored with each snapshot that was taken of the project as a whole.

    Attributes:
        sources: All volumes and folders that got a snapshot together.
        images: The image of each service, as `REPOSITORY@DIGEST`, or as its id if it has no repository digest.
    """

    name: str
    sources: tuple[str, ...]
    images: Mapping[str, str]


class SnapshotSpec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The source and the settings of a snapshot.

    Attributes:
        snapshot_id: The id under which the snapshot's files are stored. Unlike `VOLUME@NAME`, it is never reused.
        source: The volume, folder or snapshot that is copied; "" for an archive.
        labels: The volume's labels. A restore uses them if it has to create the volume again.
        limit: The volume's option `size`, or "".
        keep_for_ns: How long the snapshot is kept, in ns. It stays longer if an upgrade needs it. None for a snapshot
            that a user has taken, which does not expire.
        identity: For a folder, an id that distinguishes the directory from a later one at the same path.
        is_file: The path is that of a single file, not of a folder.
        in_place: This is a restore that overwrites the volume instead of swapping it. That is done if the volume's
            directory is a mount point or a link, or if its current data is discarded.
        left_out: Paths inside a folder that the snapshot excludes, such as `/media`. A restore does not touch them.
        has_any_size: The size limit `folder-snapshot-limit` is waived for this snapshot, and for the data that its
            restore replaces.
        is_for_backup: `docker backup` reads the snapshot, and mounts the left-out paths on empty entries in it.
    """

    snapshot_id: str
    source: str = ""
    labels: Mapping[str, str] = {}
    limit: str = ""
    keep_for_ns: int | None = None
    identity: str = ""
    is_file: bool = False
    project: ProjectData | None = None
    in_place: bool = False
    left_out: tuple[str, ...] = ()
    has_any_size: bool = False
    is_for_backup: bool = False


class SnapshotCommand(Command, frozen=True, kw_only=True):
    reference: str

    @property
    @override
    def key(self) -> str:
        return self.reference


class CreateSnapshot(SnapshotCommand, frozen=True, kw_only=True):
    at: int
    spec: SnapshotSpec

    @property
    def data(self) -> Data:
        return parse_data(volume_of(self.reference), self.spec.identity, is_file=self.spec.is_file)

    @property
    def is_in_place(self) -> bool:
        """Whether a restore overwrites the data instead of swapping directories. Always true for a folder."""
        return self.spec.in_place or not isinstance(self.data, Volume)


class HoldSource(SnapshotCommand, frozen=True, kw_only=True):
    """Keep containers from starting on a volume or folder that is being copied, or restored in place.

    The same transaction pauses the running containers that are listed in `paused`.
    """

    at: int
    paused: tuple[ContainerID, ...]


class ReportSourceReleased(SnapshotCommand, frozen=True, kw_only=True):
    """Report that the containers that were paused for a snapshot or a restore are no longer paused."""


class ReportSnapshotCreated(SnapshotCommand, frozen=True, kw_only=True):
    size_bytes: int


class ReportSnapshotFailed(SnapshotCommand, frozen=True, kw_only=True):
    """Report that a snapshot has failed. Does nothing unless the snapshot with this id is being created."""

    snapshot_id: str
    error: str


class SwapSnapshot(SnapshotCommand, frozen=True, kw_only=True):
    """Request the last step of a restore or a clone, which swaps or overwrites the files of the volume or folder.

    Attributes:
        size_bytes: The size of the volume's present files.
        keep: Whether the present files stay as the snapshot. False for a volume created in the same transaction,
            and if the user discards them.
    """

    at: int
    size_bytes: int
    keep: bool


class SwapSnapshotBack(SnapshotCommand, frozen=True, kw_only=True):
    """Undo a restore, so that the volume gets back the files that it had before. Repeating it does nothing."""

    at: int
    size_bytes: int


class ReportSnapshotSwapped(SnapshotCommand, frozen=True, kw_only=True):
    pass


class ReportSwapFailed(SnapshotCommand, frozen=True, kw_only=True):
    error: str


class AbandonSwap(SnapshotCommand, frozen=True, kw_only=True):
    """Give up a failed restore, so that containers can start on the volume or folder again.

    Does nothing unless this snapshot belongs to a failed restore that still blocks such starts.
    """


class KeepSnapshot(SnapshotCommand, frozen=True, kw_only=True):
    """Remove a snapshot's expiry time, so that it stays until a user deletes it.

    Does nothing if the snapshot is not ready, or has no expiry time.
    """


class RemoveSnapshot(SnapshotCommand, frozen=True, kw_only=True):
    pass


class ReportSnapshotRemoved(SnapshotCommand, frozen=True, kw_only=True):
    pass


class SnapshotRequested(Event, frozen=True, kw_only=True):
    """Files are being copied for a snapshot, a restore or a clone."""

    NAME: ClassVar[str] = "snapshot.requested"
    at: int
    spec: SnapshotSpec


class SnapshotSourceHeld(Event, frozen=True, kw_only=True):
    """A volume or folder is frozen for the last pass of a copy, or for a restore in place.

    The containers in `paused` are paused, and no other container may start on it.
    """

    NAME: ClassVar[str] = "snapshot.source_held"
    at: int
    paused: tuple[ContainerID, ...] = ()


class SnapshotSourceReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "snapshot.source_released"


class SnapshotCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "snapshot.created"
    size_bytes: int


class SnapshotFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "snapshot.failed"
    error: str


class SnapshotSwapRequested(Event, frozen=True, kw_only=True):
    """The files for a restore or a clone are ready, and are about to replace the volume's current files.

    No container can start on the volume until that is done.
    """

    NAME: ClassVar[str] = "snapshot.swap_requested"
    at: int
    size_bytes: int = 0
    keep: bool = True
    back: bool = False
    """The volume gets its former files again, because a rollback has failed."""


class SnapshotSwapped(Event, frozen=True, kw_only=True):
    """A restore or a clone has replaced the files of the volume or folder.

    If the former files are kept, the snapshot now has them. Otherwise the snapshot is removed.
    """

    NAME: ClassVar[str] = "snapshot.swapped"


class SnapshotSwapFailed(Event, frozen=True, kw_only=True):
    """A restore has failed, possibly halfway. Containers remain blocked from starting on its volume or folder."""

    NAME: ClassVar[str] = "snapshot.swap_failed"
    error: str


class SnapshotSwapAbandoned(Event, frozen=True, kw_only=True):
    """A failed restore was given up, so containers can start on its volume or folder again.

    That happens when the snapshot that it restored from is removed, or when another restore replaces the data.
    """

    NAME: ClassVar[str] = "snapshot.swap_abandoned"


class SnapshotKept(Event, frozen=True, kw_only=True):
    """The expiry time of a snapshot was removed. The snapshot now stays until a user deletes it."""

    NAME: ClassVar[str] = "snapshot.kept"


class SnapshotRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "snapshot.remove_requested"


class SnapshotRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "snapshot.removed"


SnapshotEvent = (
    SnapshotRequested
    | SnapshotSourceHeld
    | SnapshotSourceReleased
    | SnapshotCreated
    | SnapshotFailed
    | SnapshotSwapRequested
    | SnapshotSwapped
    | SnapshotSwapFailed
    | SnapshotSwapAbandoned
    | SnapshotKept
    | SnapshotRemoveRequested
    | SnapshotRemoved
)
SnapshotCommands = (
    CreateSnapshot
    | HoldSource
    | ReportSourceReleased
    | ReportSnapshotCreated
    | ReportSnapshotFailed
    | SwapSnapshot
    | SwapSnapshotBack
    | ReportSnapshotSwapped
    | ReportSwapFailed
    | AbandonSwap
    | KeepSnapshot
    | RemoveSnapshot
    | ReportSnapshotRemoved
)


class SnapshotStatus(enum.Enum):
    """The status of a snapshot.

    ABANDONED means that the copy failed while its source was held. The containers that were paused for it must still
    be unpaused.
    """

    ABSENT = "absent"
    COPYING = "copying"
    HOLDING = "holding"
    ABANDONED = "abandoned"
    SWAPPING = "swapping"
    READY = "ready"
    REMOVING = "removing"


S = SnapshotStatus
TRANSITIONS: dict[tuple[SnapshotStatus, type[Event]], tuple[SnapshotStatus, str]] = {
    (S.ABSENT, SnapshotRequested): (S.COPYING, "user"),
    (S.COPYING, SnapshotSourceHeld): (S.HOLDING, "user"),
    (S.HOLDING, SnapshotSourceReleased): (S.COPYING, "user"),
    (S.COPYING, SnapshotCreated): (S.READY, "user"),
    (S.COPYING, SnapshotFailed): (S.REMOVING, "user or snapshots reactor"),
    (S.HOLDING, SnapshotFailed): (S.ABANDONED, "user or snapshots reactor"),
    (S.ABANDONED, SnapshotSourceReleased): (S.REMOVING, "snapshots reactor"),
    (S.COPYING, SnapshotSwapRequested): (S.SWAPPING, "user"),
    (S.HOLDING, SnapshotSwapRequested): (S.SWAPPING, "user"),
    (S.READY, SnapshotSourceReleased): (S.READY, "snapshots reactor"),
    (S.READY, SnapshotSwapRequested): (S.SWAPPING, "upgrade workflow"),
    (S.SWAPPING, SnapshotSwapped): (S.READY, "snapshots reactor"),
    (S.SWAPPING, SnapshotSwapFailed): (S.READY, "snapshots reactor"),
    (S.READY, SnapshotSwapAbandoned): (S.READY, "user"),
    (S.READY, SnapshotKept): (S.READY, "upgrade workflow"),
    (S.READY, SnapshotRemoveRequested): (S.REMOVING, "user"),
    (S.REMOVING, SnapshotRemoved): (S.ABSENT, "snapshots reactor"),
}


class SnapshotState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One snapshot. After its removal the state is ABSENT again, so that the name can be reused.

    Attributes:
        reference: `VOLUME@NAME`.
        taken_at: The point in time whose data the snapshot contains, in ns.
        paused: The containers that were paused for the copy, and must be unpaused after it. When a folder is restored,
            they stay paused until it has been overwritten.
        error: Why the restore has failed, or "".
    """

    reference: str
    status: SnapshotStatus = SnapshotStatus.ABSENT
    spec: SnapshotSpec = SnapshotSpec(snapshot_id="")
    taken_at: int = 0
    size_bytes: int = 0
    paused: tuple[ContainerID, ...] = ()
    keep: bool = True
    is_swapped_back: bool = False
    error: str = ""
    is_abandoned: bool = False

    @property
    def is_stuck(self) -> bool:
        """Whether this is a failed restore that still keeps containers from starting on its volume or folder."""
        return self.status is S.READY and bool(self.error) and not self.is_abandoned

    @property
    def awaits_release(self) -> bool:
        """Whether this snapshot belongs to a restore that has ended, but whose containers are still paused."""
        return self.status is S.READY and bool(self.paused)

    @property
    def expires_at(self) -> int | None:
        return None if self.spec.keep_for_ns is None else self.taken_at + self.spec.keep_for_ns

    @property
    def volume(self) -> VolumeName:
        return volume_of(self.reference)

    @property
    def data(self) -> Data:
        return parse_data(self.volume, self.spec.identity, is_file=self.spec.is_file)

    @property
    def is_in_place(self) -> bool:
        """Whether a restore overwrites the data instead of swapping directories. Always true for a folder."""
        return self.spec.in_place or not isinstance(self.data, Volume)

    @property
    def name(self) -> str:
        return self.reference.rpartition("@")[2]

    @property
    def held(self) -> Data | None:
        """The volume or folder on which this snapshot blocks container starts now, or None.

        A clone blocks starts on the original volume during the last pass of the copy, and on the new one in the swap.
        """
        if self.status is S.HOLDING and not self.is_in_place:
            return parse_data(self.spec.source)
        return self.data if self.is_stuck or self.status in (S.HOLDING, S.SWAPPING) else None

    def takes_back(self, former: SnapshotState) -> bool:
        """Return whether this snapshot belongs to a restore that undoes a failed rollback.

        Before a rollback restores old data, it saves the current data in a snapshot, here `former`. If the rollback
        fails, the engine restores `former`. A user can restore `former` too, but then the result is false:
        `keep_for_ns` is None for a user's restore.
        """
        return self.spec.source == former.reference and self.spec.keep_for_ns is not None


def initial(key: str) -> SnapshotState:
    return SnapshotState(reference=key)


def evolve(state: SnapshotState, event: SnapshotEvent) -> SnapshotState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case SnapshotRequested():
            return replace(state, spec=event.spec, taken_at=event.at)
        case SnapshotSourceHeld():
            return replace(state, paused=event.paused, taken_at=event.at)
        case SnapshotSourceReleased():
            return replace(state, paused=())
        case SnapshotCreated():
            return replace(state, size_bytes=event.size_bytes)
        case SnapshotSwapRequested():
            return replace(
                state,
                taken_at=event.at,
                size_bytes=event.size_bytes,
                keep=event.keep,
                is_swapped_back=event.back,
                error="",
                is_abandoned=False,
            )
        case SnapshotRemoved():
            return initial(state.reference)
        case SnapshotSwapFailed():
            return replace(state, error=event.error)
        case SnapshotSwapAbandoned():
            return replace(state, is_abandoned=True)
        case SnapshotKept():
            return replace(state, spec=replace(state.spec, keep_for_ns=None))
        case SnapshotFailed() | SnapshotSwapped() | SnapshotRemoveRequested():
            return state
        case _:
            assert_never(event)


def decide(state: SnapshotState, command: SnapshotCommands) -> tuple[Event, ...]:
    match command:
        case CreateSnapshot():
            if state.status is not S.ABSENT:
                raise NameInUseError(Reason.CONFLICT, f"snapshot {state.reference} already exists")
            return (SnapshotRequested(at=command.at, spec=command.spec),)
        case HoldSource():
            return _while_copying(state, SnapshotSourceHeld(at=command.at, paused=command.paused))
        case ReportSourceReleased():
            return (
                (SnapshotSourceReleased(),) if state.status in (S.HOLDING, S.ABANDONED) or state.awaits_release else ()
            )
        case ReportSnapshotCreated():
            return _while_copying(state, SnapshotCreated(size_bytes=command.size_bytes))
        case ReportSnapshotFailed():
            is_open = state.status in (S.COPYING, S.HOLDING) and state.spec.snapshot_id == command.snapshot_id
            return (SnapshotFailed(error=command.error),) if is_open else ()
        case SwapSnapshot():
            request = SnapshotSwapRequested(at=command.at, size_bytes=command.size_bytes, keep=command.keep)
            return (request,) if state.status is S.HOLDING else _while_copying(state, request)
        case SwapSnapshotBack():
            if state.status is not S.READY:
                raise no_such_snapshot(state.reference)
            request = SnapshotSwapRequested(at=command.at, size_bytes=command.size_bytes, back=True)
            return () if state.is_swapped_back else (request,)
        case ReportSnapshotSwapped():
            return _ending(state, SnapshotSwapped()) if state.status is S.SWAPPING else ()
        case ReportSwapFailed():
            return (SnapshotSwapFailed(error=command.error),) if state.status is S.SWAPPING else ()
        case AbandonSwap():
            return _ending(state, SnapshotSwapAbandoned()) if state.is_stuck else ()
        case KeepSnapshot():
            return (SnapshotKept(),) if state.status is S.READY and state.expires_at is not None else ()
        case RemoveSnapshot():
            if state.status is not S.READY or state.paused:
                raise no_such_snapshot(state.reference)
            return (SnapshotRemoveRequested(),)
        case ReportSnapshotRemoved():
            return (SnapshotRemoved(),) if state.status is S.REMOVING else ()
        case _:
            assert_never(command)


def _ending(state: SnapshotState, event: Event) -> tuple[Event, ...]:
    """Return the last event of a restore, and the removal of its snapshot unless that keeps the former data."""
    return (event,) if state.keep else (event, SnapshotRemoveRequested())


def _while_copying(state: SnapshotState, event: Event) -> tuple[Event, ...]:
    if state.status is not S.COPYING:
        raise Rejected(Reason.CONFLICT, f"snapshot {state.reference} is {state.status.value}")
    return (event,)


def no_such_snapshot(reference: str) -> Rejected:
    return Rejected(Reason.NOT_FOUND, f"no such snapshot: {reference}")


DECIDER: Decider[SnapshotState] = Decider(
    name="snapshot",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is S.ABSENT,
    commands=SnapshotCommands.__args__,
    events=SnapshotEvent.__args__,
    endings=(SnapshotRemoved,),
)
