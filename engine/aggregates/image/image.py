"""An image: identified by the digest of its configuration, named by references, made of layers that images can share.

The event holds what lists and decisions need. The configuration itself, with its environment, stays in its blob. Which
layers and blobs may be deleted is computed from all images and containers, not counted.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Mapping, Sequence
from typing import ClassVar, assert_never

import msgspec
from msgspec.structs import asdict, replace

from engine.aggregates.decider import Command, Decider, Event, Retention
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform, fallbacks
from engine.aggregates.values.image.reference import parse as parse_reference
from engine.aggregates.values.image.signature import Signature
from engine.lib.errors import Reason, Rejected

BUILDS_KEPT = 16
"""The most builds that an image's state records: the first, and the newest ones.

Without a limit the list would keep growing, because every fully cached build results in the same image.
"""
FAILED_STEP = "failed-step"
"""The origin of an image with the files of a build's failed step."""


class ImageLayer(msgspec.Struct, frozen=True, kw_only=True):
    """One layer: the blob as received, and the tree unpacked from it. `size` is that of the tree, in bytes."""

    diff_id: DiffID
    chain_id: ChainID
    blob: Descriptor
    size: int


class BaseImage(msgspec.Struct, frozen=True, kw_only=True):
    """What a build asked a registry for when it fetched an image.

    Attributes:
        reference: The image's reference, in canonical form.
        digest: What the reference stood for: the digest of a manifest or an index.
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
    def key(self) -> str:
        return self.image_id


class AddImage(ImageCommand, frozen=True, kw_only=True):
    """Add an image whose content is stored and verified. For an existing image, only `build` counts.

    Attributes:
        at: When it was added here, in ns.
        created_at: The creation time from the image's configuration, in ns; 0 if unknown.
        manifest: None if the image never had one.
    """

    at: int
    platform: Platform
    created_at: int
    layers: tuple[ImageLayer, ...]
    config: Descriptor
    manifest: Descriptor | None
    labels: Mapping[str, str]
    parent: ImageID = ImageID("")
    origin: str = ""
    """The operation that added it: `pull`, `load`, `import`, `commit`, `build`; or FAILED_STEP."""
    build: str = ""
    """The reference of the build that made it."""


class TagImage(ImageCommand, frozen=True, kw_only=True):
    """Give an image a tag, which it may have already. The same transaction must move the name (system/names.py).

    Attributes:
        reference: The canonical reference, with a tag.
        index: The digest of the index that the name refers to, if it refers to one.
    """

    at: int
    reference: str
    index: Digest = Digest("")


class UntagImage(ImageCommand, frozen=True, kw_only=True):
    """Remove a tag or a repository digest, given in its canonical form. For `implied`, see `ImageUntagged`."""

    reference: str
    implied: bool = False


class RecordRepositoryDigest(ImageCommand, frozen=True, kw_only=True):
    """Record the digest that a repository has for the image: `docker.io/library/alpine@sha256:...`."""

    reference: str


class RecordParent(ImageCommand, frozen=True, kw_only=True):
    """Record the parent that an imported image had in Docker, unless it has one."""

    parent: ImageID


class RecordBaseImage(ImageCommand, frozen=True, kw_only=True):
    """Record that a build has fetched the image. It gets no tag, so the next build asks the registry again."""

    base: BaseImage


class RecordSignature(ImageCommand, frozen=True, kw_only=True):
    """A pull has verified a signature that the image policy requires."""

    signature: Signature


class RecordIndex(ImageCommand, frozen=True, kw_only=True):
    """The image is part of an index, with this manifest. All blobs are stored. See `Membership`."""

    index: Descriptor
    manifest: Descriptor
    layers: tuple[Descriptor, ...] = ()
    attestations: tuple[Descriptor, ...] = ()
    platform: Platform | None = None
    better_platforms: tuple[Platform, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()


class RecordCompressedLayer(ImageCommand, frozen=True, kw_only=True):
    """A layer that was made on this host has been compressed for a push. See `LayerCompressed`."""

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
    at: int
    unused_ns: int = 0


class ReportImageRemoved(ImageCommand, frozen=True, kw_only=True):
    """The image is deleted, with these layers and blobs, which nothing else used."""

    layers: tuple[ChainID, ...]
    blobs: tuple[Digest, ...] = ()


class ImageAdded(Event, frozen=True, kw_only=True):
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
    """The image is the result of a build, which has the reference `build` in `docker buildx history`."""

    NAME: ClassVar[str] = "image.built"
    at: int
    build: str


class ImageTagged(Event, frozen=True, kw_only=True):
    """The image has got a tag. `index` is the digest of the index that the tag refers to, or ""."""

    NAME: ClassVar[str] = "image.tagged"
    at: int
    reference: str
    index: Digest = Digest("")


class ImageUntagged(Event, frozen=True, kw_only=True):
    """The image has lost a tag or a repository digest.

    Attributes:
        implied: The name has moved to another image, or is a digest that was removed with its repository's last tag.
    """

    NAME: ClassVar[str] = "image.untagged"
    reference: str
    implied: bool = False


class RepositoryDigestRecorded(Event, frozen=True, kw_only=True):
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


class ImageIndexed(Event, frozen=True, kw_only=True):
    """The image is part of an index. The fields are those of `Membership`."""

    NAME: ClassVar[str] = "image.indexed"
    index: Descriptor
    manifest: Descriptor
    layers: tuple[Descriptor, ...] = ()
    attestations: tuple[Descriptor, ...] = ()
    platform: Platform | None = None
    better_platforms: tuple[Platform, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()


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
    """The image is to be deleted. If the engine does that to free space, `unused_ns` says how long it was unused."""

    NAME: ClassVar[str] = "image.remove_requested"
    at: int
    unused_ns: int = 0


class ImageRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "image.removed"
    layers: tuple[ChainID, ...] = ()
    blobs: tuple[Digest, ...] = ()


ImageEvent = (
    ImageAdded
    | ImageBuilt
    | ImageTagged
    | ImageUntagged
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


class Membership(msgspec.Struct, frozen=True, kw_only=True):
    """An index that contains the image.

    A further manifest with which the image arrives alone, as in another compression, counts as an index with one entry:
    names refer to it in the same way. See `is_single_manifest`.

    Attributes:
        manifest: The image's manifest in that index.
        layers: The blobs that this manifest names, lowest first. They may be missing if the image had this manifest
            before the index arrived, or if version 0.4.0 or earlier has pulled the index.
        attestations: The manifest of the attestations, followed by the blobs in it. Only for an index that was built
            or loaded here.
        platform: The image's platform with the variant that this index states, if that differs from its own.
        better_platforms: The platforms that can run the image, but have another one in the index: arm64 for arm/v7.
        other_entries: What a loaded index lists besides its images and their `attestations`, each a manifest followed
            by its blobs. They are only saved and pushed. The first image of the index has them all.
    """

    index: Descriptor
    manifest: Descriptor
    layers: tuple[Descriptor, ...] = ()
    attestations: tuple[Descriptor, ...] = ()
    platform: Platform | None = None
    better_platforms: tuple[Platform, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()

    @property
    def attachments(self) -> tuple[tuple[Descriptor, ...], ...]:
        """The attestations and the other entries, each a manifest followed by its blobs."""
        return tuple(filter(None, (self.attestations, *self.other_entries)))

    @property
    def is_single_manifest(self) -> bool:
        """Whether `index` is the manifest itself."""
        return self.index.digest == self.manifest.digest


class ImageState(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that lists and decisions need to know about an image.

    Attributes:
        references: The image's tags, in canonical form.
        repository_digests: `repo@digest`, in canonical form.
        tagged_at: The time of the newest tag, in ns.
        compressed: The blobs for registries, by the digest of the uncompressed layer that is stored here.
        indexes: The indexes that contain the image, by digest.
        tagged_indexes: The tags that refer to one of these indexes.
        sources: All repository digests that the image ever had.
        builds: The references and times of its builds, oldest first.
        bases: The latest fetch by a build for each reference and platform.
        signatures: The latest verified signature for each repository and signer.
        origin: See `AddImage`. It may be "" for an image from an earlier version.
    """

    image_id: ImageID
    status: ImageStatus = ImageStatus.ABSENT
    added_at: int = 0
    created_at: int = 0
    platform: Platform | None = None
    layers: tuple[ImageLayer, ...] = ()
    config: Descriptor | None = None
    manifest: Descriptor | None = None
    labels: Mapping[str, str] = {}
    parent: ImageID = ImageID("")
    references: frozenset[str] = frozenset()
    repository_digests: frozenset[str] = frozenset()
    tagged_at: int = 0
    compressed: Mapping[Digest, Descriptor] = {}
    indexes: Mapping[Digest, Membership] = {}
    tagged_indexes: Mapping[str, Digest] = {}
    sources: frozenset[str] = frozenset()
    builds: tuple[tuple[str, int], ...] = ()
    bases: tuple[BaseImage, ...] = ()
    signatures: tuple[Signature, ...] = ()
    origin: str = ""

    @property
    def size(self) -> int:
        """The size of all layers unpacked, in bytes."""
        return sum(layer.size for layer in self.layers)

    @property
    def blobs(self) -> frozenset[Digest]:
        """All blobs of the image in the blob store."""
        descriptors = [self.config, self.manifest, *self.compressed.values(), *(layer.blob for layer in self.layers)]
        for member in self.indexes.values():
            descriptors += [member.index, member.manifest, *member.layers, *itertools.chain(*member.attachments)]
        return frozenset(descriptor.digest for descriptor in descriptors if descriptor is not None)

    @property
    def chain(self) -> tuple[ChainID, ...]:
        """ChainIDs of the layers, lowest first."""
        return tuple(layer.chain_id for layer in self.layers)

    def has_manifest(self, digest: Digest) -> bool:
        """Return whether `manifest` has this digest. The image may have other manifests in indexes: see `as_in`."""
        return self.manifest is not None and self.manifest.digest == digest

    def had_digest(self, digest: Digest) -> bool:
        """Return whether the image was ever pulled or pushed with this digest."""
        return any(source.endswith(f"@{digest}") for source in self.sources)

    def with_platform_in(self, index: Digest) -> ImageState:
        """Return the image with the platform that it has in an index, which may be "" or not contain it."""
        member = self.indexes.get(index)
        return self if member is None or member.platform is None else replace(self, platform=member.platform)

    def is_second_choice(self, index: Digest, platform: Platform) -> bool:
        """Return whether an index, which may be "", lists a better image for a platform, even if that is not here."""
        member = self.indexes.get(index)
        return member is not None and not set(member.better_platforms).isdisjoint(fallbacks(platform))

    def as_in(self, index: Digest) -> ImageState:
        """Return the image with the manifest and the blobs that it has in an index, if those were recorded."""
        member = self.indexes[index]
        if len(member.layers) != len(self.layers):
            return self
        return replace(self, manifest=member.manifest, layers=with_blobs(self.layers, member.layers))

    def with_manifest(self, digest: Digest) -> ImageState:
        """Return the image with this manifest and its blobs, if it has them in any index; otherwise unchanged."""
        return next((image for image in map(self.as_in, self.indexes) if image.has_manifest(digest)), self)


