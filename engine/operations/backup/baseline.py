"""Compares a project's folders with those of its last good backup.

As with Docker, a container starts on an empty folder if its own is gone, or lies on a disk that is not mounted.
Nothing in that folder shows that the data is absent. If its backups succeeded, `restic forget` would in time remove
those that have the data.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from engine.aggregates.backup import BackupState, MountPoints, SavedFolders
from engine.aggregates.values.volume.folders import TEMPORARY_FOLDER, Folder, is_within
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.formats.project.inventory import Category, Entry, Inventory, Kind, Method
from engine.lib.errors import Reason, Rejected


@dataclasses.dataclass(frozen=True)
class Baseline:
    """What a good backup records about its folders. `BackupSucceeded` describes the attributes."""

    mount_points: MountPoints = dataclasses.field(default_factory=dict)
    folders: SavedFolders = dataclasses.field(default_factory=dict)
    returned_folders: tuple[str, ...] = ()


async def check_baseline(inventory: Inventory, last: BackupState, files: SnapshotReader) -> Baseline:
    """Check that the data of the last good backup is still in its place.

    Returns:
        The baseline for the next backup. What this one excludes keeps its former values.
    Raises:
        Rejected: A disk or a folder of the last backup is gone.
        DriverError: A folder cannot be examined.
    """
    mount_points = await _checked_mount_points(inventory, last, files)
    folders: dict[str, str] = {}
    returned_folders: list[str] = []
    for entry in inventory:
        paths = _paths_of(entry)
        if entry.method is Method.NONE or not entry.exists:
            folders |= {path: last.folders[path] for path in paths if path in last.folders}
        elif paths:
            identity = await files.identity_of(entry.source)
            missing_paths = [path for path in paths if path in last.missing_folders]
            if lost_paths := [path for path in missing_paths if last.folders[path] != identity]:
                raise Rejected(Reason.CONFLICT, _about_lost_folder(inventory.project, lost_paths[0]))
            returned_folders += missing_paths
            if not await files.is_empty(Folder(entry.source)):
                folders |= dict.fromkeys(paths, identity)
    return Baseline(mount_points, folders, tuple(returned_folders))


def _paths_of(entry: Entry) -> list[str]:
    """Return the paths by which a bound folder is known. Other entries and temporary folders have none."""
    if entry.kind is not Kind.FOLDER or not entry.mounts or is_within(Folder(entry.source), TEMPORARY_FOLDER):
        return []
    return sorted({entry.source, *(mount.source for mount in entry.mounts if mount.source.startswith("/"))})


def _about_lost_folder(project: str, folder: str) -> str:
    return (
        f"the last backup had files in {folder}, but that folder was gone when a container needed it, so an empty one "
        "was created: stop the project, move the new folder aside, and move the former one back; if the present folder "
        f"has the data that you want, run `docker backup reset {project}`"
    )


async def _checked_mount_points(inventory: Inventory, last: BackupState, files: SnapshotReader) -> MountPoints:
    project = inventory.project
    remembered = dict(last.mount_points)
    for entry in inventory:
        if entry.source in remembered and entry.category is Category.NO_DATA and entry.mounts:
            problem = f"the last backup had {entry.source}, which is now a pipe, a socket or a device"
            remedy = f"if that was meant, run `docker backup reset {project}`"
            raise Rejected(Reason.CONFLICT, f"{problem}: move the data back; {remedy}")
    trees = (tree for method in (Method.SNAPSHOT, Method.COPY) for tree in inventory.trees(method))
    for tree in (tree for tree in trees if tree.kind is not Kind.VOLUME):
        folder = tree.source
        present = await files.mount_points_of(folder)
        gone = [point for point in remembered.get(folder, ()) if point not in present]
        excluded = [Folder(hole.source) for hole in inventory.holes(tree) if hole.method is Method.NONE]
        for point in gone:
            if not _is_in(point, excluded):
                problem = f"the last backup had files of {folder} from a disk at {point}, which is not mounted now"
                remedy = f"if the disk is gone for good, run `docker backup reset {project}`"
                raise Rejected(Reason.CONFLICT, f"{problem}: mount it and restart the containers; {remedy}")
        remembered[folder] = (*(point for point in present if not _is_in(point, excluded)), *gone)
    return remembered


def _is_in(path: str, folders: Sequence[Folder]) -> bool:
    return any(is_within(Folder(path), folder) for folder in folders)
