"""Plans `docker rmi`: which names are removed, whether the image is deleted too, and what prevents it.

Pure. Owns the conflicts and their messages. Source: moby daemon/images/image_delete.go.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.image import ImageState, ImageStatus, RemoveImage
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import ImageID, short
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import familiar, parse
from engine.aggregates.values.image.target import Target
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.planning.claims import Claims, Deleter
from engine.planning.image.names import change_names
from engine.projections.images import Images, Names, Resolved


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
        implied: The digest references (`repo@sha256:...`) among `names` that are removed only because the last tag of
            their repository is removed.
        narrowed: The multi-platform names that stay but lose this image, each with its new target.
    """

    image: ImageState
    names: tuple[str, ...] = ()
    delete: bool
    implied: tuple[str, ...] = ()
    narrowed: Mapping[str, Target] = {}

    def commands(self, images: Images, at: int) -> tuple[Command, ...]:
        """Return the commands that carry out this removal in one transaction."""
        targets = {**dict.fromkeys(self.names), **self.narrowed}
        deletions = (RemoveImage(image_id=self.image.image_id, at=at),) if self.delete else ()
        return tuple(change_names(images, targets, at, implied=self.implied, deletions=deletions))

    def is_same(self, other: Removal) -> bool:
        """Return whether another plan removes the same things, even if the image's state has changed in between."""
        return self.image.image_id == other.image.image_id and self == replace(other, image=self.image)

    def leftovers(self, platforms: Iterable[ImageState], *, prune: bool) -> list[ImageID]:
        """Return the ids of further images that may be unused after this removal.

        `platforms` has the images of all platforms of the removed names. All of them except this image are returned. If
        this image is deleted and `prune` is set, its parent is returned too.
        """
        parents = [self.image.parent] if self.delete and prune and self.image.parent else []
        return [*parents, *(other.image_id for other in platforms if other.image_id != self.image.image_id)]


