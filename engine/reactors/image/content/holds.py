"""Protects blobs and layers that a task reads, or is about to name in the log, from being discarded.

A removal checks the holds and discards under one lock. Content that was spared because of a hold is checked again when
the hold ends. Holds are in memory only, because a crash ends all holders. Content that must survive a crash is leased
(transfers.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.values.ids import ChainID, Digest
from engine.lib.concurrency.waiting import Notifier


class Hold:
    """The held content of one transfer."""

    def __init__(self, holds: Holds) -> None:
        self._holds = holds
        self.keys: list[str] = []
        self.blobs: list[Digest] = []
        self.layers: list[ChainID] = []

    async def add(self, blobs: Iterable[Digest] = (), layers: Iterable[ChainID] = ()) -> None:
        """Protect this content from now on.

        This waits while a removal is discarding, so hold content first, and then look for it.
        """
        blobs = tuple(blobs)
        layers = tuple(layers)
        async with self._holds.lock:
            self.blobs += blobs
            self.layers += layers
            keys = [*(f"blob {digest}" for digest in blobs), *(f"layer {chain_id}" for chain_id in layers)]
            self.keys += keys
            self._holds.counts.update(keys)


class Holds:
    """The reference counts of all held content."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        """Held from the check to the last rename when content is discarded."""
        self.counts: Counter[str] = Counter()
        self._spared: set[str] = set()
        self._is_collection_due = False
        self._collection_requests = Notifier()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Hold]:
        hold = Hold(self)
        try:
            yield hold
        finally:
            self.counts.subtract(hold.keys)
            for key in hold.keys:
                if self.counts[key] <= 0:
                    del self.counts[key]
                    if key in self._spared:
                        self.request_collection()

    def has_image(self, image_id: str) -> bool:
        """Return whether a task holds an image, whose id is the digest of its configuration blob."""
        return f"blob {image_id}" in self.counts

    def request_collection(self) -> None:
        """Note that content may have become unused: that of an ended lease, or content spared because of a hold."""
        self._is_collection_due = True
        self._collection_requests.notify()

    async def wait_until_collection_is_due(self) -> None:
        """Wait until there may be unused content."""
        while not self._is_collection_due:
            await self._collection_requests.next.wait()
        self._is_collection_due = False
        self._spared.intersection_update(self.counts)

    def spare_blob(self, digest: Digest, besides: Hold | None = None) -> bool:
        """Return whether an unused blob must be kept, because a hold other than `besides` has it.

        If so, a collection is due when the last such hold ends.
        """
        return self._spare(f"blob {digest}", besides.blobs.count(digest) if besides is not None else 0)

    def spare_layer(self, chain_id: ChainID, besides: Hold | None = None) -> bool:
        """Like `spare_blob`, for a layer."""
        return self._spare(f"layer {chain_id}", besides.layers.count(chain_id) if besides is not None else 0)

    def _spare(self, key: str, ignored_count: int) -> bool:
        is_held = self.counts[key] > ignored_count
        if is_held:
            self._spared.add(key)
        return is_held