def with_blobs(layers: Sequence[ImageLayer], blobs: Sequence[Descriptor]) -> tuple[ImageLayer, ...]:
    """Return the same layers with blobs of another compression."""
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
                manifest=event.manifest,
                labels=event.labels,
                parent=event.parent,
                origin=event.origin,
            )
        case ImageBuilt():
            first, *later = (*state.builds, (event.build, event.at))
            return replace(state, builds=(first, *later[1 - BUILDS_KEPT :]))
        case ImageTagged():
            others = _without(state.tagged_indexes, event.reference)
            return replace(
                state,
                references=state.references | {event.reference},
                tagged_at=event.at,
                tagged_indexes={**others, event.reference: event.index} if event.index else others,
            )
        case ImageUntagged():
            return replace(
                state,
                references=state.references - {event.reference},
                repository_digests=state.repository_digests - {event.reference},
                tagged_indexes=_without(state.tagged_indexes, event.reference),
            )
        case RepositoryDigestRecorded():
            new = {event.reference}
            return replace(state, repository_digests=state.repository_digests | new, sources=state.sources | new)
        case ImageParentRecorded():
            return replace(state, parent=event.parent)
        case ImageFetchedForBuild(base=base):
            earlier = (old for old in state.bases if (old.reference, old.platform) != (base.reference, base.platform))
            return replace(state, bases=(*earlier, base), sources=state.sources | {base.repository_digest})
        case SignatureVerified():
            return replace(state, signatures=_with_signature(state.signatures, event.signature))
        case ImageIndexed():
            member = Membership(**asdict(event))
            return replace(state, indexes={**state.indexes, event.index.digest: member})
        case LayerCompressed():
            return replace(state, compressed={**state.compressed, event.layer: event.blob})
        case ImageNoted():
            return state
        case ImageRemoveRequested():
            return replace(state, status=status)
        case ImageRemoved():
            return ImageState(image_id=state.image_id)
        case _:
            assert_never(event)


