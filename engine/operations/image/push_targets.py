"""Determines what a name refers to in a push: its image, the image of one platform, or an index with all its images.

An index is pushed if all its images are present with the same manifests. Otherwise only the image that runs on this
host is pushed, and the client is notified, as in dockerd with containerd's store. Source: moby
daemon/containerd/image_push.go.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.image.image import ImageState, ImageStatus
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.manifest import render_manifest
from engine.aggregates.values.image.platform import Platform, fallbacks
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.storage import BlobStore
from engine.errors import Reason, Rejected
from engine.operations.image.content.holds import Hold
from engine.operations.image.image_configs import ImageConfigs
from engine.projections.images import Images


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """What to push with one name. named: the image with the name; images: each with its received manifest, None if the
    engine creates one; index: of all of them; instead_of: an index that would be pushed if it were complete;
    attestations: of the index, each a manifest followed by its blobs."""

    named: ImageState
    images: tuple[tuple[ImageState, Descriptor | None], ...]
    index: Descriptor | None = None
    instead_of: Descriptor | None = None
    attestations: tuple[tuple[Descriptor, ...], ...] = ()


class Targets:
    def __init__(self, views: Images, blobs: BlobStore, indexes: ImageConfigs, host: Platform) -> None:
        self._views = views
        self._blobs = blobs
        self._indexes = indexes
        self._host = host

    async def of(self, reference: Reference, platform: Platform | None, hold: Hold) -> Target:
        """Return the target and hold its content. Raises Rejected: NOT_FOUND, or CONFLICT if the image is ambiguous."""
        named = await self._held(reference, hold)
        member = named.indexes.get(named.tagged_indexes.get(str(reference), Digest("")))
        if platform is not None:
            chosen = self._views.for_platform(reference.familiar, platform)
            await hold.add(blobs=chosen.blobs)
            return Target(named=named, images=((chosen, await self._received(chosen)),))
        alone = (named, await self._received(named))
        if member is None:
            return Target(named=named, images=(alone,))
        parts = self._views.of_index(member.index.digest)
        for part in parts:
            await hold.add(blobs=part.blobs)
        attestations = tuple(filter(None, (part.indexes[member.index.digest].attestations for part in parts)))
        whole = await self._whole(member.index.digest, parts, {blobs[0].digest for blobs in attestations})
        if whole:
            return Target(named=named, images=whole, index=member.index, attestations=attestations)
        runs = named.platform is not None and named.platform.normalized in fallbacks(self._host)
        if len(parts) > 1 and not runs:
            words = "multiple matching manifests found but no specific platform requested"
            raise Rejected(Reason.CONFLICT, words)
        return Target(named=named, images=(alone,), instead_of=member.index)

    async def _held(self, reference: Reference, hold: Hold) -> ImageState:
        """Return the image of a tag, and protect its blobs from now on."""
        state = self._views.get(self._views.owner(str(reference)))
        if state is not None:
            await hold.add(blobs=state.blobs)
            state = self._views.get(state.image_id)
        if state is None or state.status is not ImageStatus.READY:
            raise Rejected(Reason.NOT_FOUND, f"tag does not exist: {reference.familiar}")
        return state

    async def _whole(
        self, index: Digest, parts: Sequence[ImageState], attestations: set[Digest]
    ) -> tuple[tuple[ImageState, Descriptor | None], ...]:
        """Return every image of an index, in its order; nothing if one is missing or has another manifest."""
        by_manifest = {
            part.manifest.digest: part
            for part in (each.as_in(index) for each in parts)
            if part.manifest is not None and part.status is ImageStatus.READY
        }
        entries = await self._indexes.entries(index)
        wanted = [Digest(entry["digest"]) for entry in entries if entry["digest"] not in attestations]
        if not all(digest in by_manifest for digest in wanted):
            return ()
        return tuple((by_manifest[digest], by_manifest[digest].manifest) for digest in wanted)

    async def _received(self, state: ImageState) -> Descriptor | None:
        """Return the received manifest; None if there is none, or if the engine created it for the stored layers (of a
        loaded archive)."""
        assert state.config is not None, "an image that is there has a configuration"
        if state.manifest is None or not await self._blobs.has(state.manifest.digest):
            return None
        own = render_manifest(state.config, [layer.blob for layer in state.layers])
        return None if await self._blobs.read(state.manifest.digest) == own else state.manifest
