"""Composes the transactions that change the names of images, and those that delete images. Pure.

They are planned from the projection, so the caller holds `ImageRegistrar.names_lock` until they are committed.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.image.image import NoteReplaced, RecordSource, RemoveImage, TagImage, UntagImage
from engine.aggregates.image.manifest import ForgetManifest, RecordIndex, RecordManifest
from engine.aggregates.image.name import RemoveImageName, SetImageName
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.target import Documents, Target
from engine.projections.images import Images


def record_documents(documents: Documents) -> Iterator[Command]:
    yield from (RecordManifest(manifest=manifest) for manifest in documents.manifests)
    yield from (RecordIndex(index=index) for index in documents.indexes)


def change_names(
    images: Images,
    targets: Mapping[str, Target | None],
    at: int,
    *,
    implied: Collection[str] = (),
    deletions: Sequence[RemoveImage] = (),
    built: Collection[str] = (),
) -> Iterator[Command]:
    """Yield the commands that set and remove image names, and then delete images with their manifests and indexes.

    An image can lose all its names without being deleted. It then keeps a link to the index or manifest through which
    it was named (`keep_target`).

    Args:
        images: The current projection.
        targets: The new target of each canonical name; None removes the name.
        at: The time, in ns.
        implied: The removed names for which `/events` shows no `untag` message.
        deletions: The images to delete.
        built: The ids of the images that a build has made, if it is that build which sets the names.
    """
    former_targets: dict[Target, None] = {}
    for name, target in targets.items():
        before = images.named(name)
        if before is not None:
            former_targets[before.target] = None
            if target is None or target.image_id != before.image.image_id:
                is_implied = target is not None or name in implied
                yield UntagImage(image_id=before.image.image_id, reference=name, implied=is_implied)
        yield from (RemoveImageName(name=name),) if target is None else _set_name(name, target, at)
    deleted = {deletion.image_id for deletion in deletions}
    still_named = {target.image_id for target in targets.values() if target is not None}
    last_targets = {
        choice.image.image_id: target for target in reversed(former_targets) for choice in images.choices(target)
    }
    for image_id, target in last_targets.items():
        if image_id not in deleted | still_named and targets.keys() >= set(images.names_leading_to(image_id).all):
            yield from keep_target(images, image_id, target)
            if built and image_id not in built:
                yield NoteReplaced(image_id=image_id, at=at)
    for deletion in deletions:
        documents = images.documents_only_of(deletion.image_id, deleted)
        yield RemoveImageName(name=deletion.image_id)
        yield from (ForgetManifest(digest=digest) for digest in documents.digests)
        yield replace(deletion, blobs=tuple(sorted(documents.blobs)))


def keep_target(images: Images, image_id: ImageID, target: Target) -> Iterator[Command]:
    """Yield the command that links an unnamed image to its index or manifest (`target`).

    Normally a tag provides that link. Here the image's own id is recorded as a name for the target instead. Nothing is
    yielded if the link exists already.
    """
    if images.kept_target(image_id).digest != target.digest:
        yield SetImageName(name=image_id, target=replace(target, image_id=image_id, is_pinned=True))


def _set_name(name: str, target: Target, at: int) -> Iterator[Command]:
    # The command for the image also refuses the transaction if the image is being removed.
    if "@" in name:
        yield RecordSource(image_id=target.image_id, reference=name)
    else:
        yield TagImage(image_id=target.image_id, at=at, reference=name, target=target.digest)
    yield SetImageName(name=name, target=target)
