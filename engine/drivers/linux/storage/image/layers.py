"""Port LayerStore: unpacked layers, stacked by ChainID.

Owns `<data-root>/layers`. A blob is unpacked in a temporary directory (trees.py), which is renamed when the parent
layer exists. So the layers of an image can be unpacked concurrently, and two pulls of one layer share one unpacking.
Directories without an entry in the archive take their attributes from the layers below, as a copy-up of the overlay
would do.

Durability: see docs/design/storage.md. `settle` makes new layers durable. `doubtful` returns those that a power failure
may have damaged, and `repair` unpacks them again.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec
import trio

from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.layers import chain_id as chain_id_of
from engine.drivers.interfaces.storage import Layer, Progress, StorageInventory
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.growing_blobs import GrowingBlobs
from engine.drivers.linux.storage.image.speculative_unpack import GUESSES_MAX, EarlyLayers
from engine.drivers.linux.storage.image.trees import Tree, Trees
from engine.drivers.linux.storage.inode_placement import Spreading
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, Places, mark_durable
from engine.drivers.linux.storage.workers import Workers
from engine.errors import DriverError, ErrorKind

_DURABLE = "durable"


class LayerMeta(msgspec.Struct, frozen=True, kw_only=True):
    """`meta.json` of a layer. boot: the boot in which it was written. blob, media_type: what it can be unpacked from
    again."""

    chain_id: ChainID
    diff_id: DiffID
    parent: ChainID | None
    size: int
    entries: int
    blob: Digest
    media_type: str
    boot: str


class _Unpacking:
    """A layer that is being unpacked."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.error: DriverError | None = None


class LinuxLayerStore:
    """See engine/drivers/interfaces/storage.py, LayerStore."""

    def __init__(
        self,
        places: Places,
        workers: Workers,
        limiter: trio.CapacityLimiter,
        spreading: Spreading,
        growing: GrowingBlobs,
        *,
        whole: bool = False,
    ) -> None:
        """whole: each layer is stored as a complete tree, including the layers below it (vfs)."""
        self._whole = whole
        self._places = places
        self._limiter = limiter
        self.trees = Trees(places, workers, spreading, limiter)
        self.early = EarlyLayers(places, self.trees, growing, at_most=0 if whole else GUESSES_MAX)
        self._under_way: dict[ChainID, _Unpacking] = {}
        self._asked_for: Counter[ChainID] = Counter()
        """The number of callers that need each layer, including those that wait for another caller's unpacking."""

    async def unpack(
        self, blob: Digest, media_type: str, diff_id: DiffID, parent: ChainID | None, progress: Progress | None = None
    ) -> Layer:
        chain_id = chain_id_of(parent, diff_id)
        with self._asking_for(chain_id):
            while (others := self._under_way.get(chain_id)) is not None:
                await others.ended.wait()
            layer = await self.lookup(chain_id)
            if layer is not None:
                return layer
            own = self._under_way[chain_id] = _Unpacking()
            try:
                return await self._unpack(chain_id, blob, media_type, diff_id, parent, progress)
            except DriverError as error:
                own.error = error
                raise
            finally:
                del self._under_way[chain_id]
                own.ended.set()

    def unpacking_ahead(self, blob: Descriptor, diff_id: DiffID) -> contextlib.AbstractAsyncContextManager[None]:
        return self.early.of_download(blob, diff_id)

    async def install(self, directory: str, meta: LayerMeta) -> Layer:
        """Rename a directory with the layer's files in `diff` to its final path. Does nothing if the layer exists."""
        with as_driver_error("store layer"):
            await trio.to_thread.run_sync(_install, self._places, directory, meta, limiter=self._limiter)
        return Layer(chain_id=meta.chain_id, diff_id=meta.diff_id, size=meta.size)

    async def lookup(self, chain_id: ChainID) -> Layer | None:
        meta = await self.meta(chain_id)
        return None if meta is None else Layer(chain_id=chain_id, diff_id=meta.diff_id, size=meta.size)

    async def meta(self, chain_id: ChainID) -> LayerMeta | None:
        """Return the metadata of a layer, or None."""
        with as_driver_error("look up layer"):
            return _read_meta(self._places.layer(chain_id))

    async def discard_layer(self, chain_id: ChainID) -> None:
        with as_driver_error("discard layer"):
            self._places.discard(self._places.layer(chain_id))

    async def inventory(self) -> StorageInventory:
        with as_driver_error("inventory"):
            return await trio.to_thread.run_sync(_inventory, self._places, limiter=self._limiter)

    async def settle(self) -> None:
        """Flush the file system once and record all layers that were complete before as durable. Idempotent."""
        with as_driver_error("sync layers"):
            await trio.to_thread.run_sync(_settle, self._places, limiter=self._limiter)

    async def doubtful(self) -> tuple[ChainID, ...]:
        """Return layers from an earlier boot that were never made durable, and all layers on top of them, lowest
        first."""
        with as_driver_error("check layers"):
            return await trio.to_thread.run_sync(_doubtful, self._places, limiter=self._limiter)

    async def repair(self) -> tuple[ChainID, ...]:
        """Unpack doubtful layers again from their blobs. Layers without a blob are discarded and returned. Call it at
        the start, before any container starts."""
        lost: list[ChainID] = []
        for chain_id in await self.doubtful():
            meta = await self.meta(chain_id)
            await self.discard_layer(chain_id)
            try:
                if meta is None:
                    lost.append(chain_id)
                else:
                    await self.unpack(meta.blob, meta.media_type, meta.diff_id, meta.parent)
            except DriverError:
                lost.append(chain_id)
        return tuple(lost)

    def lowers(self, chain: Sequence[ChainID]) -> tuple[str, ...]:
        """Return the directories of a chain, topmost first, as the overlay needs them. The chain is given lowest
        first."""
        if self._whole:
            chain = chain[-1:]
        return tuple(f"{self._places.layer(chain_id)}/diff" for chain_id in reversed(chain))

    @contextlib.contextmanager
    def _asking_for(self, chain_id: ChainID) -> Iterator[None]:
        self._asked_for[chain_id] += 1
        try:
            yield
        finally:
            self._asked_for[chain_id] -= 1
            if not self._asked_for[chain_id]:
                del self._asked_for[chain_id]

    async def _unpack(
        self,
        chain_id: ChainID,
        blob: Digest,
        media_type: str,
        diff_id: DiffID,
        parent: ChainID | None,
        progress: Progress | None,
    ) -> Layer:
        ancestors = await self._ancestors(parent) if self._whole else ()
        below = (self.lowers(ancestors)[0] if ancestors else "") if self._whole else None
        tree = await self._tree(blob, diff_id, below, progress)
        try:
            ancestors = await self._ancestors(parent)
            meta = LayerMeta(
                chain_id=chain_id, diff_id=diff_id, parent=parent, size=tree.size, entries=tree.entries,
                blob=blob, media_type=media_type, boot=boot_id(),
            )  # fmt: skip
            await self.trees.inherit_directories(tree.directory, self.lowers(ancestors))
            return await self.install(tree.directory, meta)
        finally:
            self._places.discard(tree.directory)

    async def _tree(self, blob: Digest, diff_id: DiffID, below: str | None, progress: Progress | None) -> Tree:
        with as_driver_error("unpack"):
            file = os.open(self._places.blob(blob), os.O_RDONLY | os.O_CLOEXEC)
        try:
            early = await self.early.take(blob, diff_id, progress)
            if early is not None:
                if progress is not None:
                    progress(size := os.fstat(file).st_size, size)
                return early
            known = str(blob) == diff_id  # An uncompressed blob was verified when it was received.
            return await self.trees.make(file, expects=diff_id, hashed=not known, below=below, progress=progress)
        finally:
            os.close(file)

    async def _ancestors(self, parent: ChainID | None) -> tuple[ChainID, ...]:
        """Return the chain up to `parent`, lowest first. Waits for layers that another caller unpacks. Raises
        DriverError(NOT_FOUND)."""
        chain: list[ChainID] = []
        while parent is not None:
            error: DriverError | None = None
            while (meta := await self.meta(parent)) is None and self._asked_for[parent]:
                others = self._under_way.get(parent)
                if others is None:  # the caller that unpacked it was cancelled, and the next one has not started yet
                    await trio.lowlevel.checkpoint()
                else:
                    await others.ended.wait()
                    error = others.error
            if meta is None and error is not None:
                raise error.again()  # raise the parent's error, so that both failures have the same reason
            if meta is None:
                raise DriverError("unpack", f"parent layer {parent} is not there", kind=ErrorKind.NOT_FOUND)
            chain.append(parent)
            parent = meta.parent
        return tuple(reversed(chain))


