"""Decides which removed objects `docker undo` stops keeping. Pure.

There are limits on their age, their number and their total size, and a minimum of free disk space.
"""

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from engine.aggregates.kept import DiscardKept, KeptState, ObjectKind
from engine.aggregates.values.data_root import DataFolder
from engine.config.disk import limit_bytes
from engine.config.undo import MIN_FREE, UndoConfig
from engine.drivers.interfaces.storage import DiskSpace
from engine.planning.actors import user_of
from engine.planning.image.sizes import Part, layer_parts, own_sizes
from engine.planning.transactions import volume_names
from engine.projections.images import Images

Sizes = Mapping[str, int]
"""The bytes that each record keeps on the disk, by its id. Records that are not measured yet are missing."""

Disks = Mapping[ObjectKind, DiskSpace]
"""The file system on which each kind of object has its files."""
FOLDERS = {
    ObjectKind.CONTAINER: DataFolder.ROOTFS,
    ObjectKind.IMAGE: DataFolder.LAYERS,
    ObjectKind.VOLUME: DataFolder.VOLUMES,
}
"""The folder for whose file system an object counts. A container's output and an image's blobs count with it."""

HEADROOM = 1.2
"""When space is short, files are deleted until this multiple of the limit is free.

Otherwise the next write would cross the limit again.
"""


def no_room(limit: str, disk: DiskSpace) -> str:
    """Return a message if the disk is too full to keep files for `docker undo`; otherwise "".

    It is too full if less than `limit`, such as `15%`, is free, or if it has no free inodes.
    """
    if disk.is_out_of_inodes:
        return "the disk had no free inodes"
    return f"less than {limit} of the disk was free" if disk.free < limit_bytes(limit, disk.total) else ""


def shortage_of(config: UndoConfig, disk: DiskSpace) -> tuple[str, str]:
    """Return why the disk is too full to keep files for `docker undo`, and why it is too full to keep image layers.

    The two have separate limits on free space. A text is "" if there is enough room.
    """
    return no_room(config.min_free or MIN_FREE, disk), no_room(config.min_free_for_images, disk)


def next_expiry(records: Iterable[KeptState], config: UndoConfig, now_ns: int) -> int:
    """Return the next time after `now_ns` at which an undo record may expire, in ns; `sys.maxsize` if there is none."""
    times = (at for record in records for at in (record.until, record.at + config.keep_for_ns))
    return min((at for at in times if at > now_ns), default=sys.maxsize)


def sizes_of(records: Sequence[KeptState], images: Images) -> Sizes:
    """Return the bytes that each undo record takes on the disk, by record id. Unknown sizes are left out.

    A layer that several removed images share counts for the newest record. It is not counted if an existing image uses
    it.
    """
    held = {str(record.kept_id): image for record in records if (image := record.held_image) is not None}
    sizes = dict(zip(held, own_sizes(list(held.values()), _parts_of(images) if held else ()), strict=True))
    for record in records:
        if record.kept_id in held:
            continue
        if not has_files(record):
            sizes[record.kept_id] = 0
        elif record.size is not None:
            sizes[record.kept_id] = record.size
    return sizes


def bytes_to_pull(records: Iterable[KeptState], images: Images) -> int:
    """Return the disk space needed to pull the removed images in these undo records again.

    Layers and blobs that existing images already have are not counted.
    """
    removed = [record.removed.image for record in records if record.removed.image is not None]
    return sum(own_sizes(removed, _parts_of(images)))


def _parts_of(images: Images) -> set[Part]:
    return layer_parts(images.layers) | {Part(digest, is_layer=False) for digest in images.blobs}


def has_files(record: KeptState) -> bool:
    removed = record.removed
    return record.is_intact and (removed.container or removed.volume or record.held_image) is not None


def is_unmeasured(record: KeptState) -> bool:
    return record.size is None and record.removed.image is None and has_files(record)


