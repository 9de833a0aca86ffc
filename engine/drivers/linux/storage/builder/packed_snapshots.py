"""A snapshot from an imported cache has only its blob until its files are needed.

A build that finds every step in the cache and pushes the image never needs them. The snapshot keeps its own link to the
blob, also after it was unpacked, so it always gives the same layer.
"""

import io
import os
from pathlib import Path

import msgspec
import trio

from engine.aggregates.values.ids import DiffID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.drivers.interfaces.build_trees import SnapshotID
from engine.drivers.interfaces.storage import Claim, VerifiedLayer
from engine.drivers.linux.storage.builder.lent_snapshots import EXACT_SIZE
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.blobs import adopt, link_or_copy
from engine.drivers.linux.storage.image.layers import LinuxLayerStore
from engine.drivers.linux.storage.image.trees import IMPLIED, LAYER_ROOT_MODE
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, create_top_directory
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.concurrency.keyed_tasks import KeyedLocks

_BLOB = "blob"
_ORIGIN = "origin.json"


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """The layer from which a snapshot was imported. `size` is that of its files, in bytes."""

    diff_id: DiffID
    blob: Descriptor
    size: int


class PackedSnapshots:
    """Stores and unpacks imported snapshots. All methods raise DriverError."""

    def __init__(self, layout: DataRootLayout, layers: LinuxLayerStore, limiter: trio.CapacityLimiter) -> None:
        self._layout = layout
        self._layers = layers
        self._limiter = limiter
        self._locks = KeyedLocks()

    async def add(self, snapshot: SnapshotID, layer: VerifiedLayer) -> None:
        """Create a snapshot without files. The caller discards it after an error."""
        origin = Origin(diff_id=layer.diff_id, blob=layer.blob, size=await self._layers.verifier.unpacked_size(layer))
        with as_driver_error("restore step"):
            await trio.to_thread.run_sync(self._create, self._layout.snapshot(snapshot), origin, limiter=self._limiter)

    def _create(self, directory: str, origin: Origin) -> None:
        create_top_directory(self._layout.builds)
        os.mkdir(directory, DIRECTORY_MODE)
        link_or_copy(self._layout.blob(origin.blob.digest), f"{directory}/{_BLOB}")
        Path(directory, _ORIGIN).write_bytes(msgspec.json.encode(origin))

    def origin(self, snapshot: SnapshotID) -> Origin | None:
        """Return None if a step has written the snapshot, or if a power failure has damaged it."""
        with as_driver_error("look up step"):
            try:
                return msgspec.json.decode(Path(self._layout.snapshot(snapshot), _ORIGIN).read_bytes(), type=Origin)
            except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
                return None

    def is_packed(self, snapshot: SnapshotID) -> bool:
        with as_driver_error("look up step"):
            return self.origin(snapshot) is not None and "diff" not in os.listdir(self._layout.snapshot(snapshot))

    async def layer(self, snapshot: SnapshotID, claim: Claim) -> VerifiedLayer | None:
        """Return the layer of an imported snapshot, whose blob is then in the blob store. None for other snapshots."""
        origin = self.origin(snapshot)
        if origin is None:
            return None
        await claim([origin.blob.digest])
        with as_driver_error("pack layer"):
            await trio.to_thread.run_sync(self._return_blob, snapshot, origin.blob, limiter=self._limiter)
        return await self._layers.verify(origin.blob, origin.diff_id)

    def _return_blob(self, snapshot: SnapshotID, blob: Descriptor) -> None:
        if not os.path.exists(self._layout.blob(blob.digest)):
            path = self._layout.new_temporary("blob", into=self._layout.content)
            try:
                link_or_copy(f"{self._layout.snapshot(snapshot)}/{_BLOB}", path)
                adopt(self._layout, path, blob.digest)
            finally:
                self._layout.discard(path)

    async def unpack(self, snapshot: SnapshotID, lowers: tuple[str, ...]) -> None:
        """Create the files of a snapshot if it is packed. `lowers` are the directories below it, topmost first."""
        async with self._locks.hold(snapshot):
            if not self.is_packed(snapshot):
                return
            with as_driver_error("restore step"):
                staging = await on_disk(self._layout.new_temporary, "step", into=self._layout.builds)
                try:
                    await self._unpack(self._layout.snapshot(snapshot), staging, lowers)
                finally:
                    await on_disk(self._layout.discard, staging)

    async def _unpack(self, directory: str, staging: str, lowers: tuple[str, ...]) -> None:
        await on_disk(os.mkdir, staging, DIRECTORY_MODE)
        await on_disk(os.mkdir, f"{staging}/diff")
        await on_disk(os.chmod, f"{staging}/diff", LAYER_ROOT_MODE)
        with io.FileIO(f"{directory}/{_BLOB}") as blob:
            tree = await self._layers.trees.unpack(blob.fileno(), staging)
        if not os.path.getsize(f"{staging}/{IMPLIED}"):  # Otherwise its directories depend on the layers below.
            await on_disk(Path(directory, EXACT_SIZE).write_text, str(tree.size))
        await self._layers.trees.inherit_directories(staging, lowers)
        await on_disk(os.rename, f"{staging}/diff", f"{directory}/diff")
