"""An image: identified by the digest of its configuration, and made of layers that images can share.

The events hold only the data that image lists and deciders need. The full configuration, which includes the
environment, stays in its blob. There are no reference counts: the layers and blobs that may be deleted are computed
from what is still in use, for example by images and containers.

Names (name.py) and manifests (manifest.py) have their own streams. The tag events in this stream only record the
image's history. Versions up to 0.5 kept names and manifests here, and legacy.py reads those.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event, Retention
from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse as parse_reference
from engine.aggregates.values.image.signature import Signature
from engine.lib.errors import Reason, Rejected

BUILDS_KEPT = 16
"""The most builds that an image's state records: the first, and the newest ones.

Without a limit the list would keep growing, because every fully cached build results in the same image.
"""
BUILD = "build"
"""The origin of an image that a build has added."""
LOAD = "load"
"""The origin of an image from `docker load`."""
FAILED_STEP = "failed-step"
"""The origin of an image with the files of a build's failed step."""


class ImageLayer(msgspec.Struct, frozen=True, kw_only=True):
    """One layer of an image. `blob` is its stored archive, and `size` is its unpacked size in bytes."""

    diff_id: DiffID
    chain_id: ChainID
    blob: Descriptor
    size: int


class BaseImage(msgspec.Struct, frozen=True, kw_only=True):
    """A base image as a build fetched it: the reference that the build asked for, and the registry's answer.

    Attributes:
        reference: The image's reference, in canonical form.
        digest: The digest of the manifest or index to which the registry resolved the reference.
    """

    reference: str
    platform: Platform
    digest: Digest
    fetched_at: int

    @property
    def repository_digest(self) -> str:
        return f"{parse_reference(self.reference).repository}@{self.digest}"


class ImageCommand(Command, frozen=True, kw_only=True):
    image_id: ImageID

    @property
    @override
    def key(self) -> str:
        return self.image_id


class AddImage(ImageCommand, frozen=True, kw_only=True):
    """Add an image whose content is stored and verified.

    If the image exists already, only `build` is recorded, or that a load has taken it out of the build cache.

    Attributes:
        at: When it was added here, in ns.
        created_at: The creation time from the image's configuration, in ns; 0 if unknown.
    """

    at: int
    platform: Platform
    created_at: int
    layers: tuple[ImageLayer, ...]
    config: Descriptor
    labels: Mapping[str, str]
    parent: ImageID = ImageID("")
    origin: str = ""
    """The operation that added it: `pull`, `load`, `import`, `commit`, `build`; or FAILED_STEP."""
    build: str = ""
    """The reference of the build that made it."""


class TagImage(ImageCommand, frozen=True, kw_only=True):
    """Record in the image's history that it got a tag. `SetImageName`, in the same transaction, sets the tag itself.

    Attributes:
        reference: The canonical reference, with a tag.
        target: The digest that the tag refers to.
    """

    at: int
    reference: str
    target: Digest


class UntagImage(ImageCommand, frozen=True, kw_only=True):
    """Record in the image's history that it has lost a tag or a repository digest.

    `reference` is that name in canonical form. `implied` is set if the loss is a side effect, for example because the
    tag has moved to another image.
    """

    reference: str
    implied: bool = False


class NoteReplaced(ImageCommand, frozen=True, kw_only=True):
    """Record that a new build has taken over this image's tags, and has left it without a name.

    Appends no event unless this image was first added by a build.
    """

    at: int


class RecordSource(ImageCommand, frozen=True, kw_only=True):
    """Record a digest under which a registry has the image, such as `docker.io/library/alpine@sha256:...`."""

    reference: str


class RecordParent(ImageCommand, frozen=True, kw_only=True):
    """Record the parent image that an imported image had in Docker. Does nothing if a parent is recorded already."""

    parent: ImageID


class RecordBaseImage(ImageCommand, frozen=True, kw_only=True):
    """Record that a build has fetched the image as a base image.

    The image gets no tag, so the next build resolves the reference in the registry again.
    """

    base: BaseImage


class RecordSignature(ImageCommand, frozen=True, kw_only=True):
    """A pull has verified a signature that the image policy requires."""

    signature: Signature


