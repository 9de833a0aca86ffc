"""Appends images and names. Only this module and an undo add images and tags to the log.

A name belongs to one image. Moving it to another image affects two streams, so names are moved under one lock, which
covers the look-up of the current owner and the transaction. A name that refers to an index belongs to the image of the
index that best fits the host; the others are its parts (docs/internals/decisions/0012-names-of-indexes.md).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec
import trio

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import (
    AddImage,
    ImageState,
    ImageStatus,
    RecordIndex,
    RecordRepositoryDigest,
    UntagImage,
)
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.manifest import IndexEntry
from engine.aggregates.values.image.platform import Platform, fallbacks, rank
from engine.aggregates.values.image.reference import Reference, parse
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning import transactions
from engine.planning.transactions import NO_DIGEST
from engine.reactors.placements import Placements

_PLATFORMS_MAX = 64
"""Further platforms of an index are not compared with each other."""


class SourceIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The index from which an image was pulled or loaded. Its blob is in the store.

    Attributes:
        manifest: The image's entry in the index.
        entries: All entries.
        layers: See `Membership`.
        attestations: See `Membership`.
        other_entries: See `Membership`.
    """

    index: Descriptor
    manifest: Descriptor
    entries: tuple[IndexEntry, ...] = ()
    layers: tuple[Descriptor, ...] = ()
    attestations: tuple[Descriptor, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()

    @property
    def manifests(self) -> Mapping[Digest, IndexEntry]:
        """The first entry of each manifest."""
        return {entry.descriptor.digest: entry for entry in reversed(self.entries)}

    def better_platforms(self, manifest: Descriptor) -> tuple[Platform, ...]:
        """Return `Membership.better_platforms` for one of the manifests."""
        entries = (entry for entry in self.entries if entry.descriptor.digest == manifest.digest)
        own = {entry.platform.normalized for entry in entries if entry.platform}
        listed = list(dict.fromkeys(entry.platform for entry in self.entries if entry.platform))[:_PLATFORMS_MAX]
        others = (platform.normalized for platform in listed if platform.normalized not in own)
        # A platform between two of the manifest's own must not hide it from the higher one.
        return tuple(platform for platform in others if own and own.issubset(fallbacks(platform)))


def _variant_in(entry: IndexEntry, image: ImageState) -> Platform | None:
    """Return an image's platform with the variant that its entry states, if that is another one."""
    if entry.platform is None or image.platform is None or entry.platform.architecture != image.platform.architecture:
        return None
    stated = msgspec.structs.replace(image.platform, variant=entry.platform.variant or image.platform.variant)
    return None if stated.normalized == image.platform.normalized else stated


class ImageRegistrar:
    """Adds images to the log, and moves names between them."""

    def __init__(self, store: StateStore, host: Platform, placements: Placements) -> None:
        self._store = store
        self._placements = placements
        self._host = host
        self.names_lock = trio.Lock()

    async def add(
        self,
        image: AddImage,
        *,
        cause: Cause,
        names: Sequence[Reference] = (),
        repository_digests: Sequence[Reference] = (),
        first: Sequence[Command] = (),
        also: Sequence[Command] = (),
        source_index: SourceIndex | None = None,
    ) -> None:
        """Add an image with its names in one transaction, after the commands in `first` and before those in `also`.

        Waits for a removal of the same image to end.

        Raises:
            MissingDiskError: Its files were written to an empty mount point, where the disk would hide them.
        """
        await self._placements.require((DataFolder.CONTENT, DataFolder.LAYERS))
        while True:
            await self._until_not_removing(image.image_id)
            try:
                async with self.names_lock:
                    source = source_index or self._further_manifest(image)
                    commands = (*first, image, *self._memberships(image, source))
                    moves = self._moves(image, (*names, *repository_digests), source)
                    await self._append((*commands, *moves, *also), cause)
            except Rejected as error:
                if error.reason is not Reason.CONFLICT:
                    raise
                await trio.sleep(0.002)  # a removal was decided just now, and is visible after its commit
            else:
                return

    async def tag(self, image_id: ImageID, reference: Reference, cause: Cause, index: Digest = NO_DIGEST) -> None:
        """Give a name to an image, and take it from its current owner.

        Raises:
            Rejected: NOT_FOUND, or CONFLICT while the image is being removed.
        """
        async with self.names_lock:
            owner = self._store.views.images.owner(str(reference))
            now = self._store.clock.now_ns()
            await self._append(transactions.tag(image_id, str(reference), owner, now, index), cause)

    async def add_digests(self, image_id: ImageID, names: Sequence[str], cause: Cause) -> None:
        """Record the repository digests that an image had in Docker, unless an image has them. Raises Rejected."""
        references = (
            f"{reference.repository}@{reference.digest}" for reference in map(parse, names) if reference.digest
        )
        async with self.names_lock:
            free = [reference for reference in references if not self._store.views.images.owner(reference)]
            if free:
                await self._append([RecordRepositoryDigest(image_id=image_id, reference=each) for each in free], cause)

    async def hand_over(self, image_id: ImageID, index: Digest, cause: Cause) -> None:
        """Move an image's names that refer to an index to another image of that index, if there is one."""
        async with self.names_lock:
            images = self._store.views.images
            now = self._store.clock.now_ns()
            state = images.get(image_id)
            others = [
                other
                for other in images.of_index(index)
                if other.image_id != image_id and other.status is ImageStatus.READY
            ]
            if state is None or not others:
                return
            successor = min(others, key=lambda other: self._rank_in(other, index)).image_id
            commands: list[Command] = []
            for name in sorted(state.references):
                if state.tagged_indexes.get(name) == index:
                    commands += transactions.tag(successor, name, image_id, now, index)
            for name in sorted(state.repository_digests):
                if name.endswith(f"@{index}"):
                    commands.append(UntagImage(image_id=image_id, reference=name, implied=True))
                    commands.append(RecordRepositoryDigest(image_id=successor, reference=name))
            if commands:
                await self._append(commands, cause)

    async def _append(self, commands: Sequence[Command], cause: Cause) -> None:
        with trio.CancelScope(shield=True):  # the next move must see this commit
            await self._store.log.execute(*commands, cause=cause)

    def _further_manifest(self, image: AddImage) -> SourceIndex | None:
        """Return the manifest of an arriving image that exists with another manifest or variant, for its new names."""
        existing = self._store.views.images.get(image.image_id)
        if existing is None or image.manifest is None:
            return None
        if existing.has_manifest(image.manifest.digest) and existing.platform == image.platform:
            return None
        blobs = tuple(layer.blob for layer in image.layers)
        return SourceIndex(index=image.manifest, manifest=image.manifest, layers=blobs)

    def _memberships(self, image: AddImage, source_index: SourceIndex | None) -> Iterator[Command]:
        """Record that the image belongs to the index, as do images that existed before the index was known."""
        if source_index is None:
            return
        yield RecordIndex(
            image_id=image.image_id,
            index=source_index.index,
            manifest=source_index.manifest,
            layers=source_index.layers,
            attestations=source_index.attestations,
            other_entries=source_index.other_entries,
            platform=image.platform,
            better_platforms=source_index.better_platforms(source_index.manifest),
        )
        manifests = source_index.manifests
        for other in self._store.views.images:
            entry = manifests.get(other.manifest.digest) if other.manifest else None
            member = other.indexes.get(source_index.index.digest)
            is_new = other.image_id != image.image_id and (member is None or not member.layers)
            if entry is not None and other.status is ImageStatus.READY and is_new:
                yield RecordIndex(
                    image_id=other.image_id,
                    index=source_index.index,
                    manifest=entry.descriptor,
                    platform=_variant_in(entry, other),
                    better_platforms=source_index.better_platforms(entry.descriptor),
                )

    def _moves(
        self, image: AddImage, names: Sequence[Reference], source_index: SourceIndex | None
    ) -> Iterator[Command]:
        """Yield the commands that give names to the image, or keep them at a better fitting image of the same index."""
        images = self._store.views.images
        now = self._store.clock.now_ns()
        index = source_index.index.digest if source_index is not None else NO_DIGEST
        outranked = (
            other for other in images.of_index(index) if self.rank(image.platform) < self._rank_in(other, index)
        )
        other_tags = [name for other in outranked for name, named in other.tagged_indexes.items() if named == index]
        for reference in dict.fromkeys((*map(str, names), *other_tags)):
            owner = images.get(images.owner(reference))
            takes_name = owner is None or source_index is None or not self._fits_better(owner, image, source_index)
            image_id = image.image_id if owner is None or takes_name else owner.image_id
            if "@" not in reference:
                yield from transactions.tag(image_id, reference, owner.image_id if owner else "", now, index)
                continue
            if owner is not None and owner.image_id != image_id:
                yield UntagImage(image_id=owner.image_id, reference=reference, implied=True)
            yield RecordRepositoryDigest(image_id=image_id, reference=reference)

    def _fits_better(self, owner: ImageState, image: AddImage, source_index: SourceIndex) -> bool:
        is_in_index = source_index.index.digest in owner.indexes or (
            owner.manifest is not None and owner.manifest.digest in source_index.manifests
        )
        is_other_ready_image = owner.status is ImageStatus.READY and owner.image_id != image.image_id
        has_better_rank = self._rank_in(owner, source_index.index.digest) < self.rank(image.platform)
        return is_in_index and is_other_ready_image and has_better_rank

    def _rank_in(self, state: ImageState, index: Digest) -> int:
        return self.rank(state.with_platform_in(index).platform)

    def rank(self, platform: Platform | None) -> int:
        """Return 0 for the host's own platform. Platforms that cannot run here share the last rank."""
        return rank(platform, self._host)

    async def _until_not_removing(self, image_id: ImageID) -> None:
        """Wait for a removal to end. The images reactor completes every removal, so there is no deadline."""

        def settled(state: ImageState) -> bool:
            return state.status is not ImageStatus.REMOVING

        await self._store.pump.outcome(IMAGE, image_id, settled)
