"""Removes images, and deletes the blobs and layers that nothing else uses.

A removal is first requested in the event log (image.remove_requested). This module completes it, even after a crash. A
layer or blob stays on disk while an image, a container, a running operation or a failed pull that may be retried needs
it. It also stays while `docker undo` can restore its image.
"""

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, ImageStatus, ReportImageRemoved
from engine.aggregates.values.ids import ChainID, Digest
from engine.drivers.interfaces.storage import BlobStore, LayerStore
from engine.eventlog.store import StateStore, follow_states
from engine.lib.concurrency.backoff import RETRY_S_MAX
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.reactors.image.content.discards import Discarder
from engine.reactors.image.content.holds import Holds
from engine.reactors.image.content.leases import needed, release, used_only_by
from engine.reactors.image.content.transfers import NAME

LEASE_CHECK_INTERVAL_S = 600.0


class ImageRemover:
    """Carries out the image removals that the event log requests. It runs after the engine's start-up recovery."""

    def __init__(self, store: StateStore, blobs: BlobStore, layers: LayerStore, holds: Holds) -> None:
        self._store = store
        self._blobs = blobs
        self._layers = layers
        self._holds = holds

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete all pending image removals, then carry out those requested after log position `after`."""
        images = self._store.views.images
        await follow_states(self._store, IMAGE, images.keys(), self._dispatch, after, task_status)

    def _dispatch(self, tasks: KeyedTasks, state: ImageState, correlation: str) -> None:
        if state.status is ImageStatus.REMOVING:
            tasks.start(
                ("remove", state.image_id),
                partial(self._remove, state, correlation),
                lambda: self._store.log.state(IMAGE, state.image_id).status is ImageStatus.REMOVING,
            )

    async def _remove(self, state: ImageState, correlation: str) -> None:
        """Remove one image at a time: of two that share a layer, the second must know that the first is gone."""
        async with self._holds.lock:
            layers, blobs = await self._discard(state)
            report = ReportImageRemoved(image_id=state.image_id, layers=layers, blobs=blobs)
            await self._store.report(NAME, correlation, report)

    async def _discard(self, state: ImageState) -> tuple[tuple[ChainID, ...], tuple[Digest, ...]]:
        """Discard the content, and return it: layers, topmost first as in moby, and blobs.

        The result includes content that is kept for an undo, because for clients that is deleted.
        """
        images = self._store.views.images
        kept = self._store.views.kept
        current = images.get(state.image_id)
        blobs, layers = used_only_by(self._store, current) if current is not None else ((), ())
        unused_layers = tuple(chain_id for chain_id in layers if not self._holds.spare_layer(chain_id))
        unused_blobs = tuple(digest for digest in blobs if not self._holds.spare_blob(digest))
        # Chosen before the first await, in which an undo may turn kept content into used content.
        layers_to_discard = [chain_id for chain_id in unused_layers if chain_id not in kept.layers]
        blobs_to_discard = [digest for digest in unused_blobs if digest not in kept.blobs]
        for chain_id in layers_to_discard:
            await self._layers.discard_layer(chain_id)
        for digest in blobs_to_discard:
            await self._blobs.discard(digest)
        return unused_layers, unused_blobs


class ContentCollector:
    """The garbage collector for image blobs and layers, such as those left by crashes and failed pulls.

    The files of a failed pull are kept for a retry until its lease expires or is released.
    """

    def __init__(self, store: StateStore, layers: LayerStore, holds: Holds, discarder: Discarder) -> None:
        self._store = store
        self._layers = layers
        self._holds = holds
        self._discarder = discarder

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Collect unused blobs and layers on request, and when those of a failed pull expire. Run until cancelled."""
        task_status.started()
        await Bulkhead("collector of images").supervise(self._collect_forever)

    async def _collect_forever(self) -> None:
        while True:
            await self._attempt(partial(self.expire, self._store.clock.now_ns()), "cannot release leases")
            with trio.move_on_after(LEASE_CHECK_INTERVAL_S) as timeout:
                await self._holds.wait_until_collection_is_due()
            if not timeout.cancelled_caught:
                await self._attempt(partial(self.collect, "the end of a transfer"), "cannot discard unused content")

    async def _attempt(self, operation: Callable[[], Awaitable[object]], warning: str) -> None:
        """Execute the operation. After a DriverError, look for the remaining content again."""
        if not await log_failure(operation, warning):
            await trio.sleep(RETRY_S_MAX)
            self._holds.request_collection()

    async def expire(self, now_ns: int) -> None:
        if await self._release("the transfer was not retried", until_ns=now_ns):
            await self.collect("a lease has expired")

    async def prune(self, occasion: str) -> int:
        """Delete all unused blobs and layers, even those kept for retrying failed pulls, and return their number.

        `occasion` says what triggered this, such as "a shortage of space". It is recorded in the event log.
        """
        await self._release(f"released by {occasion}")
        return await self.collect(occasion)

    async def collect(self, occasion: str, given_up: Collection[str] = ()) -> int:
        """Discard unused content, and return the number of blobs and layers.

        Args:
            occasion: What has triggered the collection, such as "a shortage of space". It is recorded in the event.
            given_up: The ids of undo records of removed images. Their content is discarded too, even if the log still
                lists them as kept.
        """
        async with self._holds.lock:
            inventory = await self._layers.inventory()
            blobs, layers = needed(self._store, given_up)
            # A pull fetched a part, and later the whole blob was received in another way.
            complete = [digest for digest in inventory.partial if digest in inventory.blobs]
            await self._discarder.discard_partial([digest for digest in complete if not self._holds.spare_blob(digest)])
            return await self._discarder.discard(
                f"it was unused, as found by {occasion}",
                [
                    digest
                    for digest in dict.fromkeys((*inventory.blobs, *inventory.partial))
                    if digest not in blobs and not self._holds.spare_blob(digest)
                ],
                [
                    chain_id
                    for chain_id in inventory.layers
                    if chain_id not in layers and not self._holds.spare_layer(chain_id)
                ],
            )

    async def _release(self, reason: str, until_ns: int | None = None) -> int:
        cause = Cause(actor=f"reactor:{NAME}", correlation="leases")
        return await release(self._store, reason, cause, until_ns=until_ns)