class RecordCompressedLayer(ImageCommand, frozen=True, kw_only=True):
    """Record that an uncompressed layer now also has a compressed blob, which pushes can use.

    `layer` is the digest of the uncompressed blob, and `blob` describes the compressed one.
    """

    layer: Digest
    blob: Descriptor


class RequireImage(ImageCommand, frozen=True, kw_only=True):
    """Refuse the transaction if the image is missing or being removed. Appends no event.

    It accompanies the creation of anything from the image, so that a concurrent removal cannot delete its layers.
    """


class NoteImage(ImageCommand, frozen=True, kw_only=True):
    """Record an action that does not change the image (save), for `/events`."""

    action: str


class RemoveImage(ImageCommand, frozen=True, kw_only=True):
    """Request the deletion of an image.

    The same transaction must remove the tags and digests that refer only to this image. `ImageRemoveRequested` explains
    the fields.
    """

    at: int
    unused_ns: int = 0
    blobs: tuple[Digest, ...] = ()


class ReportImageRemoved(ImageCommand, frozen=True, kw_only=True):
    """Report that an image was deleted. `layers` and `blobs` were deleted too, because nothing else used them."""

    layers: tuple[ChainID, ...]
    blobs: tuple[Digest, ...] = ()


class ImageAdded(Event, frozen=True, kw_only=True):
    """An image was added, and all its content is stored.

    Only versions up to 0.5 have set `manifest`, to the manifest with which the image arrived.
    """

    NAME: ClassVar[str] = "image.added"
    at: int
    platform: Platform
    created_at: int
    layers: tuple[ImageLayer, ...]
    config: Descriptor
    manifest: Descriptor | None = None
    labels: Mapping[str, str] = {}
    parent: ImageID = ImageID("")
    origin: str = ""


class ImageBuilt(Event, frozen=True, kw_only=True):
    """A build has produced this image. `build` is the build's reference in `docker buildx history`."""

    NAME: ClassVar[str] = "image.built"
    at: int
    build: str


class ImageTagged(Event, frozen=True, kw_only=True):
    """The image has got a tag.

    Attributes:
        target: The digest that the tag refers to. It is "" in events of versions up to 0.5, where names had no streams
            of their own and this event created the tag.
        index: Up to version 0.5, the digest of the index that the tag refers to, or "".
    """

    NAME: ClassVar[str] = "image.tagged"
    at: int
    reference: str
    target: Digest = Digest("")
    index: Digest = Digest("")


class ImageUntagged(Event, frozen=True, kw_only=True):
    """The image has lost a tag or a repository digest.

    Attributes:
        implied: The name was lost as a side effect: it has moved to another image, or it is a repository digest that
            was removed together with the last tag of its repository.
    """

    NAME: ClassVar[str] = "image.untagged"
    reference: str
    implied: bool = False


class ImageReplaced(Event, frozen=True, kw_only=True):
    """A newer build has taken over the tags of this built image, and has left it without a name.

    The image now counts as part of the build cache.
    """

    NAME: ClassVar[str] = "image.replaced"
    at: int


class ImageLoadedAgain(Event, frozen=True, kw_only=True):
    """An image of the build cache has arrived in `docker load`. It is now kept like any other loaded image."""

    NAME: ClassVar[str] = "image.loaded_again"


class LegacyNameDropped(Event, frozen=True, kw_only=True):
    """Only in logs of versions 0.6 to 0.8: a name that was recorded among the image's own events is dropped there.

    From now on, only the separate event stream of that name says what it refers to.
    """

    NAME: ClassVar[str] = "image.legacy_name_dropped"
    reference: str


class SourceRecorded(Event, frozen=True, kw_only=True):
    """The image was pulled or pushed with this repository digest."""

    NAME: ClassVar[str] = "image.source_recorded"
    reference: str


class RepositoryDigestRecorded(Event, frozen=True, kw_only=True):
    """Up to version 0.5: the image was pulled or pushed with this repository digest, and got it as a name."""

    NAME: ClassVar[str] = "image.repository_digest_recorded"
    reference: str


