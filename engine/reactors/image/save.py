"""Writes images to an archive (`docker save`), and protects them from removal in the meantime.

If a name refers to an index and all or several of its images are present, the index is saved, else the single image.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, ImageStatus, Membership, NoteImage
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse
from engine.drivers.interfaces.storage import ImageArchives, SavedImage, SavedIndex
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import Reason, Rejected
from engine.projections.images import NO_DIGEST
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.recorded_layers import RecordedLayers, has_same_blobs
from engine.reactors.image.image_configs import ImageConfigs


@dataclass
class _SelectedImage:
    """An image with one of its manifests.

    Attributes:
        is_requested: False if it is included only as a part of an index.
        is_in_index: An index in the archive names its manifest, so its blobs cannot be replaced.
    """

    state: ImageState
    names: list[str] = field(default_factory=list)
    is_requested: bool = False
    is_in_index: bool = False


class _Selection:
    """The images for an archive, with the names by which they were requested."""

    def __init__(self) -> None:
        self._images: dict[tuple[ImageID, Digest | None], _SelectedImage] = {}
        self._indexes: dict[Digest, tuple[Descriptor, list[str]]] = {}

    @property
    def states(self) -> list[ImageState]:
        """An image is listed once for each of its manifests in the archive."""
        return [image.state for image in self._images.values()]

    def add(self, state: ImageState, reference: str) -> None:
        image = self._include(state)
        image.is_requested = True
        if reference and reference not in image.names:
            image.names.append(reference)

    def add_index(self, index: Descriptor, reference: str, parts: Sequence[ImageState]) -> None:
        for part in parts:
            self._include(part).is_in_index = True
        _, names = self._indexes.setdefault(index.digest, (index, []))
        if reference and reference not in names:
            names.append(reference)

    def _include(self, state: ImageState) -> _SelectedImage:
        manifest = state.manifest.digest if state.manifest else None
        return self._images.setdefault((state.image_id, manifest), _SelectedImage(state))

    async def images(self, recorded: RecordedLayers, hold: Hold) -> list[SavedImage]:
        """Return the images with verified layers. Raises DriverError."""
        images = []
        for selected in self._images.values():
            state = selected.state
            assert state.config is not None, "an image that is there has a configuration"
            layers = await recorded.of_image(state, hold, may_replace=not selected.is_in_index)
            image = SavedImage(
                config=state.config,
                manifest=state.manifest if has_same_blobs(state, layers) else None,
                layers=tuple(layer.content for layer in layers),
                references=tuple(selected.names),
                part=not selected.is_requested,
            )
            images.append(image)
        return images

    def indexes(self, *, has_all_platforms: bool) -> tuple[SavedIndex, ...]:
        def attached(member: Membership) -> Iterable[Descriptor]:
            return chain(*member.attachments) if has_all_platforms else member.attestations

        members = [member for state in self.states for member in state.indexes.values()]
        return tuple(
            SavedIndex(
                index=index,
                references=tuple(names),
                manifests=tuple(member.manifest.digest for member in members if member.index == index),
                blobs=tuple(blob for member in members if member.index == index for blob in attached(member)),
            )
            for index, names in self._indexes.values()
        )


class ImageSaver:
    """Selects images by name, and streams their archive."""

    def __init__(
        self, store: StateStore, archives: ImageArchives, holds: Holds, recorded: RecordedLayers, configs: ImageConfigs
    ) -> None:
        self._configs = configs
        self._recorded = recorded
        self._store = store
        self._archives = archives
        self._holds = holds

    async def save(
        self, names: Sequence[str], cause: Cause, platforms: Sequence[Platform] = ()
    ) -> AsyncIterator[bytes]:
        """Yield the archive in chunks, and record an event for each image at the end.

        Args:
            names: References or ids.
            cause: The cause to record with the events.
            platforms: Save only these images of an index; empty for all.

        Raises:
            Rejected: An image is not found, or lacks the content that its index names; raised before the first chunk.
            DriverError: A blob is not the layer that its image says; also before the first chunk.
        """
        selection = _Selection()
        for name in self._checked(names):
            await self._select(name, platforms, selection)
        async with self._holds.hold() as hold:
            for state in selection.states:
                await hold.add(state.blobs, state.chain)
            indexes = selection.indexes(has_all_platforms=not platforms)
            async for chunk in self._archives.save(await selection.images(self._recorded, hold), indexes):
                yield chunk
            image_ids = dict.fromkeys(state.image_id for state in selection.states)
            notes = [NoteImage(image_id=image_id, action="save") for image_id in image_ids]
            # The archive is complete, so an image that was removed in the meantime, or a full disk, must not cause an
            # error.
            record = partial(self._store.log.execute, *notes, cause=cause)
            await log_failure(record, "cannot record that images were saved")

    @staticmethod
    def _checked(names: Sequence[str]) -> Sequence[str]:
        if not names:
            raise Rejected(Reason.INVALID, "no images were named")
        return names

    async def _select(self, name: str, platforms: Sequence[Platform], selection: _Selection) -> None:
        """Add the images of a name to the selection. A name without a tag selects all its tags."""
        tagged = self._matching_tags(name)
        for state, tag in tagged:
            await self._select_one(state, tag, tag, platforms, selection)
        if not tagged:
            await self._select_one(self._store.views.images.find(name), name, "", platforms, selection)

    async def _select_one(
        self, state: ImageState, reference: str, tag: str, platforms: Sequence[Platform], selection: _Selection
    ) -> None:
        """Add the image or the index of a tag, a digest or an id. `tag` is its name in the archive, if any."""
        images = self._store.views.images
        # The id of a configuration means that image alone.
        is_image_id = not tag and state.image_id.removeprefix("sha256:").startswith(reference.removeprefix("sha256:"))
        index = NO_DIGEST if is_image_id else images.index_of(state, reference)
        parts = [part for part in images.of_index(index) if part.status is ImageStatus.READY]
        chosen = {image.image_id: image for image in (images.for_platform(reference, each) for each in platforms)}
        if chosen:
            parts = [part for part in parts if part.image_id in chosen]
            state = state if state.image_id in chosen else next(iter(chosen.values()))
        keeps_index = bool(index) and not platforms and await self._keeps_index(state.indexes[index])
        if index and (keeps_index or len(parts) > 1 or state.indexes[index].attestations):
            selection.add(state.as_in(index), tag)
            selection.add_index(state.indexes[index].index, tag, await self._as_in(index, parts, reference))
        else:
            for image in chosen.values() or (state,):
                selection.add(image.as_in(index) if index else image, tag)

    async def _keeps_index(self, member: Membership) -> bool:
        """Return whether an index is saved even with one image: it lists no other, or has further content here."""
        if member.is_single_manifest or not member.layers:
            return False
        entries = await self._configs.entries(member.index.digest)
        return bool(member.other_entries) or all(entry["digest"] == member.manifest.digest for entry in entries)

    async def _as_in(self, index: Digest, parts: Sequence[ImageState], reference: str) -> list[ImageState]:
        """Return images with the manifests that an index names. With others, the archive could not be loaded."""
        manifests = [Digest(entry["digest"]) for entry in await self._configs.entries(index)]
        states = [part.as_in(index) for part in parts]
        for state in states:
            if not any(map(state.has_manifest, manifests)):
                name = parse(reference).familiar
                raise Rejected(
                    Reason.CONFLICT,
                    f"cannot save {name}: its image for {state.platform} is stored with other blobs than its index "
                    f"names; pull it again with `docker pull --platform {state.platform} {name}`",
                )
        return states

    def _matching_tags(self, name: str) -> list[tuple[ImageState, str]]:
        try:
            requested = parse(name)
        except Rejected:
            return []
        if requested.digest or requested.looks_like_id:
            return []
        images = self._store.views.images
        names = images.names_in(requested.repository)
        tags = sorted(str(name) for name in names if not name.digest and requested.tag in ("", name.tag))
        return [(images.find(tag), tag) for tag in tags]
