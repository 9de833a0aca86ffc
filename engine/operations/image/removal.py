"""Removes images, and discards content that only they used.

A removal is an intent in the log (image.remove_requested), which this reactor completes, also after a crash. Whether a
layer or blob is still in use is a fold of all images, containers and leases, in addition to the current holds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, ImageStatus, ReportImageRemoved
from engine.aggregates.values.ids import ChainID, Digest
from engine.concurrency.bulkhead import Bulkhead
from engine.concurrency.keyed_tasks import RETRY_S_MAX, KeyedTasks, log_failure
from engine.operations.context import EngineContext, follow_states
from engine.operations.image.content.discards import Discards
from engine.operations.image.content.holds import Holds
from engine.operations.image.content.leases import release, used
from engine.operations.image.content.transfers import NAME

LEASES_LOOKED_AT_S = 600.0


class ImageReactor:
    """Run inside the root nursery, after reconciliation."""

    def __init__(self, context: EngineContext, holds: Holds) -> None:
        self._context = context
        self._blobs = context.drivers.blobs
        self._layers = context.drivers.layers
        self._holds = holds

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete all open removals, then follow the log from `after`."""
        living = self._context.views.images
        await follow_states(self._context, IMAGE, living, self._dispatch, after, task_status)

    def _dispatch(self, works: KeyedTasks, state: ImageState, correlation: str) -> None:
        if state.status is ImageStatus.REMOVING:
            works.begin(
                ("remove", state.image_id),
                partial(self._remove, state, correlation),
                lambda: self._context.application.state(IMAGE, state.image_id).status is ImageStatus.REMOVING,
            )

    async def _remove(self, state: ImageState, correlation: str) -> None:
        """Removals run one after the other: if two images share a layer, the second removal must know that the first
        image is gone."""
        async with self._holds.lock:
            layers, blobs = await self._discard(state)
            report = ReportImageRemoved(image_id=state.image_id, layers=layers, blobs=blobs)
            await self._context.report(NAME, correlation, report)

    async def _discard(self, state: ImageState) -> tuple[tuple[ChainID, ...], tuple[Digest, ...]]:
        """Discard the content, and return it: layers, topmost first as in moby, and blobs."""
        blobs, layers = used(self._context, without=state.image_id)
        gone_layers = tuple(
            chain_id
            for chain_id in reversed(state.chain)
            if chain_id not in layers and not self._holds.spare_layer(chain_id)
        )
        gone_blobs = tuple(
            digest for digest in sorted(state.blobs) if digest not in blobs and not self._holds.spare_blob(digest)
        )
        for chain_id in gone_layers:
            await self._layers.discard_layer(chain_id)
        for digest in gone_blobs:
            await self._blobs.discard(digest)
        return gone_layers, gone_blobs


class Collector:
    """Discards content that nothing in the log uses: what crashes and failed transfers left, after its lease has
    ended."""

    def __init__(self, context: EngineContext, holds: Holds, discards: Discards) -> None:
        self._context = context
        self._layers = context.drivers.layers
        self._holds = holds
        self._discards = discards

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Release expired leases, and discard their content and what must be checked again (holds.py), until
        cancelled."""
        task_status.started()
        await Bulkhead("collector of images").keep_up(self._collect_forever)

    async def _collect_forever(self) -> None:
        while True:
            await self._tried(partial(self.expire, self._context.clock.now_ns()), "leases are not released")
            with trio.move_on_after(LEASES_LOOKED_AT_S) as waiting:
                await self._holds.wait_until_collection_is_due()
            if not waiting.cancelled_caught:
                await self._tried(partial(self.collect, "the end of a transfer"), "what nothing needs stays")

    async def _tried(self, verb: Callable[[], Awaitable[object]], trouble: str) -> None:
        """Execute the operation. After a DriverError, look for the remaining content again."""
        if not await log_failure(verb, trouble):
            await trio.sleep(RETRY_S_MAX)
            self._holds.request_collection()

    async def expire(self, now_ns: int) -> None:
        if await self._release("nobody tried again", until_ns=now_ns):
            await self.collect("a lease has expired")

    async def give_up(self) -> int:
        """For a prune: release all leases, and collect."""
        await self._release("given up by a prune")
        return await self.collect("a prune")

    async def collect(self, occasion: str) -> int:
        """Discard unused content. Return the number of discarded blobs and layers. occasion: shown to users."""
        async with self._holds.lock:
            inventory = await self._layers.inventory()
            blobs, layers = used(self._context)
            # A pull fetched a part, and later the whole blob was received in another way.
            whole = [digest for digest in inventory.partial if digest in inventory.blobs]
            await self._discards.discard_partial([each for each in whole if not self._holds.spare_blob(each)])
            return await self._discards.discard(
                f"nothing used it: found by {occasion}",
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
        return await release(self._context, reason, cause, until_ns=until_ns)
