"""Implements `LayerStore`: unpacked layers, stacked by ChainID.

Owns `<data-root>/layers`. A blob is unpacked in a temporary directory (trees.py), which is renamed when the parent
layer exists. So the layers of an image can be unpacked concurrently, and two pulls of one layer share one unpacking.
Directories without an entry in the archive take their attributes from the layers below, as a copy-up of the overlay
would do.

A *packed* layer has its blob in the place of its files, until they are needed. The layers below one with files have
files too.

Durability: see docs/internals/design/storage.md. `sync` makes new layers durable. `possibly_damaged` returns those that
a crash may have damaged, and `repair` unpacks them again. Their disk may arrive after that,
so `ensure_files` does too.
"""

import contextlib
import errno
import os
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.layers import chain_id as chain_id_of
from engine.drivers.interfaces.storage import Layer, Progress, StorageInventory, StoredLayer, VerifiedLayer
from engine.drivers.linux import libc
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.blobs import link_or_copy
from engine.drivers.linux.storage.image.growing_blobs import GrowingBlobs
from engine.drivers.linux.storage.image.speculative_unpack import SPECULATIONS_MAX, SpeculativeUnpacker
from engine.drivers.linux.storage.image.trees import Tree, Trees
from engine.drivers.linux.storage.image.verification import LayerVerifier
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, mark_durable
from engine.drivers.linux.storage.workers import Workers
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, exists, is_directory

_DURABLE = "durable"
_PACKED_BLOB = "blob"


class LayerMeta(msgspec.Struct, frozen=True, kw_only=True):
    """The `meta.json` of a layer.

    Attributes:
        size: The total size of its files in bytes.
        blob: The blob from which it can be unpacked again.
        boot: The id of the boot in which it was written.
        is_packed: It has no files yet.
    """

    chain_id: ChainID
    diff_id: DiffID
    parent: ChainID | None
    size: int
    entries: int
    blob: Digest
    media_type: str
    boot: str
    is_packed: bool = False


