"""Implements `Files` with workers that enter a container's tree (tasks/container_files.py).

Owns the engine's side: streaming between a worker's pipes and the caller, with back-pressure in both directions.
"""

import contextlib
import errno
import fcntl
import math
import os
from collections.abc import AsyncGenerator, AsyncIterator

import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.recipe import ENTRY_BYTES, FILES_BYTES_MAX, CopiedFile
from engine.drivers.interfaces.runtime import ConfirmPid
from engine.drivers.interfaces.storage import FilesMount, FilesRoot, PathStat
from engine.drivers.linux.host.user_paths import TIMEOUT_S, container_deadline, container_does_not_answer
from engine.drivers.linux.sandbox.launcher import PIPE, Call, Task, Worker
from engine.drivers.linux.sandbox.trees import Bind, Mounted, OpenFile, Overlay, encode_id_map
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.tasks.fields import FilesFields
from engine.drivers.linux.storage.workers import ARCHIVE_PATH, EXPORT_ROOT, EXTRACT_ARCHIVE, STAT_PATH, Workers
from engine.lib.errors import DriverError, ErrorKind, most_relevant_error

_CHUNK = 256 << 10


class LinuxFiles:
    """Implements `Files`.

    Args:
        layout: The paths of the data root.
        workers: Run the tasks.
        id_map: The mapping of the containers' user namespaces, if any.
        confirm_pid: Checks that a pid is still the container's. None if the caller is the parent of the processes, and
            so keeps their pids from being reused.
    """

    def __init__(
        self,
        layout: DataRootLayout,
        workers: Workers,
        id_map: IdMap | None = None,
        confirm_pid: ConfirmPid | None = None,
    ) -> None:
        self._layout = layout
        self._workers = workers
        self._id_map = id_map
        self._confirm_pid = confirm_pid

    async def stat(self, root: FilesRoot, path: str) -> PathStat:
        async with self._fields(root, path, writable=False) as fields:
            async with self._start(root, STAT_PATH(**fields)) as worker:
                with _deadline(root):
                    return PathStat(**await worker.outcome())

    def archive(self, root: FilesRoot, path: str) -> AsyncGenerator[bytes]:
        return self._stream(ARCHIVE_PATH, root, path)

    def export(self, root: FilesRoot) -> AsyncGenerator[bytes]:
        return self._stream(EXPORT_ROOT, root, "/")

    async def extract(
        self,
        root: FilesRoot,
        path: str,
        archive: AsyncIterator[bytes],
        *,
        no_overwrite_dir_non_dir: bool,
        copy_uid_gid: bool,
        keeps_files: bool = False,
    ) -> list[CopiedFile] | None:
        async with self._fields(root, path, writable=True) as fields:
            call = EXTRACT_ARCHIVE(
                **fields,
                keep_directories=no_overwrite_dir_non_dir,
                copy_uid_gid=copy_uid_gid,
                user=root.user,
                kept_bytes=FILES_BYTES_MAX if keeps_files else 0,
                entry_bytes=ENTRY_BYTES,
            )
            async with self._start(root, call, stdin=PIPE) as worker:
                with _deadline(root):
                    await worker.ready()
                return await _upload(worker, archive, TIMEOUT_S if root.pid or root.running else math.inf)

    async def _stream(self, task: Task[..., None], root: FilesRoot, path: str) -> AsyncGenerator[bytes]:
        async with self._locked(root), self._fields(root, path, writable=False) as fields:
            async with self._start(root, task(**fields), stdout=PIPE) as worker:
                with _deadline(root):
                    await worker.ready()
                while chunk := await _next_chunk(root, worker):
                    yield chunk
                await worker.outcome()

    @contextlib.asynccontextmanager
    async def _locked(self, root: FilesRoot) -> AsyncIterator[None]:
        """Keep the sweeper (tasks/sweeping.py) from deleting a tree's layers and volumes, if they are removed.

        An archive leaves out files that vanish, as a running container's do. It would end without an error.
        """
        with contextlib.ExitStack() as stack:
            with as_driver_error("copy"):
                await trio.to_thread.run_sync(self._lock, root, stack)
            yield

    def _lock(self, root: FilesRoot, stack: contextlib.ExitStack) -> None:
        layers = [root.rootfs.upper, *root.rootfs.lowers, *(lower for mount in root.mounts for lower in mount.lowers)]
        lenders = map(os.path.realpath, layers)  # A layer may be a link to the files of a build.
        folders = {os.path.dirname(tree) for tree in (*layers, *lenders)}
        parents = (os.path.dirname(mount.source) for mount in root.mounts)
        folders.update(parent for parent in parents if os.path.dirname(parent) == self._layout.volumes)
        for folder in folders:
            with contextlib.suppress(FileNotFoundError):  # The worker reports it, if it needs the folder.
                fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                stack.callback(os.close, fd)
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _start[T](
        self, root: FilesRoot, call: Call[T], *, stdin: int | None = None, stdout: int | None = None
    ) -> contextlib.AbstractAsyncContextManager[Worker[T]]:
        container_id = root.container_id if root.pid or root.running else ""
        return self._workers.start(call, stdin=stdin, stdout=stdout, container_id=container_id)

    @contextlib.asynccontextmanager
    async def _fields(
        self, root: FilesRoot, path: str, *, writable: bool
    ) -> AsyncIterator[FilesFields[Mounted, OpenFile]]:
        """Yield the fields for a path in a container's tree."""
        with contextlib.ExitStack() as stack:
            process = await self._open_process(root, stack)
            if root.pid and process is None:
                raise DriverError("copy", "container is not running", kind=ErrorKind.CONFLICT)
            yield {
                "container": root.requested_name or root.container_id,
                "path": path,
                "process": process,
                "with_mounts": bool(root.pid),
                "root": _overlay(root, writable=writable),
                "mounts": [(self._source(root, mount), mount.destination, mount.rw) for mount in root.mounts],
                "id_mapped": [mount.destination for mount in root.mounts if mount.maps_owner],
                "working_directory": root.working_directory,
                "readonly": root.readonly,
                "writable": writable,
                "withheld": root.withheld,
                "drops_privileges": root.drops_privileges,
            }

    async def _open_process(self, root: FilesRoot, stack: contextlib.ExitStack) -> OpenFile | None:
        """Return /proc/PID of a running container, which keeps referring to that process; None if it has ended."""
        pid = root.pid or root.running  # The first is set only if the container's mounts are wanted too.
        if not pid:
            return None
        try:
            fd = os.open(f"/proc/{pid}", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            stack.callback(os.close, fd)
            if self._confirm_pid is not None:
                await self._confirm_pid(root.container_id, pid)
        except (OSError, DriverError) as error:
            if error.errno not in (errno.ENOENT, errno.ESRCH):
                raise
            return None
        return OpenFile(fd)

    def _source(self, root: FilesRoot, mount: FilesMount) -> Mounted:
        # The kernel protects what is read-only for the container, because a link in an archive may lead there.
        if mount.lowers:
            return Overlay(mount.lowers, subpath=mount.subpath)
        id_map = encode_id_map(mount.id_map or (self._id_map if root.remapped else None))
        return Bind(
            mount.source,
            writable=mount.rw,
            subpath=mount.subpath,
            optional=mount.optional,
            id_map=id_map,
            needs_id_map=mount.id_map is not None,
            exact_source=mount.maps_owner,
        )


def _deadline(root: FilesRoot) -> contextlib.AbstractContextManager[None]:
    """Limit a step in a running container. In a stopped one, a worker's unmount takes as long as the disk needs."""
    return container_deadline("copy") if root.pid or root.running else contextlib.nullcontext()


async def _upload[T](worker: Worker[T], archive: AsyncIterator[bytes], timeout_s: float) -> T:
    """Feed a worker, and wait for its result. The time in which the client sends nothing does not count.

    Raises:
        DriverError: The task has failed, or has reported no progress for `timeout_s` seconds.
    """
    patience = trio.CancelScope()

    async def next_chunk() -> bytes | None:
        patience.deadline = math.inf
        chunk = await anext(archive, None)
        patience.deadline = trio.current_time() + timeout_s
        return chunk

    async def feed() -> None:
        assert worker.stdin is not None, "PIPE was requested"
        with contextlib.suppress(trio.BrokenResourceError):  # `outcome` raises the reason.
            while (chunk := await next_chunk()) is not None:
                await worker.stdin.send_all(chunk)
        worker.stdin.close()

    def on_progress(_: int) -> None:
        patience.deadline = max(patience.deadline, trio.current_time() + timeout_s)

    try:
        with patience:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed)
                result = await worker.outcome(on_progress)
    except BaseExceptionGroup as group:
        raise most_relevant_error(group) from None
    if patience.cancelled_caught:
        raise container_does_not_answer("copy")
    return result


async def _next_chunk(root: FilesRoot, worker: Worker[None]) -> bytes:
    assert worker.stdout is not None, "PIPE was requested"
    with _deadline(root):
        return bytes(await worker.stdout.receive_some(_CHUNK))


def _overlay(root: FilesRoot, *, writable: bool) -> Overlay:
    """Return the overlay of a container's root.

    For reading without mounts, a read-only overlay that includes the upper layer is enough: it changes nothing, and
    works while the container runs. Mounts may need new mount points in the read-write layer, as at a start.
    """
    rootfs = root.rootfs
    if writable or root.mounts or root.working_directory:
        return Overlay(rootfs.lowers, rootfs.upper, rootfs.work)
    return Overlay((rootfs.upper, *rootfs.lowers))
