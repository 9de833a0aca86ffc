"""Pushes an image, or all images of a repository, to the registry in their name.

The steps are: intent, layers, configuration, manifest, and recording the registry's digest. An image that was received
with a manifest is pushed with the same one. An image that was created here, or received in Docker's old archive format,
gets a manifest with compressed layers.

Source: moby daemon/internal/distribution/push.go and push_v2.go.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.image.transfer import ReportTransferDone
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.descriptor import DOCKER_MANIFEST, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import descriptor, render_for_registry, render_manifest
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.image.requests import PushRequest
from engine.projections.images import Resolved
from engine.reactors.image import progress
from engine.reactors.image.content.compression import Compression
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.content.recorded_layers import RecordedLayers, has_same_blobs
from engine.reactors.image.content.staging import StagingArea
from engine.reactors.image.content.transfers import recorded_transfer
from engine.reactors.image.content.uploads import LayerPush, Uploads
from engine.reactors.image.progress import Emit
from engine.reactors.image.registrar import ImageRegistrar
from engine.reactors.image.selection import Selection, Selector

type Gate = Callable[[], Awaitable[None]]


class _Upload(msgspec.Struct, frozen=True, kw_only=True):
    """The common data for everything that one push sends."""

    layers: LayerPush
    credentials: Credentials | None
    hold: Hold
    cause: Cause
    gate: Gate


class ImagePusher:
    """Pushes images to registries, and records the beginning and the result of each push in the event log."""

    def __init__(
        self,
        store: StateStore,
        uploads: Uploads,
        selector: Selector,
        registrar: ImageRegistrar,
        compression: Compression,
        staging: StagingArea,
        recorded: RecordedLayers,
    ) -> None:
        self._store = store
        self._uploads = uploads
        self._blobs = uploads.blobs
        self._selector = selector
        self._registrar = registrar
        self._compression = compression
        self._staging = staging
        self._recorded = recorded

    async def push(
        self,
        request: PushRequest,
        emit: Emit,
        cause: Cause,
        built: Selection | None = None,
        gate: Gate = trio.lowlevel.checkpoint,
    ) -> None:
        """Push the requested tag, or all tags of the repository if the reference has no tag.

        If the push is cancelled, the blobs that were already uploaded stay in the registry.

        Args:
            request: The reference, platform and credentials.
            emit: Takes progress messages. The first one precedes any error.
            cause: The cause to record with the events.
            built: The result of a build, to push instead of looking up a local tag. The caller protects it from garbage
                collection. If the reference has no tag, it is pushed by digest.
            gate: Awaited before each manifest is sent, which publishes the image.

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
                    gate=gate,
                )
                pushed = []
                for tag in (reference,) if built else self._tags(reference):
                    selection = built or await self._selector.for_push(tag, request.platform, hold)
                    pushed.append(await self._push_selection(tag, selection, upload, emit))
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

    async def _push_selection(self, reference: Reference, selection: Selection, upload: _Upload, emit: Emit) -> ImageID:
        top = selection.index
        if top is None:
            top = await self._push_image(reference, selection.images[0], upload, is_in_index=False)
        else:
            repository = replace(reference, tag="")
            for image in selection.images:
                await self._push_image(repository, image, upload, is_in_index=True)
            for attachment in selection.attachments:
                for blob in (attachment.config, *attachment.layers):
                    await upload.layers.send(blob)
                await self._push_document(repository, attachment.descriptor, upload)
            await self._push_document(reference, top, upload)
        with trio.CancelScope(shield=True), suppress(Rejected):  # The image may have been removed in the meantime.
            pushed = replace(reference, tag="", digest=top.digest)
            await self._registrar.add_pushed_digest(pushed, selection.target, upload.cause)
        if selection.instead_of is not None:
            index, chosen = map(descriptor, (selection.instead_of, top))
            note = {"manifestPushedInsteadOfIndex": True, "originalIndex": index, "selectedManifest": chosen}
            await emit(progress.aux(note))
        await emit(progress.status(f"{reference.tag}: digest: {top.digest} size: {top.size}"))
        await emit(progress.aux({"Tag": reference.tag, "Digest": top.digest, "Size": top.size}))
        return selection.images[0].image.image_id

    async def _push_image(
        self, reference: Reference, resolved: Resolved, upload: _Upload, *, is_in_index: bool
    ) -> Descriptor:
        """Push one image with its content, with the tag if there is one. Return its manifest in the registry."""
        image = resolved.image
        assert image.config is not None, "an image that is there has a configuration"
        layers = await self._recorded.all_verified(resolved.layers, upload.hold, may_replace=not is_in_index)
        is_true = has_same_blobs(resolved.layers, layers)
        manifest = resolved.manifest if is_in_index or (is_true and await self._was_received(resolved)) else None

        async def choose(layer: VerifiedLayer) -> VerifiedLayer:
            if manifest is not None:
                return layer
            return await self._compression.blob_to_push(layer, image.image_id, upload.hold, upload.cause)

        pushed_layers = await upload.layers.run([layer.content for layer in layers], choose)
        await upload.layers.send(image.config)
        if manifest is not None:
            await self._push_document(reference, manifest.descriptor, upload)
            return manifest.descriptor
        media_type, body = render_for_registry(image.config, pushed_layers)
        rendered = descriptor_of(body, media_type)
        await upload.gate()
        await self._uploads.registry.push_manifest(reference, rendered, body, upload.credentials)
        return rendered

    async def _push_document(self, reference: Reference, document: Descriptor, upload: _Upload) -> None:
        body = await self._blobs.read(document.digest)
        await upload.gate()
        await self._uploads.registry.push_manifest(reference, document, body, upload.credentials)

    async def _was_received(self, resolved: Resolved) -> bool:
        """Return whether an image has a manifest, and it is not one that the engine wrote for a loaded archive."""
        manifest = resolved.manifest
        if manifest is None or not await self._blobs.has(manifest.descriptor.digest):
            return False
        written = descriptor_of(render_manifest(manifest.config, manifest.layers), DOCKER_MANIFEST)
        return written.digest != manifest.descriptor.digest