def has_data(record: KeptState) -> bool:
    """Return whether an undo record may hold the only copy of some files, so that discarding it could lose data."""
    return has_files(record) and not record.is_empty and not is_replaceable(record)


def is_replaceable(record: KeptState) -> bool:
    """Return whether an undo record holds an image that is known from a registry, and so could be pulled again."""
    return record.held_image is not None and bool(record.held_image.sources)


def eviction_order(records: Iterable[KeptState]) -> list[KeptState]:
    """Return the records with files, in the order in which they are deleted to free space.

    Images that can be pulled again come first, volumes last, and otherwise the oldest first.
    """
    return sorted(
        filter(has_files, records), key=lambda record: (not is_replaceable(record), record.removed.volume is not None)
    )


def enough_of(ordered: Iterable[KeptState], sizes: Sizes, needed_bytes: int) -> Iterator[KeptState]:
    """Yield undo records from the start of `ordered`, until discarding them would free `needed_bytes`.

    A record of unknown size may already free enough. So after such a record, this stops at the first volume rather than
    lose its data. The caller then checks the free space again.
    """
    is_uncertain = False
    for record in ordered:
        if needed_bytes <= 0 or (is_uncertain and record.removed.volume is not None):
            return
        yield record
        needed_bytes -= sizes.get(record.kept_id, 0)
        is_uncertain = is_uncertain or record.kept_id not in sizes


def without_surplus(chosen: Sequence[KeptState], sizes: Sizes, needed_bytes: int) -> list[KeptState]:
    """Return the undo records that were chosen for discarding, without those that can be spared after all.

    For example, a large volume at the end of the list may free `needed_bytes` by itself. Only volumes and containers
    are spared, starting from the end of the list.
    """
    surplus_bytes = sum(sizes.get(record.kept_id, 0) for record in chosen) - needed_bytes
    spared = set()
    for record in reversed(chosen):
        size = sizes.get(record.kept_id)
        if record.removed.image is None and size is not None and size <= surplus_bytes:
            spared.add(record.kept_id)
            surplus_bytes -= size
    return [record for record in chosen if record.kept_id not in spared]


def freeing(ordered: Sequence[KeptState], sizes: Sizes, needed_bytes: int) -> list[KeptState]:
    """Return the records to discard so that this many bytes are freed, as far as possible."""
    return without_surplus(list(enough_of(ordered, sizes, needed_bytes)), sizes, needed_bytes)


def on_file_system(records: Iterable[KeptState], disks: Disks, file_system: str) -> list[KeptState]:
    """Return the undo records whose files are on the given file system.

    `disks` tells on which file system each kind of object, such as volumes, is stored.
    """
    kinds = {kind for kind, disk in disks.items() if disk.file_system == file_system}
    return [record for record in records if record.removed.kind in kinds]


def over_any_space(records: Sequence[KeptState], sizes: Sizes, config: UndoConfig, disks: Disks) -> list[DiscardKept]:
    """Return the commands that discard undo records to meet the limits on disk space, on each file system."""
    discards: list[DiscardKept] = []
    for file_system, disk in {disk.file_system: disk for disk in disks.values()}.items():
        discards += over_space(on_file_system(records, disks, file_system), sizes, config, disk)
    return discards


def over_space(
    records: Sequence[KeptState], sizes: Sizes, config: UndoConfig, disk: DiskSpace
) -> tuple[DiscardKept, ...]:
    """Return the commands that discard undo records if one disk is too full, or if the records take too much of it.

    One call enforces only one limit. The caller executes the commands, measures the disk and calls again.
    """
    ordered = eviction_order(records)
    share = limit_bytes(config.max_size, disk.total)
    images = [record for record in ordered if record.held_image is not None]
    oversized = [record for record in ordered if sizes.get(record.kept_id, 0) > share]

    def shortage(limit: str) -> int:
        return max(1, int(limit_bytes(limit, disk.total) * HEADROOM) - disk.free)

    min_free = config.min_free or MIN_FREE
    if reason := no_room(min_free, disk):
        chosen = freeing(ordered, sizes, shortage(min_free))
    elif images and (reason := no_room(config.min_free_for_images, disk)):
        chosen = freeing(images, sizes, shortage(config.min_free_for_images))
    else:
        reason = f"kept files may take at most {config.max_size} of the disk"
        chosen = oversized or freeing(ordered, sizes, sum(sizes.get(record.kept_id, 0) for record in ordered) - share)
    return tuple(DiscardKept(kept_id=record.kept_id, reason=reason) for record in chosen)


