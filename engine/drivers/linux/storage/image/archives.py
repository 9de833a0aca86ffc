"""Implements `ImageArchives`: images as tar archives, for `docker load`, `import` and `save`.

Owns the formats: OCI image layout, and Docker's own (`manifest.json`) with old and new member names. A worker splits an
incoming archive into files; this module decides which of them become blobs, and the rest is deleted. Layers are kept
exactly as they are in the archive (docs/internals/decisions/0004-blobs-as-received.md). A saved archive is an OCI
layout with Docker's `manifest.json` and `repositories`, as dockerd writes since version 25, so that any tool can load
it.

Does not unpack layers, but reports possible layers to speculative_unpack.py.
"""

import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, cast

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import DiffID, Digest
from engine.aggregates.values.image.descriptor import (
    DOCKER_LAYER,
    DOCKER_LAYERS,
    DOCKER_MANIFEST,
    GZIP,
    OCI_INDEX,
    Codec,
    Descriptor,
    descriptor_of,
)
from engine.aggregates.values.image.layers import chain_ids
from engine.aggregates.values.image.manifest import Manifest, parse_manifest, render_manifest
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse as parse_reference
from engine.drivers.interfaces.storage import (
    BlobStore,
    Claim,
    FindLayer,
    LoadedImage,
    LoadedLayer,
    Progress,
    SavedImage,
    SavedIndex,
    VerifiedLayer,
    chunks_of,
)
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.archive_index import Archive, FoundImage, find_images
from engine.drivers.linux.storage.image.blobs import adopt
from engine.drivers.linux.storage.image.incoming import feed
from engine.drivers.linux.storage.image.layers import LinuxLayerStore
from engine.drivers.linux.storage.image.speculative_unpack import Speculate
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.tar.writer import RECORD_END, header, padding
from engine.drivers.linux.storage.workers import (
    COMPRESS_LAYER,
    RECEIVE_ARCHIVE,
    RECEIVE_LAYER,
    Workers,
    new_output_file,
)
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind, Rejected