class ImageParentRecorded(Event, frozen=True, kw_only=True):
    """The image is imported from Docker, where it was committed or built on the image `parent`."""

    NAME: ClassVar[str] = "image.parent_recorded"
    parent: ImageID


class ImageFetchedForBuild(Event, frozen=True, kw_only=True):
    """A build has fetched the image from a registry, without giving it a name."""

    NAME: ClassVar[str] = "image.fetched_for_build"
    base: BaseImage


class SignatureVerified(Event, frozen=True, kw_only=True):
    """A pull has verified a signature of the image, or of an index that contains it."""

    NAME: ClassVar[str] = "image.signature_verified"
    signature: Signature


class LayerCompressed(Event, frozen=True, kw_only=True):
    """The uncompressed blob with the digest `layer` now also exists as the compressed `blob`."""

    NAME: ClassVar[str] = "image.layer_compressed"
    layer: Digest
    blob: Descriptor


class ImageNoted(Event, frozen=True, kw_only=True):
    """An action that changes no state but appears in `/events`, in Docker's words: save."""

    NAME: ClassVar[str] = "image.noted"
    RETENTION: ClassVar[Retention] = Retention.LOW
    action: str


class ImageRemoveRequested(Event, frozen=True, kw_only=True):
    """The image is to be deleted.

    Attributes:
        unused_ns: How long the image had been unused, if the engine deletes it to free disk space; otherwise 0.
        blobs: The blobs of the manifests and indexes that are deleted together with the image.
    """

    NAME: ClassVar[str] = "image.remove_requested"
    at: int
    unused_ns: int = 0
    blobs: tuple[Digest, ...] = ()


class ImageRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "image.removed"
    layers: tuple[ChainID, ...] = ()
    blobs: tuple[Digest, ...] = ()


ImageEvent = (
    ImageAdded
    | ImageBuilt
    | ImageTagged
    | ImageUntagged
    | ImageReplaced
    | ImageLoadedAgain
    | LegacyNameDropped
    | SourceRecorded
    | RepositoryDigestRecorded
    | ImageParentRecorded
    | ImageFetchedForBuild
    | SignatureVerified
    | ImageIndexed
    | LayerCompressed
    | ImageNoted
    | ImageRemoveRequested
    | ImageRemoved
)


class ImageStatus(enum.Enum):
    ABSENT = "absent"
    READY = "ready"
    REMOVING = "removing"


TRANSITIONS: dict[tuple[ImageStatus, type[Event]], tuple[ImageStatus, str]] = {
    (ImageStatus.ABSENT, ImageAdded): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageBuilt): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageTagged): (ImageStatus.READY, "user"),
    (ImageStatus.READY, ImageUntagged): (ImageStatus.READY, "user"),
    (ImageStatus.READY, ImageReplaced): (ImageStatus.READY, "user"),
    (ImageStatus.READY, ImageLoadedAgain): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, LegacyNameDropped): (ImageStatus.READY, "user"),
    (ImageStatus.READY, SourceRecorded): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, RepositoryDigestRecorded): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageParentRecorded): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageFetchedForBuild): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, SignatureVerified): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageIndexed): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, LayerCompressed): (ImageStatus.READY, "images reactor"),
    (ImageStatus.READY, ImageNoted): (ImageStatus.READY, "user"),
    (ImageStatus.READY, ImageRemoveRequested): (ImageStatus.REMOVING, "user, disk workflow"),
    (ImageStatus.REMOVING, ImageRemoved): (ImageStatus.ABSENT, "images reactor"),
}


