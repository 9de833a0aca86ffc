"""Implements `BlobStore` on a file system: verified content by digest.

Owns `<data-root>/content/`. A blob is written to a temporary file, hashed while writing, fsynced, and then renamed to
its digest, so every file in `sha256/` is complete. If two writers store the same digest, one file remains. Blobs that
can be resumed are written to `partial/` without verification, and hashed again when they continue.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any

import trio

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.manifest import CONFIG_BYTES_MAX
from engine.drivers.interfaces.storage import Progress
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.growing_blobs import GrowingBlobs
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout, hex_of
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, sync_path

READ_BYTES_MAX = CONFIG_BYTES_MAX
"""The configuration of an image is the largest blob that is read at once."""
_BATCH = 1 << 20
"""Chunks are collected to this size before a thread hashes and writes them. Calling a thread takes as long as hashing
100 KB."""


class LinuxBlobStore:
    """Implements `BlobStore`."""

    def __init__(self, layout: DataRootLayout, limiter: trio.CapacityLimiter) -> None:
        self._layout = layout
        self._limiter = limiter
        self.growing = GrowingBlobs(limiter)

    async def ingest(
        self,
        source: AsyncIterator[bytes],
        expected: Digest | None = None,
        *,
        size: int | None = None,
        progress: Progress | None = None,
        resume: bool = False,
    ) -> Descriptor:
        if expected is not None:
            hex_of(expected)
        with as_driver_error("ingest"):
            writer = await self._in_thread(_Writer, self._layout, expected if resume else None)
        try:
            if expected is None or size is None or not resume:
                digest = await self._store(writer, source, expected, size, progress)
            else:
                digest = await self._store_download(writer, source, expected, size, progress)
        except DriverError as error:
            if error.kind is ErrorKind.DISK_FULL:
                writer.discard_on_close()  # the disk is full, so do not keep a partial blob
            raise
        finally:
            await on_disk(writer.close)
        return Descriptor(media_type="application/octet-stream", digest=digest, size=writer.size)

    async def _store_download(
        self, writer: _Writer, source: AsyncIterator[bytes], expected: Digest, size: int, progress: Progress | None
    ) -> Digest:
        """Like `_store`, while others can read the blob from `growing`."""
        with self.growing.writing(expected, writer.fd, size) as blob:

            def advance(done: int, total: int) -> None:
                blob.advance(done)
                if progress is not None:
                    progress(done, total)

            blob.advance(min(writer.size, size))
            await self._store(writer, source, expected, size, advance)
            blob.is_verified = True
        return expected

    async def _store(
        self,
        writer: _Writer,
        source: AsyncIterator[bytes],
        expected: Digest | None,
        size: int | None,
        progress: Progress | None,
    ) -> Digest:
        """Write, verify and publish a blob."""
        await self._write(writer, source, size, progress)
        if size is not None and writer.size != size:
            if writer.size > size:
                writer.discard_on_close()
            raise _mismatch(f"expected {size} bytes, got {writer.size}")
        digest = writer.digest()
        if expected is not None and digest != expected:
            writer.discard_on_close()
            raise _mismatch(f"filesystem layer verification failed for digest {expected}")
        with as_driver_error("ingest"):
            await self._in_thread(writer.publish, self._layout.blob(digest))
        return digest

    async def _write(
        self, writer: _Writer, source: AsyncIterator[bytes], size: int | None, progress: Progress | None
    ) -> None:
        batch: list[bytes] = []
        length = 0
        async with _closing(source):
            async for chunk in source:
                batch.append(chunk)
                length += len(chunk)
                if size is not None and writer.size + length > size:
                    writer.discard_on_close()
                    raise _mismatch(f"more than the expected {size} bytes")
                if length >= _BATCH:
                    await self._flush(writer, batch, size, progress)
                    batch = []
                    length = 0
        if batch:
            await self._flush(writer, batch, size, progress)

    async def _flush(self, writer: _Writer, chunks: list[bytes], size: int | None, progress: Progress | None) -> None:
        with as_driver_error("ingest"):
            await self._in_thread(writer.write, chunks)
        if progress is not None:
            progress(writer.size, size or 0)

    async def _in_thread[T](self, function: Callable[..., T], *arguments: Any) -> T:
        return await trio.to_thread.run_sync(function, *arguments, limiter=self._limiter)

    async def partial(self, digest: Digest) -> int:
        try:
            return os.stat(self._layout.partial_blob(digest)).st_size
        except FileNotFoundError:
            return 0

    def path(self, digest: Digest) -> str:
        return self._layout.blob(digest)

    async def has(self, digest: Digest) -> bool:
        return os.path.exists(self._layout.blob(digest))

    async def read(self, digest: Digest) -> bytes:
        with as_driver_error("read blob"):
            return await self._in_thread(_read, self._layout.blob(digest))

    async def stream(self, digest: Digest, offset: int = 0) -> AsyncGenerator[bytes]:
        with as_driver_error("read blob"):
            fd = os.open(self._layout.blob(digest), os.O_RDONLY | os.O_CLOEXEC)
        with closing_fd(fd):
            os.lseek(fd, offset, os.SEEK_SET)
            while chunk := await self._in_thread(os.read, fd, _BATCH):
                yield chunk

    async def discard(self, digest: Digest) -> None:
        with as_driver_error("discard blob"):
            await on_disk(self._layout.discard, self._layout.blob(digest))
        await self.discard_partial(digest)

    async def discard_partial(self, digest: Digest) -> None:
        with as_driver_error("discard blob"):
            await on_disk(self._layout.discard, self._layout.partial_blob(digest))


def adopt(layout: DataRootLayout, path: str, digest: Digest) -> None:
    """Rename a file that is synced and hashed to its blob. Does nothing if the blob exists."""
    target = layout.blob(digest)
    if os.path.exists(target):
        return
    os.makedirs(layout.content, DIRECTORY_MODE, exist_ok=True)
    os.rename(path, target)
    sync_path(layout.content)


def link_or_copy(source: str, target: str) -> None:
    """Give a blob's file a second name, which outlives the first. On another file system, make a synced copy."""
    try:
        os.link(source, target)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EMLINK, errno.EPERM):
            raise
        shutil.copy2(source, target)
        sync_path(target)