class LinuxImageArchives:
    """Implements `ImageArchives`."""

    def __init__(
        self,
        layout: DataRootLayout,
        blobs: BlobStore,
        layers: LinuxLayerStore,
        workers: Workers,
        limiter: trio.CapacityLimiter,
    ) -> None:
        self._speculative = layers.speculative
        self._verifier = layers.verifier
        self._layout = layout
        self._blobs = blobs
        self._workers = workers
        self._limiter = limiter

    @asynccontextmanager
    async def load(
        self,
        source: AsyncIterator[bytes],
        claim: Claim,
        platforms: Sequence[Platform] = (),
        progress: Progress | None = None,
        find_layer: FindLayer = lambda _: None,
    ) -> AsyncIterator[tuple[LoadedImage, ...]]:
        async with self._speculative.of_archive() as speculate:
            # With a choice of platforms, it is not known yet which layers are needed.
            images = await self._load(source, claim, platforms, progress, find_layer, None if platforms else speculate)
            yield images

    async def _load(
        self,
        source: AsyncIterator[bytes],
        claim: Claim,
        platforms: Sequence[Platform],
        progress: Progress | None,
        find_layer: FindLayer,
        speculate: Speculate | None,
    ) -> tuple[LoadedImage, ...]:
        def on_layer(member: dict[str, Any]) -> None:
            if speculate is not None:
                speculate(
                    _file_of(directory, member), Digest(member["digest"]), is_uncompressed=member["is_uncompressed"]
                )

        async with self._temporary("load") as directory:
            call = RECEIVE_ARCHIVE(directory=Bind(directory, writable=True))
            received = await feed(self._workers, call, source, progress, on_layer)
            members = received["members"]
            archive = Archive([{**member, "file": _file_of(directory, member)} for member in members])
            try:
                images = await trio.to_thread.run_sync(find_images, archive, platforms, limiter=self._limiter)
            except Rejected as error:
                raise DriverError("load", error.message, kind=ErrorKind.INVALID) from error
            stored = await self._stored_blobs(images, claim, find_layer)
            layers = [_complete_layers(image, stored) for image in images]
            return tuple(
                [
                    await self._store_image(*image_and_layers, archive, claim)
                    for image_and_layers in zip(images, layers, strict=True)
                ]
            )

    async def import_layer(self, source: AsyncIterator[bytes], claim: Claim) -> VerifiedLayer:
        async with self._temporary("import") as directory:
            path = f"{directory}/layer"
            with as_driver_error("import"):
                call = RECEIVE_LAYER(file=await on_disk(new_output_file, path))
            written = await feed(self._workers, call, source)
            await claim([Digest(written["digest"])])
            await self._adopt(path, Digest(written["digest"]))
        return await self._verifier.verify(Digest(written["digest"]), DOCKER_LAYER, DiffID(written["digest"]))

    async def compress_layer(self, layer: VerifiedLayer, claim: Claim, codec: Codec = GZIP) -> VerifiedLayer:
        async with self._temporary("compress") as directory:
            path = f"{directory}/layer"
            with as_driver_error("compress"):
                call = COMPRESS_LAYER(file=await on_disk(new_output_file, path), codec=codec.name, level=codec.level)
            written = await feed(self._workers, call, self._blobs.stream(layer.blob.digest))
            await claim([Digest(written["digest"])])
            await self._adopt(path, Digest(written["digest"]))
        return await self._verifier.hashed(Digest(written["digest"]), DOCKER_LAYERS[codec.name], layer.diff_id)

    async def save(self, images: Sequence[SavedImage], indexes: Sequence[SavedIndex] = ()) -> AsyncGenerator[bytes]:
        written: set[Digest] = set()
        entries: list[dict[str, Any]] = []
        by_index = {reference for saved_index in indexes for reference in saved_index.references}
        in_indexes = {manifest for saved_index in indexes for manifest in saved_index.manifests}
        for image in images:
            manifest_body = await self._manifest_body(image)
            manifest = _manifest_descriptor(manifest_body, image.manifest)
            yield _tar_entry(_blob_name(manifest.digest), manifest_body)
            written.add(manifest.digest)
            for blob in (image.config, *(layer.blob for layer in image.layers)):
                if blob.digest not in written:
                    written.add(blob.digest)
                    async for chunk in self._blob(blob.digest):
                        yield chunk
            direct_names = [reference for reference in image.references if reference not in by_index]
            if direct_names or not (image.references or image.part or manifest.digest in in_indexes):
                entries += _index_entries(manifest, direct_names, image.annotations)
        for saved_index in indexes:
            for blob in (*saved_index.blobs, saved_index.index):
                if blob.digest not in written:
                    written.add(blob.digest)
                    async for chunk in self._blob(blob.digest):
                        yield chunk
            entries += _index_entries(saved_index.index, saved_index.references, saved_index.annotations)
        for name, body in _index_files(entries, images):
            yield _tar_entry(name, body)
        yield RECORD_END

    async def _stored_blobs(
        self, images: Sequence[FoundImage], claim: Claim, find_layer: FindLayer
    ) -> dict[DiffID, Descriptor]:
        """Return the stored blobs of the layers that an archive leaves out. Raises DriverError if there is none."""
        blobs: dict[DiffID, Descriptor] = {}
        for image in images:
            for layer, chain_id in zip(image.layers, chain_ids(layer.diff_id for layer in image.layers), strict=True):
                if layer.blob is not None or layer.diff_id in blobs:
                    continue
                blob = find_layer(chain_id)
                if blob is not None:
                    await claim([blob.digest])
                if blob is None or not await self._blobs.has(blob.digest):
                    message = f"invalid archive: layer {layer.diff_id} is missing, and no image of the engine has it"
                    raise DriverError("load", message, kind=ErrorKind.INVALID)
                blobs[layer.diff_id] = blob
        return blobs

    async def _store_image(
        self, image: FoundImage, layers: tuple[LoadedLayer, ...], archive: Archive, claim: Claim
    ) -> LoadedImage:
        """Store the members of one image as blobs, unless they are stored already."""
        included = [layer.blob.digest for layer in image.layers if layer.blob is not None]
        if len(included) < len(layers):  # Its manifest may name other blobs than the stored ones.
            image = replace(image, manifest_body=b"")
        body = image.manifest_body or render_manifest(image.config, [layer.blob for layer in layers])
        members = [image.config.digest, *included]
        if image.index is not None:
            members += [image.index.digest, *(blob.digest for other in image.attachments for blob in other.blobs)]
        manifest = descriptor_of(body, image.manifest_media_type if image.manifest_body else DOCKER_MANIFEST)
        await claim([*members, manifest.digest])
        for digest in members:
            await self._adopt(archive.file_of(digest), digest)
        await self._blobs.ingest(chunks_of(body), manifest.digest)
        return LoadedImage(
            config=image.config,
            manifest=manifest,
            layers=layers,
            references=image.references,
            index=image.index,
            attachments=image.attachments,
        )

    async def _adopt(self, path: str, digest: Digest) -> None:
        """Make a file that is synced and hashed a blob. Does nothing if the blob exists."""
        with as_driver_error("store blob"):
            await trio.to_thread.run_sync(adopt, self._layout, path, digest, limiter=self._limiter)

    async def _manifest_body(self, image: SavedImage) -> bytes:
        if image.manifest is not None and await self._blobs.has(image.manifest.digest):
            return await self._blobs.read(image.manifest.digest)
        return render_manifest(image.config, [layer.blob for layer in image.layers])

    async def _blob(self, digest: Digest) -> AsyncIterator[bytes]:
        with as_driver_error("save"):
            size = os.stat(self._blobs.path(digest)).st_size
        yield header(_blob_name(digest).encode(), size=size)
        async with aclosing(cast("AsyncGenerator[bytes]", self._blobs.stream(digest))) as chunks:
            async for chunk in chunks:
                yield chunk
        yield padding(size)

    @asynccontextmanager
    async def _temporary(self, operation: str) -> AsyncIterator[str]:
        with as_driver_error(operation):
            directory = self._layout.new_temporary(operation, into=self._layout.content)
            await on_disk(os.mkdir, directory, 0o700)
        try:
            yield directory
        finally:
            await on_disk(self._layout.discard, directory)