def _with_signature(signatures: Sequence[Signature], new: Signature) -> tuple[Signature, ...]:
    return (*(old for old in signatures if (old.repository, old.signer) != (new.repository, new.signer)), new)


def _without(mapping: Mapping[str, Digest], key: str) -> Mapping[str, Digest]:
    return {name: value for name, value in mapping.items() if name != key}


ImageCommands = (
    AddImage
    | TagImage
    | UntagImage
    | RecordRepositoryDigest
    | RecordParent
    | RecordBaseImage
    | RecordSignature
    | RecordIndex
    | RecordCompressedLayer
    | RequireImage
    | NoteImage
    | RemoveImage
    | ReportImageRemoved
)
_NEED_READY_IMAGE = (
    TagImage
    | RecordRepositoryDigest
    | RecordParent
    | RecordBaseImage
    | RecordSignature
    | RecordIndex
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
            return (ImageTagged(at=command.at, reference=command.reference, index=command.index),)
        case UntagImage():
            is_recorded = command.reference in state.references | state.repository_digests
            return (ImageUntagged(reference=command.reference, implied=command.implied),) if is_recorded else ()
        case RecordRepositoryDigest():
            is_recorded = command.reference in state.repository_digests
            return () if is_recorded else (RepositoryDigestRecorded(reference=command.reference),)
        case RecordParent():
            return () if state.parent else (ImageParentRecorded(parent=command.parent),)
        case RecordBaseImage():
            return (ImageFetchedForBuild(base=command.base),)
        case RecordSignature():
            return (SignatureVerified(signature=command.signature),)
        case RecordIndex():
            return _record_index(state, command)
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
            names = sorted(state.references | state.repository_digests)
            requested = ImageRemoveRequested(at=command.at, unused_ns=command.unused_ns)
            return (*(ImageUntagged(reference=name) for name in names), requested)
        case ReportImageRemoved():
            is_removing = state.status is ImageStatus.REMOVING
            return (ImageRemoved(layers=command.layers, blobs=command.blobs),) if is_removing else ()
        case _:
            assert_never(command)


def _record_index(state: ImageState, command: RecordIndex) -> tuple[Event, ...]:
    known = state.indexes.get(command.index.digest)
    arrived = Membership(
        index=command.index,
        manifest=command.manifest,
        layers=command.layers,
        attestations=command.attestations,
        platform=None if command.platform == state.platform else command.platform,
        better_platforms=command.better_platforms,
        other_entries=command.other_entries,
    )
    member = arrived if known is None else _completed(known, arrived)
    return () if member == known else (ImageIndexed(**asdict(member)),)


def _completed(known: Membership, arrived: Membership) -> Membership:
    """Return a membership with what a later arrival of the same index adds to it."""
    if arrived.layers and not known.layers:
        return arrived
    if arrived.manifest.digest != known.manifest.digest:  # The image also serves the platform of that entry.
        better = tuple(platform for platform in known.better_platforms if platform in arrived.better_platforms)
        return replace(known, better_platforms=better)
    return replace(
        known,
        attestations=known.attestations or arrived.attestations,
        platform=known.platform if known.layers else known.platform or arrived.platform,
        better_platforms=known.better_platforms or arrived.better_platforms,
        other_entries=tuple(dict.fromkeys((*known.other_entries, *arrived.other_entries))),
    )


def _add(state: ImageState, command: AddImage) -> tuple[Event, ...]:
    if state.status is ImageStatus.REMOVING:
        raise Rejected(Reason.CONFLICT, f"image {state.image_id} is being removed")
    is_new_build = command.build and command.build not in dict(state.builds)
    built = (ImageBuilt(at=command.at, build=command.build),) if is_new_build else ()
    if state.status is ImageStatus.READY:
        return built
    return (
        ImageAdded(
            at=command.at,
            platform=command.platform,
            created_at=command.created_at,
            layers=command.layers,
            config=command.config,
            manifest=command.manifest,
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
