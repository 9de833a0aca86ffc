"""Implements `BuildTrees`: stores what the steps of builds write.

Owns `<data-root>/builds`. Each snapshot has a directory, with its files in `diff` and, until the snapshot is committed,
the overlay's `work`. A snapshot is the upper directory of an overlay, so a result need not be copied. Workers process
the files (tasks/building.py). An image's layer borrows the directory of its snapshot (lent_snapshots.py).
"""

import base64
import contextlib
import errno
import hashlib
import json
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence

import msgspec
import trio

from engine.aggregates.values.ids import ChainID, Digest
from engine.aggregates.values.image.layers import LAYERS_MAX, TOO_MANY_LAYERS
from engine.aggregates.values.image.layers import chain_id as chain_id_of
from engine.drivers.interfaces.build_trees import (
    CACHE_PATH,
    CacheMount,
    NewFile,
    Peer,
    Received,
    SecretDirectory,
    SnapshotID,
    Tree,
    is_layer,
)
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Claim, DiskSpace, LoadedLayer, Progress, StoredLayer, VerifiedLayer
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.sandbox.launcher import PIPE, Call
from engine.drivers.linux.sandbox.trees import Bind, Mounted, Overlay
from engine.drivers.linux.storage.builder.durability import recover_snapshots, sync_snapshots
from engine.drivers.linux.storage.builder.lent_snapshots import EXACT_SIZE, discard_snapshot, lend
from engine.drivers.linux.storage.builder.packed_snapshots import PackedSnapshots
from engine.drivers.linux.storage.builder.preloaded_files import PATHS_MAX, PreloadedFiles
from engine.drivers.linux.storage.builder.secret_directory import open_secret_directory
from engine.drivers.linux.storage.container.rootfs import make_init_layer
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.blobs import adopt
from engine.drivers.linux.storage.image.incoming import exchange, feed, save
from engine.drivers.linux.storage.image.layers import LayerMeta, LinuxLayerStore, with_content
from engine.drivers.linux.storage.image.trees import LAYER_ROOT_MODE
from engine.drivers.linux.storage.image.verification import written_layer
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, create_top_directory
from engine.drivers.linux.storage.slots import Slots
from engine.drivers.linux.storage.tasks.fields import (
    Action,
    DiffArchive,
    DiffArchiveFields,
    ReceiveFilesFields,
)
from engine.drivers.linux.storage.workers import (
    ARCHIVE_TREE,
    ATTEST_TREE,
    COMMON_FILE,
    DIFF_ARCHIVES,
    DIGEST_TREE,
    EDIT_TREE,
    FIND_OPAQUE,
    LIST_ENTRIES,
    NEWEST_IN_ARCHIVE,
    READ_TREE,
    RECEIVE_FILES,
    RECEIVE_TREE,
    REMOVE_STUBS,
    RESOLVE_PATH,
    SEND_FILES,
    SUBTRACT_TREE,
    Workers,
    new_output_file,
)
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import names_in
lazy from engine.formats.llb import operations
lazy from engine.formats.llb.keys import Selection
lazy from engine.lib.rpc.messages import decode, to_value
lazy from engine.lib.rpc.proto import llb_pb2

_LAYER, _RECEIVED, _NAME = "layer.json", "received", "name"
_RECEIVED_SIZE = "received-size"
"""A file beside the `diff` of a build context, with the size of its files in bytes."""


