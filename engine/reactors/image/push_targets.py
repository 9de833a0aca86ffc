"""Determines what a name refers to in a push: its image, the image of one platform, or an index with all its images.

An index is pushed if all its images are present with the same manifests. Otherwise only the image that runs on this
host is pushed, and the client is notified, as in dockerd with containerd's store. Source: moby
daemon/containerd/image_push.go.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.image.image import ImageState, ImageStatus
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.manifest import render_manifest
from engine.aggregates.values.image.platform import Platform, fallbacks
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.storage import BlobStore
from engine.lib.errors import Reason, Rejected
from engine.projections.images import Images
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.image_configs import ImageConfigs


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """What to push under one name.

    Attributes:
        named: The image that has the name.
        images: The images, each with its received manifest, or None if the engine creates one.
        index: The index of these images, if it is pushed.
        instead_of: An index that would be pushed if it were complete.
        attestations: The attestations and other attachments of the index, each a manifest followed by its blobs.
    """

    named: ImageState
    images: tuple[tuple[ImageState, Descriptor | None], ...]
    index: Descriptor | None = None
    instead_of: Descriptor | None = None
    attestations: tuple[tuple[Descriptor, ...], ...] = ()

    @property
    def digest_owner(self) -> ImageID:
        """The image that the pushed digest refers to. For a single platform, that may not be the one with the name."""
        image, _ = self.images[0]
        return image.image_id if self.index is None else self.named.image_id


class TargetResolver:
    """Finds the `Target` of a reference."""

    def __init__(self, views: Images, blobs: BlobStore, indexes: ImageConfigs, host: Platform) -> None:
        self._views = views
        self._blobs = blobs
        self._indexes = indexes
        self._host = host

    async def resolve(self, reference: Reference, platform: Platform | None, hold: Hold) -> Target:
        """Return the target, and hold its content.

        Raises:
            Rejected: NOT_FOUND, or CONFLICT if the image is ambiguous.
        """
        named = await self._hold_image(reference, hold)
        member = named.indexes.get(named.tagged_indexes.get(str(reference), Digest("")))
        if platform is not None:
            chosen = self._views.for_exact_platform(reference.familiar, platform)
            await hold.add(blobs=chosen.blobs)
            if member is not None and member.index.digest in chosen.indexes:
                chosen = chosen.as_in(member.index.digest)
            return Target(named=named, images=((chosen, await self._received_manifest(chosen)),))
        as_named = named if member is None else named.as_in(member.index.digest)
        single = (as_named, await self._received_manifest(as_named))
        if member is None or member.is_single_manifest:
            return Target(named=named, images=(single,))
        members = self._views.of_index(member.index.digest)
        for image in members:
            await hold.add(blobs=image.blobs)
        attestations = tuple(blobs for image in members for blobs in image.indexes[member.index.digest].attachments)
        complete = await self._complete_index(member.index.digest, members, {blobs[0].digest for blobs in attestations})
        if complete:
            return Target(named=named, images=complete, index=member.index, attestations=attestations)
        stated = member.platform or named.platform
        runs_on_host = stated is not None and stated.normalized in fallbacks(self._host)
        if len(members) > 1 and not runs_on_host:
            message = "multiple matching manifests found but no specific platform requested"
            raise Rejected(Reason.CONFLICT, message)
        return Target(named=named, images=(single,), instead_of=member.index)

    async def _hold_image(self, reference: Reference, hold: Hold) -> ImageState:
        """Return the image of a tag, and protect its blobs from now on."""
        state = self._views.get(self._views.owner(str(reference)))
        if state is not None:
            await hold.add(blobs=state.blobs)
            state = self._views.get(state.image_id)
        if state is None or state.status is not ImageStatus.READY:
            raise Rejected(Reason.NOT_FOUND, f"tag does not exist: {reference.familiar}")
        return state

    async def _complete_index(
        self, index: Digest, members: Sequence[ImageState], attestations: set[Digest]
    ) -> tuple[tuple[ImageState, Descriptor | None], ...]:
        """Return every image of an index, in its order; nothing if one is missing or has another manifest."""
        by_manifest = {
            image.manifest.digest: image
            for image in (member.as_in(index) for member in members)
            if image.manifest is not None and image.status is ImageStatus.READY
        }
        entries = await self._indexes.entries(index)
        attached = attestations - by_manifest.keys()
        digests = [Digest(entry["digest"]) for entry in entries if entry["digest"] not in attached]
        if not all(digest in by_manifest for digest in digests):
            return ()
        return tuple((by_manifest[digest], by_manifest[digest].manifest) for digest in digests)

    async def _received_manifest(self, state: ImageState) -> Descriptor | None:
        """Return the manifest with which the image was received.

        That is None if it has none, or if the engine created it for the layers of a loaded archive.
        """
        assert state.config is not None, "an image that is there has a configuration"
        if state.manifest is None or not await self._blobs.has(state.manifest.digest):
            return None
        generated = render_manifest(state.config, [layer.blob for layer in state.layers])
        return None if await self._blobs.read(state.manifest.digest) == generated else state.manifest
