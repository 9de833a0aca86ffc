"""Lets a task read a blob while it is being downloaded, without slowing the download."""

import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator

import trio

from engine.aggregates.values.ids import Digest
from engine.lib.files import closing_fd

_READ_BYTES = 1 << 20


class GrowingBlob:
    """One attempt to store a blob. Its file is only appended to, so a reader sees the bytes that are verified later.

    Attributes:
        is_verified: The attempt has ended, and its bytes had the expected digest.
    """

    def __init__(self, fd: int, size: int, limiter: trio.CapacityLimiter) -> None:
        self._fd = fd
        self._size = size
        self._limiter = limiter
        self._written = 0
        self._changed = trio.Event()
        self.ended = trio.Event()
        self.is_verified = False

    def advance(self, written: int) -> None:
        """Announce how many bytes the file has now."""
        self._written = written
        self._changed.set()
        self._changed = trio.Event()

    @contextlib.asynccontextmanager
    async def open(self, on_progress: Callable[[int], None]) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield the blob's bytes from its start. They end early if the attempt fails. Call it before the attempt ends.

        Args:
            on_progress: Gets the number of bytes that were read so far.
        Raises:
            OSError: The file cannot be opened or read.
        """
        with closing_fd(os.dup(self._fd)) as fd:
            async with contextlib.aclosing(self._chunks(fd, on_progress)) as chunks:
                yield chunks

    async def _chunks(self, fd: int, on_progress: Callable[[int], None]) -> AsyncGenerator[bytes]:
        offset = 0
        while offset < self._size and (self.is_verified or not self.ended.is_set()):
            if offset == self._written:
                await self._changed.wait()
                continue
            length = min(self._written - offset, _READ_BYTES)
            chunk = await trio.to_thread.run_sync(os.pread, fd, length, offset, limiter=self._limiter)
            if not chunk:
                raise OSError("the blob was truncated")
            offset += len(chunk)
            yield chunk
            on_progress(offset)


class GrowingBlobs:
    """The blobs that are being downloaded, by digest."""

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        self._limiter = limiter
        self._blobs: dict[Digest, GrowingBlob] = {}
        self._added = trio.Event()

    @contextlib.contextmanager
    def writing(self, digest: Digest, fd: int, size: int) -> Iterator[GrowingBlob]:
        """Offer a file to readers during the block. `size` is that of the complete blob."""
        blob = self._blobs[digest] = GrowingBlob(fd, size, self._limiter)
        self._added.set()
        self._added = trio.Event()
        try:
            yield blob
        finally:
            if self._blobs.get(digest) is blob:
                del self._blobs[digest]
            blob.ended.set()
            blob.advance(size if blob.is_verified else 0)  # wakes the readers

    async def wait_for(self, digest: Digest) -> GrowingBlob:
        """Return the current attempt to store a blob, or wait for the next one."""
        while digest not in self._blobs:
            await self._added.wait()
        return self._blobs[digest]