class _Unpacking:
    """A layer that is being unpacked."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.error: DriverError | None = None


class LinuxLayerStore:
    """Implements `LayerStore`. With `uses_vfs`, each layer is a complete tree that includes the layers below it."""

    def __init__(
        self,
        layout: DataRootLayout,
        workers: Workers,
        limiter: trio.CapacityLimiter,
        growing: GrowingBlobs,
        *,
        uses_vfs: bool = False,
    ) -> None:
        self._uses_vfs = uses_vfs
        self._layout = layout
        self._limiter = limiter
        self.verifier = LayerVerifier(layout, workers)
        self.trees = Trees(layout, workers, limiter)
        self.speculative = SpeculativeUnpacker(layout, self.trees, growing, limit=0 if uses_vfs else SPECULATIONS_MAX)
        self._installing = KeyedLocks()
        self._in_progress: dict[ChainID, _Unpacking] = {}
        self._demand: Counter[ChainID] = Counter()
        """The number of callers that need each layer, including those that wait for another caller's unpacking."""

    async def unpack(
        self, blob: Digest, media_type: str, diff_id: DiffID, parent: ChainID | None, progress: Progress | None = None
    ) -> StoredLayer:
        chain_id = chain_id_of(parent, diff_id)
        async with self._unpacking(chain_id):
            layer = await self.lookup(chain_id)
            if layer is None:
                if str(blob) == diff_id:  # It is not hashed again, so it must really be uncompressed.
                    await self.verifier.verify(blob, media_type, diff_id)
                meta = LayerMeta(
                    chain_id=chain_id, diff_id=diff_id, parent=parent, size=0, entries=0,
                    blob=blob, media_type=media_type, boot=boot_id(),
                )  # fmt: skip
                layer = await self._unpack(meta, progress)
                return with_content(layer, await self.verifier.hashed(blob, media_type, diff_id, layer.size))
        return with_content(layer, await self.verifier.verify(blob, media_type, diff_id))

    async def add_packed(self, content: VerifiedLayer, parent: ChainID | None) -> StoredLayer:
        chain_id = chain_id_of(parent, content.diff_id)
        if (existing := await self.lookup(chain_id)) is not None:
            return with_content(existing, content)
        meta = LayerMeta(
            chain_id=chain_id, diff_id=content.diff_id, parent=parent, size=await self.verifier.unpacked_size(content),
            entries=0, blob=content.blob.digest, media_type=content.blob.media_type, boot=boot_id(), is_packed=True,
        )  # fmt: skip
        with as_driver_error("store layer"):
            directory = self._layout.new_temporary("layer", into=self._layout.layers)
            try:
                await on_disk(os.mkdir, directory, DIRECTORY_MODE)
                # Its own link, because another image may keep the layer with another blob.
                await trio.to_thread.run_sync(
                    link_or_copy, self._layout.blob(meta.blob), f"{directory}/{_PACKED_BLOB}", limiter=self._limiter
                )
                return with_content(await self.install(directory, meta), content)
            finally:
                await on_disk(self._layout.discard, directory)

    async def ensure_files(self, chain_id: ChainID | None) -> None:
        """Unpack a layer and those below it, if they are packed or may be damaged. Raises DriverError."""
        packed: list[LayerMeta] = []
        while chain_id and (meta := await self.meta(chain_id)):
            if _needs_unpacking(self._layout.layer(chain_id), meta):
                packed.append(meta)
            chain_id = meta.parent
        for meta in reversed(packed):
            async with self._unpacking(meta.chain_id):
                try:
                    if await self.packed(meta.chain_id):
                        await self._unpack(meta, None)
                except DriverError as error:
                    message = f"cannot unpack layer {meta.diff_id}: {error.message}"
                    # For NOT_FOUND, a client would pull the image again.
                    kind = ErrorKind.INVALID if error.kind is ErrorKind.NOT_FOUND else error.kind
                    may_be_late = error.kind is ErrorKind.NOT_FOUND and not meta.is_packed  # the disk of its blob
                    raise DriverError("unpack", message, kind=kind, retriable=error.retriable or may_be_late) from error

    async def packed(self, chain_id: ChainID | None) -> LayerMeta | None:
        """Return the metadata of a layer if it must be unpacked before its files are used."""
        meta = await self.meta(chain_id) if chain_id else None
        return meta if meta is not None and _needs_unpacking(self._layout.layer(meta.chain_id), meta) else None

    async def verify(self, blob: Descriptor, diff_id: DiffID) -> VerifiedLayer:
        return await self.verifier.verify(blob.digest, blob.media_type, diff_id)

    @contextlib.asynccontextmanager
    async def _unpacking(self, chain_id: ChainID) -> AsyncIterator[None]:
        """Be the only caller that unpacks a layer. Those that unpack the layers above it wait for the block."""
        with self._demanding(chain_id):
            while (other := self._in_progress.get(chain_id)) is not None:
                await other.ended.wait()
            unpacking = self._in_progress[chain_id] = _Unpacking()
            try:
                yield
            except DriverError as error:
                unpacking.error = error
                raise
            finally:
                del self._in_progress[chain_id]
                unpacking.ended.set()

    def unpacking_ahead(self, blob: Descriptor, diff_id: DiffID) -> contextlib.AbstractAsyncContextManager[None]:
        return self.speculative.of_download(blob, diff_id)

    async def install(self, directory: str, meta: LayerMeta) -> Layer:
        """Rename a directory with the layer's files in `diff` to its final path.

        An existing layer stays, unless it must be unpacked. The caller discards what is then at `directory`.
        """
        async with self._installing.hold(meta.chain_id):
            with as_driver_error("store layer"):
                await trio.to_thread.run_sync(_install, self._layout, directory, meta, limiter=self._limiter)
        return Layer(chain_id=meta.chain_id, diff_id=meta.diff_id, size=meta.size)

    async def lookup(self, chain_id: ChainID) -> Layer | None:
        meta = await self.meta(chain_id)
        return None if meta is None else Layer(chain_id=chain_id, diff_id=meta.diff_id, size=meta.size)

    async def meta(self, chain_id: ChainID) -> LayerMeta | None:
        """Return the metadata of a layer, or None."""
        with as_driver_error("look up layer"):
            return _read_meta(self._layout.layer(chain_id))

    async def discard_layer(self, chain_id: ChainID) -> None:
        with as_driver_error("discard layer"):
            await on_disk(self._layout.discard, self._layout.layer(chain_id))

    async def inventory(self) -> StorageInventory:
        with as_driver_error("inventory"):
            return await trio.to_thread.run_sync(_inventory, self._layout, limiter=self._limiter)

    async def borrowed(self) -> dict[ChainID, str]:
        with as_driver_error("find borrowed layers"):
            return await trio.to_thread.run_sync(_borrowed, self._layout, limiter=self._limiter)

    async def sync(self) -> None:
        """Flush the file system once and record all layers that were complete before as durable. Idempotent."""
        with as_driver_error("sync layers"):
            await trio.to_thread.run_sync(_sync, self._layout, limiter=self._limiter)

    async def possibly_damaged(self) -> tuple[ChainID, ...]:
        """Return the layers of an earlier boot that were never synced, and those on top of them, lowest first."""
        with as_driver_error("check layers"):
            return await trio.to_thread.run_sync(_possibly_damaged, self._layout, limiter=self._limiter)

    async def repair(self) -> tuple[ChainID, ...]:
        """Unpack the possibly damaged layers again from their blobs. Call it before any container starts.

        Returns:
            The layers that had to be discarded, because they have no blob.
        """
        lost: list[ChainID] = []
        has_blobs = bool((await self.inventory()).blobs)
        for chain_id in await self.possibly_damaged():
            if not has_blobs and await self.packed(chain_id):
                continue  # The disk of the blobs may be late, and only the layer knows which one it needs.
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
        """Return the directories of a chain that is lowest first, topmost first as the overlay needs them."""
        if self._uses_vfs:
            chain = chain[-1:]
        return tuple(f"{self._layout.layer(chain_id)}/diff" for chain_id in reversed(chain))

    @contextlib.contextmanager
    def _demanding(self, chain_id: ChainID) -> Iterator[None]:
        self._demand[chain_id] += 1
        try:
            yield
        finally:
            self._demand[chain_id] -= 1
            if not self._demand[chain_id]:
                del self._demand[chain_id]

    async def _unpack(self, meta: LayerMeta, progress: Progress | None) -> Layer:
        """Create the files of a new or packed layer, and install it with their size."""
        ancestors = await self._ancestors(meta.parent) if self._uses_vfs else ()
        below = (self.lowers(ancestors)[0] if ancestors else "") if self._uses_vfs else None
        tree = await self._tree(meta, below, progress)
        try:
            ancestors = await self._ancestors(meta.parent)
            await self.ensure_files(meta.parent)
            await self.trees.inherit_directories(tree.directory, self.lowers(ancestors))
            unpacked = replace(meta, size=tree.size, entries=tree.entries, boot=boot_id(), is_packed=False)
            return await self.install(tree.directory, unpacked)
        finally:
            await on_disk(self._layout.discard, tree.directory)

    async def _tree(self, meta: LayerMeta, below: str | None, progress: Progress | None) -> Tree:
        blob = meta.blob
        diff_id = meta.diff_id
        path = f"{self._layout.layer(meta.chain_id)}/{_PACKED_BLOB}" if meta.is_packed else self._layout.blob(blob)
        with as_driver_error("unpack"):
            file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        with closing_fd(file):
            tree = await self.speculative.take(blob, diff_id, progress)
            if tree is not None:
                if progress is not None:
                    size = os.fstat(file).st_size
                    progress(size, size)
                return tree
            # An uncompressed blob was verified when it was received.
            is_verified = meta.is_packed or str(blob) == diff_id
            return await self.trees.make(file, expects=diff_id, hashed=not is_verified, below=below, progress=progress)

    async def _ancestors(self, parent: ChainID | None) -> tuple[ChainID, ...]:
        """Return the chain up to `parent`, lowest first, waiting for layers that another caller is unpacking.

        Raises:
            DriverError: NOT_FOUND, or the error with which an ancestor failed.
        """
        chain: list[ChainID] = []
        while parent is not None:
            error: DriverError | None = None
            while (meta := await self.meta(parent)) is None and self._demand[parent]:
                other = self._in_progress.get(parent)
                if other is None:  # the caller that unpacked it was cancelled, and the next one has not started yet
                    await trio.lowlevel.checkpoint()
                else:
                    await other.ended.wait()
                    error = other.error
            if meta is None and error is not None:
                raise error.again()  # raise the parent's error, so that both failures have the same reason
            if meta is None:
                raise DriverError("unpack", f"parent layer {parent} does not exist", kind=ErrorKind.NOT_FOUND)
            chain.append(parent)
            parent = meta.parent
        return tuple(reversed(chain))


