"""Pushes the layers of one image, and reports them line by line.

Each layer is found in the registry, mounted from another repository, or uploaded, in this order. It is pushed as it was
received; an uncompressed one is compressed once (compression.py). Only one push at a time sends a blob to a repository:
the next one finds it there, or sends it if the first has failed.

Source for order and messages: moby daemon/internal/distribution/push_v2.go.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import cast

import trio

from engine.aggregates.values.ids import DiffID, Digest, short
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.reference import Reference, parse
from engine.drivers.interfaces.registry import Credentials, Registry
from engine.drivers.interfaces.storage import BlobStore, Progress, VerifiedLayer
from engine.lib.concurrency.keyed_tasks import KeyedLimiters, KeyedLocks
from engine.lib.errors import DriverError
from engine.projections.images import Images
from engine.reactors.image import progress as messages
from engine.reactors.image.content.downloads import UNLIMITED
from engine.reactors.image.content.layers import progress_of
from engine.reactors.image.progress import Emit

MOUNTS_MAX = 3
"""The maximal number of repositories from which a mount is tried before the layer is sent."""

Choose = Callable[[VerifiedLayer], Awaitable[VerifiedLayer]]
"""Returns the blob to push for a layer, and holds it."""


class Uploads:
    """The drivers, locks and limits that all image pushes share.

    At most `parallel` layers are uploaded to each registry at a time; 0 means no limit.
    """

    def __init__(self, registry: Registry, blobs: BlobStore, *, views: Images, parallel: int = 5) -> None:
        self.registry = registry
        self.blobs = blobs
        self.views = views
        self.limiters = KeyedLimiters(parallel or UNLIMITED)
        self.locks = KeyedLocks()


class LayerPush:
    """Pushes the layers of one repository's images; `run` once for each image."""

    def __init__(self, uploads: Uploads, repository: Reference, credentials: Credentials | None, emit: Emit) -> None:
        self._uploads = uploads
        self._registry = uploads.registry
        self._repository = repository
        self._credentials = credentials
        self._emit = emit
        self._pushed: set[tuple[DiffID, Digest]] = set()

    async def run(self, layers: Sequence[VerifiedLayer], choose: Choose) -> tuple[Descriptor, ...]:
        """Push the layers, and return their descriptors in the registry, in the same order.

        Raises:
            DriverError: A layer cannot be pushed. It may be in an exception group.
        """
        # The topmost first, as in Docker, because it is usually the new one. An image may contain a layer twice.
        distinct = {layer.blob.digest: layer for layer in reversed(layers)}
        for layer in distinct.values():
            await self._emit(messages.update(short(layer.diff_id), "Preparing"))
        pushed: dict[Digest, Descriptor] = {}
        async with trio.open_nursery() as nursery:
            for layer in distinct.values():
                work = partial(self._push_layer, layer, choose, pushed)
                nursery.start_soon(work, name=f"push layer {short(layer.diff_id)}")
        return tuple(pushed[layer.blob.digest] for layer in layers)

    async def send(self, blob: Descriptor) -> None:
        """Push a small blob (the configuration), without progress messages."""
        async with self._uploads.locks.hold((self._repository, blob.digest)):
            if not await self._registry.has_blob(self._repository, blob, self._credentials):
                source = partial(self._uploads.blobs.stream, blob.digest)
                await self._registry.push_blob(self._repository, blob, source, self._credentials)

    async def _push_layer(self, layer: VerifiedLayer, choose: Choose, pushed: dict[Digest, Descriptor]) -> None:
        identifier = short(layer.diff_id)
        uploads = self._uploads
        lock_key = (self._repository, layer.blob.digest)
        if uploads.locks.is_held(lock_key):
            await self._emit(messages.update(identifier, "Waiting"))
        # Before the limiter, because a push that waits for another one must not use a token.
        async with uploads.locks.hold(lock_key):
            limiter = uploads.limiters[self._repository.domain]
            if limiter.available_tokens == 0:
                await self._emit(messages.update(identifier, "Waiting"))
            async with limiter:
                blob = pushed[layer.blob.digest] = (await choose(layer)).blob
                is_pushed = (layer.diff_id, blob.digest) in self._pushed
                status = "Layer already exists" if is_pushed else await self._mount_or_upload(layer, blob)
        self._pushed.add((layer.diff_id, blob.digest))
        await self._emit(messages.update(identifier, status))

    async def _mount_or_upload(self, layer: VerifiedLayer, blob: Descriptor) -> str:
        """Push a layer. Return Docker's message about how it was done."""
        if await self._registry.has_blob(self._repository, blob, self._credentials):
            return "Layer already exists"
        for path in self._mount_sources(layer):
            if await self._try_mount(blob, path):
                return f"Mounted from {path}"
        async with progress_of(short(layer.diff_id), "Pushing", self._emit) as progress:
            source = partial(self._stream_with_progress, blob, progress)
            await self._registry.push_blob(self._repository, blob, source, self._credentials)
        return "Pushed"

    async def _try_mount(self, blob: Descriptor, path: str) -> bool:
        """Whether the mount succeeded. After any error the layer is uploaded instead."""
        try:
            return await self._registry.mount_blob(self._repository, blob, path, self._credentials)
        except DriverError:
            return False

    def _mount_sources(self, layer: VerifiedLayer) -> list[str]:
        """Return other repositories of the registry that have, or had, an image with this layer.

        Those in which it has the same blob come first, because another compression cannot be mounted.
        """
        images = self._uploads.views
        same_blob: set[str] = set()
        other_blob: set[str] = set()
        for state in images:
            if not any(other.diff_id == layer.diff_id for other in state.layers):
                continue
            for name in map(parse, images.sources_of(state)):
                if name.domain == self._repository.domain and name.path != self._repository.path:
                    is_stored = images.has_document(Digest(name.digest))
                    layers = images.resolve_image(state, name.digest).layers if is_stored else state.layers
                    has_blob = any(other.blob.digest == layer.blob.digest for other in layers)
                    (same_blob if has_blob else other_blob).add(name.path)
        return [*sorted(same_blob), *sorted(other_blob - same_blob)][:MOUNTS_MAX]

    async def _stream_with_progress(self, blob: Descriptor, progress: Progress, offset: int) -> AsyncIterator[bytes]:
        done = offset
        async with aclosing(cast("AsyncGenerator[bytes]", self._uploads.blobs.stream(blob.digest, offset))) as chunks:
            async for chunk in chunks:
                yield chunk
                done += len(chunk)
                progress(done, blob.size)
