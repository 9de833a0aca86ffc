"""Records new images and their names in the event log. Apart from `docker undo`, nothing else adds images."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import BUILD, AddImage, ImageState, ImageStatus, RecordSource
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.platform import Platform, rank
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, Target
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.image.names import change_names, keep_target, record_documents
from engine.reactors.placements import Placements


class ImageRegistrar:
    """Records new images, their tags and their repository digests in the event log.

    Attributes:
        host: The host's platform. If a name covers images for several platforms, it selects the best match for this
            one.
        names_lock: Must be held while changing an image name or deleting an image, from reading the current names until
            the change is committed.
    """

    def __init__(self, store: StateStore, host: Platform, placements: Placements) -> None:
        self._store = store
        self._images = store.views.images
        self._placements = placements
        self.host = host
        self.names_lock = trio.Lock()

    async def add(
        self,
        *images: AddImage,
        cause: Cause,
        names: Sequence[Reference] = (),
        target: Digest | None = None,
        documents: Documents = NO_DOCUMENTS,
        also: Sequence[Command] = (),
        is_requested: bool = False,
    ) -> None:
        """Record the images of one index or manifest, with their names, in one transaction.

        If one of the images is being removed, this first waits for that removal to end.

        Args:
            images: One image, or several platforms of an index.
            cause: The cause to record with the events.
            names: The tags and repository digests that refer to the target from now on.
            target: The digest of the index or manifest; None for an image alone.
            documents: The indexes and manifests that have arrived, with all their blobs.
            also: Further commands, for the end of the transaction.
            is_requested: The names are repository digests for which a client has asked (`Target.is_requested`).

        Raises:
            MissingDiskError: The disk for blobs or layers is not mounted. The files were written to its empty mount
                point, and would be hidden once it is mounted.
        """
        await self._placements.require((DataFolder.CONTENT, DataFolder.LAYERS))
        while True:
            for image in images:
                await self._until_not_removing(image.image_id)
            try:
                async with self.names_lock:
                    digest = target or Digest(images[0].image_id)
                    naming = self._naming(images, names, digest, documents, is_requested)
                    await self._append((*images, *record_documents(documents), *naming, *also), cause)
            except Rejected as error:
                if error.reason is not Reason.CONFLICT:
                    raise
                await trio.sleep(0.002)  # a removal was decided just now, and is visible after its commit
            else:
                return

    async def tag(self, text: str, reference: Reference, cause: Cause) -> None:
        """Point the tag `reference` at the image that `text` identifies by name, digest or id (`docker tag`).

        If the image was pulled by its digest in the tag's repository, it is now as if it had been pulled by the tag:
        it becomes dangling when the tag moves on. `docker upgrade` pulls in this way.

        Raises:
            Rejected: NOT_FOUND, or CONFLICT while the image is being removed.
        """
        async with self.names_lock:
            target = self._images.resolve(text).current_target
            targets = self._targets([str(reference)], target)
            by_digest = self._images.named(f"{reference.repository}@{target.digest}")
            if by_digest is not None and by_digest.target.is_requested:
                targets[by_digest.name] = replace(by_digest.target, is_requested=False)
            await self._set(targets, cause)

    async def add_pushed_digest(self, reference: Reference, target: Target, cause: Cause) -> None:
        """Record the name `repository@digest` for an image or index that has just been pushed.

        Each image that a pull of this name can select by its platform gets the name as a source, so that `docker undo`
        can pull it. Nothing is recorded if the image was removed during the push.
        """
        async with self.names_lock:
            if resolved := self._images.default_of(target):
                name = str(reference)
                targets = self._targets([name], resolved.current_target)
                naming = change_names(self._images, targets, self._store.clock.now_ns())
                images = (choice.image for choice in self._images.choices(target) if choice.has_unique_platform)
                sources = (RecordSource(image_id=image.image_id, reference=name) for image in images)
                await self._append((*naming, *sources), cause)

    async def add_digests(
        self, image_id: ImageID, names: Sequence[str], requested: Sequence[str], cause: Cause
    ) -> None:
        """Give an image that was imported from Docker the `repository@digest` names that it had there.

        `requested` are those of them that were pulled as such, and so keep the image from being dangling. Names that
        already exist are skipped. Raises Rejected.
        """
        requested_names = _digest_names(requested)
        async with self.names_lock:
            free = [name for name in _digest_names(names) if self._images.named(name) is None]
            if free:
                target = self._images.resolve(image_id).target
                await self._set({name: replace(target, is_requested=name in requested_names) for name in free}, cause)

    def _naming(
        self,
        images: Sequence[AddImage],
        names: Sequence[Reference],
        digest: Digest,
        documents: Documents,
        is_requested: bool,
    ) -> Iterator[Command]:
        best = min(images, key=lambda image: rank(image.platform, self.host))
        target = Target(digest=digest, image_id=best.image_id)
        earlier = self._images.default_of(target)
        if earlier is not None and rank(earlier.platform, self.host) < rank(best.platform, self.host):
            target = earlier.current_target
        targets = self._targets(map(str, names), target, is_requested=is_requested)
        targets = self._former_digests(targets, documents) | targets
        built = [image.image_id for image in images if image.origin == BUILD]
        yield from change_names(self._images, targets, self._store.clock.now_ns(), built=built)
        for image in () if names else images:
            yield from keep_target(self._images, image.image_id, target)

    def _former_digests(self, targets: Mapping[str, Target], documents: Documents) -> dict[str, Target]:
        """Take the other platforms from the digests that tags leave behind, if their own image keeps the tag.

        That image does not become dangling, so no prune would ever reach the other platforms of the former index.
        """
        listed = {entry.digest for index in documents.indexes for entry in index.entries}
        narrowed = {}
        for name, target in targets.items():
            before = None if "@" in name else self._images.named(name)
            if before is None or before.target.digest == target.digest:
                continue
            former = self._images.named(f"{parse(name).repository}@{before.target.digest}")
            if former is None or former.target.is_requested:
                continue
            image_id = former.image.image_id
            keeps_tag = image_id == target.image_id or former.digest in listed
            has_other_tags = not targets.keys() >= set(self._images.names_with_target(former.target.digest).tags)
            others = sorted({choice.image.image_id for choice in self._images.choices(former.target)} - {image_id})
            if others and keeps_tag and not has_other_tags:
                narrowed[former.name] = replace(former.current_target, without=(*former.target.without, *others))
        return narrowed

    def _targets(self, names: Iterable[str], target: Target, *, is_requested: bool = False) -> dict[str, Target]:
        """Give names a target. A name that was requested stays so, and does not pass that on to another."""
        return {name: replace(target, is_requested=is_requested or self._images.is_requested(name)) for name in names}

    async def _set(self, targets: Mapping[str, Target], cause: Cause) -> None:
        commands = change_names(self._images, targets, self._store.clock.now_ns())
        await self._append(tuple(commands), cause)

    async def _append(self, commands: Sequence[Command], cause: Cause) -> None:
        with trio.CancelScope(shield=True):  # The next holder of the lock must see this commit.
            await self._store.log.execute(*commands, cause=cause)

    async def _until_not_removing(self, image_id: ImageID) -> None:
        """Wait for a removal to end. The images reactor completes every removal, so there is no deadline."""

        def settled(state: ImageState) -> bool:
            return state.status is not ImageStatus.REMOVING

        await self._store.pump.outcome(IMAGE, image_id, settled)


def _digest_names(texts: Iterable[str]) -> list[str]:
    """Return the references that have a digest, in the canonical form `repository@digest`. Raises Rejected."""
    return [f"{name.repository}@{name.digest}" for name in map(parse, texts) if name.digest]