class _Writer:
    """One blob being written. Its methods block, and run in threads one at a time.

    With `resumed`, it continues the partial blob of that digest, and keeps it if the stream breaks off.
    """

    def __init__(self, layout: DataRootLayout, resumed: Digest | None) -> None:
        layout.check_root()
        os.makedirs(layout.content, DIRECTORY_MODE, exist_ok=True)
        self._hash = hashlib.sha256()
        self.size = 0
        self._keeps_partial = resumed is not None
        if resumed is None:
            self._path = layout.new_temporary("blob", into=layout.content)
            self.fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        else:
            os.makedirs(layout.partial, DIRECTORY_MODE, exist_ok=True)
            self._path = layout.partial_blob(resumed)
            self.fd = _open_exclusively(self._path)
            while chunk := os.read(self.fd, _BATCH):
                self._hash.update(chunk)
                self.size += len(chunk)

    def write(self, chunks: list[bytes]) -> None:
        data = memoryview(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        self._hash.update(data)
        start = self.size
        self.size += len(data)
        while data:
            data = data[os.write(self.fd, data) :]
        # This starts writing the dirty pages back, and keeps them cached. `publish` then has little to wait for.
        os.posix_fadvise(self.fd, start, self.size - start, os.POSIX_FADV_DONTNEED)

    def digest(self) -> Digest:
        return Digest("sha256:" + self._hash.hexdigest())

    def publish(self, path: str) -> None:
        os.fsync(self.fd)
        os.chmod(self.fd, 0o644)
        os.rename(self._path, path)
        sync_path(os.path.dirname(path))

    def discard_on_close(self) -> None:
        """Do not keep the received data for a later attempt."""
        self._keeps_partial = False

    def close(self) -> None:
        os.close(self.fd)
        if self._keeps_partial:
            return
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)


def _open_exclusively(path: str) -> int:
    """Open and lock a file that no other task writes to.

    A cancelled task may still be about to close it. After waiting for that, the name may refer to another file or to
    none, so it is checked again.
    """
    while True:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(fd, fcntl.LOCK_EX)
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        os.close(fd)


@contextlib.asynccontextmanager
async def _closing(source: AsyncIterator[bytes]) -> AsyncIterator[None]:
    """Close a generator at the end of the block instead of at garbage collection, because it may hold a connection."""
    try:
        yield
    finally:
        if isinstance(source, AsyncGenerator):
            with trio.CancelScope(shield=True):
                await source.aclose()


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        body = file.read(READ_BYTES_MAX + 1)
    if len(body) > READ_BYTES_MAX:
        raise DriverError("read blob", f"blob is larger than {READ_BYTES_MAX} bytes", kind=ErrorKind.INVALID)
    return body


def _mismatch(message: str) -> DriverError:
    return DriverError("ingest", message, kind=ErrorKind.INVALID, retriable=True)