def with_content(layer: Layer, content: VerifiedLayer) -> StoredLayer:
    """Join a layer and a blob. Raises DriverError(INVALID) if the blob's DiffID only imitates the layer's ChainID."""
    if layer.diff_id != content.diff_id:
        raise DriverError("store layer", f"{content.diff_id} is not the DiffID of a layer", kind=ErrorKind.INVALID)
    return StoredLayer(chain_id=layer.chain_id, diff_id=layer.diff_id, size=layer.size, content=content)


def _install(layout: DataRootLayout, directory: str, meta: LayerMeta) -> None:
    with open(f"{directory}/meta.json", "wb") as file:
        file.write(msgspec.json.encode(meta))
        file.flush()
        os.fsync(file.fileno())
    os.makedirs(layout.layers, DIRECTORY_MODE, exist_ok=True)
    try:
        os.rename(directory, layout.layer(meta.chain_id))
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise  # Otherwise the layer exists already. It is the same one, because layers are addressed by content.
        if not meta.is_packed and not _has_usable_files(layout.layer(meta.chain_id)):
            libc.exchange(directory, layout.layer(meta.chain_id))


def _needs_unpacking(layer: str, meta: LayerMeta) -> bool:
    """Return whether a layer has no files, or only those that an earlier boot has not synced."""
    return meta.is_packed or (meta.boot != boot_id() and not exists(f"{layer}/{_DURABLE}"))


