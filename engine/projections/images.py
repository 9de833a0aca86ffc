"""Images for `images` and `image inspect`, with an index by name.

Lookup order: full id, then name[:tag] or name@digest, then unique id prefix.
"""

from __future__ import annotations

from engine.aggregates.image.image import DECIDER, BaseImage, ImageState, ImageStatus
from engine.aggregates.values.ids import ChainID, Digest
from engine.aggregates.values.image.platform import Platform, fallbacks, rank
from engine.aggregates.values.image.reference import Reference, parse
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.projections.states import States
from engine.projections.uses import Uses

NO_DIGEST = Digest("")
_ID = regexp.compile(r"(?:sha256:)?[0-9a-f]{64}")
_HEX_PREFIX = regexp.compile(r"(?:sha256:)?[0-9a-f]{1,64}")


class Images(States[ImageState]):
    """The images by id, with indexes of their references and of the OCI indexes that they belong to.

    Args:
        host: Decides which image the digest of an index means. None where no client looks images up.

    Attributes:
        layers: How many images have each layer.
        blobs: How many images have each blob.
        parents: How many ready images have each image as their parent.
    """

    def __init__(self, host: Platform | None = None) -> None:
        super().__init__(DECIDER, ImageState)
        self._host = host
        self._by_reference: dict[str, str] = {}
        self._by_index: dict[str, set[str]] = {}
        self.layers: Uses[ChainID] = Uses()
        self.blobs: Uses[Digest] = Uses()
        self.parents: Uses[str] = Uses()

    def reset(self) -> None:
        super().reset()
        self._by_reference.clear()
        self._by_index.clear()
        self.layers.clear()
        self.blobs.clear()
        self.parents.clear()

    def copy(self) -> Images:
        """Return a projection with the same images, which can be changed without changing this one."""
        other = Images(self._host)
        other._states, other._by_reference = dict(self._states), dict(self._by_reference)
        other._by_index = {index: set(keys) for index, keys in self._by_index.items()}
        other.layers, other.blobs, other.parents = self.layers.copy(), self.blobs.copy(), self.parents.copy()
        return other

    def changed(self, key: str, before: ImageState | None, after: ImageState | None) -> None:
        old = before.references | before.repository_digests if before is not None else frozenset()
        new = after.references | after.repository_digests if after is not None else frozenset()
        if before is None or after is None or old != new:
            self.revision += 1
        for reference in old - new:
            if self._by_reference.get(reference) == key:
                del self._by_reference[reference]
        for reference in new - old:
            self._by_reference[reference] = key
        old_indexes = before.indexes.keys() if before else set()
        new_indexes = after.indexes.keys() if after else set()
        for index in old_indexes - new_indexes:
            self._by_index[index].discard(key)
        for index in new_indexes - old_indexes:
            self._by_index.setdefault(index, set()).add(key)
        self.layers.move(before.chain if before else (), after.chain if after else ())
        self.blobs.move(before.blobs if before else (), after.blobs if after else ())
        self.parents.move(_parents_of(before), _parents_of(after))

    def lookup(self, text: str) -> ImageState | None:
        """Find an image by name, digest or id. Returns None if there is none."""
        if text.startswith("sha256:") and (state := self.get(text) or self._described_by(text)) is not None:
            return state
        if (state := self.get(f"sha256:{text}")) is not None:
            return state
        if _ID.fullmatch(text):  # Earlier versions loaded names that look like ids.
            return None
        reference = self._parsed(text)
        if reference is not None:
            key = self._by_reference.get(str(reference.with_default_tag()))
            if key is None and reference.digest:
                key = self._by_reference.get(f"{reference.repository}@{reference.digest}")
            if key is not None:
                return self.get(key)
        if _HEX_PREFIX.fullmatch(text):
            return self.by_prefix(f"sha256:{text.removeprefix('sha256:')}")
        return None

    def _described_by(self, digest: str) -> ImageState | None:
        """Find an image by the digest of its index or manifest, which buildx writes to `--iidfile` if there is one."""
        matches = self.of_index(digest) or [
            state
            for state in self
            if (state.manifest is not None and state.manifest.digest == digest)
            or any(name.endswith(f"@{digest}") for name in state.repository_digests)
        ]
        return min(matches, key=lambda state: (self._rank(state, Digest(digest)), not state.references), default=None)

    def _rank(self, state: ImageState, index: Digest) -> int:
        return 0 if self._host is None else rank(state.with_platform_in(index).platform, self._host)

    def find(self, text: str) -> ImageState:
        """Like `lookup`, for an image that must exist.

        Raises:
            Rejected: NOT_FOUND, with the message that makes the CLI pull; INVALID if the text is neither a name nor an
                id.
        """
        state = self.lookup(text)
        if state is None:
            name = text if _ID.fullmatch(text) else parse(text).with_default_tag().familiar
            raise Rejected(Reason.NOT_FOUND, f"No such image: {name}")
        return state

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

    def owner(self, reference: str) -> str:
        """Return the id of the image with this canonical reference, or ""."""
        return self._by_reference.get(reference, "")

    def names_in(self, repository: str) -> list[Reference]:
        """Return the tags and digests of a repository, such as `docker.io/library/alpine`."""
        prefixes = (f"{repository}:", f"{repository}@")
        names = (parse(name) for name in self._by_reference if name.startswith(prefixes))
        return [name for name in names if name.repository == repository]

    def of_index(self, index: str) -> list[ImageState]:
        """Return the local images of an index, oldest first."""
        states = [self.get(key) for key in self._by_index.get(index, ())]
        return sorted((state for state in states if state is not None), key=lambda state: state.added_at)

    def index_of(self, state: ImageState, text: str) -> Digest:
        """Return the index that a user's reference to an image stands for, or "".

        Anybody can write an index that lists an image. So an id stands for an index only if the image is in no other,
        and all its names refer to this one.
        """
        if (index := self._index_of_name(state, text)) is not None:
            return index
        named = {state.tagged_indexes.get(name, NO_DIGEST) for name in state.references}
        named |= {Digest(name.partition("@")[2]) for name in state.repository_digests}
        return named.pop() if len(named) == 1 and named == set(state.indexes) else NO_DIGEST

    def _index_of_name(self, state: ImageState, text: str) -> Digest | None:
        """Like `index_of`, but return None unless the text is a name of the image or the digest of its index."""
        if text in state.indexes:
            return Digest(text)
        reference = self._parsed(text)
        if reference is not None:
            name = str(reference.with_default_tag())
            if name in state.references:
                return state.tagged_indexes.get(name, NO_DIGEST)
            if f"{reference.repository}@{reference.digest}" in state.repository_digests:
                digest = Digest(reference.digest)
                return digest if digest in state.indexes else NO_DIGEST
        return None

    def as_named(self, state: ImageState, text: str) -> ImageState:
        """Return an image with the blobs and the variant that came with a name, or with the digest of an index.

        The image's own are those with which it came first, from anybody. They stay for an id, or a name that has moved.
        """
        index = self._index_of_name(self.lookup(text) or state, text) if state.indexes else None
        if index is None or index not in state.indexes:
            return state
        return state.as_in(index).with_platform_in(index)

    def for_platform(self, text: str, platform: Platform) -> ImageState:
        """Like `find`, but choose the index's local image for the platform, or for one of its fallbacks."""
        state = self.find(text)
        index = self.index_of(state, text)
        members = (local.with_platform_in(index) for local in (state, *self.of_index(index)))
        local_images = [local for local in members if not local.is_second_choice(index, platform)]
        platforms: dict[Platform, ImageState] = {
            local.platform.normalized: local for local in reversed(local_images) if local.platform is not None
        }
        for candidate in fallbacks(platform):
            image = platforms.get(candidate)
            if image is not None and image.status is ImageStatus.READY:
                return image
        raise Rejected(
            Reason.NOT_FOUND,
            f"image with reference {text} was found but its platform ({state.platform}) does not match the specified "
            f"platform ({platform})",
        )

    def for_exact_platform(self, text: str, platform: Platform) -> ImageState:
        """Like `for_platform`, without the fallbacks."""
        state = self.for_platform(text, platform)
        if state.platform is None or state.platform.normalized != platform.normalized:
            raise Rejected(Reason.NOT_FOUND, f"no image of {text} is for {platform}, only for {state.platform}")
        return state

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

    def main_index(self, state: ImageState, text: str = "") -> Digest:
        """Return the index that the image's names stand for, or "".

        If there are several, `text` decides if it is one of the names, and otherwise the first name does.
        """
        reference = self._parsed(text) if text else None
        if reference is not None and self.owner(str(reference.with_default_tag())) == state.image_id:
            return self.index_of(state, text)
        named = (state.tagged_indexes.get(name, NO_DIGEST) for name in sorted(state.references))
        by_digest = (Digest(name.partition("@")[2]) for name in sorted(state.repository_digests))
        for index in (*named, *by_digest):
            if index in state.indexes:
                return index
        return NO_DIGEST

    def repositories_of(self, state: ImageState) -> list[str]:
        """Return the repositories that the image was pulled from or pushed to, alone or in an index, sorted."""
        return sorted({source.partition("@")[0] for source in self.sources_of(state)})

    def sources_of(self, state: ImageState) -> frozenset[str]:
        """Return all repository digests that the image, or an index with it, has ever had."""
        index_sources = (
            source
            for index in state.indexes
            for member in self.of_index(index)
            for source in member.sources
            if source.endswith(f"@{index}")
        )
        return state.sources.union(index_sources)

    def is_dangling(self, state: ImageState) -> bool:
        """Whether no tag leads to the image, also not through an index, and it is no part of an index with a digest."""
        in_tagged_index = any(
            index in other.tagged_indexes.values() for index in state.indexes for other in self.of_index(index)
        )
        return not (state.references or in_tagged_index or self.is_part(state))

    def is_part(self, state: ImageState) -> bool:
        """Whether the image has no name of its own and belongs to an index that has one."""
        return not (state.references or state.repository_digests) and self.is_in_index_of_another(state)

    def is_in_index_of_another(self, state: ImageState) -> bool:
        """Whether a name of another image refers to an index that contains this one."""
        return any(
            index in other.tagged_indexes.values()
            or any(name.endswith(f"@{index}") for name in other.repository_digests)
            for index in state.indexes
            for other in self.of_index(index)
            if other.image_id != state.image_id
        )

    @staticmethod
    def _parsed(text: str) -> Reference | None:
        try:
            return parse(text)
        except Rejected:
            return None


def _parents_of(state: ImageState | None) -> tuple[str, ...]:
    return (state.parent,) if state is not None and state.status is ImageStatus.READY else ()
