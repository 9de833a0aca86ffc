"""A manifest or an index in the blob store: one stream for each digest.

A manifest or index is recorded with the blobs or manifests that it lists. It stays until the last of its images
is deleted, or until a prune finds that no image name refers to it.
"""

from typing import ClassVar, assert_never, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.target import StoredIndex, StoredManifest


class RecordManifest(Command, frozen=True, kw_only=True):
    """Record a manifest whose blobs are all in the store. Does nothing if it is recorded already."""

    manifest: StoredManifest

    @property
    @override
    def key(self) -> str:
        return self.manifest.descriptor.digest


class RecordIndex(Command, frozen=True, kw_only=True):
    """Record an image index that is in the blob store. Does nothing if all its entries are recorded."""

    index: StoredIndex

    @property
    @override
    def key(self) -> str:
        return self.index.descriptor.digest


class ForgetManifest(Command, frozen=True, kw_only=True):
    """Remove the record of an image manifest or index. Does nothing if there is no such record."""

    digest: Digest

    @property
    @override
    def key(self) -> str:
        return self.digest


class ManifestRecorded(Event, frozen=True, kw_only=True):
    """An image manifest and all the blobs that it lists are now in the blob store."""

    NAME: ClassVar[str] = "manifest.recorded"
    manifest: StoredManifest


class IndexRecorded(Event, frozen=True, kw_only=True):
    """An image index is now in the blob store, together with at least one of the images that it lists."""

    NAME: ClassVar[str] = "manifest.index_recorded"
    index: StoredIndex


class ManifestForgotten(Event, frozen=True, kw_only=True):
    """An image manifest or index is no longer kept.

    Either all of its images were deleted, or a prune found that no tag or digest refers to it.
    """

    NAME: ClassVar[str] = "manifest.forgotten"


class ManifestState(msgspec.Struct, frozen=True, kw_only=True):
    """The image manifest or index that is recorded under one digest. Both fields are None if nothing is."""

    manifest: StoredManifest | None = None
    index: StoredIndex | None = None

    @property
    def blobs(self) -> frozenset[Digest]:
        """The blobs to protect from garbage collection: an index itself, or a manifest and the blobs it lists."""
        descriptors = (self.index.descriptor,) if self.index else self.manifest.blobs if self.manifest else ()
        return frozenset(descriptor.digest for descriptor in descriptors)


ABSENT = ManifestState()


def evolve(_state: ManifestState, event: ManifestRecorded | IndexRecorded | ManifestForgotten) -> ManifestState:
    match event:
        case ManifestRecorded():
            return ManifestState(manifest=event.manifest)
        case IndexRecorded():
            return ManifestState(index=event.index)
        case ManifestForgotten():
            return ABSENT
        case _:
            assert_never(event)


def decide(state: ManifestState, command: RecordManifest | RecordIndex | ForgetManifest) -> tuple[Event, ...]:
    match command:
        case RecordManifest():
            return (ManifestRecorded(manifest=command.manifest),) if state == ABSENT else ()
        case RecordIndex():
            index = command.index if state.index is None else state.index.with_entries_of(command.index)
            return () if index == state.index else (IndexRecorded(index=index),)
        case ForgetManifest():
            return () if state == ABSENT else (ManifestForgotten(),)
        case _:
            assert_never(command)


DECIDER: Decider[ManifestState] = Decider(
    name="manifest",
    initial=lambda _key: ABSENT,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state == ABSENT,
    commands=(RecordManifest, RecordIndex, ForgetManifest),
    events=(ManifestRecorded, IndexRecorded, ManifestForgotten),
    endings=(ManifestForgotten,),
)
