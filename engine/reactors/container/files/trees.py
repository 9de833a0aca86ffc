"""Makes the file tree of a container available, running or not, and copies archives into it."""

import os
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.recipe import CopiedFile
from engine.aggregates.values.container.security import has_own_range
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.storage import Files, FilesMount, FilesRoot, FolderReader
from engine.eventlog.store import StateStore
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.container.oci_process import ProcessSpecs
from engine.reactors.placements import CONTAINER_FOLDERS

_GENERATED_FILES = ("hostname", "hosts", "resolv.conf")


class ContainerTrees:
    """Prepares the trees that `docker cp`, `diff` and `export` work on. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, storage: ContainerStorage, processes: ProcessSpecs, folders: FolderReader, files: Files
    ) -> None:
        self._store = store
        self._storage = storage
        self._processes = processes
        self._folders = folders
        self._files = files

    def uploading(self, container_id: ContainerID) -> AbstractAsyncContextManager[None]:
        """Return a context manager that keeps a container from starting while `docker cp` copies files into it.

        Enter it first, then enter `mounted`, and then call `extract`.
        """
        return self._storage.uploading(container_id)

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
        """Unpack a tar archive into the directory `path` of a container. `root` must come from `mounted`."""
        return await self._files.extract(
            root,
            path,
            archive,
            no_overwrite_dir_non_dir=no_overwrite_dir_non_dir,
            copy_uid_gid=copy_uid_gid,
            keeps_files=keeps_files,
        )

    async def require_disks(self) -> None:
        """Raise MissingDiskError if a disk with the files of containers is missing."""
        await self._storage.mounts.placements.require(CONTAINER_FOLDERS)

    async def prepare_layer(self, state: ContainerState) -> None:
        """Give a container that was never started its read-write layer, with the working directory in it."""
        root = await self.root(state, with_mounts=False)
        if root.working_directory and not state.starting:
            await self._files.stat(root, "/")  # Entering the tree creates the directory.

    @asynccontextmanager
    async def mounted(self, state: ContainerState, path: str, *, generated_files: bool) -> AsyncIterator[FilesRoot]:
        """Yield a container's file system, including its mounts, so that the caller can read or write `path`.

        If the container is stopped, its volumes are mounted for the duration of the block. With `generated_files`, the
        result includes /etc/hosts, /etc/hostname and /etc/resolv.conf if they are at or below `path`.
        """
        async with nullcontext() if state.pid else self._storage.mounts.mounted(state):
            root = await self.root(state, with_mounts=True)
            generated = self._generated_files(state, path) if generated_files else ()
            yield replace(root, mounts=(*generated, *root.mounts))

    def _generated_files(self, state: ContainerState, path: str) -> tuple[FilesMount, ...]:
        """Return the files in /etc of the last run that lie at or below a path.

        Other reads stay without mounts, and so need no writable layer.
        """
        folder = self._folders.etc_path(self._store.views.containers.network_owner(state))
        path = os.path.normpath("/" + path.lstrip("/"))
        mounted = {point.destination for point in state.mounts}
        return tuple(
            FilesMount(source=f"{folder}/{name}", destination=f"/etc/{name}", rw=False, optional=True)
            for name in _GENERATED_FILES
            if path in ("/", "/etc", f"/etc/{name}") and f"/etc/{name}" not in mounted
        )

    async def root(self, state: ContainerState, *, with_mounts: bool) -> FilesRoot:
        """Return a container's files as it sees them: its read-write layer, optionally with volumes and binds."""
        rootfs = await self._storage.prepare_rootfs(state)
        if with_mounts and not state.pid:
            await self._storage.create_sources(state)
        mounts = [
            FilesMount(
                source=point.source,
                destination=point.destination,
                rw=point.rw,
                subpath=point.subpath,
                lowers=point.lowers,
                id_map=None if state.pid else await self._processes.view_of_mount(state, point, rootfs),
                maps_owner=point.idmap,
            )
            for point in self._storage.sources(state.listed_mounts)
            if point.type != "tmpfs" and with_mounts
        ]
        return FilesRoot(
            container_id=state.container_id,
            pid=state.pid if with_mounts else 0,
            rootfs=rootfs,
            mounts=tuple(mounts),
            withheld=tuple(point.destination for point in state.mounts if point.is_task_file),
            drops_privileges=has_own_range(state.host),
            running=state.pid,
            readonly=state.host.readonly_rootfs,
            working_directory="" if state.has_been_started else state.config.working_dir,
            user=state.config.user,
            remapped=state.host.userns_mode != "host",
        )
