"""Unpacks layer blobs into separate trees in `tmp/`, from which layers are made.

Owns the directory until the tree is complete, and the worker that unpacks it. Does not know the tree's final path or
the layers below it.
"""

import contextlib
import os
from collections.abc import AsyncIterator

import msgspec
import trio

from engine.drivers.interfaces.storage import Progress
from engine.drivers.linux.sandbox.launcher import Call, OnProgress
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.incoming import feed
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout
from engine.drivers.linux.storage.tasks.fields import UnpackedLayer
from engine.drivers.linux.storage.workers import INHERIT_DIRECTORIES, UNPACK_LAYER, Workers, new_output_file
from engine.lib.concurrency.disk_thread import on_disk

LAYER_ROOT_MODE = 0o755
IMPLIED = "implied"
"""The file beside `diff` that lists the directories without an entry in the archive. It may be too long for memory."""


class Tree(msgspec.Struct, frozen=True, kw_only=True):
    """An unpacked layer that is not in the store yet.

    Attributes:
        directory: The directory that has the files in `diff`. The caller renames or discards it.
        size: The total size of the files in bytes.
        diff_id: "" if it was not computed.
    """

    directory: str
    size: int
    entries: int
    diff_id: str


class Trees:
    """Unpacks blobs into temporary directories."""

    def __init__(self, layout: DataRootLayout, workers: Workers, limiter: trio.CapacityLimiter) -> None:
        self._limiter = limiter
        self._layout = layout
        self._workers = workers

    async def make(
        self,
        blob: int,
        *,
        expects: str = "",
        hashed: bool,
        below: str | None = None,
        progress: Progress | None = None,
    ) -> Tree:
        """Unpack a layer, as soon as the workers' limit allows.

        Args:
            blob: A descriptor at the start of the blob.
            expects: The DiffID that it must have, if it is computed.
            hashed: Whether to compute the DiffID.
            below: Apply the layer to a copy of this tree, or to an empty one for "" (vfs).
            progress: Called with the compressed bytes that were read.

        Raises:
            DriverError: INVALID for a corrupt or malicious archive. Nothing is left behind.
        """
        with as_driver_error("unpack"):
            size = os.fstat(blob).st_size
        async with self._new_directory() as directory, self._workers.limiter:
            return await self.unpack(
                blob, directory, expects=expects, hashed=hashed, below=below,
                on_progress=None if progress is None else lambda done: progress(done, size),
            )  # fmt: skip

    async def make_from_stream(self, chunks: AsyncIterator[bytes], *, expects: str, hashed: bool) -> Tree:
        """Like `make`. It does not count against the limit of `Workers`, because the stream may stall."""
        async with self._new_directory() as directory:
            call = await on_disk(_unpacking, directory, expects, hashed=hashed, below=None)
            return _tree_of(directory, await feed(self._workers, call, chunks))

    @contextlib.asynccontextmanager
    async def _new_directory(self) -> AsyncIterator[str]:
        """Yield a directory with an empty `diff`. It is discarded if the block fails."""
        with as_driver_error("unpack"):
            directory = self._layout.new_temporary("layer", into=self._layout.layers)
            await trio.to_thread.run_sync(os.mkdir, directory, DIRECTORY_MODE, limiter=self._limiter)
        try:
            with as_driver_error("unpack"):
                await on_disk(os.mkdir, f"{directory}/diff", LAYER_ROOT_MODE)
                await on_disk(os.chmod, f"{directory}/diff", LAYER_ROOT_MODE)
            yield directory
        except BaseException:
            await on_disk(self._layout.discard, directory)
            raise

    async def unpack(
        self,
        blob: int,
        directory: str,
        *,
        expects: str = "",
        hashed: bool = False,
        below: str | None = None,
        on_progress: OnProgress | None = None,
    ) -> Tree:
        """Like `make`, into the empty `diff` of an existing directory."""
        call = await on_disk(_unpacking, directory, expects, hashed=hashed, below=below)
        return _tree_of(directory, await self._workers.run(call, stdin=blob, on_progress=on_progress))

    async def inherit_directories(self, directory: str, lowers: tuple[str, ...]) -> None:
        """Give the directories without an entry in the archive the attributes that they have in `lowers`.

        The root always gets the same ones.

        Raises:
            DriverError: The disk failed.
        """
        diff = f"{directory}/diff"
        implied = f"{directory}/{IMPLIED}"
        with as_driver_error("unpack"):
            await on_disk(reset_root, diff)
            if lowers and os.path.getsize(implied):
                call = INHERIT_DIRECTORIES(
                    directory=Bind(diff, writable=True), implied=Bind(implied), lowers=[Bind(lower) for lower in lowers]
                )
                await self._workers.run(call)
            await on_disk(os.unlink, implied)


def reset_root(directory: str) -> None:
    """Give the root of a layer the owner and the mode that `/` has in every container of dockerd. Raises OSError.

    An archive of a temporary folder has an entry `./` with the mode 700, which would lock all other users out.
    """
    os.chown(directory, 0, 0)
    os.chmod(directory, LAYER_ROOT_MODE)


def _unpacking(directory: str, expects: str, *, hashed: bool, below: str | None) -> Call[UnpackedLayer]:
    """Return the call that unpacks a layer, and create its output file."""
    with as_driver_error("unpack"):
        implied = new_output_file(f"{directory}/{IMPLIED}")
    return UNPACK_LAYER(
        directory=Bind(f"{directory}/diff", writable=True),
        implied=implied,
        expects=expects,
        hashed=hashed,
        below=None if below is None else Bind(below) if below else "",
    )


def _tree_of(directory: str, layer: UnpackedLayer) -> Tree:
    return Tree(directory=directory, size=layer["size"], entries=layer["entries"], diff_id=layer["diff_id"])
