"""Implements `PluginFiles`: trees in `<data-root>/plugins`, and sockets and pipes in `<exec-root>/plugins`.

Archives are unpacked by workers, with the checks of image layers.
"""

import contextlib
import gzip
import hashlib
import logging
import math
import os
import select
import shutil
import socket
import stat
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from pathlib import Path

import trio

from engine.aggregates.values.ids import Digest, short
from engine.aggregates.values.image.descriptor import DOCKER_LAYER_GZIP, Descriptor
from engine.aggregates.values.plugins import CONFIG_BYTES_MAX
from engine.drivers.interfaces.plugins import PIPES, SOCKETS, Plugin, PluginFolders
from engine.drivers.linux import libc
from engine.drivers.linux.host.user_paths import mount_points
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DataRootLayout, hex_of, stored_ids
from engine.drivers.linux.storage.workers import DIFF_ARCHIVE, EMPTY_DIRECTORY, UNPACK_LAYER, Workers, new_output_file
from engine.drivers.plugins.sockets import pinned
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, exists, has_entry

logger = logging.getLogger("ishmael.plugins")
MS_SHARED = 1 << 20
CHUNK_BYTES = 1 << 20
DRAIN_S, POLL_S = 10.0, 0.02


class LinuxPluginFiles:
    """Implements `PluginFiles`."""

    def __init__(self, layout: DataRootLayout, workers: Workers, exec_root: str) -> None:
        self._layout = layout
        self._workers = workers
        self._root = Path(layout.data_root, "plugins")
        self._running = Path(exec_root, "plugins")
        self._limiter = trio.CapacityLimiter(2)
        self._metrics: socket.socket | None = None

    async def receive(self, tree: str, archive: AsyncIterator[bytes]) -> tuple[bytes, Descriptor, str]:
        with as_driver_error("create plugin"):
            folder = await on_disk(self._create_folder, tree)
            upload = folder / "upload"
            unpacked = folder / "unpacked"
            tar = folder / "layer"
            await _store(archive, upload, math.inf)
            await self._unpack(upload, unpacked, "")
            for name, kind, label in (("config.json", stat.S_ISREG, "config"), ("rootfs", stat.S_ISDIR, "rootfs")):
                if not has_entry(unpacked / name) or not kind((unpacked / name).lstat().st_mode):
                    raise DriverError("create plugin", f"{label} not found", kind=ErrorKind.INVALID)
            with open(unpacked / "config.json", "rb") as file:
                config = file.read(CONFIG_BYTES_MAX + 1)
            rootfs = await on_disk((unpacked / "rootfs").rename, folder / "rootfs")
            call = DIFF_ARCHIVE(
                upper=Bind(str(rootfs)), lowers=[], destination=await on_disk(new_output_file, str(tar))
            )
            diff = await self._workers.run(call)
            layer = await trio.to_thread.run_sync(_compressed, tar, limiter=self._limiter)
            for temporary in (upload, unpacked, tar):
                await on_disk(self._layout.discard, str(temporary))
            await trio.to_thread.run_sync(libc.syncfs, folder, limiter=self._limiter)
            return config, layer, diff["digest"]

    async def unpack(self, tree: str, layers: Sequence[tuple[Descriptor, AsyncIterator[bytes]]]) -> None:
        with as_driver_error("pull plugin"):
            folder = await on_disk(self._create_folder, tree)
            rootfs = folder / "rootfs"
            for layer, chunks in layers:
                blob = folder / hex_of(layer.digest)
                if await _store(chunks, blob, layer.size) != layer.digest:
                    message = f"filesystem layer verification failed for digest {layer.digest}"
                    raise DriverError("pull plugin", message, kind=ErrorKind.INVALID)
                await self._unpack(blob, folder / "next", str(rootfs) if exists(rootfs) else "")
                await on_disk(self._layout.discard, str(rootfs))
                await on_disk((folder / "next").rename, rootfs)
            await trio.to_thread.run_sync(libc.syncfs, folder, limiter=self._limiter)

    def _create_folder(self, name: str) -> Path:
        self._root.mkdir(0o700, exist_ok=True)
        (self._root / name).mkdir()
        return self._root / name

    async def _unpack(self, archive: Path, directory: Path, below: str) -> None:
        await on_disk(directory.mkdir, 0o755)
        with open(archive, "rb") as file:
            target = Bind(str(directory), writable=True)
            call = UNPACK_LAYER(directory=target, hashed=False, expects="", below=Bind(below) if below else "")
            await self._workers.run(call, stdin=file.fileno())

    async def blob(self, tree: str, layer: Descriptor, offset: int) -> AsyncIterator[bytes]:
        with as_driver_error("push plugin"), open(self._root / tree / hex_of(layer.digest), "rb") as file:
            file.seek(offset)
            while chunk := await trio.to_thread.run_sync(file.read, CHUNK_BYTES, limiter=self._limiter):
                yield chunk

    def folders(self, plugin_id: str, tree: str) -> PluginFolders:
        running = self._running / short(plugin_id)  # the path of a socket has 107 bytes at most
        return PluginFolders(
            rootfs=f"{self._root}/{tree}/rootfs",
            sockets=f"{running}/s",
            pipes=f"{running}/pipes",
            propagated=f"{self._root}/{plugin_id}/propagated-mount",
            output=f"{self._root}/{plugin_id}/output.log",
            metrics=f"{self._running}/metrics",
        )

    async def prepare(self, folders: PluginFolders, *, propagates: bool) -> None:
        with as_driver_error("enable plugin"):
            await self._delete(folders.sockets)
            for path in (folders.sockets, folders.pipes, folders.propagated):
                await on_disk(os.makedirs, path, exist_ok=True)
            if propagates and os.path.realpath(folders.propagated) not in mount_points():
                libc.mount(folders.propagated, folders.propagated, "", libc.MS_BIND)
                # A peer group of its own; otherwise each mount would also appear below this one.
                libc.mount("", folders.propagated, "", libc.MS_PRIVATE)
            if propagates:
                libc.mount("", folders.propagated, "", MS_SHARED)

    async def release(self, folders: PluginFolders) -> None:
        with as_driver_error("disable plugin"):
            while (mounted := os.path.realpath(folders.propagated)) in mount_points():
                libc.umount(mounted, libc.MNT_DETACH)
            await self._delete(os.path.dirname(folders.sockets))

    async def _delete(self, directory: str) -> None:
        """Delete a tree that a plugin has written to. It is not on the file system of the trash.

        What cannot be deleted stays, so that a plugin cannot prevent its own removal.
        """
        if not os.path.isdir(directory):
            return
        try:
            await self._workers.run(EMPTY_DIRECTORY(directory=Bind(directory, writable=True)))
            os.rmdir(directory)
        except (DriverError, OSError) as error:
            logger.warning("cannot delete %s: %s", directory, error)

    def metrics_listener(self) -> socket.socket:
        if self._metrics is None:
            path = self._running / "metrics/metrics.sock"
            with as_driver_error("serve metrics"):
                for mount_point in (SOCKETS, PIPES):  # The folder is read-only, and these are mounted in it.
                    path.with_name(os.path.basename(mount_point)).mkdir(parents=True, exist_ok=True)
                path.unlink(missing_ok=True)
                self._metrics = socket.create_server(str(path), family=socket.AF_UNIX)
        return self._metrics

    async def listens(self, plugin: Plugin) -> bool:
        path = plugin.address.removeprefix("unix://")
        with (
            contextlib.suppress(OSError),
            pinned(path) as pinned_path,
            trio.socket.socket(trio.socket.AF_UNIX) as probe,
        ):
            await probe.connect(pinned_path)
            return True
        return False

    async def keep_only(self, ids: Collection[str]) -> None:
        with as_driver_error("remove plugin"):
            for name in stored_ids([str(self._root)]):
                if name not in ids:
                    await self.release(self.folders(name, name))  # or the files of mounted volumes would be deleted
                    await on_disk(self._layout.discard, f"{self._root}/{name}")

    def pipe(self, plugin: Plugin, name: str) -> tuple[str, str]:
        plugin_pipes = dict(plugin.folders).get(PIPES)
        path = f"{plugin_pipes or self._running / 'pipes'}/{name}"
        return path, f"{PIPES}/{name}" if plugin_pipes else path

    @contextlib.contextmanager
    def opened(self, pipe: str) -> Iterator[None]:
        with as_driver_error("start logging"):
            os.makedirs(os.path.dirname(pipe), exist_ok=True)
            with contextlib.suppress(FileExistsError):
                os.mkfifo(pipe, 0o600)
            both_ends = os.open(pipe, os.O_RDWR | os.O_CLOEXEC)
        with closing_fd(both_ends):
            yield

    async def remove_pipe(self, pipe: str) -> bool:
        if not os.path.exists(pipe):
            return False
        with as_driver_error("stop logging"), open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
            poll = select.poll()
            poll.register(reader, select.POLLIN)
            with trio.move_on_after(DRAIN_S):
                while any(events & select.POLLIN for _, events in poll.poll(0)):  # noqa: ASYNC110 - it has no event
                    await trio.sleep(POLL_S)
            os.unlink(pipe)
        return True


async def _store(chunks: AsyncIterator[bytes], path: Path, bytes_max: float) -> str:
    """Write a stream to a file, and return its digest."""
    digest = hashlib.sha256()
    size = 0
    async with await trio.open_file(path, "wb") as file:
        async for chunk in chunks:
            digest.update(chunk)
            size += await file.write(chunk)
            if size > bytes_max:
                raise DriverError("pull plugin", "a layer is longer than its manifest says", kind=ErrorKind.INVALID)
    return f"sha256:{digest.hexdigest()}"


def _compressed(tar: Path) -> Descriptor:
    """Write a layer's blob beside its tar. Blocking."""
    with open(tar, "rb") as source, open(f"{tar}.gz", "xb+") as target:
        with gzip.GzipFile("", "wb", 3, target, mtime=0) as compressing:
            shutil.copyfileobj(source, compressing, CHUNK_BYTES)
        size = target.tell()
        target.seek(0)
        digest = hashlib.file_digest(target, "sha256").hexdigest()
    os.rename(f"{tar}.gz", tar.with_name(digest))
    return Descriptor(media_type=DOCKER_LAYER_GZIP, digest=Digest(f"sha256:{digest}"), size=size)
