"""Decides what is deleted when the disk runs short: how much, which rotated log files, and which images. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence

from engine.aggregates.image.image import FAILED_STEP, ImageState, ImageStatus
from engine.aggregates.kept import KeptState, ObjectKind
from engine.aggregates.values.ids import ContainerID, ImageID
from engine.config.disk import limit_bytes
from engine.drivers.interfaces.storage import DiskSpace, OutputFiles
from engine.planning.claims import Claim, Claims, Deleter
from engine.planning.image.sizes import freed_sizes
from engine.planning.undo.limits import HEADROOM, sizes_of
from engine.planning.upgrade import targets
from engine.projections.views import Views

SHRUNK_SHARE = 0.9
"""If the free space falls below this share of its earlier value, the engine stops waiting and frees more at once."""
SETTLE_S_MAX = 35.0
"""btrfs shows the space of deleted files after its next commit, which comes every 30 s."""
IMAGES_MAX = 64
"""The most images that one transaction removes."""


def is_short(keep_free: str, disk: DiskSpace) -> bool:
    """Return whether less than `keep_free`, such as `10%`, is free."""
    return disk.free < limit_bytes(keep_free, disk.total)


def missing_bytes(keep_free: str, disk: DiskSpace) -> int:
    """Return how many bytes must still be freed to end a shortage of disk space, including some headroom."""
    return max(0, int(limit_bytes(keep_free, disk.total) * HEADROOM) - disk.free)


def is_space_pending(before: DiskSpace, now: DiskSpace, freed_bytes: int) -> bool:
    """Return whether to wait before deleting more, because the file system does not show the freed space yet.

    Return False if the free space has clearly shrunk since `before`: a program is filling the disk, so waiting is
    unsafe.
    """
    return before.free * SHRUNK_SHARE <= now.free < before.free + freed_bytes // 2


def rotated_to_discard(outputs: Mapping[ContainerID, OutputFiles], needed_bytes: int) -> Mapping[ContainerID, int]:
    """Return how many rotated log files to delete for each container, so that the oldest of all go first."""
    files = [(file, container_id) for container_id, output in outputs.items() for file in output.rotated]
    counts: Counter[ContainerID] = Counter()
    for _, container_id in sorted(files, key=lambda pair: pair[0].written_at):
        if needed_bytes <= 0:
            break
        needed_bytes -= outputs[container_id].rotated[counts[container_id]].size
        counts[container_id] += 1
    return counts


def collectable_images(views: Views, claims: Claims, used_until_ns: int) -> list[ImageState]:
    """Return the images that may be deleted without asking, least recently used first.

    Args:
        views: The current projections.
        claims: The reasons to keep images.
        used_until_ns: An image that was used after this time stays.
    """
    images = views.images
    uses = views.image_uses

    def is_collectable(state: ImageState) -> bool:
        use = uses.get(state.image_id)
        is_replaceable = use.is_pulled and uses.own_tags.isdisjoint(images.names_of(state.image_id).tags)
        is_unused = use.used_at <= used_until_ns and claims.allow(Deleter.CACHE, (ObjectKind.IMAGE, state.image_id))
        return state.status is ImageStatus.READY and is_replaceable and is_unused

    staying = [state for state in images if not is_collectable(state)]
    staying_layers = {chain_id for state in staying for chain_id in state.chain}
    # The images of an index share its names, so they stay together.
    staying_indexes = {index.descriptor for state in staying for index in images.indexes_of(state.image_id)}
    collectable = [
        state
        for state in images
        if is_collectable(state)
        and staying_layers.isdisjoint(state.chain[-1:])
        and staying_indexes.isdisjoint(index.descriptor for index in images.indexes_of(state.image_id))
    ]
    return sorted(collectable, key=lambda state: uses.get(state.image_id).used_at)


def images_of_build_cache(views: Views) -> list[ImageState]:
    """Return the unnamed images that builds have left behind.

    These are base images that were pulled for `FROM`, images of failed steps, and images whose tag a later build took.
    """
    return [
        state
        for state in views.images
        if state.status is ImageStatus.READY
        and (
            state.origin == FAILED_STEP
            or state.replaced_at
            or (state.bases and views.image_uses.get(state.image_id).is_pulled)
        )
        and not views.images.names_leading_to(state.image_id).all
    ]


def counted_as_build_cache(views: Views) -> list[ImageState]:
    """Return the images whose disk usage is reported as build cache instead of under images.

    These are the unnamed images that builds have left behind, unless an existing container was created from them.
    """
    return [state for state in images_of_build_cache(views) if not views.containers.using_image(state.image_id)]


def holders_of_cached_images(
    views: Views, claims: Claims, records: Sequence[KeptState], needed_bytes: int
) -> list[KeptState]:
    """Return removed containers that undo should give up, so that enough images of the build cache can be deleted.

    Each `compose up --build` removes a container. It takes little space itself, but keeps the replaced image.
    Only `records` may be given up, so an image that anything else needs is ignored. The oldest removals come first.
    """
    allowed = {record.kept_id for record in records}
    holders: dict[str, list[KeptState]] = {}
    for record in views.kept.listed():
        if record.is_intact and (created := record.removed.container) is not None:
            holders.setdefault(created.image_id, []).append(record)
    cached = {state.image_id: state for state in images_of_build_cache(views)}
    images = [
        cached[ImageID(image_id)]
        for image_id, of_image in holders.items()
        if image_id in cached
        and all(record.kept_id in allowed for record in of_image)
        and set(claims.of((ObjectKind.IMAGE, image_id))) == {Claim.UNDO}
    ]
    return [record for state, _ in images_to_collect(views, images, needed_bytes) for record in holders[state.image_id]]


def images_to_collect(
    views: Views, collectable: Sequence[ImageState], needed_bytes: int
) -> list[tuple[ImageState, int]]:
    """Return as many images from the start of `collectable` as must be deleted to free `needed_bytes`.

    Each image comes with the bytes that deleting it frees once the earlier ones are gone. At most IMAGES_MAX images are
    returned, so they may free less than is needed.
    """
    candidates = collectable[:IMAGES_MAX]
    chosen = []
    for state, freed_bytes in zip(candidates, freed_sizes(views, candidates), strict=True):
        if needed_bytes <= 0:
            break
        chosen.append((state, freed_bytes))
        needed_bytes -= freed_bytes
    return chosen


def protected_sizes(views: Views) -> dict[str, int]:
    """Return, for each Compose project, the bytes that are kept for `docker rollback` even if the disk is full.

    They belong to snapshots, and to removed objects such as the images from before the last upgrade. Projects without
    containers are left out.
    """
    records = targets.records_of(targets.protected_objects(views), views)
    sizes = sizes_of(views.kept.listed(), views.images)
    totals = {}
    for state in (state for state in views.upgrades if targets.has_containers(state, views)):
        kept = filter(None, map(records.get, targets.objects_of(targets.protected_members(state))))
        references = {reference for upgrade in targets.protected(state) for reference in upgrade.snapshots}
        snapshots = filter(None, map(views.snapshots.ready, references))
        totals[state.project] = sum(sizes.get(r.kept_id, 0) for r in kept) + sum(s.size_bytes for s in snapshots)
    return totals
