"""Creates images from archives: `docker load` and `docker import`.

The archive driver stores the archive's files as blobs. This module unpacks the layers, and records the images in the
event log. Blobs and layers that end up in no image are deleted, even if the load fails. Only after a crash are complete
layers kept for the next attempt.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime

import msgspec
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import LOAD, AddImage
from engine.aggregates.image.transfer import ReportTransferDone
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import ChainID, DiffID, ImageID, short
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import (
    ImageConfig,
    ImageIndex,
    parse_image_config,
    parse_manifest,
)
from engine.aggregates.values.image.platform import Platform, effective_platform, fallbacks
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.image.target import Documents, StoredManifest
from engine.drivers.interfaces.storage import LoadedImage, StoredLayer, chunks_of
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.image.requests import ImportRequest, LoadRequest
from engine.reactors.image import progress as messages
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.layers import LayerSpec, layer_specs, progress_of
from engine.reactors.image.content.leases import needless
from engine.reactors.image.content.staging import StagingArea
from engine.reactors.image.content.transfers import Transfer, recorded_transfer
from engine.reactors.image.drivers import ImageDrivers
from engine.reactors.image.progress import Emit, ignore_progress
from engine.reactors.image.pull import add_image, check_config
from engine.reactors.image.registrar import ImageRegistrar

Work = Callable[[Hold, Transfer], Awaitable[tuple[ImageID, ...]]]


class ImageLoader:
    """Implements `docker load` and `docker import`, and records their beginning and result in the event log."""

    def __init__(
        self, store: StateStore, drivers: ImageDrivers, registrar: ImageRegistrar, holds: Holds, staging: StagingArea
    ) -> None:
        self._store = store
        self._archives = drivers.archives
        self._blobs = drivers.blobs
        self._layers = drivers.layers
        self._dockerfiles = drivers.dockerfiles
        self._registrar = registrar
        self._holds = holds
        self._staging = staging

    async def load(
        self, archive: AsyncIterator[bytes], request: LoadRequest, emit: Emit, cause: Cause
    ) -> tuple[ImageID, ...]:
        """Load every image of an archive, and return their ids. After an error, the images before it are kept.

        Raises:
            DriverError: The archive cannot be read or stored.
            Rejected: An image is invalid, or for another platform.
        """

        async def work(hold: Hold, transfer: Transfer) -> tuple[ImageID, ...]:
            async with self._archives.load(archive, hold.add, request.platforms, find_layer=self._blob_of) as loaded:
                return await self._add_all(loaded, request, emit, hold, transfer)

        return await self._transfer("load", "", work, cause)

    def _blob_of(self, chain_id: ChainID) -> Descriptor | None:
        layers = (layer for image in self._store.views.images for layer in image.layers)
        return next((layer.blob for layer in layers if layer.chain_id == chain_id), None)

    async def import_image(self, archive: AsyncIterator[bytes], request: ImportRequest, cause: Cause) -> ImageID:
        """Create an image with one layer from a tar of a root file system.

        Raises:
            DriverError: The archive cannot be read or stored.
            Rejected: The requested changes are invalid.
        """
        config = ContainerConfig()
        if request.changes:
            config = await self._dockerfiles().apply_changes(config, request.changes)

        async def work(hold: Hold, transfer: Transfer) -> tuple[ImageID, ...]:
            layer = await self._archives.import_layer(archive, hold.add)
            now_ns = self._store.clock.now_ns()
            body = _imported_config(config, request.platform, request.message, layer.diff_id, now_ns)
            blob = descriptor_of(body, DOCKER_CONFIG)
            await hold.add((blob.digest,))
            await self._blobs.ingest(chunks_of(body), blob.digest)
            parsed = parse_image_config(body)
            layers = await self._unpack_layers(parsed, [layer.blob], hold, transfer, ignore_progress)
            add = add_image(parsed, blob, layers, at=self._store.clock.now_ns(), origin="import")
            names = (request.reference,) if request.reference is not None else ()
            await self._registrar.add(add, cause=transfer.cause, names=names)
            return (add.image_id,)

        return (await self._transfer("import", str(request.reference or ""), work, cause))[0]

    async def _transfer(self, kind: str, reference: str, work: Work, cause: Cause) -> tuple[ImageID, ...]:
        """Run `work` between its intent and its outcome in the log."""
        async with recorded_transfer(self._store, kind, reference, cause, keep_on_failure=False) as transfer:
            async with self._staging.hold() as hold:
                images = await work(hold, transfer)
            with trio.CancelScope(shield=True):
                done = ReportTransferDone(transfer_id=transfer.transfer_id, images=images)
                await self._store.log.execute(done, *needless(self._store, kind), cause=transfer.cause)
        return images

    async def _add_all(
        self,
        loaded: Sequence[LoadedImage],
        request: LoadRequest,
        emit: Emit,
        hold: Hold,
        transfer: Transfer,
    ) -> tuple[ImageID, ...]:
        reported: set[str] = set()
        platforms_of_indexes: set[tuple[Descriptor, Platform]] = set()
        for image in loaded:
            config = parse_image_config(await self._blobs.read(image.config.digest))
            documents = await self._documents(image)
            stated = _stated_platform(image, documents)
            platform = effective_platform(config.platform, stated)
            blobs = [layer.blob for layer in image.layers]
            layers = await self._unpack_layers(
                config, blobs, hold, transfer, ignore_progress if request.quiet else emit
            )
            add = add_image(config, image.config, layers, at=self._store.clock.now_ns(), origin=LOAD)
            _check_platform(add.image_id, platform, request.platforms)
            # Of several images for one platform, an index stands for the first, as in a pull.
            listed_for = (stated or platform).normalized
            is_shadowed = (image.index, listed_for) in platforms_of_indexes
            if image.index is not None:
                platforms_of_indexes.add((image.index, listed_for))
            names = () if is_shadowed or request.is_unnamed else _names(image.references)
            await self._add(add, documents, names, reported, emit, transfer.cause)
        return tuple(ImageID(image.config.digest) for image in loaded)

    async def _add(
        self,
        add: AddImage,
        documents: Documents,
        names: Sequence[Reference],
        reported: set[str],
        emit: Emit,
        cause: Cause,
    ) -> None:
        """Add the image, and report its names unless they are in `reported`: the images of an index share theirs."""
        target = documents.digests[0]
        new_names = [name for name in names if str(name) not in reported]
        reported.update(map(str, new_names))
        for name in new_names:
            old = self._store.views.images.named(str(name))
            if old is not None and old.target.digest != target and (old_id := old.image.image_id) != add.image_id:
                notice = (
                    f"The image {name.familiar} already exists, renaming the old one with ID {old_id} to empty string"
                )
                await emit(messages.stream(notice + "\n"))
        await self._registrar.add(add, cause=cause, names=names, target=target, documents=documents)
        for name in new_names:
            await emit(messages.stream(f"Loaded image: {name.familiar}\n"))
        if not names:
            await emit(messages.stream(f"Loaded image ID: {add.image_id}\n"))

    async def _documents(self, image: LoadedImage) -> Documents:
        """Return the image's index, if it has one, and its manifest followed by the attachments."""
        blobs = tuple(layer.blob for layer in image.layers)
        manifests = (StoredManifest(descriptor=image.manifest, config=image.config, layers=blobs), *image.attachments)
        if image.index is None:
            return Documents(manifests=manifests)
        index = parse_manifest(await self._blobs.read(image.index.digest), image.index.media_type)
        assert isinstance(index, ImageIndex), "the archive's driver found images in it"
        return Documents(indexes=(index.stored_as(image.index, manifests),), manifests=manifests)

    async def _unpack_layers(
        self, config: ImageConfig, blobs: Sequence[Descriptor], hold: Hold, transfer: Transfer, emit: Emit
    ) -> list[StoredLayer]:
        """Unpack the layers of an image, and return them, lowest first.

        Layers are leased before they are stored, so that the next load can use complete ones after a crash. Blobs are
        not leased, because the next load brings them again.
        """
        check_config(config, len(blobs))
        specs = layer_specs(blobs, config.diff_ids)
        chain = [layer.chain_id for layer in specs]
        await hold.add(layers=chain)
        await transfer.lease(self._holds, layers=chain)
        stored: dict[ChainID, StoredLayer] = {}
        async with trio.open_nursery() as nursery:
            for layer in specs:  # the layer store unpacks several at a time, and keeps their order
                await nursery.start(self._unpack, layer, stored, emit, name=f"layer {short(layer.diff_id)}")
        return [stored[chain_id] for chain_id in chain]

    async def _unpack(
        self, layer: LayerSpec, stored: dict[ChainID, StoredLayer], emit: Emit, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Unpack one layer. `started` is called when it is requested, because the next one may wait for it."""
        async with progress_of(short(layer.diff_id), "Loading layer", emit) as progress:
            task_status.started()
            stored[layer.chain_id] = await self._layers.unpack(
                layer.blob.digest, layer.blob.media_type, layer.diff_id, layer.parent, progress
            )


def _stated_platform(image: LoadedImage, documents: Documents) -> Platform | None:
    """Return the platform for which the image's index lists it first."""
    entries = (entry for index in documents.indexes for entry in index.entries)
    return next((entry.platform for entry in entries if entry.digest == image.manifest.digest), None)


def _check_platform(image_id: ImageID, platform: Platform, platforms: Sequence[Platform]) -> None:
    if platforms and not any(platform.normalized in fallbacks(requested) for requested in platforms):
        requested = ", ".join(map(str, platforms))
        raise Rejected(Reason.NOT_FOUND, f"image {image_id} is for {platform}, not for {requested}")


def _names(references: Iterable[str]) -> tuple[Reference, ...]:
    """Return the names in an archive. Invalid names are ignored, as in moby, so that the image itself is loaded."""
    names = []
    for text in references:
        try:
            reference = parse(text).with_default_tag()
        except Rejected:
            continue
        if not reference.digest and not reference.looks_like_id:
            names.append(reference)
    return tuple(names)


def _imported_config(config: ContainerConfig, platform: Platform, message: str, layer: DiffID, now_ns: int) -> bytes:
    created = datetime.fromtimestamp(now_ns // 1_000_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    document = {
        "architecture": platform.architecture,
        **({"variant": platform.variant} if platform.variant else {}),
        "comment": message,
        "config": msgspec.to_builtins(config),
        "created": created,
        "history": [{"created": created, "comment": message}],
        "os": platform.os,
        "rootfs": {"type": "layers", "diff_ids": [layer]},
    }
    return msgspec.json.encode(document)
