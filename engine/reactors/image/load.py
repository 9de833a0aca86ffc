"""Creates images from archives: `docker load` and `docker import`.

The archives driver converts files to blobs. Here they are held, unpacked, and appended to the log. Content that belongs
to no image at the end is discarded, also when the load fails. Only a crash leaves complete layers for the next attempt.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime

import msgspec
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import AddImage
from engine.aggregates.image.transfer import ReportTransferDone
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import ChainID, DiffID, ImageID, short
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import (
    ImageIndex,
    IndexEntry,
    parse_image_config,
    parse_manifest,
    with_stated_variant,
)
from engine.aggregates.values.image.platform import Platform, fallbacks
from engine.aggregates.values.image.reference import Reference, parse
from engine.drivers.interfaces.storage import LoadedImage, LoadedLayer, StoredLayer, chunks_of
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
from engine.reactors.image.registrar import ImageRegistrar, SourceIndex

Work = Callable[[Hold, Transfer], Awaitable[tuple[ImageID, ...]]]


class _StagedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image from an archive, whose blobs are all in the store.

    Attributes:
        manifest: None if the archive has none.
        index: The index to which it belongs, if any.
        attestations: See `Membership`.
        other_entries: See `Membership`.
    """

    config: Descriptor
    layers: tuple[LoadedLayer, ...]
    names: tuple[Reference, ...]
    manifest: Descriptor | None = None
    index: Descriptor | None = None
    attestations: tuple[Descriptor, ...] = ()
    other_entries: tuple[tuple[Descriptor, ...], ...] = ()


class ImageLoader:
    """Loads and imports images, each as a transfer in the log."""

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
            image = _StagedImage(
                config=descriptor_of(body, DOCKER_CONFIG),
                layers=(LoadedLayer(diff_id=layer.diff_id, blob=layer.blob),),
                names=(request.reference,) if request.reference is not None else (),
            )
            await hold.add((image.config.digest,))
            await self._blobs.ingest(chunks_of(body), image.config.digest)
            add = await self._unpack_layers(image, hold, transfer, ignore_progress, origin="import")
            await self._registrar.add(add, cause=transfer.cause, names=image.names)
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
        staged = (  # Lazily, so that other tasks run between the names of two images.
            _StagedImage(
                config=image.config,
                layers=image.layers,
                names=_names(image.references),
                manifest=image.manifest,
                index=image.index,
                attestations=image.attestations,
                other_entries=image.other_entries,
            )
            for image in loaded
        )
        names: set[str] = set()
        images = []
        platforms_of_indexes: set[tuple[Descriptor, Platform]] = set()
        for image in staged:
            add = await self._unpack_layers(
                image, hold, transfer, ignore_progress if request.quiet else emit, origin="load"
            )
            _check_platform(add, request.platforms)
            # Of several images for one platform, an index stands for the first, as in a pull.
            is_shadowed = (image.index, add.platform.normalized) in platforms_of_indexes
            if image.index is not None:
                platforms_of_indexes.add((image.index, add.platform.normalized))
            await self._add(
                msgspec.structs.replace(image, names=()) if is_shadowed else image, add, names, emit, transfer.cause
            )
            images.append(add.image_id)
        return tuple(images)

    async def _add(self, image: _StagedImage, add: AddImage, reported: set[str], emit: Emit, cause: Cause) -> None:
        """Add the image, and report its names unless they are in `reported`: the images of an index share theirs."""
        new_names = [name for name in image.names if str(name) not in reported]
        reported.update(map(str, new_names))
        for name in new_names:
            owner = self._store.views.images.owner(str(name))
            if owner and owner != add.image_id:
                notice = (
                    f"The image {name.familiar} already exists, renaming the old one with ID {owner} to empty string"
                )
                await emit(messages.stream(notice + "\n"))
        source_index = await self._source_index(image)
        await self._registrar.add(add, cause=cause, names=image.names, source_index=source_index)
        for name in new_names:
            await emit(messages.stream(f"Loaded image: {name.familiar}\n"))
        if not image.names:
            await emit(messages.stream(f"Loaded image ID: {add.image_id}\n"))

    async def _source_index(self, image: _StagedImage) -> SourceIndex | None:
        if image.index is None or image.manifest is None:
            return None
        return SourceIndex(
            index=image.index,
            manifest=image.manifest,
            entries=await self._entries(image.index),
            layers=tuple(layer.blob for layer in image.layers),
            attestations=image.attestations,
            other_entries=image.other_entries,
        )

    async def _entries(self, index: Descriptor) -> tuple[IndexEntry, ...]:
        parsed = parse_manifest(await self._blobs.read(index.digest), index.media_type)
        assert isinstance(parsed, ImageIndex), "the archive's driver found images in it"
        return parsed.entries

    async def _stated_platform(self, image: _StagedImage) -> Platform | None:
        """Return the platform for which the image's index lists it first."""
        if image.index is None or image.manifest is None:
            return None
        entries = await self._entries(image.index)
        return next((entry.platform for entry in entries if entry.descriptor.digest == image.manifest.digest), None)

    async def _unpack_layers(
        self, image: _StagedImage, hold: Hold, transfer: Transfer, emit: Emit, *, origin: str
    ) -> AddImage:
        """Unpack the image's layers, and return the command that adds it.

        Layers are leased before they are stored, so that the next load can use complete ones after a crash. Blobs are
        not leased, because the next load brings them again.
        """
        config = parse_image_config(await self._blobs.read(image.config.digest))
        config = with_stated_variant(config, await self._stated_platform(image))
        check_config(config, len(image.layers))
        specs = layer_specs([layer.blob for layer in image.layers], config.diff_ids)
        chain = [layer.chain_id for layer in specs]
        await hold.add(layers=chain)
        await transfer.lease(self._holds, layers=chain)
        stored: dict[ChainID, StoredLayer] = {}
        async with trio.open_nursery() as nursery:
            for layer in specs:  # the layer store unpacks several at a time, and keeps their order
                await nursery.start(self._unpack, layer, stored, emit, name=f"layer {short(layer.diff_id)}")
        layers = [stored[chain_id] for chain_id in chain]
        at = self._store.clock.now_ns()
        return add_image(config, image.config, layers, at=at, origin=origin, manifest=image.manifest)

    async def _unpack(
        self, layer: LayerSpec, stored: dict[ChainID, StoredLayer], emit: Emit, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Unpack one layer. `started` is called when it is requested, because the next one may wait for it."""
        async with progress_of(short(layer.diff_id), "Loading layer", emit) as progress:
            task_status.started()
            stored[layer.chain_id] = await self._layers.unpack(
                layer.blob.digest, layer.blob.media_type, layer.diff_id, layer.parent, progress
            )


def _check_platform(image: AddImage, platforms: Sequence[Platform]) -> None:
    if platforms and not any(image.platform.normalized in fallbacks(requested) for requested in platforms):
        requested = ", ".join(map(str, platforms))
        raise Rejected(Reason.NOT_FOUND, f"image {image.image_id} is for {image.platform}, not for {requested}")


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
