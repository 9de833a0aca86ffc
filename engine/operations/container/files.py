"""The files of a container: `docker cp`, `diff` and `export`."""

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import cast

from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.storage import Change, FileReader, FilesRoot, PathStat, RootfsReader
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.notes import note
from engine.operations.container.recipes import record_copy
from engine.operations.disk_usage import Sizes
from engine.reactors.container.files.trees import ContainerTrees


class ContainerFiles:
    """Reads and writes the files of containers, running or not. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, trees: ContainerTrees, files: FileReader, rootfs: RootfsReader, sizes: Sizes
    ) -> None:
        self._store = store
        self._trees = trees
        self._files = files
        self._rootfs = rootfs
        self._sizes = sizes

    async def stat(self, container: str, path: str) -> PathStat:
        async with self._mounted(container, path, generated_files=True) as root:
            return await self._files.stat(root, path)

    async def archive(self, container: str, path: str) -> tuple[ContainerID, PathStat, AsyncIterator[bytes]]:
        """Return the container's id, the metadata of a path in it, and a tar archive of that path, for `docker cp`.

        The caller must start to iterate over the archive, because the mounts that it needs are released when the
        iteration ends.
        """
        async with AsyncExitStack() as stack:
            root = await stack.enter_async_context(self._mounted(container, path, generated_files=True))
            stat = await self._files.stat(root, path)
            chunks = self._files.archive(root, path)
            return root.container_id, stat, _closing_afterwards(stack.pop_all(), chunks)

    async def extract(
        self,
        container: str,
        path: str,
        archive: AsyncIterator[bytes],
        cause: Cause,
        *,
        no_overwrite_dir_non_dir: bool,
        copy_uid_gid: bool,
        is_late: bool = False,
    ) -> None:
        """Unpack a tar into a directory of the container, and update its recipe. `is_late` is that of the files."""
        container_id = self._store.views.containers.find(container).container_id
        async with (
            self._trees.uploading(container_id),
            self._mounted(container_id, path, generated_files=False) as root,
        ):
            state = self._store.container(container_id)
            recipe = state.recipe
            keeps_files = recipe is not None and recipe.gap is None and (not state.alive or bool(recipe.files))
            try:
                files = await self._trees.extract(
                    replace(root, requested_name=container),
                    path,
                    archive,
                    no_overwrite_dir_non_dir=no_overwrite_dir_non_dir,
                    copy_uid_gid=copy_uid_gid,
                    keeps_files=keeps_files,
                )
            finally:
                self._sizes.invalidate(root.container_id)
        if keeps_files:
            is_late = is_late or state.has_been_started
            files = files and [replace(file, is_of_user=copy_uid_gid, is_late=is_late) for file in files]
            await record_copy(self._store, state, files, cause)
        await note(self._store, root.container_id, cause, "extract-to-dir")

    async def changes(self, container: str) -> Sequence[Change]:
        """Return the paths in which the container differs from its image."""
        state = self._store.views.containers.find(container)
        await self._trees.prepare_layer(state)
        return await self._rootfs.changes(state.container_id)

    async def prepare_commit(self, state: ContainerState) -> None:
        """Prepare a container's read-write layer for `docker commit`.

        A container that was never started may lack its working directory. That is created now, so that the new image
        has it.

        Raises:
            MissingDiskError: The layer's disk is missing, so the container would seem to have changed nothing.
        """
        await self._trees.require_disks()
        if state.status is Status.CREATED:
            await self._trees.prepare_layer(state)

    async def export(self, container: str) -> tuple[ContainerID, AsyncIterator[bytes]]:
        """Return the container's id, and a tar of its root file system without mounts."""
        state = self._store.views.containers.find(container)
        if state.status is Status.REMOVING:
            raise Rejected(Reason.CONFLICT, f"You cannot export container {state.container_id} which is being removed")
        return state.container_id, self._files.export(await self._trees.root(state, with_mounts=False))

    async def record_read(self, container_id: ContainerID, action: str, cause: Cause) -> None:
        """Record for `/events` that a client has begun to download a tar archive from `archive` or `export`."""
        await note(self._store, container_id, cause, action)

    @asynccontextmanager
    async def _mounted(self, container: str, path: str, *, generated_files: bool) -> AsyncIterator[FilesRoot]:
        if not path:
            raise Rejected(Reason.INVALID, "bad parameter: path cannot be empty")
        state = self._store.views.containers.find(container)
        async with self._trees.mounted(state, path, generated_files=generated_files) as root:
            yield replace(root, requested_name=container)


async def _closing_afterwards(stack: AsyncExitStack, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks, and close the stack after the last one or when reading stops."""
    async with stack, aclosing(cast("AsyncGenerator[bytes]", chunks)) as source:
        async for chunk in source:
            yield chunk