class ImageState(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that lists and decisions need to know about an image.

    Attributes:
        layers: The layers, lowest first. Each names the blob in which it arrived when the image was first added.
        tagged_at: The time of the newest tag, in ns.
        replaced_at: When a newer build took over the image's tags and left it without a name, in ns. It is reset to 0
            when the image is tagged, built or loaded again.
        compressed: The compressed blobs that were made for pushes, by the digest of the uncompressed layer.
        sources: All repository digests that the image ever had.
        builds: The references and times of its first and its newest builds (`BUILDS_KEPT`), oldest first.
        bases: For each reference and platform, the last time that a build fetched this image as its base image.
        signatures: The latest verified signature for each repository and signer.
        origin: The operation that added the image, such as `pull`, `load` or `build`. It may be "" for an image from an
            earlier version.
        released_blobs: During the image's removal, the blobs of the manifests and indexes that are deleted with it.
    """

    image_id: ImageID
    status: ImageStatus = ImageStatus.ABSENT
    added_at: int = 0
    created_at: int = 0
    platform: Platform | None = None
    layers: tuple[ImageLayer, ...] = ()
    config: Descriptor | None = None
    labels: Mapping[str, str] = {}
    parent: ImageID = ImageID("")
    tagged_at: int = 0
    replaced_at: int = 0
    compressed: Mapping[Digest, Descriptor] = {}
    sources: frozenset[str] = frozenset()
    builds: tuple[tuple[str, int], ...] = ()
    bases: tuple[BaseImage, ...] = ()
    signatures: tuple[Signature, ...] = ()
    origin: str = ""
    released_blobs: tuple[Digest, ...] = ()

    @property
    def size(self) -> int:
        """The size of all layers unpacked, in bytes."""
        return sum(layer.size for layer in self.layers)

    @property
    def blobs(self) -> frozenset[Digest]:
        """The blobs that this image protects from garbage collection. Manifests protect their own blobs."""
        descriptors = (self.config, *self.compressed.values(), *(layer.blob for layer in self.layers))
        own = frozenset(descriptor.digest for descriptor in descriptors if descriptor is not None)
        return own.union(self.released_blobs)

    @property
    def chain(self) -> tuple[ChainID, ...]:
        """ChainIDs of the layers, lowest first."""
        return tuple(layer.chain_id for layer in self.layers)

    def had_digest(self, digest: Digest) -> bool:
        """Return whether the image was ever pulled or pushed with this digest."""
        return any(source.endswith(f"@{digest}") for source in self.sources)


def with_blobs(layers: Sequence[ImageLayer], blobs: Sequence[Descriptor]) -> tuple[ImageLayer, ...]:
    """Return the layers with each one's blob replaced by the matching entry of `blobs`.

    The new blobs hold the same files, possibly in another compression, such as zstd instead of gzip.
    """
    return tuple(replace(layer, blob=blob) for layer, blob in zip(layers, blobs, strict=True))


def initial(key: str) -> ImageState:
    return ImageState(image_id=ImageID(key))


def evolve(state: ImageState, event: ImageEvent) -> ImageState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    status = row[0]
    match event:
        case ImageAdded():
            return replace(
                state,
                status=status,
                added_at=event.at,
                created_at=event.created_at,
                platform=event.platform,
                layers=event.layers,
                config=event.config,
                labels=event.labels,
                parent=event.parent,
                origin=event.origin,
            )
        case ImageBuilt():
            first, *later = (*state.builds, (event.build, event.at))
            return replace(state, builds=(first, *later[1 - BUILDS_KEPT :]), replaced_at=0)
        case ImageTagged():
            return replace(state, tagged_at=event.at, replaced_at=0)
        case ImageReplaced():
            return replace(state, replaced_at=event.at)
        case ImageLoadedAgain():
            return replace(state, origin=LOAD, replaced_at=0)
        case SourceRecorded() | RepositoryDigestRecorded():
            return replace(state, sources=state.sources | {event.reference})
        case ImageParentRecorded():
            return replace(state, parent=event.parent)
        case ImageFetchedForBuild(base=base):
            earlier = (old for old in state.bases if (old.reference, old.platform) != (base.reference, base.platform))
            return replace(state, bases=(*earlier, base), sources=state.sources | {base.repository_digest})
        case SignatureVerified():
            return replace(state, signatures=_with_signature(state.signatures, event.signature))
        case LayerCompressed():
            return replace(state, compressed={**state.compressed, event.layer: event.blob})
        case ImageNoted() | ImageUntagged() | LegacyNameDropped() | ImageIndexed():
            return state
        case ImageRemoveRequested():
            return replace(state, status=status, released_blobs=event.blobs)
        case ImageRemoved():
            return ImageState(image_id=state.image_id)
        case _:
            assert_never(event)


def _with_signature(signatures: Sequence[Signature], new: Signature) -> tuple[Signature, ...]:
    return (*(old for old in signatures if (old.repository, old.signer) != (new.repository, new.signer)), new)


ImageCommands = (
    AddImage
    | TagImage
    | UntagImage
    | NoteReplaced
    | RecordSource
    | RecordParent
    | RecordBaseImage
    | RecordSignature
    | RecordCompressedLayer
    | RequireImage
    | NoteImage
    | RemoveImage
    | ReportImageRemoved
)
_NEED_READY_IMAGE = (
    TagImage
    | UntagImage
    | RecordSource
    | RecordParent
    | RecordBaseImage
    | RecordSignature
    | RecordCompressedLayer
    | RemoveImage
)


def decide(state: ImageState, command: ImageCommands) -> tuple[Event, ...]:
    if state.status is ImageStatus.ABSENT and not isinstance(command, AddImage | NoteImage | ReportImageRemoved):
        raise Rejected(Reason.NOT_FOUND, f"No such image: {state.image_id}")
    if state.status is ImageStatus.REMOVING and isinstance(command, _NEED_READY_IMAGE):
        raise Rejected(Reason.CONFLICT, f"image {state.image_id} is being removed")
    match command:
        case AddImage():
            return _add(state, command)
        case TagImage():
            return (ImageTagged(at=command.at, reference=command.reference, target=command.target),)
        case UntagImage():
            return (ImageUntagged(reference=command.reference, implied=command.implied),)
        case NoteReplaced():
            is_built = state.status is ImageStatus.READY and state.origin == BUILD
            return (ImageReplaced(at=command.at),) if is_built else ()
        case RecordSource():
            return () if command.reference in state.sources else (SourceRecorded(reference=command.reference),)
        case RecordParent():
            return () if state.parent else (ImageParentRecorded(parent=command.parent),)
        case RecordBaseImage():
            return (ImageFetchedForBuild(base=command.base),)
        case RecordSignature():
            return (SignatureVerified(signature=command.signature),)
        case RecordCompressedLayer():
            is_recorded = command.layer in state.compressed
            return () if is_recorded else (LayerCompressed(layer=command.layer, blob=command.blob),)
        case RequireImage():
            if state.status is ImageStatus.REMOVING:
                raise Rejected(Reason.NOT_FOUND, f"No such image: {state.image_id}")
            return ()
        case NoteImage():
            return (ImageNoted(action=command.action),) if state.status is ImageStatus.READY else ()
        case RemoveImage():
            return (ImageRemoveRequested(at=command.at, unused_ns=command.unused_ns, blobs=command.blobs),)
        case ReportImageRemoved():
            is_removing = state.status is ImageStatus.REMOVING
            return (ImageRemoved(layers=command.layers, blobs=command.blobs),) if is_removing else ()
        case _:
            assert_never(command)


def _add(state: ImageState, command: AddImage) -> tuple[Event, ...]:
    if state.status is ImageStatus.REMOVING:
        raise Rejected(Reason.CONFLICT, f"image {state.image_id} is being removed")
    is_new_build = command.build and command.build not in dict(state.builds)
    built = (ImageBuilt(at=command.at, build=command.build),) if is_new_build else ()
    if state.status is ImageStatus.READY:
        is_build_cache = state.replaced_at or state.origin == FAILED_STEP
        return (ImageLoadedAgain(),) if command.origin == LOAD and is_build_cache else built
    return (
        ImageAdded(
            at=command.at,
            platform=command.platform,
            created_at=command.created_at,
            layers=command.layers,
            config=command.config,
            labels=command.labels,
            parent=command.parent,
            origin=command.origin,
        ),
        *built,
    )


DECIDER: Decider[ImageState] = Decider(
    name="image",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is ImageStatus.ABSENT,
    commands=ImageCommands.__args__,
    events=ImageEvent.__args__,
    endings=(ImageRemoved,),
)