class LinuxBuildTrees:
    """Implements `BuildTrees`. With `uses_vfs`, layers are complete trees that no overlay can use, and builds fail."""

    def __init__(
        self,
        layout: DataRootLayout,
        layers: LinuxLayerStore,
        workers: Workers,
        limiter: trio.CapacityLimiter,
        *,
        uses_vfs: bool,
    ) -> None:
        self._layout = layout
        self._layers = layers
        self._workers = workers
        self._limiter = limiter
        self._uses_vfs = uses_vfs
        self._tasks = Slots(max(2, len(os.sched_getaffinity(0))))
        """Limits the workers: a graph may have thousands of vertices that are ready."""
        self._packed = PackedSnapshots(layout, layers, limiter)
        self._preloaded = PreloadedFiles()

    async def begin(
        self, snapshot: SnapshotID, below: Tree, *, bare: bool = False, dockerenv: bool = False
    ) -> RootFilesystem:
        lowers = await self.directories(below)
        with as_driver_error("begin step"):
            init_layer = await on_disk(make_init_layer, self._layout, dockerenv=dockerenv)
            directory = await on_disk(self._make, snapshot, lowers)
        return RootFilesystem(
            lowers=lowers if bare and lowers else (*lowers, init_layer),
            upper=f"{directory}/diff",
            work=f"{directory}/work",
            volatile=True,
        )

    async def commit(
        self, snapshot: SnapshotID, stubs: Sequence[str] = (), *, below: Tree = (), with_parents: bool = False
    ) -> None:
        with as_driver_error("seal step"):
            directory = self._layout.snapshot(snapshot)
            tree = await self._overlay(below)
            if paths := [path for path in stubs if _may_be_stub(path, f"{directory}/diff", tree.lowers)]:
                call = REMOVE_STUBS(upper=_files_of(directory), below=tree, paths=paths, with_parents=with_parents)
                await self._run(call)
            await on_disk(self._layout.discard, f"{directory}/work")

    async def cache_directory(self, name: str, tree: Tree, selector: str) -> str:
        directory = self._cache(name)
        if not await on_disk(os.path.isdir, directory):  # A prune may have queued its removal in that thread.
            await self._make_cache(name, directory, tree, selector)
        with as_driver_error("use cache mount"):
            # The runtime would follow a link on the host. A step cannot replace this entry, which is its mount's root.
            if stat.S_IFMT(os.lstat(f"{directory}/diff/cache").st_mode) not in (stat.S_IFDIR, stat.S_IFREG):
                await on_disk(self._layout.discard, directory)
                raise DriverError(
                    "build", f"the source of the cache mount {name} is not a directory", kind=ErrorKind.INVALID
                )
            await on_disk(os.utime, directory)
        return f"{directory}/diff/cache"

    async def has_cache(self, name: str) -> bool:
        return os.path.isdir(self._cache(name))

    async def copy_cache(self, snapshot: SnapshotID, name: str) -> None:
        everything = operations.Copy(src=CACHE_PATH, dest=CACHE_PATH, mode=-1, timestamp=-1)
        source = Overlay((f"{self._cache(name)}/diff",))
        await self._edit(snapshot, (), [operations.FileAction(input=-1, copy=everything)], [source])

    async def cache_mounts(self) -> tuple[CacheMount, ...]:
        names = sorted(name for name in names_in(self._layout.cache_mounts) if len(name) == 64)
        directories = {name: f"{self._layout.cache_mounts}/{name}" for name in names}
        sizes = await tree_sizes(self._workers, {name: f"{directory}/diff" for name, directory in directories.items()})
        mounts = []
        for mount_id, directory in directories.items():
            with contextlib.suppress(FileNotFoundError):  # it is discarded just now.
                mounts.append(
                    CacheMount(
                        id=mount_id,
                        name=await trio.Path(f"{directory}/{_NAME}").read_text(),
                        created_at=os.stat(f"{directory}/{_NAME}").st_mtime_ns,
                        used_at=os.stat(directory).st_mtime_ns,
                        size=sizes.get(mount_id, 0),
                    )
                )
        return tuple(mounts)

    async def discard_cache(self, name: str) -> bool:
        directory = self._cache(name)
        existed = os.path.isdir(directory)
        with as_driver_error("discard cache mount"):
            await on_disk(self._layout.discard, directory)
        return existed

    def _cache(self, name: str) -> str:
        return f"{self._layout.cache_mounts}/{hashlib.sha256(name.encode()).hexdigest()}"

    async def disk(self) -> DiskSpace:
        with as_driver_error("statfs"):
            usage = os.statvfs(self._layout.data_root)
        return DiskSpace(
            total=usage.f_blocks * usage.f_frsize,
            free=usage.f_bavail * usage.f_frsize,
            is_out_of_inodes=usage.f_files > 0 and usage.f_ffree == 0,
        )

    async def _make_cache(self, name: str, directory: str, tree: Tree, selector: str) -> None:
        """Create a cache mount. If two calls create the same one at once, the first to finish wins."""
        action = operations.FileAction(
            input=-1, mkdir=operations.MakeDirectory(path=CACHE_PATH, mode=0o755, timestamp=-1)
        )
        if tree:
            everything = operations.Copy(
                src=selector or "/", dest=CACHE_PATH, mode=-1, timestamp=-1, create_dest=True, follow_symlink=True
            )
            action = operations.FileAction(input=-1, copy=everything)
        with as_driver_error("make cache mount"):
            staging = await on_disk(self._layout.new_temporary, "cache", into=self._layout.cache_mounts)
            try:
                await on_disk(self._make_at, staging, ())
                await self._apply(staging, (), [action], [await self._overlay(tree)])
                await on_disk(self._place_cache, staging, name, directory)
            finally:
                await on_disk(self._layout.discard, staging)

    def _place_cache(self, staging: str, name: str, directory: str) -> None:
        self._layout.discard(f"{staging}/work")
        with open(f"{staging}/{_NAME}", "w") as file:
            file.write(name)
        os.makedirs(self._layout.cache_mounts, DIRECTORY_MODE, exist_ok=True)
        try:
            os.rename(staging, directory)
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
                raise

    def secret_directory(self) -> contextlib.AbstractContextManager[SecretDirectory]:
        return open_secret_directory()

    async def edit(
        self, snapshot: SnapshotID, below: Tree, actions: Sequence[operations.FileAction], sources: Sequence[Tree]
    ) -> None:
        await self._edit(snapshot, below, actions, [await self._overlay(source) for source in sources])

    async def _edit(
        self, snapshot: SnapshotID, below: Tree, actions: Sequence[operations.FileAction], sources: list[Mounted]
    ) -> None:
        lowers = await self.directories(below)
        async with self._new_snapshot(snapshot, lowers) as directory:
            await self._apply(directory, lowers, actions, sources)

    async def _apply(
        self, directory: str, lowers: tuple[str, ...], actions: Sequence[operations.FileAction], sources: list[Mounted]
    ) -> None:
        call = EDIT_TREE(
            # Volatile, because an unfinished tree is not used again after a power failure.
            target=Overlay(lowers, f"{directory}/diff", f"{directory}/work", volatile=True),
            upper=_files_of(directory) if lowers else None,
            sources=sources,
            actions=[_action_fields(action) for action in actions],
        )
        await self._run(call)

    async def receive(
        self,
        snapshot: SnapshotID,
        archive: AsyncIterator[bytes],
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> None:
        async with self._new_snapshot(snapshot, ()) as directory:
            call = RECEIVE_TREE(directory=_files_of(directory), preload=preload[:PATHS_MAX])
            contents = await feed(self._workers, call, archive, progress)
        self._preloaded.add(snapshot, contents)

    async def synchronize(
        self,
        snapshot: SnapshotID,
        previous: SnapshotID | None,
        peer: Peer,
        progress: Progress | None = None,
        preload: Sequence[str] = (),
        *,
        previous_is_current: bool = False,
    ) -> Received:
        previous_directory = self._layout.snapshot(previous) if previous else ""
        if previous_directory and not os.path.isdir(f"{previous_directory}/diff"):
            previous_directory = ""
        async with self._new_snapshot(snapshot, ()) as directory:
            with as_driver_error("receive files"):
                listing = await on_disk(new_output_file, f"{directory}/{_RECEIVED}")
            fields: ReceiveFilesFields[Mounted] = {
                "directory": _files_of(directory),
                "listing": listing,
                "previous": "",
                "previous_listing": "",
                "previous_is_current": previous_is_current,
                "preload": preload[:PATHS_MAX],
            }
            if previous_directory:  # Unchanged files become hard links.
                fields["directory"] = Bind(f"{directory}/diff", writable=True, shared_parent=self._layout.builds)
                fields["previous"] = Bind(
                    f"{previous_directory}/diff", writable=True, shared_parent=self._layout.builds
                )
                fields["previous_listing"] = Bind(f"{previous_directory}/{_RECEIVED}")
            outcome = await exchange(self._workers, RECEIVE_FILES(**fields), peer, progress)
            with as_driver_error("receive files"):
                if not outcome["unchanged"]:
                    await on_disk(_write_metadata, f"{directory}/{_RECEIVED_SIZE}", b"%d" % outcome["total"])
                # A listing was written although nothing has changed: only the times of directories differ.
                if previous_directory and outcome["unchanged"] and os.path.getsize(listing.source):
                    await on_disk(os.replace, listing.source, f"{previous_directory}/{_RECEIVED}")
        if outcome["unchanged"]:
            await self.discard(snapshot)
        else:
            self._preloaded.add(snapshot, outcome["contents"])
        return Received(
            is_new=not outcome["unchanged"],
            size=outcome["size"],
            changed=outcome["changed"],
            names=tuple(outcome["names"]),
        )

    async def send(self, tree: Tree, peer: Peer) -> None:
        await exchange(self._workers, SEND_FILES(tree=await self._overlay(tree)), peer)

    async def archive(self, tree: Tree) -> AsyncGenerator[bytes]:
        async with self._workers.start(ARCHIVE_TREE(tree=await self._overlay(tree)), stdout=PIPE) as worker:
            output = worker.stdout
            assert output is not None, "it was asked for"
            while chunk := await output.receive_some(1 << 20):
                yield bytes(chunk)
            await worker.outcome()

    async def save(self, snapshot: SnapshotID, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
        async with self._new_snapshot(snapshot, ()) as directory:
            with as_driver_error("save file"):
                await on_disk(_write_metadata, f"{directory}/{_RECEIVED}", b"")
                return await save(f"{directory}/diff", file, chunks)

    @contextlib.asynccontextmanager
    async def populate(self, snapshot: SnapshotID) -> AsyncIterator[str]:
        async with self._new_snapshot(snapshot, ()) as directory:
            yield f"{directory}/diff"

    async def write(
        self, snapshot: SnapshotID, files: Mapping[str, bytes], mode: int = 0o644, mtime_ns: int = 0
    ) -> None:
        async with self._new_snapshot(snapshot, ()) as directory:
            with as_driver_error("write files"):
                await trio.to_thread.run_sync(
                    _write_files, f"{directory}/diff", files, mode, mtime_ns, limiter=self._limiter
                )

    async def digests(self, tree: Tree, selections: Sequence[Selection]) -> tuple[str, ...]:
        if not selections:
            return ()
        has_cached_digests = len(tree) == 1 and os.path.exists(
            f"{next(self._paths(tree))[: -len('/diff')]}/{_RECEIVED}"
        )
        call = DIGEST_TREE(
            tree=await self._overlay(tree),
            use_cached_digests=has_cached_digests,
            selections=msgspec.to_builtins(selections),
        )
        return tuple(await self._run(call))

    async def read(self, tree: Tree, paths: Sequence[str], offset: int = 0, length: int = 0) -> Mapping[str, bytes]:
        preloaded = self._preloaded.read(tree, paths, offset, length)
        if preloaded is not None:
            return preloaded
        call = READ_TREE(tree=await self._overlay(tree), paths=list(paths), offset=offset, length=length)
        contents = await self._run(call)
        return {path: base64.b64decode(data) for path, data in zip(paths, contents, strict=True) if data is not None}

    async def store(self, snapshot: SnapshotID, imported: VerifiedLayer, parent: ChainID | None) -> StoredLayer:
        """Let the layer borrow the snapshot's directory, or else unpack it from the blob.

        Borrowing requires that no other layer has done so, and that the snapshot is exactly what the blob says, because
        other images with the same digest get this layer too. If the snapshot or the parent is packed, so is the layer.
        """
        chain_id = chain_id_of(parent, imported.diff_id)
        existing = await self._layers.lookup(chain_id)
        if existing is not None:
            return with_content(existing, imported)
        if self._packed.is_packed(snapshot) or await self._layers.packed(parent):
            return await self._layers.add_packed(imported, parent)
        with as_driver_error("store layer"):
            directory = self._layout.new_temporary("layer", into=self._layout.layers)
            size = b""
            with contextlib.suppress(FileNotFoundError):  # `pack` notes it if the blob omits nothing
                size = _read_metadata(f"{self._layout.snapshot(snapshot)}/{EXACT_SIZE}")
        try:
            with as_driver_error("store layer"):
                below = self._layers.lowers((parent,) if parent else ())
                is_exact = size.isdigit() and _root_of(await self.directories((snapshot,))) == _root_of(below)
                is_lent = is_exact and await on_disk(lend, self._layout, snapshot, chain_id, directory)
            if not is_lent:
                return await self._layers.unpack(
                    imported.blob.digest, imported.blob.media_type, imported.diff_id, parent
                )
            meta = LayerMeta(
                chain_id=chain_id, diff_id=imported.diff_id, parent=parent, size=int(size), entries=0,
                blob=imported.blob.digest, media_type=imported.blob.media_type, boot=boot_id(),
            )  # fmt: skip
            return with_content(await self._layers.install(directory, meta), imported)
        finally:
            await on_disk(self._layout.discard, directory)

    async def resolve(self, tree: Tree, path: str) -> str:
        overlay = await self._overlay(tree)
        if not _may_have_link(path, overlay.lowers):
            return path.strip("/")
        return await self._run(RESOLVE_PATH(tree=overlay, path=path))

    async def entries(self, tree: Tree, path: str, *, inside: bool, pattern: str = "") -> tuple[operations.Stat, ...]:
        call = LIST_ENTRIES(tree=await self._overlay(tree), path=path, inside=inside, pattern=pattern)
        encoded = await self._run(call)
        entries = (to_value(decode(base64.b64decode(entry), llb_pb2.Stat), operations.Stat) for entry in encoded)
        return await trio.to_thread.run_sync(tuple, entries, limiter=self._limiter)

    async def attest(self, snapshot: SnapshotID, tree: Tree, statements: Sequence[tuple[bytes, bytes]]) -> None:
        overlay = await self._overlay(tree)
        encoded = msgspec.to_builtins(statements)
        async with self._new_snapshot(snapshot, ()) as directory:
            await self._run(ATTEST_TREE(tree=overlay, statements=encoded, directory=_files_of(directory)))

    async def common_file(self, first: Tree, second: Tree) -> str:
        return await self._run(COMMON_FILE(trees=(await self._overlay(first), await self._overlay(second))))

    async def opaque_snapshots(self, snapshots: Sequence[SnapshotID]) -> frozenset[SnapshotID]:
        layers: list[Mounted] = [Bind((await self.directories((snapshot,)))[0]) for snapshot in snapshots]
        verdicts = await self._run(FIND_OPAQUE(layers=layers))
        return frozenset(snapshot for snapshot, is_opaque in zip(snapshots, verdicts, strict=True) if is_opaque)

    async def archive_time(self, snapshot: SnapshotID) -> int:
        return await self._run(NEWEST_IN_ARCHIVE(directory=await self._overlay((snapshot,))))

    async def subtract(self, snapshot: SnapshotID, lower: Tree, upper: Tree) -> None:
        merged = await self._overlay(upper)
        layers: list[Mounted] = [Bind(path) for path in await self.directories(lower)]
        async with self._new_snapshot(snapshot, merged.lowers) as directory:
            await self._run(SUBTRACT_TREE(lower=layers, upper=merged, directory=_files_of(directory)))

    async def restore(self, snapshot: SnapshotID, layer: VerifiedLayer) -> None:
        await self._packed.add(snapshot, layer)

    async def pack(
        self, snapshots: Sequence[SnapshotID], claim: Claim, latest_s: int | None = None
    ) -> list[VerifiedLayer]:
        """Return the snapshots as layers.

        The blob is recorded beside the snapshot.
        """
        layers = {
            snapshot: layer for snapshot in snapshots if (layer := await self._existing_blob(snapshot, claim, latest_s))
        }
        if unpacked := [snapshot for snapshot in snapshots if snapshot not in layers]:
            layers |= await self._write_blobs(unpacked, claim, latest_s)
        return [layers[snapshot] for snapshot in snapshots]

    async def _existing_blob(self, snapshot: SnapshotID, claim: Claim, latest_s: int | None) -> VerifiedLayer | None:
        if latest_s is None and (imported := await self._packed.layer(snapshot, claim)):
            return imported
        try:
            layer = msgspec.json.decode(_read_metadata(self._blob_metadata_path(snapshot, latest_s)), type=LoadedLayer)
        except FileNotFoundError, msgspec.DecodeError:
            return None
        await claim([layer.blob.digest])
        if not os.path.exists(self._layout.blob(layer.blob.digest)):
            return None
        return await self._layers.verify(layer.blob, layer.diff_id)

    async def _write_blobs(
        self, snapshots: Sequence[SnapshotID], claim: Claim, latest_s: int | None
    ) -> dict[SnapshotID, VerifiedLayer]:
        async with contextlib.AsyncExitStack() as cleanup:
            cleanup.enter_context(as_driver_error("pack layer"))
            paths = [self._layout.new_temporary("diff", into=self._layout.content) for _ in snapshots]
            requests: list[DiffArchiveFields[Mounted]] = []
            for snapshot, path in zip(snapshots, paths, strict=True):
                cleanup.push_async_callback(on_disk, self._layout.discard, path)
                upper = Bind((await self.directories((snapshot,)))[0])
                requests.append(
                    {
                        "upper": upper,
                        "lowers": [],
                        "destination": await on_disk(new_output_file, path),
                        "latest_s": latest_s,
                    }
                )
            archives = await self._run(DIFF_ARCHIVES(layers=requests))
            digests = [Digest(archive["digest"]) for archive in archives]
            await claim(digests)
            for path, digest in zip(paths, digests, strict=True):
                await trio.to_thread.run_sync(adopt, self._layout, path, digest, limiter=self._limiter)
        return {
            snapshot: await on_disk(self._record_blob, snapshot, archive, latest_s)
            for snapshot, archive in zip(snapshots, archives, strict=True)
        }

    def _record_blob(self, snapshot: SnapshotID, archive: DiffArchive, latest_s: int | None) -> VerifiedLayer:
        """Write the result of `diff_archive` beside a snapshot."""
        layer = written_layer(Digest(archive["digest"]), archive["size"])
        with as_driver_error("store layer"):
            if archive["exact"]:
                _write_metadata(f"{self._layout.snapshot(snapshot)}/{EXACT_SIZE}", b"%d" % archive["content"])
            _write_metadata(self._blob_metadata_path(snapshot, latest_s), msgspec.json.encode(layer))
        return layer

    def _blob_metadata_path(self, snapshot: SnapshotID, latest_s: int | None) -> str:
        suffix = "" if latest_s is None else f".{latest_s}"
        return f"{self._layout.snapshot(snapshot)}/{_LAYER}{suffix}"

    async def has(self, tree: Tree) -> bool:
        for snapshot, path in zip(tree, self._paths(tree), strict=True):
            if not os.path.isdir(path) and not await self._has_blob(snapshot):
                return False
        return True

    async def _has_blob(self, snapshot: SnapshotID) -> bool:
        return bool(
            await self._layers.packed(ChainID(snapshot)) if is_layer(snapshot) else self._packed.origin(snapshot)
        )

    async def discard(self, snapshot: SnapshotID) -> None:
        self._preloaded.remove(snapshot)
        with as_driver_error("discard step"):
            await on_disk(discard_snapshot, self._layout, snapshot)

    async def snapshots(self) -> tuple[SnapshotID, ...]:
        with as_driver_error("list steps"):
            names = names_in(self._layout.builds)
        return tuple(sorted(name for name in names if len(name) == 64))

    async def usages(self, snapshots: Sequence[SnapshotID]) -> Mapping[SnapshotID, int]:
        known = await trio.to_thread.run_sync(self._recorded_sizes, snapshots, limiter=self._limiter)
        others = {
            snapshot: f"{self._layout.snapshot(snapshot)}/diff" for snapshot in snapshots if snapshot not in known
        }
        return {**known, **await tree_sizes(self._workers, others)}

    def _recorded_sizes(self, snapshots: Sequence[SnapshotID]) -> dict[SnapshotID, int]:
        sizes = {}
        for snapshot in snapshots:
            # An imported snapshot counts with the size of its files even while it is packed, as an image does.
            if origin := self._packed.origin(snapshot):
                sizes[snapshot] = origin.size
                continue
            for name in (_RECEIVED_SIZE, EXACT_SIZE):
                with contextlib.suppress(OSError, ValueError):  # A power cut can leave the file empty.
                    sizes[snapshot] = int(_read_metadata(f"{self._layout.snapshot(snapshot)}/{name}"))
        return sizes

    async def recover(self) -> tuple[SnapshotID, ...]:
        with as_driver_error("recover builds"):
            await trio.to_thread.run_sync(recover_snapshots, self._layout, limiter=self._limiter)
        return await self.snapshots()

    async def sync(self) -> None:
        """Flush the file system once and record all snapshots that were committed before as synced. Idempotent."""
        with as_driver_error("sync builds"):
            await trio.to_thread.run_sync(sync_snapshots, self._layout, limiter=self._limiter)

    # -- snapshots
    # ---------------------------------------------------------------------------------------------------------

    def _make(self, snapshot: SnapshotID, lowers: Sequence[str]) -> str:
        create_top_directory(self._layout.builds)
        return self._make_at(self._layout.snapshot(snapshot), lowers)

    def _make_at(self, directory: str, lowers: Sequence[str]) -> str:
        """Create the directory of a snapshot or a cache mount.

        Its root takes the attributes of the root below, because an overlay shows those of its upper directory.
        """
        os.mkdir(directory, DIRECTORY_MODE)
        os.mkdir(f"{directory}/work", 0o700)
        os.mkdir(f"{directory}/diff", LAYER_ROOT_MODE)
        # In a store of a version up to 0.6, the root of an image's layer can have any mode and owner.
        is_on_image = bool(lowers) and lowers[0].startswith(f"{self._layout.layers}/")
        mode, uid, gid = _root_of(() if is_on_image else lowers)
        os.chmod(f"{directory}/diff", mode)
        if lowers:
            os.chown(f"{directory}/diff", uid, gid)
        return directory

    @contextlib.asynccontextmanager
    async def _new_snapshot(self, snapshot: SnapshotID, lowers: Sequence[str]) -> AsyncIterator[str]:
        """Yield a snapshot's new directory. Commits it at the end of the block, or deletes it after an error."""
        with as_driver_error("make step"):
            directory = await on_disk(self._make, snapshot, lowers)
        try:
            yield directory
            await self.commit(snapshot)
        except BaseException:
            await on_disk(self._layout.discard, directory)
            raise

    async def directories(self, tree: Tree) -> tuple[str, ...]:
        """Return the directories of a tree, topmost first. Raises DriverError for a missing one, or too many."""
        if self._uses_vfs:
            message = "building images needs the storage driver overlay2: not supported with vfs"
            raise DriverError("build", message, kind=ErrorKind.NOT_IMPLEMENTED)
        await self._unpack(tree)
        directories: dict[tuple[int, int], str] = {}  # by inode: a snapshot and its layer count once, as the upper one
        for snapshot, path in reversed(list(zip(tree, self._paths(tree), strict=True))):
            try:
                status = os.stat(path)
                directories.setdefault((status.st_dev, status.st_ino), path)
            except OSError as error:
                raise DriverError("build", f"layer {snapshot} no longer exists", kind=ErrorKind.NOT_FOUND) from error
        if len(directories) > LAYERS_MAX:
            raise DriverError("build", TOO_MANY_LAYERS, kind=ErrorKind.INVALID)
        return tuple(directories.values())

    async def _unpack(self, tree: Tree) -> None:
        """Create the files of the layers and snapshots that are still packed."""
        paths = tuple(self._paths(tree))
        if layers := [snapshot for snapshot in tree if is_layer(snapshot)]:
            await self._layers.ensure_files(ChainID(layers[-1]))  # Files that exist may be damaged.
        for index, snapshot in enumerate(tree):
            if os.path.isdir(paths[index]):
                continue
            if is_layer(snapshot):
                await self._layers.ensure_files(ChainID(snapshot))
            else:
                async with self._tasks:
                    await self._packed.unpack(snapshot, tuple(reversed(paths[:index])))

    def _paths(self, tree: Tree) -> Iterator[str]:
        for snapshot in tree:
            layer = (
                self._layout.layer(ChainID(snapshot))
                if snapshot.startswith("sha256:")
                else self._layout.snapshot(snapshot)
            )
            yield f"{layer}/diff"

    # -- workers -------------------------------------------------------------------------------------------------------

    async def _overlay(self, tree: Tree) -> Overlay:
        return Overlay(await self.directories(tree))

    async def _run[T](self, call: Call[T]) -> T:
        async with self._tasks:
            return await self._workers.run(call)


def _files_of(directory: str) -> Bind:
    """Return the files in a snapshot's directory, for a task that writes them."""
    return Bind(f"{directory}/diff", writable=True)


def _may_be_stub(path: str, upper: str, lowers: Sequence[str]) -> bool:
    """Return whether a mount may have created its target, which only a worker can tell. No link is followed."""
    return _may_have_link(path, (upper, *lowers)) or os.path.lexists(upper + os.path.normpath(f"/{path}"))


def _may_have_link(path: str, layers: Sequence[str]) -> bool:
    """Return whether a part of a path is a link in any of the layers. No link is followed."""
    prefix = ""
    for name in filter(None, os.path.normpath(f"/{path}").split("/")):
        prefix += f"/{name}"
        if any(os.path.islink(layer + prefix) for layer in layers):
            return True
    return False


def _root_of(lowers: Sequence[str]) -> tuple[int, int, int]:
    """Return permissions, uid and gid of a tree's root, which no blob contains."""
    if not lowers:
        return LAYER_ROOT_MODE, 0, 0
    status = os.stat(lowers[0])
    return stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid


def _action_fields(action: operations.FileAction) -> Action:
    """Convert an action for the worker: the fields of its kind, with the kind's name and its source."""
    for kind in ("copy", "mkfile", "mkdir", "rm", "symlink"):
        operation = getattr(action, kind)
        if operation is not None:
            fields: Action = json.loads(json.dumps(msgspec.to_builtins(operation)))  # A pattern can have surrogates.
            return {**fields, "kind": kind, "source": action.secondary_input}
    raise AssertionError("the graph was checked: an action is of one kind")


def _write_files(directory: str, files: Mapping[str, bytes], mode: int, mtime_ns: int) -> None:
    for name, body in files.items():
        if "/" in name or name in ("", ".", ".."):
            raise DriverError("write files", f"invalid file name {name!r}", kind=ErrorKind.INVALID)
        path = f"{directory}/{name}"
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(body)
            os.fchmod(file.fileno(), mode)
        os.utime(path, ns=(mtime_ns, mtime_ns))


def _read_metadata(path: str) -> bytes:
    # Notes have a few bytes and are not synced, so a thread would take longer than the call.
    with open(path, "rb") as file:
        return file.read()


def _write_metadata(path: str, body: bytes) -> None:
    with open(path, "wb") as file:
        file.write(body)