def _install(places: Places, directory: str, meta: LayerMeta) -> None:
    with open(f"{directory}/meta.json", "wb") as file:
        file.write(msgspec.json.encode(meta))
        file.flush()
        os.fsync(file.fileno())
    os.makedirs(places.layers, DIRECTORY_MODE, exist_ok=True)
    try:
        os.rename(directory, places.layer(meta.chain_id))
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise  # Otherwise the layer exists already. It is the same one, because layers are addressed by content.


def _read_meta(layer: str) -> LayerMeta | None:
    try:
        with open(f"{layer}/meta.json", "rb") as file:
            return msgspec.json.decode(file.read(), type=LayerMeta)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return None  # No layer, or a meta.json that a power failure damaged. Both count as missing.


def _inventory(places: Places) -> StorageInventory:
    return StorageInventory(
        blobs=tuple(Digest(f"sha256:{name}") for name in _names(places.content)),
        partial=tuple(Digest(f"sha256:{name}") for name in _names(places.partial)),
        layers=tuple(ChainID(f"sha256:{name}") for name in _names(places.layers)),
        containers=tuple(ContainerID(name) for name in _names(places.rootfs)),
    )


def _names(path: str) -> list[str]:
    try:
        return sorted(name for name in os.listdir(path) if len(name) == 64)
    except FileNotFoundError:
        return []


def _settle(places: Places) -> None:
    fresh = [
        layer for name in _names(places.layers)
        if not os.path.exists(f"{(layer := f'{places.layers}/{name}')}/{_DURABLE}")
    ]  # fmt: skip
    mark_durable(places.layers, fresh, _DURABLE)


def _doubtful(places: Places) -> tuple[ChainID, ...]:
    boot = boot_id()
    doubtful: list[tuple[int, ChainID]] = []
    for name in _names(places.layers):
        layer = f"{places.layers}/{name}"
        has_files = os.path.isdir(f"{layer}/diff")  # they may be a part's (lent_snapshots.py)
        if has_files and os.path.exists(f"{layer}/{_DURABLE}"):
            continue
        meta = _read_meta(layer)
        if meta is None or meta.boot != boot or not has_files:
            chain_id = ChainID(f"sha256:{name}")
            doubtful.append((_depth(places, meta), chain_id))
    return tuple(chain_id for _, chain_id in sorted(doubtful))


def _depth(places: Places, meta: LayerMeta | None) -> int:
    depth = 0
    while meta is not None and meta.parent is not None:
        depth, meta = depth + 1, _read_meta(places.layer(meta.parent))
    return depth


def boot_id() -> str:
    """Return the id of this boot. What an earlier boot did not sync may be lost."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()
