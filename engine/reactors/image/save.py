"""Writes images to an archive (`docker save`), and protects them from removal in the meantime."""

from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import NoteImage
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse
from engine.drivers.interfaces.storage import ImageArchives, SavedImage, SavedIndex
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import Reason, Rejected
from engine.projections.images import Resolved
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.recorded_layers import RecordedLayers, has_same_blobs
from engine.reactors.image.selection import Selection, Selector

Requested = Sequence[tuple[str, Selection]]
"""The selections of an archive, each with its tag, or "" if it was requested by an id or a digest."""


class ImageSaver:
    """Selects images by name, and streams their archive."""

    def __init__(
        self, store: StateStore, archives: ImageArchives, holds: Holds, recorded: RecordedLayers, selector: Selector
    ) -> None:
        self._selector = selector
        self._recorded = recorded
        self._store = store
        self._archives = archives
        self._holds = holds

    async def save(
        self, names: Sequence[str], cause: Cause, platforms: Sequence[Platform] = ()
    ) -> AsyncIterator[bytes]:
        """Yield the archive in chunks, and record an event for each image at the end.

        Args:
            names: References or ids. A name without a tag selects all its tags.
            cause: The cause to record with the events.
            platforms: Save only these images of an index; empty for all.

        Raises:
            Rejected: An image is not found, or lacks the content that its index names; raised before the first chunk.
            DriverError: A blob is not the layer that its image says; also before the first chunk.
        """
        if not names:
            raise Rejected(Reason.INVALID, "no images were named")
        async with self._holds.hold() as hold:
            requested = [
                (tag, await self._selector.for_save(tag or name, platforms, hold))
                for name in names
                for tag in self._matching_tags(name) or [""]
            ]
            async for chunk in self._archives.save(await self._images(requested, hold), _indexes(requested)):
                yield chunk
            image_ids = dict.fromkeys(image.image.image_id for _, selection in requested for image in selection.images)
            notes = [NoteImage(image_id=image_id, action="save") for image_id in image_ids]
            # The archive is complete, so an image that was removed in the meantime, or a full disk, must not cause an
            # error.
            record = partial(self._store.log.execute, *notes, cause=cause)
            await log_failure(record, "cannot record that images were saved")

    async def _images(self, requested: Requested, hold: Hold) -> list[SavedImage]:
        """Return each image once for each of its manifests, with verified layers. Raises DriverError."""
        images = {image.digest: image for _, selection in requested for image in selection.images}
        in_indexes = {image.digest for _, selection in requested if selection.index for image in selection.images}
        tags: dict[Digest, list[str]] = {}
        for tag, selection in requested:
            tags.setdefault(selection.images[0].digest, []).append(tag)
        return [await self._image(image, tags, hold, is_in_index=key in in_indexes) for key, image in images.items()]

    async def _image(
        self, image: Resolved, tags: Mapping[Digest, Sequence[str]], hold: Hold, *, is_in_index: bool
    ) -> SavedImage:
        assert image.image.config is not None, "an image that is there has a configuration"
        layers = await self._recorded.all_verified(image.layers, hold, may_replace=not is_in_index)
        return SavedImage(
            config=image.image.config,
            manifest=image.manifest.descriptor if image.manifest and has_same_blobs(image.layers, layers) else None,
            layers=tuple(layer.content for layer in layers),
            references=_distinct(tags.get(image.digest, ())),
            part=image.digest not in tags,
        )

    def _matching_tags(self, name: str) -> list[str]:
        try:
            requested = parse(name)
        except Rejected:
            return []
        if requested.digest or requested.looks_like_id:
            return []
        names = self._store.views.images.names_in(requested.repository)
        return sorted(str(name) for name in names if not name.digest and requested.tag in ("", name.tag))


def _indexes(requested: Requested) -> list[SavedIndex]:
    by_index: dict[Descriptor, list[tuple[str, Selection]]] = {}
    for tag, selection in requested:
        if selection.index is not None:
            by_index.setdefault(selection.index, []).append((tag, selection))
    return [
        SavedIndex(
            index=index,
            references=_distinct([tag for tag, _ in requests]),
            manifests=tuple(image.digest for _, selection in requests for image in selection.images),
            blobs=tuple(blob for _, selection in requests for other in selection.attachments for blob in other.blobs),
        )
        for index, requests in by_index.items()
    ]


def _distinct(tags: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, tags)))
