"""Results as images with manifests: in the engine's store, in a registry, or as an OCI layout for the client.

Manifests name compressed layers, and compressing takes time. An image that only stays here therefore gets no manifest,
unless it needs one for its platforms, attestations or annotations (docs/internals/design/build.md, "Outputs").
"""

import base64
from collections.abc import Mapping, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.image.image import AddImage, ImageState, RecordCompressedLayer
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import GZIP, codec_of
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, Target
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.content.stores import ClientStore, Content, closed_after
from engine.builder.documents.manifests import Attestation, Image, Layout, entry, platform_json
from engine.builder.documents.outputs import STORED, Output
from engine.builder.exporters.image import ImagePacker, PackedImage, Product
from engine.builder.progress import VertexProgress
from engine.builder.session.sessions import Sessions
from engine.drivers.interfaces.build_trees import is_layer
from engine.drivers.interfaces.storage import ImageArchives, SavedImage, SavedIndex
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.interface import LintWarning
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.rfc3339 import fixed_time_of
from engine.planning.image.requests import PushRequest
from engine.projections.images import Resolved
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.image.selection import Selection

DIGEST, CONFIG_DIGEST = "containerimage.digest", "containerimage.config.digest"
NO_INLINE_CACHE = "an image with rewrite-timestamp=true gets no inline cache: use --cache-to type=registry or local"


class BuildResults(msgspec.Struct, frozen=True, kw_only=True):
    """All results of a build.

    Attributes:
        attestations: The attestations of each product.
        by_platform: The client wants an index, or a folder for each platform, even for one product.
    """

    products: tuple[Product, ...]
    attestations: tuple[tuple[Attestation, ...], ...]
    by_platform: bool


class ImageExporter:
    """Writes the results of builds as images."""

    def __init__(
        self,
        store: StateStore,
        archives: ImageArchives,
        images: ImageReactor,
        content: Content,
        sessions: Sessions,
        packer: ImagePacker,
    ) -> None:
        self._store = store
        self._archives = archives
        self._images = images
        self._content = content
        self._sessions = sessions
        self._packer = packer

    async def write(self, build: Build, output: Output, built: BuildResults, *, is_last: bool) -> Mapping[str, str]:
        """Write one output, and return the fields for the client's response.

        With `is_last`, the build ends in the transaction that adds the image. Raises Rejected or DriverError.
        """
        products = [_with_epoch(output, product) for product in built.products]
        with_default = output.with_provenance and output.oci_types is not False
        is_index = built.by_platform or any(
            with_default or not attestation.is_default for group in built.attestations for attestation in group
        )
        name_fields = {"image.name": ",".join(map(str, output.names))} if output.names else {}
        if products[0].cache != built.products[0].cache:
            async with build.vertex_progress("exporting the inline cache", self._store.clock) as progress:
                progress.warn(LintWarning(short=NO_INLINE_CACHE))
        if output.kind in STORED and not (is_index or output.push or _has_custom_manifest(output)):
            image_id = await self._packer.to_image(build, products[0], _tags(output), is_last=is_last)
            return name_fields | {DIGEST: image_id, CONFIG_DIGEST: image_id}
        title = "exporting to image" if output.kind in STORED else f"exporting to {output.kind} image format"
        async with build.vertex_progress(title, self._store.clock) as progress:
            with progress.action("exporting layers"):
                packed = [await self._packer.pack_image(build, product) for product in products]
                compress = partial(self._images.compression.encoded, codec=output.codec, hold=build.hold)
                encoded = [replace(image, layers=tuple(await together(compress, image.layers))) for image in packed]
            images = [_described(*pair) for pair in zip(encoded, built.attestations, strict=True)]
            layout = Layout(images, output, is_index=is_index)
            with progress.action(f"exporting manifest{' list' if is_index else ''} {layout.root.digest}"):
                for blob, body in layout.documents.items():
                    await self._content.add(body, blob.media_type, build.hold)
            if output.kind in STORED:
                await self._store_image(build, output, layout, packed, progress)
            else:
                with progress.action("sending tarball" if output.as_tar else "sending blobs"):
                    await self._send(build, output, layout, encoded)
        platform = None if is_index else platform_json(images[0].platform)
        root_descriptor = msgspec.json.encode(entry(layout.root, annotations=layout.annotations, platform=platform))
        response = name_fields | {
            DIGEST: layout.root.digest,
            "containerimage.descriptor": base64.b64encode(root_descriptor).decode(),
        }
        return response | ({CONFIG_DIGEST: images[0].config.digest} if len(images) == 1 else {})

    # -- the store and registries --------------------------------------------------------------------------------------

    async def _store_image(
        self, build: Build, output: Output, layout: Layout, packed: Sequence[PackedImage], progress: VertexProgress
    ) -> None:
        """All platforms are added in one transaction."""
        adds = [await self._packer.store_layers(build, packed_image) for packed_image in packed]
        documents = layout.stored()
        is_kept = layout.index is not None or _has_custom_manifest(output)
        await self._images.registrar.add(
            *adds,
            cause=build.cause,
            names=_tags(output),
            target=layout.root.digest if is_kept else None,
            documents=documents if is_kept else NO_DOCUMENTS,
            also=_compressed_layers(adds, layout) if output.codec == GZIP else (),
        )
        build.images |= {add.image_id: image.product.tree for add, image in zip(adds, packed, strict=True)}
        progress.done(f"naming to {name}" for name in _tags(output))
        selection = _selection(adds, documents, layout.root.digest if is_kept else Digest(adds[0].image_id))
        for name in output.names if output.push else ():
            request = PushRequest(reference=name, credentials=await self._sessions.credentials(build, name))
            with progress.action(f"pushing manifest for {name}@{layout.root.digest}"):
                await self._images.push(
                    request, progress.transfer, build.cause, selection, build.command.late_errors.wait
                )

    # -- the client ----------------------------------------------------------------------------------------------------

    async def _send(self, build: Build, output: Output, layout: Layout, packed: Sequence[PackedImage]) -> None:
        epoch_s = packed[0].product.image.epoch_s
        created_at = self._store.clock.now_ns() if epoch_s is None else epoch_s * SECOND_NS
        layout.annotations.setdefault("org.opencontainers.image.created", f"{fixed_time_of(created_at)[:19]}Z")
        if not output.as_tar:
            client_store = ClientStore(await self._sessions.get(build.session), "export")
            blobs = [*layout.documents, *(blob for image in layout.images for blob in (image.config, *image.layers))]
            await together(partial(self._content.send, client_store), {blob.digest: blob for blob in blobs}.values())
            return
        names = tuple(map(str, _tags(output)))
        images = [
            SavedImage(
                config=image.config,
                manifest=manifest,
                layers=packed_image.layers,
                references=() if layout.index else names,
                part=layout.index is not None,
                annotations=layout.annotations,
            )
            for image, manifest, packed_image in zip(layout.images, layout.manifests, packed, strict=True)
        ]
        attestations = tuple(blob for blobs in layout.attestations for blob in blobs)
        index = SavedIndex(index=layout.root, references=names, blobs=attestations, annotations=layout.annotations)
        async with closed_after(self._archives.save(images, [index] if layout.index else [])) as chunks:
            await self._sessions.send_stream(build, chunks, output.number)


