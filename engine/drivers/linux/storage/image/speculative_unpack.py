"""Unpacks layers while they, or the rest of their archive, are still being received.

Only the end of an archive tells which of its members are layers, of which image and in which order. Receiving uses one
CPU core, and unpacking can use another. So a file that looks like a layer is unpacked as soon as it is complete. The
layer store takes the tree when the layer is requested. Trees that are not requested, that have an unexpected DiffID, or
that failed are dropped; the layer store then unpacks the blob itself and reports the error.

A download is unpacked as its bytes arrive. Its tree is offered only when those same bytes have passed verification.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol

import trio

from engine.aggregates.values.ids import DiffID, Digest, short
from engine.aggregates.values.image.descriptor import Descriptor
from engine.drivers.interfaces.storage import Progress
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.growing_blobs import GrowingBlob, GrowingBlobs
from engine.drivers.linux.storage.image.trees import Tree, Trees
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError

SPECULATIONS_MAX = 127
"""moby's maximum number of layers per image. Files stay open until they have been read."""
DOWNLOADS_MAX = 4
"""How many downloads are unpacked while they arrive. Further ones are unpacked when they are complete."""
DOWNLOAD_BYTES_MIN = 2 << 20
"""A smaller blob is written in one or two steps, so there is nothing to overlap."""


class Speculate(Protocol):
    """Reports a file that looks like a layer."""

    def __call__(self, path: str, blob: Digest, *, is_uncompressed: bool) -> None:
        """Start unpacking the file with the digest `blob`. It may be renamed right afterwards."""


class _Speculation:
    def __init__(self, download: GrowingBlob | None = None) -> None:
        self.download = download
        self.ended = trio.Event()
        self.diff_id = ""
        self.tree: Tree | None = None
        self.progress: Progress | None = None


class SpeculativeUnpacker:
    """The trees that were unpacked before they were requested, by blob digest. `limit` applies to each archive."""

    def __init__(
        self, layout: DataRootLayout, trees: Trees, growing: GrowingBlobs, *, limit: int = SPECULATIONS_MAX
    ) -> None:
        self._layout = layout
        self._trees = trees
        self._growing = growing
        self._downloads = trio.CapacityLimiter(DOWNLOADS_MAX)
        self._limit = limit
        self._speculations: dict[Digest, _Speculation] = {}

    @asynccontextmanager
    async def of_archive(self) -> AsyncIterator[Speculate]:
        """Yield a function that reports likely layers. Their trees exist until the end of the block."""
        async with cancelled_at_exit() as nursery:
            yield partial(self._begin, nursery)

    @asynccontextmanager
    async def of_download(self, blob: Descriptor, diff_id: DiffID) -> AsyncIterator[None]:
        """Unpack a blob if it is downloaded during the block. The tree exists until the end of the block."""
        async with cancelled_at_exit() as nursery:
            if self._limit and blob.size >= DOWNLOAD_BYTES_MIN:
                nursery.start_soon(self._follow, blob, diff_id, name=f"early layer {short(blob.digest)}")
            yield

    async def take(self, blob: Digest, diff_id: DiffID, progress: Progress | None = None) -> Tree | None:
        """Hand a blob's tree over to the caller, waiting if it is in progress. Return None if none has this DiffID."""
        speculation = self._speculations.get(blob)
        if speculation is None:
            return None
        if speculation.download is not None and not speculation.download.is_verified:
            return None  # The caller has the blob from elsewhere, and must not wait for a registry.
        speculation.progress = progress
        await speculation.ended.wait()
        if speculation.diff_id != diff_id:
            return None
        tree, speculation.tree = speculation.tree, None
        return tree

    def _begin(self, nursery: trio.Nursery, path: str, blob: Digest, *, is_uncompressed: bool) -> None:
        """Start unpacking, unless the blob was stored before: then its layer most likely exists too."""
        if (
            len(nursery.child_tasks) >= self._limit
            or blob in self._speculations
            or os.path.exists(self._layout.blob(blob))
        ):
            return
        with as_driver_error("unpack"):
            file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)  # opened now, because it will be renamed
        speculation = self._speculations[blob] = _Speculation()
        nursery.start_soon(
            partial(self._make, speculation, file, blob, is_uncompressed=is_uncompressed),
            name=f"early layer {short(blob)}",
        )

    async def _make(self, speculation: _Speculation, file: int, blob: Digest, *, is_uncompressed: bool) -> None:
        try:
            try:
                speculation.tree = tree = await self._trees.make(file, hashed=not is_uncompressed)
                speculation.diff_id = str(blob) if is_uncompressed else tree.diff_id
            except DriverError:
                return  # the layer store reports the error when the layer is requested
            finally:
                os.close(file)
                speculation.ended.set()
            await trio.sleep_forever()
        finally:
            del self._speculations[blob]
            if speculation.tree is not None:
                await on_disk(self._layout.discard, speculation.tree.directory)

    async def _follow(self, blob: Descriptor, diff_id: DiffID) -> None:
        """Unpack each attempt to download a blob, until one succeeds."""
        while True:
            download = await self._growing.wait_for(blob.digest)
            if blob.digest not in self._speculations and self._downloads.available_tokens:
                await self._offer_download(download, blob, diff_id)
            await download.ended.wait()

    async def _offer_download(self, download: GrowingBlob, blob: Descriptor, diff_id: DiffID) -> None:
        """Return if the download or the unpacking fails. Otherwise keep the tree until this task is cancelled."""
        speculation = self._speculations[blob.digest] = _Speculation(download)
        try:
            speculation.tree = await self._unpack_download(download, blob, diff_id, speculation)
            await download.ended.wait()
            if download.is_verified:
                speculation.diff_id = diff_id
                speculation.ended.set()
                await trio.sleep_forever()
        except* DriverError, OSError:
            pass  # The layer store unpacks the verified blob itself, and reports the error.
        finally:
            speculation.ended.set()
            del self._speculations[blob.digest]
            if speculation.tree is not None:
                await on_disk(self._layout.discard, speculation.tree.directory)

    async def _unpack_download(
        self, download: GrowingBlob, blob: Descriptor, diff_id: DiffID, speculation: _Speculation
    ) -> Tree:
        def report(done: int) -> None:
            if speculation.progress is not None:
                speculation.progress(done, blob.size)

        is_uncompressed = str(blob.digest) == diff_id  # Then the download's verification covers the DiffID.
        self._downloads.acquire_nowait()
        try:
            async with download.open(report) as chunks:
                return await self._trees.make_from_stream(chunks, expects=diff_id, hashed=not is_uncompressed)
        finally:
            self._downloads.release()
