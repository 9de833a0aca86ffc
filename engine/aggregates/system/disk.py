"""The engine's disks: which folders of the data root are on other disks, and what was deleted to free space.

One stream, `disk:host`. Removed images, build results and files kept for undo also have events in their own streams.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.data_root import Placement
from engine.aggregates.values.ids import ContainerID

HOST = "host"
REACTOR = "disk"
"""The name of the reactor that frees space, as in the actor of its events."""


class FreeingStep(enum.Enum):
    """The kinds of data that the engine deletes when disk space is low, in the order in which it deletes them.

    Attributes:
        KEPT_LAYERS: The layers of removed images that are kept for `docker undo`, if the images came from a registry or
            were pushed to one.
        BUILD_CACHE: Results of build steps, build contexts and cache mounts.
        ROTATED_OUTPUT: Rotated log files of containers.
        UNUSED_IMAGES: Images that were pulled, and not used for a long time.
        KEPT_FILES: All other files of removed objects that are kept for `docker undo`.
    """

    KEPT_LAYERS = "kept-layers"
    BUILD_CACHE = "build-cache"
    ROTATED_OUTPUT = "rotated-output"
    UNUSED_IMAGES = "unused-images"
    KEPT_FILES = "kept-files"


class DiskCommand(Command, frozen=True, kw_only=True):
    @property
    @override
    def key(self) -> str:
        return HOST


class DiscardOutput(DiskCommand, frozen=True, kw_only=True):
    """Request the deletion of the oldest rotated log files of these containers, to free disk space."""

    containers: tuple[ContainerID, ...]


class ReportFreed(DiskCommand, frozen=True, kw_only=True):
    """Report that the engine has deleted one kind of data, such as build cache, because disk space was low.

    `SpaceFreed` explains the fields.
    """

    step: FreeingStep
    count: int
    freed_bytes: int
    free_bytes: int
    keep_free_bytes: int


class RecordPlacement(DiskCommand, frozen=True, kw_only=True):
    """Record that a folder in the data root is a mount point or a symbolic link, and so may be on another disk.

    A `placement` of None means that the engine no longer expects one there. Does nothing if nothing has changed.
    """

    path: str
    placement: Placement | None


class PlacementChanged(Event, frozen=True, kw_only=True):
    """A folder in the data root is now known to be a mount point or a symbolic link, or no longer is.

    Attributes:
        path: The folder, relative to the data root.
        placement: How the folder is mounted or linked. None if the engine no longer expects a mount or link there,
            because a volume's folder was moved or deleted, or because a user has confirmed that its disk is gone.
    """

    NAME: ClassVar[str] = "disk.placement_changed"
    path: str
    placement: Placement | None


class OutputDiscardRequested(Event, frozen=True, kw_only=True):
    """The oldest rotated log files of these containers are about to be deleted."""

    NAME: ClassVar[str] = "disk.output_discard_requested"
    containers: tuple[ContainerID, ...]


class SpaceFreed(Event, frozen=True, kw_only=True):
    """The engine has deleted one kind of data (`step`), such as build cache, because disk space was low.

    Attributes:
        count: How many images, files or records it has deleted.
        freed_bytes: The size of what it has deleted.
        free_bytes: What was free before the step.
        keep_free_bytes: What the configuration wants to be free.
    """

    NAME: ClassVar[str] = "disk.freed"
    step: FreeingStep
    count: int
    freed_bytes: int
    free_bytes: int
    keep_free_bytes: int


class DiskState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the engine's disks.

    Attributes:
        freed_bytes: The total size of what the engine has deleted to free space.
        placements: The folders that are expected to be mount points or symbolic links, by their paths relative to the
            data root.
    """

    host: str
    freed_bytes: int = 0
    placements: Mapping[str, Placement] = {}


def evolve(state: DiskState, event: OutputDiscardRequested | SpaceFreed | PlacementChanged) -> DiskState:
    match event:
        case SpaceFreed():
            return replace(state, freed_bytes=state.freed_bytes + event.freed_bytes)
        case PlacementChanged():
            placements = {path: placement for path, placement in state.placements.items() if path != event.path}
            if event.placement is not None:
                placements[event.path] = event.placement
            return replace(state, placements=placements)
        case OutputDiscardRequested():
            return state
        case _:
            assert_never(event)


def decide(state: DiskState, command: DiscardOutput | ReportFreed | RecordPlacement) -> tuple[Event, ...]:
    if isinstance(command, RecordPlacement):
        is_known = state.placements.get(command.path) == command.placement
        return () if is_known else (PlacementChanged(path=command.path, placement=command.placement),)
    if isinstance(command, DiscardOutput):
        return (OutputDiscardRequested(containers=command.containers),)
    return (SpaceFreed(**msgspec.structs.asdict(command)),)


DECIDER: Decider[DiskState] = Decider(
    name="disk",
    initial=lambda key: DiskState(host=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(DiscardOutput, ReportFreed, RecordPlacement),
    events=(OutputDiscardRequested, SpaceFreed, PlacementChanged),
)
