"""Downloads and unpacks the missing layers of a pull, and sends progress messages for each layer.

The layers are downloaded concurrently, and unpacked while they arrive. Each layer is handed to the layer store after
its parent, and the store completes them in that order. With `stays_packed`, they are stored without being unpacked.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import msgspec
import trio

from engine.aggregates.values.ids import ChainID, DiffID, short
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.layers import chain_ids
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.storage import BlobStore, LayerStore, Progress, StoredLayer
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.waiting import Notifier
from engine.reactors.image import progress as messages
from engine.reactors.image.content.downloads import Download, Downloads, Phase
from engine.reactors.image.progress import Emit

PROGRESS_INTERVAL_S = 0.1


class LayerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A layer that is to be stored: its blob from the manifest, its expected DiffID, and its place in the image."""

    blob: Descriptor
    diff_id: DiffID
    chain_id: ChainID
    parent: ChainID | None


def layer_specs(blobs: Sequence[Descriptor], diff_ids: Sequence[DiffID]) -> tuple[LayerSpec, ...]:
    """Return the layers, lowest first. The caller checks that both lists have the same length."""
    chain = chain_ids(diff_ids)
    parents: tuple[ChainID | None, ...] = (None, *chain)
    return tuple(
        LayerSpec(blob=blob, diff_id=diff_id, chain_id=chain_id, parent=parent)
        for blob, diff_id, chain_id, parent in zip(blobs, diff_ids, chain, parents, strict=False)
    )


class LayerFetch:
    """Downloads and stores the layers of one image. Use a new instance for each call of `run`."""

    def __init__(
        self,
        downloads: Downloads,
        blobs: BlobStore,
        layers: LayerStore,
        *,
        reference: Reference,
        credentials: Credentials | None,
        emit: Emit,
        stays_packed: bool,
    ) -> None:
        self._stays_packed = stays_packed
        self._downloads = downloads
        self._blobs = blobs
        self._layers = layers
        self._reference = reference
        self._credentials = credentials
        self._emit = emit

    async def run(self, specs: Sequence[LayerSpec]) -> tuple[StoredLayer, ...]:
        """Return all layers when they are in the store.

        Raises:
            DriverError: A layer cannot be fetched. It may be in an exception group.
        """
        present = [await self._is_present(layer) for layer in specs]
        for layer, is_present in zip(specs, present, strict=True):
            await self._emit(
                messages.update(short(layer.blob.digest), "Already exists" if is_present else "Pulling fs layer")
            )
        requested = [trio.Event() for _ in specs]
        unpacked: dict[ChainID, StoredLayer] = {}
        async with trio.open_nursery() as nursery:
            for index, (layer, is_present) in enumerate(zip(specs, present, strict=True)):
                parent_requested = requested[index - 1] if index else None
                work = partial(self._fetch_layer, layer, parent_requested, requested[index], unpacked, quiet=is_present)
                nursery.start_soon(work, name=f"layer {short(layer.blob.digest)}")
        return tuple(unpacked[layer.chain_id] for layer in specs)

    async def _is_present(self, layer: LayerSpec) -> bool:
        """Return whether the store has both the tree and the same blob, which saving and pushing need."""
        return await self._layers.lookup(layer.chain_id) is not None and await self._blobs.has(layer.blob.digest)

    async def _fetch_layer(
        self,
        layer: LayerSpec,
        parent_requested: trio.Event | None,
        requested: trio.Event,
        unpacked: dict[ChainID, StoredLayer],
        *,
        quiet: bool,
    ) -> None:
        identifier = short(layer.blob.digest)
        async with AsyncExitStack() as stack:
            if not self._stays_packed and await self._layers.lookup(layer.chain_id) is None:
                await stack.enter_async_context(self._layers.unpacking_ahead(layer.blob, layer.diff_id))
            if not quiet:
                report = partial(self._report_download, identifier)
                await self._downloads.fetch(self._reference, layer.blob, self._credentials, report)
            if parent_requested is not None:
                await parent_requested.wait()
            unpacked[layer.chain_id] = await self._store(layer, requested, quiet=quiet)
        if not quiet:
            await self._emit(messages.update(identifier, "Pull complete"))

    async def _store(self, layer: LayerSpec, requested: trio.Event, *, quiet: bool) -> StoredLayer:
        if self._stays_packed:
            stored = await self._layers.add_packed(await self._layers.verify(layer.blob, layer.diff_id), layer.parent)
            requested.set()
            return stored
        requested.set()
        async with progress_of(short(layer.blob.digest), "Extracting", self._emit) as progress:
            return await self._layers.unpack(
                layer.blob.digest, layer.blob.media_type, layer.diff_id, layer.parent, None if quiet else progress
            )

    async def _report_download(self, identifier: str, download: Download) -> None:
        """Report the phases of a download until it has ended."""
        reported: set[Phase] = set()
        received = -1
        while not download.ended:
            phase, retries = download.phase, download.retries
            if phase is Phase.DOWNLOADING and download.received != received:
                received = download.received
                total = download.descriptor.size
                await self._emit(messages.progress(identifier, "Downloading", received, total))
            elif phase not in (Phase.BEGUN, Phase.DOWNLOADING) and (phase is Phase.RETRYING or phase not in reported):
                await self._emit(messages.update(identifier, _status_text(download)))
            reported.add(phase)
            if phase is Phase.DOWNLOADING:
                with trio.move_on_after(PROGRESS_INTERVAL_S):
                    await download.wait_for_change(phase, retries)
            else:
                await download.wait_for_change(phase, retries)
        await download.wait()
        if Phase.VERIFYING not in reported:
            await self._emit(messages.update(identifier, "Verifying Checksum"))
        await self._emit(messages.update(identifier, "Download complete"))


def _status_text(download: Download) -> str:
    match download.phase:
        case Phase.WAITING:
            return "Waiting"
        case Phase.VERIFYING:
            return "Verifying Checksum"
        case Phase.RETRYING:
            return messages.retry_text(download.retry_reason, download.retry_in_s)
        case _:
            return "Downloading"


@asynccontextmanager
async def progress_of(identifier: str, action: str, emit: Emit) -> AsyncIterator[Progress]:
    """Yield a callback `(done, total)` that turns a driver's progress into progress messages for the client.

    The latest values are sent to `emit` every `PROGRESS_INTERVAL_S` if they have changed, and once more at the end.
    """
    latest: tuple[int, int] | None = None
    reported: tuple[int, int] | None = None
    updates = Notifier()

    def update(done: int, total: int) -> None:
        nonlocal latest
        latest = (done, total)
        updates.notify()

    async def report() -> None:
        nonlocal reported
        if latest is not None and latest != reported:
            reported = latest
            await emit(messages.progress(identifier, action, *reported))

    async def report_forever() -> None:
        while True:
            updated = updates.next
            await report()
            await trio.sleep(PROGRESS_INTERVAL_S)
            await updated.wait()  # Most layers of a large image only wait for their turn.

    async with cancelled_at_exit() as nursery:
        nursery.start_soon(report_forever, name="progress")
        yield update
    await report()
