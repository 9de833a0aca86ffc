"""Protects image blobs and layers from garbage collection while an operation, such as a pull, is using them.

The operation adds them to a `Hold`. Deletion checks the holds under a lock, and skips held content. That content is
checked again when its hold ends. Holds exist only in memory. Content that must survive a crash is protected by a lease
in the event log instead (transfers.py).
"""

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from engine.aggregates.values.ids import ChainID, Digest
from engine.lib.concurrency.waiting import Notifier


class Hold:
    """The blobs and layers that one operation, such as a pull, protects from garbage collection while it runs."""

    def __init__(self, holds: Holds) -> None:
        self._holds = holds
        self.keys: list[str] = []
        self.blobs: list[Digest] = []
        self.layers: list[ChainID] = []

    async def add(self, blobs: Iterable[Digest] = (), layers: Iterable[ChainID] = ()) -> None:
        """Protect these blobs and layers from garbage collection until this hold ends.

        This waits for a deletion in progress, which may delete them. So call this first, and only then check whether
        they exist.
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
    """Counts, for each blob and layer, how many running operations protect it from garbage collection."""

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
        """Return whether a running operation protects an image from deletion.

        This looks for the image's configuration blob, whose digest is the image id.
        """
        return f"blob {image_id}" in self.counts

    def request_collection(self) -> None:
        """Ask for a garbage collection, because some blobs or layers may have become unused."""
        self._is_collection_due = True
        self._collection_requests.notify()

    async def wait_until_collection_is_due(self) -> None:
        """Wait until a garbage collection of blobs and layers has been requested, and reset that request."""
        while not self._is_collection_due:
            await self._collection_requests.next.wait()
        self._is_collection_due = False
        self._spared.intersection_update(self.counts)

    def spare_blob(self, digest: Digest, besides: Hold | None = None) -> bool:
        """Return whether an otherwise unused blob must be kept, because a running operation still protects it.

        The caller's own hold, `besides`, does not count. If the result is True, a garbage collection is requested as
        soon as nothing protects the blob any more.
        """
        return self._spare(f"blob {digest}", besides.blobs.count(digest) if besides is not None else 0)

    def spare_layer(self, chain_id: ChainID, besides: Hold | None = None) -> bool:
        """Return whether an otherwise unused layer must be kept, because a running operation still protects it.

        The caller's own hold, `besides`, does not count. If the result is True, a garbage collection is requested as
        soon as nothing protects the layer any more.
        """
        return self._spare(f"layer {chain_id}", besides.layers.count(chain_id) if besides is not None else 0)

    def _spare(self, key: str, ignored_count: int) -> bool:
        is_held = self.counts[key] > ignored_count
        if is_held:
            self._spared.add(key)
        return is_held
