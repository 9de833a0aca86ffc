"""Pushes an image, or all images of a repository, to the registry in their name.

The steps are: intent, layers, configuration, manifest, and recording the registry's digest. An image that was received
with a manifest is pushed with the same one. An image that was created here, or received in Docker's old archive format,
gets a manifest with compressed layers.

Source: moby daemon/internal/distribution/push.go and push_v2.go.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, RecordRepositoryDigest
from engine.aggregates.image.transfer import ReportTransferDone
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.descriptor import Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import descriptor, render_for_registry
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.storage import StoredLayer, VerifiedLayer
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.image.requests import PushRequest
from engine.reactors.image import progress
from engine.reactors.image.content.compression import Compression
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.content.recorded_layers import RecordedLayers, has_same_blobs
from engine.reactors.image.content.staging import StagingArea
from engine.reactors.image.content.transfers import recorded_transfer
from engine.reactors.image.content.uploads import LayerPush, Uploads
from engine.reactors.image.progress import Emit
from engine.reactors.image.push_targets import Target, TargetResolver


class _Upload(msgspec.Struct, frozen=True, kw_only=True):
    """The common data for everything that one push sends."""

    layers: LayerPush
    credentials: Credentials | None
    hold: Hold
    cause: Cause


class ImagePusher:
    """Pushes images, each as a transfer in the log."""

    def __init__(
        self,
        store: StateStore,
        uploads: Uploads,
        targets: TargetResolver,
        compression: Compression,
        staging: StagingArea,
        recorded: RecordedLayers,
    ) -> None:
        self._store = store
        self._uploads = uploads
        self._blobs = uploads.blobs
        self._targets = targets
        self._compression = compression
        self._staging = staging
        self._recorded = recorded

    async def push(self, request: PushRequest, emit: Emit, cause: Cause, built: Target | None = None) -> None:
        """Push a tag, or without one every tag of the repository.

        If the push is cancelled, the registry keeps the content that it has received, without a name.

        Args:
            request: The reference, platform and credentials.
            emit: Takes progress messages. The first one precedes any error.
            cause: The cause to record with the events.
            built: The held result of a build, which is pushed instead; by its digest if there is no tag.

        Raises:
            Rejected: There is no such image.
            DriverError: The registry or the store has failed.
        """
        reference = request.reference
        repository = replace(reference, tag="", digest="")
        async with recorded_transfer(self._store, "push", str(reference), cause) as transfer:
            await emit(progress.status(f"The push refers to repository [{repository}]"))
            async with self._staging.hold() as hold:
                upload = _Upload(
                    layers=LayerPush(self._uploads, repository, request.credentials, emit),
                    credentials=request.credentials,
                    hold=hold,
                    cause=transfer.cause,
                )
                pushed = []
                for tag in (reference,) if built else self._tags(reference):
                    target = built or await self._targets.resolve(tag, request.platform, hold)
                    pushed.append(await self._push_target(tag, target, upload, emit))
            with trio.CancelScope(shield=True):
                done = ReportTransferDone(transfer_id=transfer.transfer_id, images=tuple(dict.fromkeys(pushed)))
                await self._store.log.execute(done, cause=transfer.cause)

    def _tags(self, reference: Reference) -> Sequence[Reference]:
        """Return the tags to push. Raises Rejected with moby's message."""
        states = self._store.views.images
        names = states.names_in(reference.repository)
        if not names:
            message = f"An image does not exist locally with the tag: {reference.familiar_name}"
            raise Rejected(Reason.NOT_FOUND, message)
        if reference.digest:
            raise Rejected(Reason.INVALID, "cannot push a digest reference")
        if reference.tag:
            return (reference,)
        tags = sorted(name for name in names if name.tag)
        if not tags:
            raise Rejected(Reason.NOT_FOUND, f"no tags to push for {reference.familiar_name}")
        return tags

    async def _push_target(self, reference: Reference, target: Target, upload: _Upload, emit: Emit) -> ImageID:
        top = target.index
        for state, manifest in target.images:
            destination = reference if top is None else replace(reference, tag="")
            layers = await self._recorded.of_image(state, upload.hold, may_replace=top is None)
            true_manifest = manifest if has_same_blobs(state, layers) else None
            sent = await self._push_image(destination, state, layers, true_manifest, upload)
        for attestation, *blobs in target.attestations:
            for blob in blobs:
                await upload.layers.send(blob)
            body = await self._blobs.read(attestation.digest)
            await self._uploads.registry.push_manifest(destination, attestation, body, upload.credentials)
        if top is None:
            top = sent
        else:
            body = await self._blobs.read(top.digest)
            await self._uploads.registry.push_manifest(reference, top, body, upload.credentials)
        await self._record(target.digest_owner, replace(reference, tag="", digest=top.digest), upload.cause)
        if target.instead_of is not None:
            index, chosen = map(descriptor, (target.instead_of, top))
            note = {"manifestPushedInsteadOfIndex": True, "originalIndex": index, "selectedManifest": chosen}
            await emit(progress.aux(note))
        await emit(progress.status(f"{reference.tag}: digest: {top.digest} size: {top.size}"))
        await emit(progress.aux({"Tag": reference.tag, "Digest": top.digest, "Size": top.size}))
        return target.images[0][0].image_id

    async def _push_image(
        self,
        reference: Reference,
        state: ImageState,
        layers: Sequence[StoredLayer],
        manifest: Descriptor | None,
        upload: _Upload,
    ) -> Descriptor:
        """Push one image with its content, with the tag if there is one. Return its manifest in the registry."""
        assert state.config is not None, "an image that is there has a configuration"

        async def choose(layer: VerifiedLayer) -> VerifiedLayer:
            if manifest is not None:
                return layer
            return await self._compression.blob_to_push(layer, state.image_id, upload.hold, upload.cause)

        pushed_layers = await upload.layers.run([layer.content for layer in layers], choose)
        await upload.layers.send(state.config)
        if manifest is not None:
            body = await self._blobs.read(manifest.digest)
        else:
            media_type, body = render_for_registry(state.config, pushed_layers)
            manifest = descriptor_of(body, media_type)
        await self._uploads.registry.push_manifest(reference, manifest, body, upload.credentials)
        return manifest

    async def _record(self, image_id: ImageID, reference: Reference, cause: Cause) -> None:
        record = RecordRepositoryDigest(image_id=image_id, reference=str(reference))
        # If the image was removed in the meantime, there is nothing to record.
        with trio.CancelScope(shield=True), suppress(Rejected):
            await self._store.log.execute(record, cause=cause)
