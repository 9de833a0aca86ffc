"""Makes the file trees of containers, without an engine."""

from collections.abc import AsyncIterator

import trio

from engine.aggregates.values.ids import ChainID, ContainerID, DiffID
from engine.aggregates.values.image.layers import chain_ids
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import FilesRoot
from engine.drivers.linux.storage.store import LinuxStorage
from tests.support.images import digest

CONTAINER = ContainerID("c" * 64)


async def stream(data: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(data), 10_000):
        await trio.lowlevel.checkpoint()
        yield data[start : start + 10_000]


async def rootfs_of(storage: LinuxStorage, *layers: bytes) -> RootFilesystem:
    chain = chain_ids(DiffID(digest(layer)) for layer in layers)
    parent: ChainID | None = None
    for layer, chain_id in zip(layers, chain, strict=True):
        blob = await storage.blobs.ingest(stream(layer))
        await storage.layers.unpack(blob.digest, "", DiffID(digest(layer)), parent)
        parent = chain_id
    return await storage.rootfs.prepare(CONTAINER, chain, volatile=False)


def root_of(rootfs: RootFilesystem, **more: object) -> FilesRoot:
    return FilesRoot(container_id=CONTAINER, rootfs=rootfs, **{"pid": 0, **more})  # type: ignore[arg-type]