def over_time_or_number(records: Sequence[KeptState], config: UndoConfig, now_ns: int) -> tuple[DiscardKept, ...]:
    """Return the commands that discard undo records which have expired, or which exceed the limit on their number.

    If undo is turned off, all of `records` are discarded. They must be sorted oldest first, and must not include any
    that a rollback needs.
    """
    if not config.enabled:
        return tuple(
            DiscardKept(kept_id=record.kept_id, reason="undo is turned off", forget=True) for record in records
        )
    expired: list[KeptState] = []
    current: list[KeptState] = []
    for record in records:
        (expired if now_ns >= min(record.until, record.at + config.keep_for_ns) else current).append(record)
    return (
        *(DiscardKept(kept_id=record.kept_id, reason="it has expired", forget=True) for record in expired),
        *_over_number(current, config.max_objects),
    )


def _last_records_of_users(records: Sequence[KeptState], surplus: Collection[str]) -> set[str]:
    """Return the id of the last record of each user who keeps any.

    It stays listed even if it is discarded. Otherwise `docker undo` would restore an earlier one in its place.
    """
    user_by_actor = {actor: user_of(actor) for actor in {record.by.actor for record in records}}
    last_by_user = {user_by_actor[record.by.actor]: record.kept_id for record in records}
    return {last_by_user[user_by_actor[record.by.actor]] for record in records if record.kept_id not in surplus}


def _over_number(records: Sequence[KeptState], limit: int) -> Iterator[DiscardKept]:
    """Discard the oldest records beyond the limit, which applies to each of three groups separately.

    The groups are volumes with data, other objects with data, and objects without data, so none of them displaces
    another. A record is counted once it is measured, unless it has no data and a container with data needs it.
    """
    if len(records) <= limit:
        return
    needed = _needed_by_containers(records)
    with_data = [record for record in records if has_data(record) and not is_unmeasured(record)]
    groups = (
        [record for record in with_data if record.removed.volume is not None],
        [record for record in with_data if record.removed.volume is None],
        [record for record in records if not has_data(record) and record.kept_id not in needed],
    )
    surplus = {record.kept_id for group in groups for record in group[:-limit]}
    if not surplus:
        return
    listed = _last_records_of_users(records, surplus)
    for record in records:
        if record.kept_id in surplus and not (record.kept_id in listed and record.lost):
            reason = f"at most {limit} such objects are kept"
            yield DiscardKept(kept_id=record.kept_id, reason=reason, forget=record.kept_id not in listed)


def _needed_by_containers(records: Sequence[KeptState]) -> set[str]:
    """Return the ids of the records that kept containers with data need in order to be restored.

    For each volume, network and image of such a container, that is its first removal after the container's.
    """
    wanted: set[tuple[ObjectKind, str]] = set()
    needed: set[str] = set()
    for record in records:
        removed = record.removed
        if (created := removed.container) is not None and has_data(record):
            wanted.update((ObjectKind.VOLUME, name) for name in volume_names(created.mounts))
            wanted.update((ObjectKind.NETWORK, attachment.network_id) for attachment in created.networks)
            wanted.add((ObjectKind.IMAGE, created.image_id))
        elif (removed.kind, removed.key) in wanted and (removed.image is None or removed.image.deleted):
            wanted.remove((removed.kind, removed.key))
            needed.add(record.kept_id)
    return needed
