"""Implements `SnapshotFiles`: `<data-root>/snapshots/<id>/_data`.

A snapshot's folder has the layout of a volume's, so that the two can be exchanged. A link `origin` in it has the id for
which it was made. It moves with the folder, and so tells whether the exchange has happened. If `volumes` is on
another file system, the copies for an exchange are made and stay there, in `volumes/.snapshots`.

Snapshots that are never exchanged share unchanged files as hard links. Only they have a file `versions`, which lists
the originals that their files equal.
"""

import contextlib
import errno
import fcntl
import functools
import os
import stat
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Data, Folder, SingleFile, is_within
from engine.aggregates.values.volume.path_info import PathInfo
from engine.config.daemon import FOLDER_SNAPSHOT_BYTES_MAX
from engine.drivers.interfaces.snapshots import CopySize, Freeze, Progress, StopWriters, TreeCopy
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.host.process_table import inodes_with_direct_writers
from engine.drivers.linux.host.superblocks import superblock_ids
from engine.drivers.linux.sandbox.launcher import PIPE, Call, checked
from engine.drivers.linux.sandbox.trees import Bind, Mounted, Overlay, encode_id_map
from engine.drivers.linux.storage.disks import mounts_in
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DataRootLayout, can_rename, stored_ids
from engine.drivers.linux.storage.tasks.fields import (
    DirectWriters,
    FolderFields,
    RevertFields,
    SharingFields,
)
from engine.drivers.linux.storage.tree.copying import TIME_GRANULARITY_NS
from engine.drivers.linux.storage.tree.xattrs import UNPRIVILEGED
from engine.drivers.linux.storage.workers import (
    ARCHIVE_VOLUME,
    COMPARE_SNAPSHOT,
    COPY_VOLUMES,
    FIND_UNKNOWN_OWNER,
    REHEARSE_RESTORE,
    RESTORE_FOLDER,
    UNPACK_VOLUME,
    Workers,
    new_output_file,
)
from engine.drivers.linux.volume.folders import (
    TREES_WITHOUT_DATA,
    examine,
    find_folder,
    is_empty,
    lasting_identity_of,
    make_folder,
)
from engine.drivers.linux.volume.local import make_directories
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import is_directory, is_link, sync_path

RESERVE_BYTES = 64 << 20
"""A copy must leave this much of the disk, for the log and for the containers."""
_ORIGIN = "origin"
_VERSIONS = "versions"
_FICLONE = 0x40049409
_CHUNK_BYTES = 256 << 10