def _complete_layers(image: FoundImage, stored: Mapping[DiffID, Descriptor]) -> tuple[LoadedLayer, ...]:
    return tuple(LoadedLayer(diff_id=layer.diff_id, blob=layer.blob or stored[layer.diff_id]) for layer in image.layers)


def _file_of(directory: str, member: Mapping[str, Any]) -> str:
    # A worker names a file only by its number, so it cannot make the engine open another one.
    return f"{directory}/{int(member.get('number', -1))}"


def _manifest_descriptor(body: bytes, declared: Descriptor | None) -> Descriptor:
    manifest = parse_manifest(body, declared.media_type if declared is not None else "")
    assert isinstance(manifest, Manifest), "an image's manifest is no index"
    return descriptor_of(body, manifest.media_type)


def _index_entries(
    manifest: Descriptor, references: Sequence[str], extra_annotations: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Return one entry per name, as containerd's exporter writes them."""
    entry = {"mediaType": manifest.media_type, "digest": manifest.digest, "size": manifest.size}
    named = []
    for text in references:
        reference = parse_reference(text)
        annotations = {"io.containerd.image.name": str(reference), "org.opencontainers.image.ref.name": reference.tag}
        named.append({**entry, "annotations": {**annotations, **extra_annotations}})
    return named or [{**entry, "annotations": extra_annotations} if extra_annotations else entry]


def _index_files(entries: Sequence[dict[str, Any]], images: Sequence[SavedImage]) -> Iterator[tuple[str, bytes]]:
    """Yield (name, body) of the files that list the images, OCI's and Docker's."""
    yield "index.json", _json({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries})
    named = [image for image in images if not image.part]
    yield "manifest.json", _json([_docker_entry(image) for image in named])
    yield "oci-layout", b'{"imageLayoutVersion":"1.0.0"}'
    repositories: dict[str, dict[str, str]] = {}
    for image in named:
        _add_repositories(repositories, image)
    if repositories:
        yield "repositories", _json(repositories) + b"\n"


def _docker_entry(image: SavedImage) -> dict[str, Any]:
    return {
        "Config": _blob_name(image.config.digest),
        "RepoTags": [parse_reference(text).familiar for text in image.references] or None,
        "Layers": [_blob_name(layer.blob.digest) for layer in image.layers],
    }


def _add_repositories(repositories: dict[str, dict[str, str]], image: SavedImage) -> None:
    if not image.layers:
        return
    top = image.layers[-1].blob.digest.partition(":")[2]
    for text in image.references:
        reference = parse_reference(text)
        repositories.setdefault(reference.familiar_name, {})[reference.tag] = top


def _blob_name(digest: Digest) -> str:
    return f"blobs/sha256/{digest.partition(':')[2]}"


def _tar_entry(name: str, body: bytes) -> bytes:
    return header(name.encode(), size=len(body)) + body + padding(len(body))


def _json(document: object) -> bytes:
    return msgspec.json.encode(document)