class RemovalPlans:
    """Plans removals of images, given all images and containers.

    No plan deletes an image that would still belong to a name afterwards.
    """

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self._images = claims.images

    def of(self, text: str, *, force: bool) -> Removal:
        """Plan the removal of an image by id, digest or name.

        An id may be that of a secondary platform of a multi-platform name, such as its arm64 image on an amd64 host.
        Then the plan removes that name, which requires `force`.

        Raises:
            Rejected: NOT_FOUND, or CONFLICT.
        """
        resolved = self._images.resolve(text)
        state = resolved.image
        if state.status is ImageStatus.REMOVING:
            raise Rejected(Reason.NOT_FOUND, f"No such image: {text}")
        if resolved.name:
            return self._by_name(resolved, text, force)
        # buildx prints the digest of an index as the id.
        return self._by_id(state, force) if is_id(state, text) else self._by_digest(resolved, force)

    def of_platform(self, text: str, platform: Platform) -> Removal:
        """Plan `docker rmi --platform`, which removes the image of one platform and leaves those of the others.

        If `text` is a name, the platform is removed from that name. If it is a digest or an id, the platform is removed
        from all matching names. The image is deleted if no other name refers to it.

        Raises Rejected: NOT_FOUND, or CONFLICT.
        """
        resolved = self._images.resolve_exactly(text, platform)
        state = resolved.image
        if conflict := self.conflict(state, references=(), force=True):
            raise conflict.refusal()
        names = self._images.names_leading_to(state.image_id).all
        targets = {name: named.target for name in names if (named := self._images.named(name))}
        given = [name for name, target in targets.items() if target.digest == resolved.target.digest]
        if resolved.name:
            given = [resolved.name, *_implied_digests(resolved.name, Names.of(given))]
        elif is_id(state, text):
            given = list(dict.fromkeys((*given, *self._images.names_of(state.image_id).all)))
        delete = len(given) == len(names)
        narrowed = {}
        for name in given:
            without_image = replace(targets[name], without=(*targets[name].without, state.image_id))
            if rest := self._images.default_of(without_image):
                is_pinned = targets[name].is_pinned and rest.image.image_id == targets[name].image_id
                target = replace(targets[name], image_id=rest.image.image_id, is_pinned=is_pinned)
                # Otherwise the name is as before when undo brings the image back, and undo need not keep it.
                is_recorded = not delete or self._meaning(target) != self._meaning(targets[name])
                narrowed[name] = replace(target, without=without_image.without) if is_recorded else target
        emptied = Names.of(name for name in given if name not in narrowed).all
        return Removal(image=state, names=emptied, delete=delete, narrowed=narrowed)

    def _meaning(self, target: Target) -> ImageID | None:
        resolved = self._images.default_of(target)
        return resolved.image.image_id if resolved else None

    def _by_digest(self, resolved: Resolved, force: bool) -> Removal:
        """Like `_by_id`, but the image stays with its tags that refer to something else."""
        state = resolved.image
        digest = resolved.target.digest
        names = self._images.names_with_target(digest)
        if not names.all and self._images.names_leading_to(state.image_id).all:
            raise Rejected(Reason.NOT_FOUND, f"No such image: {digest}")
        if not force and len(names.tags) > 1:
            raise Conflict(digest, "image is referenced in multiple repositories").refusal()
        if not set(names.tags).issuperset(self._images.names_of(state.image_id).tags):
            return Removal(image=state, names=names.all, delete=False)
        removal = self._by_id(state, force)
        all_names = Names.of({*removal.names, *names.all}).all  # Some may be listed for another platform.
        return replace(removal, names=all_names, delete=not self._has_other_names(state, all_names))

    def _by_name(self, resolved: Resolved, text: str, force: bool) -> Removal:
        """Remove one name, and the repository's digests if this was its last tag.

        After its last name the image is deleted, unless something uses it, which is not an error here.
        """
        state = resolved.image
        listed = self._images.names_of(state.image_id)
        if not force and single_reference(listed):
            for user in (*self._claims.users_of_image(state.image_id), *self._users_of_other_platforms(listed.all)):
                raise Rejected(
                    Reason.CONFLICT,
                    f'conflict: unable to remove repository reference "{text}" (must force) - container '
                    f"{short(user.container_id)} is using its referenced image {short(state.image_id)}",
                )
        platforms = self.platforms_of([resolved.name])
        all_listed = Names.of(name for image in platforms for name in self._images.names_of(image.image_id).all)
        implied = _implied_digests(resolved.name, all_listed)
        names = (resolved.name, *implied)
        delete = not self._has_other_names(state, names) and self.conflict(state, references=(), force=force) is None
        return Removal(image=state, names=names, delete=delete, implied=implied)

    def _by_id(self, state: ImageState, force: bool) -> Removal:
        listed = self._images.names_of(state.image_id)
        conflict = self.conflict(state, references=() if single_reference(listed) else listed.all, force=force)
        if conflict is not None:
            raise conflict.refusal()
        for user in () if force else self._users_of_other_platforms(listed.all):
            message = f"another platform of the image is being used by container {short(user.container_id)}"
            raise Conflict(state.image_id, message).refusal()
        if not self._images.is_other_platform(state.image_id):
            return self.of_all_names(state)
        name = self._images.names_leading_to(state.image_id).all[0]
        if not force:
            platform = self._images.resolve_image(state, name).platform
            message = shell.message(
                t"image is the platform {platform} of {familiar(name)}, which --force would remove with all its "
                t"platforms; to remove only this one, run `docker rmi --force --platform {platform} {familiar(name)}`"
            )
            raise Conflict(state.image_id, message).refusal()
        return self.of(name, force=True)

    def of_all_names(self, state: ImageState) -> Removal:
        """Plan to delete an image together with all names under which it is listed.

        The image itself stays if another multi-platform name includes it, for example as its arm64 variant.
        """
        names = self._images.names_of(state.image_id).all
        return Removal(image=state, names=names, delete=not self._has_other_names(state, names))

    def _users_of_other_platforms(self, names: Iterable[str]) -> list[ContainerState]:
        """Return the containers of those platforms of these names that are not listed for a name themselves."""
        others = (image for image in self.platforms_of(names) if self._images.is_other_platform(image.image_id))
        return [user for image in others for user in self._claims.users_of_image(image.image_id)]

    def _has_other_names(self, state: ImageState, names: Iterable[str]) -> bool:
        return not set(names).issuperset(self._images.names_leading_to(state.image_id).all)

    def conflict(self, state: ImageState, *, references: Iterable[str], force: bool = False) -> Conflict | None:
        """Return the first reason why an image cannot be deleted, or None.

        The order is moby's: a child image, a running container, any name in `references`, a stopped container. `force`
        overrides the last two.
        """
        if self._claims.has_child(state.image_id):
            return Conflict(state.image_id, "image has dependent child images", True)
        users = self._claims.users_of_image(state.image_id)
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

    def of_unused(self, state: ImageState, deleter: Deleter = Deleter.PRUNE) -> Removal | None:
        """Plan to prune an image and its names; None if the image is still needed or already gone.

        If the image has a multi-platform name, the images of that name's other platforms must be unneeded too.
        """
        if self._images.is_gone(state.image_id):
            return None
        platforms = (state, *self.platforms_of(self._images.names_of(state.image_id).all))
        is_unused = all(self._claims.allow(deleter, (ObjectKind.IMAGE, image.image_id)) for image in platforms)
        return self.of_all_names(state) if is_unused else None

    def unused_tags(self, state: ImageState) -> list[str]:
        """Return the tags of an image that none of its containers refers to; none if the image has no container.

        At least one tag stays. Source: moby daemon/containerd/image_prune.go.
        """
        users = self._claims.users_of_image(state.image_id)
        if not users or any(user.image_id != state.image_id for user in users):
            return []
        names = [user.config.image for user in users]
        tags = list(self._images.names_of(state.image_id).tags)
        unused = [tag for tag in tags if not any(_needs_tag(name, tag) for name in names)]
        return unused[:-1] if unused == tags else unused

    def platforms_of(self, names: Iterable[str]) -> list[ImageState]:
        """Return the local images of these names, for all platforms, each image once."""
        targets = dict.fromkeys(named.target for named in map(self._images.named, names) if named)
        choices = (choice for target in targets for choice in self._images.choices(target))
        return list({choice.image.image_id: choice.image for choice in choices}.values())

    def of_leftover(self, image_id: str, *, by_prune: bool) -> Removal | None:
        """Plan to delete an image that the removal of another has left behind; None if it has a name or is in use.

        Such an image is the removed image's parent, or its variant for another platform.
        """
        state = self._images.get(image_id)
        if state is None or state.status is not ImageStatus.READY or self._has_other_names(state, ()):
            return None
        if by_prune:
            return self.of_unused(state)
        return Removal(image=state, delete=True) if self.conflict(state, references=()) is None else None


def _implied_digests(name: str, names: Names) -> tuple[str, ...]:
    """Return the digests among `names` that go with a name, because it is the last tag of their repository."""
    repository = parse(name).repository
    if [tag for tag in names.tags if tag.startswith(f"{repository}:")] != [name]:
        return ()
    return tuple(digest for digest in names.digests if digest.startswith(f"{repository}@"))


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


def is_id(state: ImageState, text: str) -> bool:
    """Whether the user's text is the image's id or a prefix of it."""
    return state.image_id.startswith(text) or state.image_id.partition(":")[2].startswith(text)


def single_reference(names: Names) -> bool:
    """Whether there is at most one tag, and all names are in one repository. False without any name."""
    return len(names.tags) <= 1 and len({parse(name).repository for name in names.all}) == 1
