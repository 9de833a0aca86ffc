"""Images, with the names, indexes and manifests that lead to them.

`Images.resolve` is the only function that decides what a user's text means. See docs/internals/design/images.md.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cache, reduce
from typing import Any, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE, IMAGE_NAME, MANIFEST
from engine.aggregates.decider import Command, Decider
from engine.aggregates.image.image import BaseImage, ImageLayer, ImageState, ImageStatus, with_blobs
from engine.aggregates.image.manifest import ABSENT, ManifestState
from engine.aggregates.image.name import ImageNameState
from engine.aggregates.values.ids import ChainID, Digest, ImageID
from engine.aggregates.values.image.platform import Platform, effective_platform, entry_rank, fallbacks, rank
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.image.target import Documents, Entry, StoredIndex, StoredManifest, Target, image_alone
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.projections.digest_graph import Nodes
from engine.projections.states import States
from engine.projections.uses import Uses

_ID = regexp.compile(r"(?:sha256:)?[0-9a-f]{64}")
_HEX_PREFIX = regexp.compile(r"(?:sha256:)?[0-9a-f]{1,64}")
_DIGEST_PREFIX_LENGTH_MIN = 12
"""As in messages. A shorter text, such as `cafe`, is more likely the name of an image that is to be pulled."""
_DECIDERS: tuple[Decider[Any], ...] = (IMAGE, IMAGE_NAME, MANIFEST)


class Resolved(msgspec.Struct, frozen=True, kw_only=True):
    """The way from a target down to one image.

    Attributes:
        index: The target, if it is an index.
        manifest: The image's manifest there; None for an image alone.
        platform: The image's platform, with the architecture and the variant that the index states.
        stated: The platform for which the index lists it, if any.
        name: The canonical name that has the target; "" if the user has given an id or a digest.
    """

    target: Target
    index: StoredIndex | None
    manifest: StoredManifest | None
    image: ImageState
    platform: Platform
    stated: Platform | None = None
    name: str = ""

    def rank_for(self, wanted: Platform) -> int:
        """Return how well it fits a platform; see `entry_rank`."""
        is_only_entry = self.index is None or sum(entry.subject is None for entry in self.index.entries) == 1
        return entry_rank(self.stated, self.platform, wanted, is_only_entry=is_only_entry)

    @property
    def has_unique_platform(self) -> bool:
        """Whether the index states a platform for the image, and lists no other image for that platform."""
        if self.index is None or self.stated is None:
            return False
        platforms = [entry.platform.normalized for entry in self.index.entries if entry.platform is not None]
        return platforms.count(self.stated.normalized) == 1

    @property
    def digest(self) -> Digest:
        """The digest of the manifest; for an image alone, of its configuration."""
        return self.manifest.descriptor.digest if self.manifest else Digest(self.image.image_id)

    @property
    def current_target(self) -> Target:
        """The target for a name that is given now, and so comes with this image."""
        return replace(self.target, image_id=self.image.image_id)

    @property
    def layers(self) -> tuple[ImageLayer, ...]:
        """The image's layers, with the blobs that the manifest names."""
        return self.image.layers if self.manifest is None else with_blobs(self.image.layers, self.manifest.layers)


class Names(msgspec.Struct, frozen=True):
    """Tags and repository digests, in canonical form and sorted."""

    tags: tuple[str, ...] = ()
    digests: tuple[str, ...] = ()

    @classmethod
    def of(cls, names: Iterable[str]) -> Names:
        ordered = sorted(names)
        return cls(tuple(name for name in ordered if "@" not in name), tuple(name for name in ordered if "@" in name))

    @property
    def all(self) -> tuple[str, ...]:
        return (*self.tags, *self.digests)


class _Part[S](States[S]):
    """The projection of an aggregate that reports all its changes to `Images`."""

    def __init__(
        self, decider: Decider[S], state_type: type[S], report: Callable[[str, S | None, S | None], None]
    ) -> None:
        super().__init__(decider, state_type)
        self._report = report

    @override
    def changed(self, key: str, before: S | None, after: S | None) -> None:
        self._report(key, before, after)

    @override
    def reset(self) -> None:
        for key, state in self._states.items():
            self.changed(key, state, None)
        super().reset()


