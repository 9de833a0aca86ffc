"""Decides whether a backup continues the group of the last one.

As with Docker, a container starts on an empty folder if its own was moved, and nothing shows whether that was meant.
`restic forget` would in time remove the backups that have the data. But it keeps some of each group.
"""

from collections.abc import Sequence
from contextlib import suppress

from engine.aggregates.backup import Group, SavedSource
from engine.aggregates.values.volume.folders import TEMPORARY_FOLDER, Folder, is_within
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.formats.project.inventory import OTHER_VOLUMES, Category, Entry, Inventory, Kind, Method
from engine.lib.errors import DriverError
from engine.planning.project.inventory import data_of
from engine.projections.views import Views


async def next_group(inventory: Inventory, last: Group, new_name: str, files: SnapshotReader, views: Views) -> Group:
    """Return the group of a backup. With nothing to compare, it is a new one too. Raises DriverError."""
    if inventory.project == OTHER_VOLUMES:  # Its volumes come and go with the projects that are down.
        return Group(name=last.name or new_name)
    saved = (entry for entry in inventory if entry.method is not Method.NONE and _lasts(entry))
    before = {former.source: former for former in last.sources}
    sources = tuple([await _examine(inventory, entry, before.get(entry.source), files, views) for entry in saved])

    async def lost_among(former_sources: Sequence[SavedSource]) -> list[SavedSource]:
        lost = (former for former in former_sources if _is_lost(former, sources))
        return [former for former in lost if not await _is_inside_saved(former, inventory, files)]

    lost = await lost_among(last.sources)
    # What has only stood in for lost data gets a group, but no warning of its own.
    known = {former.source for former in last.lost}
    unexplained = (*await lost_among(last.lost), *(former for former in lost if former.source not in known))
    return Group(name=last.name if last.name and not lost else new_name, sources=sources, lost=unexplained)


def _lasts(entry: Entry) -> bool:
    is_temporary = is_within(Folder(entry.source), TEMPORARY_FOLDER)
    return not is_temporary and (entry.kind is not Kind.FILE or bool(entry.mounts))


async def _examine(
    inventory: Inventory, entry: Entry, former: SavedSource | None, files: SnapshotReader, views: Views
) -> SavedSource:
    source = entry.source
    if not entry.exists:
        return SavedSource(source=source, name=entry.name)
    points: Sequence[str] = ()
    if entry.kind is Kind.VOLUME:  # The restore of a snapshot gives it another directory.
        identity = f"{source} {views.volumes.find(source).created_at}"
    else:
        identity = await files.identity_of(source)
        points = await files.mount_points_of(source)
    has_files = not await files.is_empty(data_of(entry))
    return SavedSource(
        source=source,
        name=entry.name,
        identity=identity,
        is_writable=any(mount.is_writable for mount in entry.mounts) or entry.category is Category.WRITABLE,
        has_files=has_files,
        was_emptied=former is not None and (former.was_emptied or (former.has_files and not has_files)),
        mount_points=tuple(point for point in points if inventory.entry_at(max(point, source, key=len)) is entry),
    )


def _is_lost(former: SavedSource, sources: Sequence[SavedSource]) -> bool:
    now = next((now for now in sources if now.source == former.source), former)
    if not set(former.mount_points) <= set(now.mount_points):
        return True
    # git and rsync replace the folders that containers only read.
    is_replaced = former.is_writable and all(source.identity != former.identity for source in sources)
    is_emptied = not (now.has_files or (former.is_writable and former.was_emptied))
    return former.has_files and (is_replaced or is_emptied)


async def _is_inside_saved(former: SavedSource, inventory: Inventory, files: SnapshotReader) -> bool:
    """Return whether a source is no longer mounted, but is saved with a folder above it, such as the project's."""
    outer = inventory.entry_at(former.source)
    if outer is not None and outer.source != former.source and outer.method is not Method.NONE:
        with suppress(DriverError):
            return await files.identity_of(former.source) == former.identity
    return False
