"""Compares a project's folders with those of its last good backup.

As with Docker, a container starts on an empty folder if its own is gone, or lies on a disk that is not mounted.
Nothing in that folder shows that the data is absent. If its backups succeeded, `restic forget` would in time remove
those that have the data.
"""

import dataclasses
from collections.abc import Sequence

from engine.aggregates.backup import BackupState, MountPoints, SavedFolder, ServiceMount
from engine.aggregates.values.volume.folders import TEMPORARY_FOLDER, Folder, is_within
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.formats.project.inventory import Category, Entry, Inventory, Kind, Method
from engine.lib import shell
from engine.lib.errors import Reason, Rejected


@dataclasses.dataclass(frozen=True)
class Baseline:
    """What a good backup records about its folders. `BackupSucceeded` describes the attributes."""

    mount_points: MountPoints = dataclasses.field(default_factory=dict)
    folders: tuple[SavedFolder, ...] = ()
    checked_paths: tuple[str, ...] = ()


async def check_baseline(inventory: Inventory, last: BackupState, files: SnapshotReader) -> Baseline:
    """Check that the data of the last good backup is still in its place.

    Returns:
        The baseline for the next backup. What this one excludes keeps its former values.
    Raises:
        Rejected: A disk or a folder of the last backup is gone.
        DriverError: A folder cannot be examined.
    """
    mount_points = await _checked_mount_points(inventory, last, files)
    folders: list[SavedFolder] = []
    unchecked_paths: set[str] = set()
    for entry in filter(_is_bound_folder, inventory):
        paths = {entry.source, *(mount.source for mount in entry.mounts if mount.source.startswith("/"))}
        mounts = {ServiceMount(mount.service, mount.path) for mount in entry.mounts}
        former_folders = [former for former in last.folders if paths & {*former.paths} or mounts & {*former.mounts}]
        if entry.category is Category.EXCLUDED or (entry.exists and entry.method is Method.NONE):
            folders += former_folders
            unchecked_paths |= paths
            continue
        if not entry.exists:
            if former_folders:
                raise _lost_folder(inventory.project, entry, "is gone")
            continue
        identity = await files.identity_of(entry.source)
        if any(last.missing_folders.get(path, identity) != identity for path in paths):
            problem = "was missing when a container needed it, and was created empty"
            raise _lost_folder(inventory.project, entry, problem)
        if not await files.is_empty(Folder(entry.source)):
            folders.append(SavedFolder(identity=identity, paths=tuple(sorted(paths)), mounts=tuple(sorted(mounts))))
        elif any(former.identity != identity for former in former_folders):
            raise _lost_folder(inventory.project, entry, "is another, empty folder")
    checked_paths = tuple(path for path in last.missing_folders if path not in unchecked_paths)
    return Baseline(mount_points, tuple(dict.fromkeys(folders)), checked_paths)


def _is_bound_folder(entry: Entry) -> bool:
    return entry.kind is Kind.FOLDER and bool(entry.mounts) and not is_within(Folder(entry.source), TEMPORARY_FOLDER)


def _lost_folder(project: str, entry: Entry, problem: str) -> Rejected:
    mount = entry.mounts[0]
    return Rejected(
        Reason.CONFLICT,
        shell.message(
            t"the last backup had files for {mount.path} of {mount.service}, but {entry.source} {problem}: stop the "
            t"project, and correct that path or put the former folder in its place; if the data there is what you "
            t"want, also as a copy or from another disk, run `docker backup reset {project}`"
        ),
    )


async def _checked_mount_points(inventory: Inventory, last: BackupState, files: SnapshotReader) -> MountPoints:
    project = inventory.project
    remembered = dict(last.mount_points)
    for entry in inventory:
        if entry.source in remembered and entry.category is Category.NO_DATA and entry.mounts:
            problem = f"the last backup had {entry.source}, which is now a pipe, a socket or a device"
            remedy = shell.message(t"if that was meant, run `docker backup reset {project}`")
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
                remedy = shell.message(t"if the disk is gone for good, run `docker backup reset {project}`")
                raise Rejected(Reason.CONFLICT, f"{problem}: mount it and restart the containers; {remedy}")
        remembered[folder] = (*(point for point in present if not _is_in(point, excluded)), *gone)
    return remembered


def _is_in(path: str, folders: Sequence[Folder]) -> bool:
    return any(is_within(Folder(path), folder) for folder in folders)