class LinuxSnapshotFiles:
    """Implements `SnapshotFiles`.

    Args:
        id_map: The mapping of the containers' user namespaces, if any.
        other_roots: The engine's directories besides the data root.
        folder_bytes_max: The size of the largest folder that gets a snapshot.
    """

    def __init__(
        self,
        layout: DataRootLayout,
        workers: Workers,
        id_map: IdMap | None = None,
        other_roots: Sequence[str] = (),
        folder_bytes_max: int = FOLDER_SNAPSHOT_BYTES_MAX,
    ) -> None:
        self._roots = (layout.data_root, *other_roots, *(f"{layout.data_root}/{folder}" for folder in DataFolder))
        self._folder_bytes_max = folder_bytes_max
        self._boot_id = boot_id()
        self._layout = layout
        self._workers = workers
        self._id_map = id_map
        self._owner = (0, 0) if id_map is None else id_map.root
        self._snapshots = f"{layout.data_root}/snapshots"
        self._volumes = layout.volumes
        self._syncing = trio.CapacityLimiter(2)

    async def find_folder(self, path: str) -> Folder:
        with as_driver_error("cannot open folder"):
            return await user_paths.access(path, functools.partial(find_folder, path, self._roots))

    async def make_folder(self, target: Folder) -> Folder:
        with as_driver_error(f"{target.name}: cannot create {target.kind}"):
            return await user_paths.access(target.name, functools.partial(make_folder, target, self._roots))

    async def examine(self, path: str, real_path: str) -> PathInfo:
        with as_driver_error("cannot examine a bind"):
            work = functools.partial(examine, path, real_path, self._roots, self._volumes)
            return await user_paths.access(real_path, work)

    async def paths_without_data(self) -> Sequence[str]:
        with as_driver_error("cannot examine the engine's folders"):
            return sorted({*TREES_WITHOUT_DATA, *await on_disk(list, map(os.path.realpath, self._roots))})

    async def mount_points_of(self, folder: str) -> Sequence[str]:
        with as_driver_error("cannot examine a bind"):
            real = Folder(await user_paths.access(folder, functools.partial(os.path.realpath, folder)))
            points = map(Folder, sorted(set(user_paths.mount_points()) - {"/"}))
        return [point.name for point in points if is_within(point, real) or is_within(real, point)]

    async def identity_of(self, real_path: str) -> str:
        with as_driver_error("cannot examine a bind"):
            return await user_paths.access(real_path, functools.partial(lasting_identity_of, real_path))

    async def copy_sizes(self, sources: Mapping[Data, Sequence[str]]) -> Mapping[Data, CopySize]:
        paths = {data: self._tree(data if isinstance(data, Folder) else data.name).source for data in sources}
        reflinked = set()
        with as_driver_error("measure data"):
            await self._make_snapshots_folder()
            if await on_disk(_has_reflinks, self._snapshots):
                device = (await on_disk(os.stat, self._snapshots)).st_dev
                for data, path in paths.items():
                    with contextlib.suppress(FileNotFoundError):  # A volume gets its directory at its first use.
                        if (await user_paths.access(path, functools.partial(os.stat, path))).st_dev == device:
                            reflinked.add(data)
        async with user_paths.while_answering(paths.values()):
            sizes = await tree_sizes(self._workers, paths, sources, allocated=True)
        return {data: CopySize(size, 0 if data in reflinked else size) for data, size in sizes.items()}

    async def free_bytes(self) -> int:
        with as_driver_error("measure the free space"):
            await self._make_snapshots_folder()
            return _room_bytes(await on_disk(os.statvfs, self._snapshots))

    async def _make_snapshots_folder(self) -> None:
        self._layout.check_root()
        await on_disk(os.makedirs, self._snapshots, 0o700, exist_ok=True)

    async def is_file(self, path: str) -> bool:
        with as_driver_error("cannot examine a bind"):
            status = await user_paths.access(path, functools.partial(os.stat, path))
        return not stat.S_ISDIR(status.st_mode)

    async def can_swap(self, volume: VolumeName) -> bool:
        folder = f"{self._volumes}/{volume}"
        with as_driver_error("examine volume"):
            return await user_paths.access(f"{folder}/_data", functools.partial(_can_swap, folder))

    def location(self, snapshot_id: str) -> str:
        return self._files(snapshot_id).source

    async def snapshot_ids(self) -> Sequence[str]:
        with as_driver_error("list snapshots"):
            return await trio.to_thread.run_sync(stored_ids, self._layout.volume_copies(DataFolder.SNAPSHOTS))

    async def remote_type(self, data: Data) -> str:
        path = await self.real_path(self._tree(data if isinstance(data, Folder) else data.name).source)
        with contextlib.suppress(OSError, ValueError):  # A folder that is missing will be on the file system above it.
            await user_paths.access(path, functools.partial(user_paths.trigger_automount, path))
        return await trio.to_thread.run_sync(user_paths.remote_type, path)

    async def is_empty(self, data: Data) -> bool:
        path = self._tree(data if isinstance(data, Folder) else data.name).source
        with as_driver_error("list folder"):
            return await user_paths.access(path, functools.partial(is_empty, path))

    async def real_path(self, path: str) -> str:
        try:
            return (await user_paths.resolve(path)).real_path
        except ValueError, RecursionError:  # The kernel refuses a zero byte, and so long a chain of links, too.
            return path

    async def copy(
        self,
        copies: Sequence[TreeCopy],
        progress: Progress,
        freeze: Freeze | None = None,
        stop_writers: StopWriters | None = None,
    ) -> Sequence[int]:
        def on_progress(copied_bytes: int) -> None:
            progress.copied_bytes = copied_bytes

        def on_found(found: dict[str, Any]) -> None:
            progress.total_bytes = checked(found.get("total_bytes"), int)

        place = self._snapshots
        if any(copy.is_for_swap for copy in copies):
            with as_driver_error("create snapshot"):
                place = await on_disk(self._layout.reachable, DataFolder.SNAPSHOTS, self._volumes)
        async with contextlib.AsyncExitStack() as stack:
            targets = [
                await stack.enter_async_context(self._new(place, copy.snapshot_id, copy.limit_bytes)) for copy in copies
            ]
            with as_driver_error("create snapshot"):
                call = COPY_VOLUMES(
                    trees=await on_disk(list, map(self._trees, copies, targets, strict=False)),
                    live=None if freeze is None else await trio.to_thread.run_sync(_direct_writers),
                    room_bytes=_room_bytes(os.statvfs(place)),
                    has_reflinks=await on_disk(_has_reflinks, place),
                    boot_id=self._boot_id,
                    superblock_ids=_superblock_ids(),
                )
            sources = [self._tree(copy.source).source for copy in copies if copy.source is not None]
            async with (
                user_paths.while_answering(sources),
                self._workers.limiter,
                self._workers.start(call, stdin=PIPE) as worker,
            ):
                if freeze is not None:
                    await worker.ready(on_progress, on_found)
                    if stop_writers is not None:
                        await stop_writers()
                        await trio.sleep(TIME_GRANULARITY_NS / SECOND_NS)  # Only then are their files at rest.
                        await worker.send(msgspec.json.encode(await trio.to_thread.run_sync(_direct_writers)) + b"\n")
                        await worker.ready(on_progress)
                    async with freeze():
                        assert worker.stdin is not None, "PIPE was requested"
                        await worker.stdin.aclose()
                        await worker.ready(on_progress)
                return await worker.outcome(on_progress, on_found)

    async def unpack(
        self, snapshot_ids: Mapping[str, str], archive: AsyncIterator[bytes], folders: Sequence[str] = ()
    ) -> tuple[Mapping[str, int], Sequence[str]]:
        async with contextlib.AsyncExitStack() as stack:
            trees: dict[str, Mounted | None] = dict.fromkeys(snapshot_ids)
            for name in filter(snapshot_ids.get, snapshot_ids):
                path = await stack.enter_async_context(self._new(self._snapshots, snapshot_ids[name]))
                trees[name] = Bind(path, writable=True, id_map=encode_id_map(self._id_map))
            call = UNPACK_VOLUME(trees=trees, folders=list(folders), reserve_bytes=RESERVE_BYTES)
            async with self._workers.start(call, stdin=PIPE) as worker:
                await worker.feed(archive)
                return await worker.outcome()

    def archive(self, snapshot_ids: Mapping[str, str]) -> AsyncGenerator[bytes]:
        trees: dict[str, Mounted] = {
            name: Bind(f"{self._folder(snapshot_id)}/_data", id_map=encode_id_map(self._id_map))
            for name, snapshot_id in snapshot_ids.items()
        }
        return self._output_of(ARCHIVE_VOLUME(trees=trees))

    def changes(
        self, snapshot_id: str, present: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> AsyncGenerator[bytes]:
        return self._output_of(COMPARE_SNAPSHOT(**self._comparison(snapshot_id, present, left_out)))

    async def rehearse_restore(
        self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> None:
        async with user_paths.while_answering([self._tree(folder).source]), self._workers.limiter:
            await self._workers.run(REHEARSE_RESTORE(**self._comparison(snapshot_id, folder, left_out, writable=True)))

    async def find_unknown_owner(self, snapshot_id: str) -> str:
        if not UNPRIVILEGED:
            return ""
        async with self._workers.limiter:
            return await self._workers.run(FIND_UNKNOWN_OWNER(tree=self._files(snapshot_id)))

    async def restore_folder(self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()) -> None:
        # After a crash, much can have changed since the request.
        if not isinstance(folder, Folder):
            await self.can_swap(folder)  # It refuses mounts inside the volume.
        elif await self.find_folder(folder.name) != folder:
            raise DriverError("restore folder", "the folder was replaced by another one", kind=ErrorKind.INVALID)
        async with self._workers.limiter:
            await self._workers.run(RESTORE_FOLDER(**self._comparison(snapshot_id, folder, left_out, writable=True)))

    async def swap(self, snapshot_id: str, volume: VolumeName, *, back: bool = False) -> None:
        with as_driver_error("restore volume"):
            await on_disk(self._swap, snapshot_id, f"{self._volumes}/{volume}", back=back)
            await self._sync(self._volumes, os.path.dirname(self._folder(snapshot_id)))

    def _swap(self, snapshot_id: str, volume_folder: str, *, back: bool) -> None:
        is_swapped = _origin_of(volume_folder) == snapshot_id
        if is_swapped == back:
            if _VERSIONS in os.listdir(self._folder(snapshot_id)):  # A container would write to other snapshots.
                raise DriverError("restore volume", "the copy may share files with a snapshot", kind=ErrorKind.INVALID)
            if not _can_swap(volume_folder):
                raise DriverError("restore volume", "the volume is a mount or a link now", kind=ErrorKind.CONFLICT)
            make_directories(self._layout.data_root, volume_folder, self._owner, 0)
            libc.exchange(self._folder(snapshot_id), volume_folder)

    async def discard(self, snapshot_id: str) -> None:
        with as_driver_error("remove snapshot"), contextlib.suppress(FileNotFoundError):
            folder = self._folder(snapshot_id)
            await on_disk(self._layout.discard, folder)
            await self._sync(os.path.dirname(folder))

    @contextlib.asynccontextmanager
    async def _new(self, place: str, snapshot_id: str, limit_bytes: int = 0) -> AsyncIterator[str]:
        """Create a snapshot's folder in `place`, and yield the directory for its files.

        After a failure it is discarded at once, because the log may need the space to record that.
        """
        folder = f"{place}/{snapshot_id}"
        try:
            with as_driver_error("create snapshot"):
                await on_disk(os.makedirs, place, 0o700, exist_ok=True)
                await on_disk(make_directories, self._layout.data_root, folder, self._owner, limit_bytes)
                await on_disk(os.symlink, snapshot_id, f"{folder}/{_ORIGIN}")
            yield f"{folder}/_data"
        except BaseException:
            with contextlib.suppress(OSError):
                await on_disk(self._layout.discard, folder)
            raise

    async def _output_of(self, call: Call[None]) -> AsyncGenerator[bytes]:
        async with self._workers.start(call, stdout=PIPE) as worker:
            assert worker.stdout is not None, "PIPE was requested"
            while chunk := await worker.stdout.receive_some(_CHUNK_BYTES):
                yield bytes(chunk)
            await worker.outcome()

    def _trees(
        self, copy: TreeCopy, target: str
    ) -> tuple[Mounted, Mounted, FolderFields[Mounted] | None, SharingFields[Mounted] | None]:
        if copy.source is None:
            return self._files(copy.from_snapshot_id), Bind(target, writable=True), None, None
        if copy.is_for_swap:
            return self._tree(copy.source), Bind(target, writable=True), None, None
        source: Mounted = self._tree(copy.source)
        file = folder = None
        if isinstance(copy.source, SingleFile):  # The worker copies an empty directory in which only this is mounted.
            source = Overlay((), target=f"/files/{copy.snapshot_id}")
            file = replace(self._tree(copy.source), target=f"{source.target}/{os.path.basename(copy.source.name)}")
        if isinstance(copy.source, Folder):
            folder = FolderFields[Mounted](
                path=copy.source.name,
                identity=copy.source.identity,
                file=file,
                limit_bytes=None if copy.has_any_size else self._folder_bytes_max,
                left_out=list(copy.left_out),
                has_mount_points=copy.has_mount_points,
            )
        previous = copy.from_snapshot_id
        if previous and not is_directory(self._files(previous).source):  # The log may be older than its removal.
            previous = ""
        parent = self._snapshots if previous else ""
        sharing = SharingFields[Mounted](
            versions=new_output_file(self._versions(copy.snapshot_id).source),
            previous=(self._files(previous, parent), self._versions(previous)) if previous else None,
        )
        return source, Bind(target, writable=True, shared_parent=parent), folder, sharing

    def _comparison(
        self, snapshot_id: str, present: VolumeName | Folder, left_out: Sequence[str] = (), *, writable: bool = False
    ) -> RevertFields[Mounted]:
        return {
            "snapshot": self._files(snapshot_id),
            "versions": self._versions(snapshot_id),
            "present": self._tree(present, writable=writable),
            "identity": present.identity if isinstance(present, Folder) else "",
            "is_file": isinstance(present, SingleFile),
            "left_out": list(left_out),
            "boot_id": self._boot_id,
            "superblock_ids": _superblock_ids(),
        }

    def _tree(self, source: VolumeName | Folder, *, writable: bool = False) -> Bind:
        if isinstance(source, Folder):
            return Bind(source.name, writable=writable, follow_links=False, exact_source=True, recursive=False)
        return Bind(f"{self._volumes}/{source}/_data", writable=writable, follow_links=False)

    def _files(self, snapshot_id: str, shared_parent: str = "") -> Bind:
        path = f"{self._folder(snapshot_id)}/_data"
        return Bind(path, writable=bool(shared_parent), follow_links=False, shared_parent=shared_parent)

    def _versions(self, snapshot_id: str) -> Bind:
        return Bind(f"{self._folder(snapshot_id)}/{_VERSIONS}", optional=True)

    def _folder(self, snapshot_id: str) -> str:
        assert snapshot_id.isalnum(), "the engine generates these ids"
        return self._layout.volume_copy(DataFolder.SNAPSHOTS, snapshot_id)

    async def _sync(self, *directories: str) -> None:
        for directory in directories:
            await trio.to_thread.run_sync(sync_path, directory, limiter=self._syncing)


def _room_bytes(disk: os.statvfs_result) -> int:
    return max(0, disk.f_bavail * disk.f_frsize - RESERVE_BYTES)


def _can_swap(volume_folder: str) -> bool:
    data = f"{volume_folder}/_data"
    real_data = os.path.realpath(data)
    for mount_point in mounts_in(real_data):
        if mount_point != real_data:
            message = f"another file system is mounted at {mount_point}: unmount it first"
            raise DriverError("restore volume", message, kind=ErrorKind.CONFLICT)
    if is_link(volume_folder) or is_link(data) or mounts_in(volume_folder):
        return False
    return can_rename(os.path.dirname(volume_folder), data)


def _direct_writers() -> DirectWriters:
    listed_at_ns = time.time_ns()  # First, so that a writer which the listing misses leaves a later time on its file.
    return DirectWriters(listed_at_ns=listed_at_ns, inodes=inodes_with_direct_writers())


def _superblock_ids() -> dict[str, int]:
    with as_driver_error("list file systems"):
        return superblock_ids()


def _has_reflinks(directory: str) -> bool:
    with tempfile.TemporaryFile(dir=directory) as first, tempfile.TemporaryFile(dir=directory) as second:
        try:
            fcntl.ioctl(second, _FICLONE, first.fileno())
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise
            return False
    return True


def _origin_of(folder: str) -> str:
    try:
        return os.readlink(f"{folder}/{_ORIGIN}")
    except FileNotFoundError:
        return ""
