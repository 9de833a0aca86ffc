"""Writes images to an archive: selects them, and protects them from removal in the meantime (IMG-14).

If a name refers to an index and several of its images are present, the index is saved, else the single image.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, ImageStatus, NoteImage
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse
from engine.concurrency.keyed_tasks import log_failure
from engine.drivers.interfaces.storage import LoadedLayer, SavedImage, SavedIndex
from engine.errors import Reason, Rejected
from engine.operations.context import EngineContext
from engine.operations.image.content.holds import Holds


class _Chosen:
    """The images for an archive, with the names by which they were requested."""

    def __init__(self) -> None:
        self.states: dict[ImageID, ImageState] = {}
        self._names: dict[ImageID, list[str]] = {}
        self._asked: set[ImageID] = set()
        self._indexes: dict[Digest, tuple[Descriptor, list[str]]] = {}

    def add(self, state: ImageState, reference: str) -> None:
        self.states.setdefault(state.image_id, state)
        self._asked.add(state.image_id)
        names = self._names.setdefault(state.image_id, [])
        if reference and reference not in names:
            names.append(reference)

    def add_index(self, index: Descriptor, reference: str, parts: Sequence[ImageState]) -> None:
        for part in parts:
            self.states[part.image_id] = part.as_in(index.digest)
        _, names = self._indexes.setdefault(index.digest, (index, []))
        if reference not in names:
            names.append(reference)

    def images(self) -> tuple[SavedImage, ...]:
        return tuple(
            _saved(state, self._names.get(image_id, ()), part=image_id not in self._asked)
            for image_id, state in self.states.items()
        )

    def indexes(self) -> tuple[SavedIndex, ...]:
        members = [member for state in self.states.values() for member in state.indexes.values()]
        return tuple(
            SavedIndex(
                index=index,
                references=tuple(names),
                blobs=tuple(blob for member in members if member.index == index for blob in member.attestations),
            )
            for index, names in self._indexes.values()
        )


class Saves:
    def __init__(self, context: EngineContext, holds: Holds) -> None:
        self._context = context
        self._archives = context.drivers.archives
        self._holds = holds

    async def save(
        self, names: Sequence[str], cause: Cause, platforms: Sequence[Platform] = ()
    ) -> AsyncIterator[bytes]:
        """Yield the archive in chunks, and record an event for each image at the end. platforms: only these images of
        an index. Raises Rejected(NOT_FOUND) before the first chunk."""
        chosen = _Chosen()
        for name in self._checked(names):
            self._choose(name, platforms, chosen)
        async with self._holds.hold() as hold:
            for state in chosen.states.values():
                await hold.add(state.blobs, state.chain)
            async for chunk in self._archives.save(chosen.images(), chosen.indexes()):
                yield chunk
            notes = [NoteImage(image_id=state.image_id, action="save") for state in chosen.states.values()]
            # The archive is complete, so an image that was removed in the meantime, or a full disk, must not cause an
            # error.
            noting = partial(self._context.application.execute, *notes, cause=cause)
            await log_failure(noting, "cannot record that images were saved")

    @staticmethod
    def _checked(names: Sequence[str]) -> Sequence[str]:
        if not names:
            raise Rejected(Reason.INVALID, "no images were named")
        return names

    def _choose(self, name: str, platforms: Sequence[Platform], chosen: _Chosen) -> None:
        """A name without a tag selects all its tags."""
        images = self._context.views.images
        meant = self._meant(name)
        if not meant:
            found = [images.for_platform(name, one) for one in platforms] or [images.find(name)]
            for state in found:
                chosen.add(state, "")
        for state, reference in meant:
            index = state.tagged_indexes.get(reference)
            parts = [part for part in images.of_index(index) if part.status is ImageStatus.READY] if index else []
            if platforms:
                wanted = {one.image_id: one for one in (images.for_platform(reference, each) for each in platforms)}
                parts = [part for part in parts if part.image_id in wanted]
                state = state if state.image_id in wanted else next(iter(wanted.values()))
            chosen.add(state, reference)
            if index is not None and (len(parts) > 1 or state.indexes[index].attestations):
                chosen.add_index(state.indexes[index].index, reference, parts)

    def _meant(self, name: str) -> list[tuple[ImageState, str]]:
        try:
            wanted = parse(name)
        except Rejected:
            return []
        if wanted.digest:
            return []
        return [
            (state, text)
            for state in self._context.views.images
            for text in sorted(state.references)
            if (reference := parse(text)).repository == wanted.repository and wanted.tag in ("", reference.tag)
        ]


def _saved(state: ImageState, references: Sequence[str], *, part: bool) -> SavedImage:
    assert state.config is not None, "an image that is there has a configuration"
    return SavedImage(
        config=state.config,
        manifest=state.manifest,
        layers=tuple(LoadedLayer(diff_id=layer.diff_id, blob=layer.blob) for layer in state.layers),
        references=tuple(references),
        part=part,
    )
