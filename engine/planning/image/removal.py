"""Plans `docker rmi`: which names are removed, whether the image is deleted too, and what prevents it.

Pure. Owns the conflicts and their messages. Source: moby daemon/images/image_delete.go.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.image import ImageState, ImageStatus, RemoveImage
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import parse
from engine.lib.errors import Reason, Rejected
from engine.planning import transactions
from engine.projections.containers import Containers
from engine.projections.images import Images


class Conflict(msgspec.Struct, frozen=True):
    """A reason not to delete an image. A `hard` one holds even with force."""

    image_id: str
    message: str
    hard: bool = False

    def refusal(self) -> Rejected:
        how = "cannot be forced" if self.hard else "must be forced"
        return Rejected(Reason.CONFLICT, f"conflict: unable to delete {short(self.image_id)} ({how}) - {self.message}")


class Removal(msgspec.Struct, frozen=True, kw_only=True):
    """The names to remove from one image, and whether to delete the image too.

    Attributes:
        implied: The digests among `names` that go only because their repository's last tag does.
    """

    names: tuple[str, ...]
    delete: bool
    implied: tuple[str, ...] = ()

    def revised(self, newest: ImageState) -> Removal:
        """Return the removal for the image as it is at the commit. A name that it has got since the plan keeps it."""
        has_other_names = not set(names_of(newest)) <= set(self.names)
        return msgspec.structs.replace(self, delete=False) if has_other_names else self

    def commands(self, state: ImageState, at: int) -> tuple[Command, ...]:
        """Return the commands of one transaction."""
        untagged = transactions.untag(state.image_id, self.names, self.implied)
        return (*untagged, RemoveImage(image_id=state.image_id, at=at)) if self.delete else untagged


class RemovalPlans:
    """Makes plans from all images and containers."""

    def __init__(self, images: Images, containers: Containers) -> None:
        self._images = images
        self._containers = containers

    def of(self, text: str, *, force: bool) -> tuple[ImageState, Removal]:
        """Plan the removal of an image by id or name. Raises Rejected: NOT_FOUND, CONFLICT."""
        state = self._images.find(text)
        if state.status is ImageStatus.REMOVING:
            raise Rejected(Reason.NOT_FOUND, f"No such image: {text}")
        if text in state.indexes:  # buildx prints the digest of an index as the id.
            return state, self._by_index(state, text, force)
        return state, self._by_id(state, force) if is_id(state, text) else self._by_name(state, text, force)

    def _by_index(self, state: ImageState, index: str, force: bool) -> Removal:
        """Like `_by_id`, but the image stays with its tags that refer to something else."""
        names = tuple(name for name in names_of(state) if self._images.index_of(state, name) == index)
        if state.references.issubset(names):
            return self._by_id(state, force)
        if not force and len(state.references.intersection(names)) > 1:
            raise Conflict(index, "image is referenced in multiple repositories").refusal()
        return Removal(names=names, delete=False)

    def _by_name(self, state: ImageState, text: str, force: bool) -> Removal:
        """Remove one name, and the repository's digests if this was its last tag.

        After its last name the image is deleted, unless something uses it, which is not an error here.
        """
        if not force and single_reference(state):
            user = next(iter(self._users(state)), None)
            if user is not None:
                raise Rejected(
                    Reason.CONFLICT,
                    f'conflict: unable to remove repository reference "{text}" (must force) - container '
                    f"{short(user.container_id)} is using its referenced image {short(state.image_id)}",
                )
        reference = parse(text).with_default_tag()
        name = str(reference)
        if name not in state.references | state.repository_digests:
            name = f"{reference.repository}@{reference.digest}"
        names = [name]
        prefix = f"{reference.repository}:"
        tags_left = any(other.startswith(prefix) and other != name for other in state.references)
        if name in state.references and not tags_left:
            names += sorted(
                digest for digest in state.repository_digests if digest.startswith(f"{reference.repository}@")
            )
        remaining = [other for other in names_of(state) if other not in names]
        is_needed = bool(remaining) or self._images.is_in_index_of_another(state)
        delete = not is_needed and self.conflict(state, references=(), force=force) is None
        return Removal(names=tuple(names), delete=delete, implied=tuple(names[1:]))

    def _by_id(self, state: ImageState, force: bool) -> Removal:
        references = () if single_reference(state) else names_of(state)
        conflict = self.conflict(state, references=references, force=force)
        if conflict is not None:
            raise conflict.refusal()
        return self.of_all_names(state) if names_of(state) else Removal(names=(), delete=True)

    def of_all_names(self, state: ImageState) -> Removal:
        """Remove an image with all its names. If it is also a platform of another name, it stays as a part of that."""
        return Removal(names=names_of(state), delete=not self._images.is_in_index_of_another(state))

    def conflict(self, state: ImageState, *, references: Iterable[str], force: bool = False) -> Conflict | None:
        """Return the first conflict, in moby's order. Each name in `references` counts as a conflict."""
        if state.image_id in self._images.parents:
            return Conflict(state.image_id, "image has dependent child images", True)
        users = self._users(state)
        for user in users:
            if user.alive:
                message = f"image is being used by running container {short(user.container_id)}"
                return Conflict(state.image_id, message, True)
        if force:
            return None
        if any(references):
            return Conflict(state.image_id, "image is referenced in multiple repositories")
        for user in users:
            message = f"image is being used by stopped container {short(user.container_id)}"
            return Conflict(state.image_id, message)
        return None

    def _users(self, state: ImageState) -> list[ContainerState]:
        """Return the containers that were made from the image or mount it."""
        return self._containers.using_image(state.image_id) + self._containers.mounting_image(state.image_id)

    def is_unused(self, state: ImageState) -> bool:
        """Return whether nothing uses an image, and no container uses another platform of one of its names."""
        indexes = {self._images.index_of(state, name) for name in names_of(state)}
        parts = (part for index in indexes for part in self._images.of_index(index))
        return self.conflict(state, references=()) is None and not any(map(self._users, parts))

    def unused_tags(self, state: ImageState) -> list[str]:
        """Return the tags of an image that none of its containers refers to; none if the image has no container.

        At least one tag stays. Source: moby daemon/containerd/image_prune.go.
        """
        users = self._containers.using_image(state.image_id)
        if not users or self._containers.mounting_image(state.image_id):
            return []
        names = [user.config.image for user in users]
        tags = sorted(state.references)
        unused = [tag for tag in tags if not any(_needs_tag(name, tag) for name in names)]
        return unused[:-1] if unused == tags else unused

    def parent_left(self, state: ImageState) -> ImageState | None:
        """Return the parent of a deleted image if it has no name and nothing uses it."""
        parent = self._images.get(state.parent) if state.parent else None
        if parent is None or names_of(parent) or self._images.is_part(parent):
            return None
        return parent if self.conflict(parent, references=()) is None else None

    def parts_left(self, state: ImageState, names: Iterable[str]) -> list[ImageState]:
        """Return unused images that were kept only as parts of an index with one of these names."""
        indexes = dict.fromkeys(state.tagged_indexes.get(name, name.partition("@")[2]) for name in names)
        return [
            part
            for index in indexes
            for part in self._images.of_index(index)
            if part.image_id != state.image_id
            and part.status is ImageStatus.READY
            and not (names_of(part) or self._images.is_part(part))
            and self.conflict(part, references=()) is None
        ]


def _needs_tag(name: str, tag: str) -> bool:
    """Whether a container that names its image as `name` depends on this tag.

    A name with a digest depends on every tag of its repository, because digests are removed with the last tag.
    """
    try:
        reference = parse(name)
    except Rejected:
        return False  # an id
    return (
        reference.repository == parse(tag).repository if reference.digest else str(reference.with_default_tag()) == tag
    )


def names_of(state: ImageState) -> tuple[str, ...]:
    """Return the tags, then the digests."""
    return (*sorted(state.references), *sorted(state.repository_digests))


def is_id(state: ImageState, text: str) -> bool:
    """Whether the user's text is the image's id or a prefix of it."""
    return state.image_id.startswith(text) or state.image_id.partition(":")[2].startswith(text)


def single_reference(state: ImageState) -> bool:
    """Whether the image has at most one tag, and all its names are in one repository. False without any name."""
    names = names_of(state)
    if len(names) <= 1:
        return len(names) == 1
    return len(state.references) <= 1 and len({parse(name).repository for name in names}) == 1