def _described(packed: PackedImage, attestations: tuple[Attestation, ...]) -> Image:
    """Return what the manifests say about an image."""
    blobs = tuple(layer.blob for layer in packed.layers)
    latest_s = packed.product.latest_s
    written = [blob for snapshot, blob in zip(packed.product.tree, blobs, strict=True) if not is_layer(snapshot)]
    return Image(
        platform=packed.product.image.platform,
        config=packed.config,
        layers=blobs,
        attestations=attestations,
        rewritten={} if latest_s is None else dict.fromkeys(written, latest_s),
    )


def _with_epoch(output: Output, product: Product) -> Product:
    epoch_s = output.epoch(product.image.epoch_s)
    latest_s = epoch_s if output.rewrite_times else None
    cache = product.cache if latest_s is None else ""  # Rewritten layers are not those on which the steps have run.
    return replace(product, image=replace(product.image, epoch_s=epoch_s), latest_s=latest_s, cache=cache)


def _compressed_layers(adds: Sequence[AddImage], layout: Layout) -> list[Command]:
    """Return the commands that keep the blobs with which images can be pushed later."""
    return [
        RecordCompressedLayer(image_id=add.image_id, layer=layer.blob.digest, blob=blob)
        for add, image in zip(adds, layout.images, strict=True)
        for layer, blob in zip(add.layers, image.layers, strict=True)
        if codec_of(layer.blob) == "uncompressed"
    ]


def _selection(adds: Sequence[AddImage], documents: Documents, digest: Digest) -> Selection:
    """Return what a push sends. The build holds it, even if its images have been removed already."""
    index = next(iter(documents.indexes), None)
    target = Target(digest=digest, image_id=adds[0].image_id)
    images = tuple(
        Resolved(
            target=target,
            index=index,
            manifest=manifest,
            image=ImageState(image_id=add.image_id, config=add.config, layers=add.layers),
            platform=add.platform,
        )
        for add, manifest in zip(adds, documents.manifests, strict=False)
    )
    attachments = documents.manifests[len(adds) :]
    return Selection(target=target, images=images, index=index.descriptor if index else None, attachments=attachments)


def _tags(output: Output) -> tuple[Reference, ...]:
    return () if output.by_digest else output.names


def _has_custom_manifest(output: Output) -> bool:
    """Return whether the manifest differs from the one that `docker push` would write."""
    return bool(output.annotations or output.oci_types or output.codec != GZIP)
