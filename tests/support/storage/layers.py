"""Unpacks and mounts layers, without an engine."""

import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import trio

from engine.aggregates.values.ids import ChainID, DiffID
from engine.aggregates.values.image.layers import chain_ids
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.linux import libc
from engine.drivers.linux.storage.store import LinuxStorage
from tests.support.images import compressed, digest


@contextlib.contextmanager
def mounted(rootfs: RootFilesystem, place: Path) -> Iterator[Path]:
    """Mount a root as for a container."""
    place.mkdir(exist_ok=True)
    if rootfs.lowers:
        libc.mount_overlay(str(place), rootfs.lowers, rootfs.upper, rootfs.work, volatile=False)
    else:
        libc.mount(rootfs.upper, str(place), "", libc.MS_BIND)
    try:
        yield place
    finally:
        libc.umount(str(place))


async def stream(data: bytes, size: int = 65536) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        await trio.lowlevel.checkpoint()
        yield data[start : start + size]


async def unpacked(storage: LinuxStorage, *layers: bytes, compress: str = "gzip") -> tuple[ChainID, ...]:
    chain = chain_ids(DiffID(digest(layer)) for layer in layers)
    async with trio.open_nursery() as nursery:
        for number, layer in enumerate(layers):
            blob, kind = compressed(layer, compress)
            descriptor = await storage.blobs.ingest(stream(blob))
            nursery.start_soon(
                storage.layers.unpack,
                descriptor.digest,
                kind,
                DiffID(digest(layer)),
                chain[number - 1] if number else None,
            )
            await trio.lowlevel.checkpoint()
    return chain
