"""Selects what a push or a save sends for a name: one image, or an index with its local images and attachments.

Source: moby daemon/containerd/image_push.go and image_exporter.go.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform, fallbacks
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.image.target import StoredIndex, StoredManifest, Target
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.projections.images import Images, Resolved
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.image_configs import ImageConfigs


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The content that a push or a save sends for one image name.

    Attributes:
        target: The selected local index or manifest. After a push, the name `repository@digest` refers to it.
        images: The images to send. The first is the one that the name selects if no platform is given.
        index: The descriptor of the index; None if a single image is sent.
        attachments: The attestations and artifacts of that index.
        instead_of: The name's index, if a single image is sent only because parts of that index are missing locally.
    """

    target: Target
    images: tuple[Resolved, ...]
    index: Descriptor | None = None
    attachments: tuple[StoredManifest, ...] = ()
    instead_of: Descriptor | None = None

    @classmethod
    def of_image(cls, image: Resolved) -> Selection:
        return cls(target=Target(digest=image.digest, image_id=image.image.image_id), images=(image,))


class Selector:
    """Chooses the images and manifests to push or save for a name, and protects them from garbage collection.

    Args:
        is_classic: Whether to behave like Docker's classic image store. If only one image of a larger index is present,
            without attestations, it is then saved without the index.
    """

    def __init__(self, images: Images, configs: ImageConfigs, host: Platform, *, is_classic: bool) -> None:
        self._images = images
        self._configs = configs
        self._host = host
        self._is_classic = is_classic

    async def for_push(self, tag: Reference, platform: Platform | None, hold: Hold) -> Selection:
        """Select what `docker push` sends for a tag.

        With a `platform`, that is the image for this platform. Otherwise it is the tag's whole index, if all its parts
        are stored locally. If parts are missing, it is the only local image, or the one for the host's platform. For a
        tag without an index, it is the tag's image.

        Raises:
            Rejected: NOT_FOUND if the tag or platform is missing. CONFLICT if an incomplete index has several local
                images, and none is for the host's platform.
        """
        if self._images.named(str(tag)) is None:
            raise Rejected(Reason.NOT_FOUND, f"tag does not exist: {tag.familiar}")
        default = await self._hold(str(tag), hold)
        if platform is not None:
            return Selection.of_image(self._images.resolve_exactly(tag.familiar, platform))
        if default.index is None:
            return Selection.of_image(default)
        whole = self._whole(default, default.index)
        listed = await self._listed(default.index)
        if listed <= _manifests_of(whole):
            return replace(whole, images=tuple(image for image in whole.images if image.digest in listed))
        if len(whole.images) > 1 and default.platform.normalized not in fallbacks(self._host):
            raise Rejected(Reason.CONFLICT, "multiple matching manifests found but no specific platform requested")
        return replace(Selection.of_image(default), instead_of=default.index.descriptor)

    async def for_save(self, text: str, platforms: Sequence[Platform], hold: Hold) -> Selection:
        """Select what `docker save` writes for a name: its index with all local images, or with those for `platforms`.

        A single image is saved without an index if the name has none, or if `platforms` selects exactly one image. That
        also happens if the index does not list the only local image, and in the case described at `is_classic`.

        Raises:
            Rejected: NOT_FOUND, or CONFLICT if the index cannot be saved.
        """
        default = await self._hold(text, hold)
        chosen = [self._images.resolve(text, platform) for platform in platforms]
        if default.index is None or len({image.image.image_id for image in chosen}) == 1:
            return Selection.of_image(chosen[0] if chosen else default)
        selection = self._whole(default, default.index, chosen)
        listed = await self._listed(default.index)
        # A store of version 0.4 can lack the blobs of an index, and inner indexes are never stored.
        unlisted = [image for image in selection.images if image.digest not in listed]
        is_part_alone = self._is_classic and not selection.attachments and listed != _manifests_of(selection)
        if len(selection.images) == 1 and (unlisted or is_part_alone):
            return Selection.of_image(selection.images[0])
        for image in unlisted:
            name = parse(text).familiar
            raise Rejected(
                Reason.CONFLICT,
                shell.message(
                    t"cannot save {name}: its image for {image.platform} is stored with other blobs than its index "
                    t"names; pull it again with `docker pull --platform {image.platform} {name}`. If that index "
                    t"consists of other indexes, save one platform at a time, with --platform"
                ),
            )
        return selection

    def _whole(self, default: Resolved, index: StoredIndex, chosen: Sequence[Resolved] = ()) -> Selection:
        """Select an index with all that is here of it, or with the chosen images and their attestations."""
        by_manifest = {image.digest: image for image in chosen or self._images.choices(default.target)}
        images = sorted(by_manifest.values(), key=lambda image: image.digest != default.digest)
        attachments = (
            manifest
            for entry, manifest in self._images.attachments(index)
            if not chosen or entry.subject in by_manifest
        )
        return Selection(
            target=default.target,
            images=tuple(images),
            index=index.descriptor,
            attachments=tuple(dict.fromkeys(attachments)),
        )

    async def _listed(self, index: StoredIndex) -> set[Digest]:
        """Return all manifests that an index lists. Its record may have fewer."""
        return {Digest(entry["digest"]) for entry in await self._configs.entries(index.descriptor.digest)}

    async def _hold(self, text: str, hold: Hold) -> Resolved:
        """Resolve a text, and hold all images of its target. A removal or a new target may come before the hold."""
        while True:
            resolved = self._images.resolve(text)
            images = [choice.image for choice in self._images.choices(resolved.target)]
            if not images:
                raise Rejected(Reason.NOT_FOUND, f"No such image: {text}")
            blobs = frozenset().union(*map(self._images.blobs_of, images)).difference(hold.blobs)
            if not blobs:
                return resolved
            await hold.add(blobs, (chain_id for image in images for chain_id in image.chain))


def _manifests_of(selection: Selection) -> set[Digest]:
    return {
        *(image.digest for image in selection.images),
        *(other.descriptor.digest for other in selection.attachments),
    }