def _has_usable_files(layer: str) -> bool:
    meta = _read_meta(layer)
    return meta is not None and not _needs_unpacking(layer, meta)


def _read_meta(layer: str) -> LayerMeta | None:
    try:
        with open(f"{layer}/meta.json", "rb") as file:
            return msgspec.json.decode(file.read(), type=LayerMeta)
    except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
        return None  # No layer, or a meta.json that a power failure damaged. Both count as missing.


def _inventory(layout: DataRootLayout) -> StorageInventory:
    return StorageInventory(
        blobs=tuple(Digest(f"sha256:{name}") for name in _names(layout.content)),
        partial=tuple(Digest(f"sha256:{name}") for name in _names(layout.partial)),
        layers=tuple(ChainID(f"sha256:{name}") for name in _names(layout.layers)),
        containers=tuple(ContainerID(name) for name in _names(layout.rootfs)),
    )


def _borrowed(layout: DataRootLayout) -> dict[ChainID, str]:
    """Find the layers whose `diff` is a link to that of a snapshot (builder/lent_snapshots.py)."""
    lenders = {}
    for name in _names(layout.layers):
        with contextlib.suppress(OSError):  # It is no link, or has just been discarded.
            link = os.readlink(f"{layout.layers}/{name}/diff")
            lenders[ChainID(f"sha256:{name}")] = os.path.basename(os.path.dirname(link))
    return lenders


def _names(path: str) -> list[str]:
    try:
        return sorted(name for name in os.listdir(path) if len(name) == 64)
    except FileNotFoundError:
        return []


def _sync(layout: DataRootLayout) -> None:
    layers = (f"{layout.layers}/{name}" for name in _names(layout.layers))
    unsynced = [layer for layer in layers if not exists(f"{layer}/{_DURABLE}")]
    # A packed layer may get its files between the flush and the mark. No flush restores what a power cut has lost.
    mark_durable(layout.layers, [layer for layer in unsynced if _has_usable_files(layer)], _DURABLE)


def _possibly_damaged(layout: DataRootLayout) -> tuple[ChainID, ...]:
    boot = boot_id()
    by_depth: list[tuple[int, ChainID]] = []
    for name in _names(layout.layers):
        layer = f"{layout.layers}/{name}"
        has_files = is_directory(f"{layer}/diff")  # they may be a build snapshot's (lent_snapshots.py)
        if has_files and exists(f"{layer}/{_DURABLE}"):
            continue
        meta = _read_meta(layer)
        if meta is not None and meta.is_packed and exists(f"{layer}/{_PACKED_BLOB}"):
            continue  # Both of its files were synced when they were written.
        if meta is None or meta.boot != boot or not has_files:
            chain_id = ChainID(f"sha256:{name}")
            by_depth.append((_depth(layout, meta), chain_id))
    return tuple(chain_id for _, chain_id in sorted(by_depth))


def _depth(layout: DataRootLayout, meta: LayerMeta | None) -> int:
    depth = 0
    while meta is not None and meta.parent is not None:
        depth += 1
        meta = _read_meta(layout.layer(meta.parent))
    return depth