class Images(_Part[ImageState]):
    """The images by id, and the graph above them.

    Args:
        host: Decides which image of an index a name means. With None, it means the image with which it came.

    Attributes:
        parts: The projections of images, names and manifests by aggregate. All three must follow the log.
        layers: How many images have each layer.
        blobs: How many images, manifests and indexes have each blob.
        parents: How many ready images have each image as their parent.
    """

    def __init__(self, host: Platform | None = None) -> None:
        super().__init__(IMAGE, ImageState, self._image_changed)
        self.host = host
        self.parts: dict[str, States[Any]] = {
            IMAGE.name: self,
            IMAGE_NAME.name: _Part(IMAGE_NAME, ImageNameState, self._name_changed),
            MANIFEST.name: _Part(MANIFEST, ManifestState, self._manifest_changed),
        }
        self._names = Nodes[Target](lambda target: (target.digest,))
        self._indexes = Nodes[StoredIndex](lambda index: (entry.digest for entry in index.entries))
        self._manifests = Nodes[StoredManifest](lambda manifest: (manifest.config.digest,))
        self.layers: Uses[ChainID] = Uses()
        self.blobs: Uses[Digest] = Uses()
        self.parents: Uses[str] = Uses()

    def copy(self) -> Images:
        """Return a projection with the same images, which can be changed without changing this one."""
        other = Images(self.host)
        for kind, part in self.parts.items():
            other.parts[kind]._states = dict(part._states)
        other._names = self._names.copy()
        other._indexes = self._indexes.copy()
        other._manifests = self._manifests.copy()
        other.layers = self.layers.copy()
        other.blobs = self.blobs.copy()
        other.parents = self.parents.copy()
        return other

    def rehearse(self, commands: Iterable[Command]) -> None:
        """Change a copy as these commands would change the log. Those for other aggregates are ignored."""
        for command in commands:
            for decider in _DECIDERS:
                if type(command) in decider.commands:
                    part, stream = self.parts[decider.name], decider.stream(command.key)
                    state = part.before(stream)
                    part.settle(stream, reduce(decider.evolve, decider.decide(state, command), state))

    # -- following the log ---------------------------------------------------------------------------------------------

    def _image_changed(self, key: str, before: ImageState | None, after: ImageState | None) -> None:
        if before is None or after is None or before.status is not after.status:
            self.revision += 1
        self.layers.move(before.chain if before else (), after.chain if after else ())
        self.blobs.move(before.blobs if before else (), after.blobs if after else ())
        self.parents.move(_parents_of(before), _parents_of(after))

    def _name_changed(self, name: str, _before: ImageNameState | None, after: ImageNameState | None) -> None:
        self.revision += 1
        self._names.put(name, after.target if after else None)

    def _manifest_changed(self, digest: str, before: ManifestState | None, after: ManifestState | None) -> None:
        self.revision += 1
        self._indexes.put(digest, (after or ABSENT).index)
        self._manifests.put(digest, (after or ABSENT).manifest)
        self.blobs.move((before or ABSENT).blobs, (after or ABSENT).blobs)

    # -- from a text down to an image ----------------------------------------------------------------------------------

    def resolve(self, text: str, platform: Platform | None = None) -> Resolved:
        """Find what a name, a digest or an id means.

        Args:
            text: In this order: a full id, the digest of an index or a manifest, a name, or the beginning of an id or
                of such a digest.
            platform: Choose the image for it. An image for an older variant, such as arm/v7 for arm64, is chosen only
                if the index lists no better one. Without a platform, the image that best fits the host is chosen.

        Raises:
            Rejected: NOT_FOUND, with the message that makes the CLI pull; INVALID if the text is neither a name nor an
                id, or is the beginning of several ids.
        """
        default = self._look_up(text)
        if default is None:
            name = text if _ID.fullmatch(text) else parse(text).with_default_tag().familiar
            raise Rejected(Reason.NOT_FOUND, f"No such image: {name}")
        if platform is None:
            return default
        choices = self.choices(default.target)
        present = {choice.digest for choice in choices}
        entries = default.index.entries if default.index else ()
        absent_ranks = [rank(entry.platform, platform) for entry in entries if entry.digest not in present]

        def preference(choice: Resolved) -> tuple[int, int, bool]:
            own_rank = rank(choice.platform, platform) if choice.stated is None else 0
            return choice.rank_for(platform), own_rank, choice.image.image_id != default.target.image_id

        chosen = min(choices, key=preference, default=default)
        is_listed_otherwise = chosen.stated is not None and chosen.stated.normalized not in fallbacks(platform)
        is_best = all(chosen.rank_for(platform) <= other for other in absent_ranks)
        if is_best and not is_listed_otherwise and chosen.platform.normalized in fallbacks(platform):
            return replace(chosen, name=default.name)
        raise Rejected(
            Reason.NOT_FOUND,
            f"image with reference {text} was found but its platform ({default.platform}) does not match the specified "
            f"platform ({platform})",
        )

    def resolve_exactly(self, text: str, platform: Platform) -> Resolved:
        """Like `resolve`, but never choose an image for an older variant."""
        resolved = self.resolve(text, platform)
        if resolved.platform.normalized != platform.normalized:
            raise Rejected(Reason.NOT_FOUND, f"no image of {text} is for {platform}, only for {resolved.platform}")
        return resolved

    def resolve_image(self, image: ImageState, *texts: str) -> Resolved:
        """Return the way to an image from the first text that leads to it, or else from its id. Names can move."""
        for text in filter(None, texts):
            with suppress(Rejected):
                if resolved := self.way_to(image.image_id, text):
                    return resolved
        return self._by_id(image)

    def way_to(self, image_id: str, text: str) -> Resolved | None:
        """Return the way from a text to an image of any platform; None if the text does not lead to it."""
        default = self._look_up(text)
        if default is None or default.image.image_id == image_id:
            return default and replace(default, name="")
        return next((choice for choice in self.choices(default.target) if choice.image.image_id == image_id), None)

    def find(self, text: str) -> ImageState:
        """Return the image that `resolve` chooses."""
        return self.resolve(text).image

    def lookup(self, text: str) -> ImageState | None:
        """Like `find`, but return None if there is no such image."""
        resolved = self._look_up(text)
        return resolved.image if resolved else None

    def named(self, name: str) -> Resolved | None:
        """Resolve a canonical name. Returns None if it does not exist."""
        target = self._names.get(name)
        resolved = self.default_of(target) if target else None
        return replace(resolved, name=name) if resolved else None

    def choices(self, target: Target) -> list[Resolved]:
        """Return the ways from a target to all its local images, in the order of the index."""
        index = self._indexes.get(target.digest)
        choices = []
        for entry in index.entries if index else (Entry(digest=target.digest, platform=target.platform),):
            image = self._image_of(entry)
            if image is None or image.image_id in target.without:
                continue
            assert image.platform is not None, "an image that is there has a platform"
            manifest, stated = self._manifests.get(entry.digest), entry.platform
            platform = effective_platform(image.platform, stated)
            way = Resolved(target=target, index=index, manifest=manifest, image=image, platform=platform, stated=stated)
            choices.append(way)
        return choices

    def default_of(self, target: Target) -> Resolved | None:
        """Return the image that a target means without a platform; None if it has no local image."""

        def preference(choice: Resolved) -> tuple[bool, int, bool]:
            is_other = choice.image.image_id != target.image_id
            return target.is_pinned and is_other, choice.rank_for(self.host) if self.host else 0, is_other

        choices = self.choices(target)
        return choices[0] if len(choices) == 1 else min(choices, key=preference, default=None)

    def attachments(self, index: StoredIndex) -> list[tuple[Entry, StoredManifest]]:
        """Return the local entries of an index that are only saved and pushed: attestations, and artifacts."""
        entries = (entry for entry in index.entries if self._image_of(entry) is None)
        return [(entry, manifest) for entry in entries if (manifest := self._manifests.get(entry.digest))]

    def manifest(self, digest: Digest) -> StoredManifest | None:
        return self._manifests.get(digest)

    def has_document(self, digest: Digest) -> bool:
        """Return whether an index or a manifest with this digest is recorded."""
        return (self._indexes.get(digest) or self._manifests.get(digest)) is not None

    def _image_of(self, entry: Entry) -> ImageState | None:
        """Return the ready image that an entry leads to."""
        manifest = self._manifests.get(entry.digest)
        image = self.get(manifest.config.digest if manifest else entry.digest)
        if entry.subject is not None or image is None or image.status is not ImageStatus.READY:
            return None
        return image if manifest is None or len(manifest.layers) == len(image.layers) else None

    def _look_up(self, text: str) -> Resolved | None:
        if (image := self.get(text) or self.get(f"sha256:{text}")) is not None:
            return self._by_id(image)
        if _ID.fullmatch(text):  # An id goes first, because an older log can have a name that looks like one.
            return self._by_digest(Digest(f"sha256:{text.removeprefix('sha256:')}"))
        with suppress(Rejected):
            reference = parse(text)
            name = f"{reference.repository}@{reference.digest}" if reference.digest else reference.with_default_tag()
            if resolved := self.named(str(name)):
                return resolved
        return self._by_prefix(text.removeprefix("sha256:")) if _HEX_PREFIX.fullmatch(text) else None

    def _by_prefix(self, digits: str) -> Resolved | None:
        """Resolve the beginning of an id, or else that of the digest of an index or a manifest."""
        if image := self.by_prefix(f"sha256:{digits}"):
            return self._by_id(image)
        if len(digits) < _DIGEST_PREFIX_LENGTH_MIN:
            return None
        document = self.parts[MANIFEST.name].by_prefix(f"sha256:{digits}")
        stored = document and (document.index or document.manifest)
        return self._by_digest(stored.descriptor.digest) if stored else None

    def _by_id(self, image: ImageState) -> Resolved:
        """Return the target of all names of an image, or else their common manifest, or else the image alone.

        Anybody can write an index that lists an image, so a single name among several must not decide. Within one
        repository, tags take precedence over digests, which remain from each earlier pull and push.
        """
        image_id = image.image_id
        names = self.names_of(image_id)
        tagged_repositories = {tag.rpartition(":")[0] for tag in names.tags}
        digests = (name for name in names.digests if name.partition("@")[0] not in tagged_repositories)
        targets = dict.fromkeys(self._names[name] for name in (*names.tags, *digests))
        ways = list(filter(None, map(self.default_of, targets or [self.kept_target(image_id)])))
        if len({way.target.digest for way in ways}) == 1 and ways[0].image.image_id == image_id:
            return ways[0]
        assert image.platform is not None, "an image that is there has a platform"
        manifests = {way.manifest for way in ways if way.image.image_id == image_id}
        manifest = manifests.pop() if len(manifests) == 1 else None
        target = Target(digest=manifest.descriptor.digest, image_id=image_id) if manifest else image_alone(image_id)
        return Resolved(target=target, index=None, manifest=manifest, image=image, platform=image.platform)

    def _by_digest(self, digest: Digest) -> Resolved | None:
        """Resolve the digest of an index or a manifest, which buildx writes to `--iidfile`.

        It stands for all its names, so it lacks only the images that each of them lacks.
        """
        names = self._names.parents_of((digest,)) or [name for name in self._names if name.endswith(f"@{digest}")]
        first, *others = [self._names[name] for name in names] or [Target(digest=digest, image_id=ImageID(""))]
        without = tuple(image_id for image_id in first.without if all(image_id in other.without for other in others))
        return self.default_of(replace(first, is_pinned=False, without=without))

    # -- from an image up to its names ---------------------------------------------------------------------------------

    def names_leading_to(self, image_id: str) -> Names:
        """Return the names that have an image for any platform."""

        @cache
        def has_image(target: Target) -> bool:
            return any(choice.image.image_id == image_id for choice in self.choices(target))

        return Names.of(name for name in self._names_above(image_id) if has_image(self._names[name]))

    def names_of(self, image_id: str) -> Names:
        """Return the names for which an image is listed: those that mean it without a platform."""

        @cache
        def means_image(target: Target) -> bool:
            resolved = self.default_of(target)
            return resolved is not None and resolved.image.image_id == image_id

        return Names.of(name for name in self._names_above(image_id) if means_image(self._names[name]))

    def names_with_target(self, digest: Digest) -> Names:
        """Return the names that refer to an index or a manifest itself, whichever of its images they have."""
        return Names.of(name for name in self._names.parents_of((digest,)) if not name.startswith("sha256:"))

    def _names_above(self, image_id: str) -> list[str]:
        below = [image_id, *self._manifests.parents_of((image_id,))]
        names = self._names.parents_of((*below, *self._indexes.parents_of(below)))
        return [name for name in names if not name.startswith("sha256:")]

    def kept_target(self, image_id: ImageID) -> Target:
        """Return the target that an image has while it has no name."""
        return self._names.get(image_id) or image_alone(image_id)

    def names_in(self, repository: str) -> list[Reference]:
        """Return the tags and digests of a repository, such as `docker.io/library/alpine`."""
        prefixes = (f"{repository}:", f"{repository}@")
        names = (parse(name) for name in self._names if name.startswith(prefixes))
        return [name for name in names if name.repository == repository]

    def unreachable_documents(self, other_targets: Iterable[Target]) -> list[Digest]:
        """Return the indexes and manifests to which neither a name, nor an id, nor one of these targets leads."""
        roots = {*(self._names[name].digest for name in self._names), *(target.digest for target in other_targets)}
        indexes = filter(None, map(self._indexes.get, roots))
        reachable = roots.union(entry.digest for index in indexes for entry in index.entries)
        return [Digest(digest) for digest in self.parts[MANIFEST.name].keys() if digest not in reachable]  # noqa: SIM118

    def images_of_name(self, text: str) -> list[ImageState]:
        """Return the images of all platforms that a text stands for; none if it stands for nothing."""
        resolved = self._look_up(text)
        return [choice.image for choice in self.choices(resolved.target)] if resolved else []

    def is_other_platform(self, image_id: str) -> bool:
        """Return whether an image is listed for no name, but is a platform of one."""
        return not self.names_of(image_id).all and bool(self.names_leading_to(image_id).all)

    def is_requested(self, name: str) -> bool:
        """Return whether a canonical name is a repository digest that a client has pulled as such."""
        target = self._names.get(name)
        return target is not None and target.is_requested

    def is_dangling(self, image_id: str) -> bool:
        """Return whether an image is untagged, and was not pulled by its digest."""
        return self.is_untagged(image_id) and not any(map(self.is_requested, self.names_leading_to(image_id).digests))

    def is_untagged(self, image_id: str) -> bool:
        """Return whether no tag leads to an image, and it is not just a platform of a repository digest."""
        return not (self.names_leading_to(image_id).tags or self.is_other_platform(image_id))

    def is_only_base(self, image: ImageState) -> bool:
        """Return whether a build has fetched an image, and it has no name. It then belongs to the build cache."""
        return bool(image.bases) and not self.names_leading_to(image.image_id).all

    def indexes_of(self, image_id: str) -> list[StoredIndex]:
        """Return the indexes that list an image."""
        digests = self._indexes.parents_of((image_id, *self._manifests.parents_of((image_id,))))
        return [self._indexes[digest] for digest in digests]

    def images_in(self, index: StoredIndex) -> list[ImageState]:
        return list(filter(None, map(self._image_of, index.entries)))

    def documents_of(self, image_id: str) -> Documents:
        """Return the manifests and indexes that lead to an image, and the attachments of those indexes."""
        indexes = self.indexes_of(image_id)
        manifests = [self._manifests[digest] for digest in self._manifests.parents_of((image_id,))]
        manifests += [manifest for index in indexes for _, manifest in self.attachments(index)]
        return Documents(indexes=tuple(indexes), manifests=tuple(dict.fromkeys(manifests)))

    def documents_only_of(self, image_id: str, deleted: Collection[str]) -> Documents:
        """Return those of an image's documents that go when the images `deleted`, including this one, are deleted."""

        @cache
        def stays(index: str) -> bool:
            return any(image.image_id not in deleted for image in self.images_in(self._indexes[index]))

        def goes(manifest: StoredManifest) -> bool:
            if not self.is_gone(manifest.config.digest):
                return manifest.config.digest in deleted
            return not any(map(stays, self._indexes.parents_of((manifest.descriptor.digest,))))

        documents = self.documents_of(image_id)
        indexes = tuple(index for index in documents.indexes if not stays(index.descriptor.digest))
        return Documents(indexes=indexes, manifests=tuple(filter(goes, documents.manifests)))

    def blobs_of(self, image: ImageState) -> frozenset[Digest]:
        """Return all blobs that any way to an image has, for a task that holds it."""
        return image.blobs | self.documents_of(image.image_id).blobs

    # -- where images came from ----------------------------------------------------------------------------------------

    def lineage(self, state: ImageState) -> list[ImageState]:
        """Return an image, its parent, and so on, each once."""
        found = {state.image_id: state}
        while (parent := self.get(state.parent)) is not None and parent.image_id not in found:
            state = found[parent.image_id] = parent
        return list(found.values())

    def is_gone(self, image_id: str) -> bool:
        """Return whether the image is removed or being removed."""
        state = self.get(image_id)
        return state is None or state.status is ImageStatus.REMOVING

    def last_base(self, reference: Reference, platform: Platform) -> tuple[ImageState, BaseImage] | None:
        """Return the image that a build last fetched for a reference and a platform, if it still exists."""
        name = f"{reference.repository}@{reference.digest}" if reference.digest else str(reference)
        candidates = (
            (state, base)
            for state in self
            for base in state.bases
            if state.status is ImageStatus.READY
            and base.platform == platform
            and name in (base.reference, base.repository_digest)
        )
        return max(candidates, key=lambda candidate: candidate[1].fetched_at, default=None)

    def repositories_of(self, state: ImageState) -> list[str]:
        """Return the repositories that the image was pulled from or pushed to, alone or in an index, sorted."""
        return sorted({source.partition("@")[0] for source in self.sources_of(state)})

    def sources_of(self, state: ImageState) -> frozenset[str]:
        """Return all repository digests that the image, or an index with it, has ever had."""
        index_sources = (
            source
            for index in self.indexes_of(state.image_id)
            for other in self.images_in(index)
            for source in other.sources
            if source.endswith(f"@{index.descriptor.digest}")
        )
        return state.sources.union(index_sources)


def _parents_of(state: ImageState | None) -> tuple[str, ...]:
    return (state.parent,) if state is not None and state.status is ImageStatus.READY else ()
