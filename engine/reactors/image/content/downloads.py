"""Downloads blobs from registries. Concurrent pulls that need the same blob from one registry share a download.

Pulls from different registries never share one. Otherwise a malicious registry could stall other pulls by listing their
blob and sending it very slowly.

A download is cancelled when the last pull that needs it has ended. A large blob is fetched in ranges (ranges.py).

An interrupted download resumes with a Range request, even in a later pull after a failure or a crash. If a blob that
was received in parts has the wrong digest, it is fetched once more as a whole. If a mirror cannot deliver it, the next
mirror or the registry is asked.
"""

import enum
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from typing import Any, cast

import trio

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import BlobRoute, Credentials, Registry
from engine.drivers.interfaces.storage import BlobStore
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.keyed_tasks import KeyedLimiters
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, ErrorKind, most_relevant_error
from engine.lib.retries import report_retry, reporting_retries_to
from engine.reactors.image.content.ranges import RANGED_BYTES_MIN, read_ranges

logger = logging.getLogger("ishmael.images")

UNLIMITED = 1 << 30


class Phase(enum.Enum):
    """The progress of a download."""

    BEGUN = "begun"
    WAITING = "waiting"
    DOWNLOADING = "downloading"
    RETRYING = "retrying"
    VERIFYING = "verifying"
    DONE = "done"
    FAILED = "failed"


class Download:
    """The state of one blob download, which several pulls may be waiting for.

    Attributes:
        received: The bytes received so far.
        retries: How often it has entered the phase RETRYING.
        retry_in_s: The delay before the next attempt, in the phase RETRYING.
        watchers: The number of tasks that need the blob.
        owns_partial: Whether this download resumes, and writes to, the blob's partial file on disk. If a blob is
            downloaded from several registries at once, only the first download does.
    """

    def __init__(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> None:
        self.reference = reference
        self.descriptor = descriptor
        self.credentials = credentials
        self.phase = Phase.BEGUN
        self.received = 0
        self.retries = 0
        self.retry_in_s = 0.0
        self.retry_reason = ""
        self.error: DriverError | None = None
        self.watchers = 0
        self.owns_partial = False
        self.attempt = 1
        self.has_used_ranges = False
        self.route = BlobRoute()
        self.scope = trio.CancelScope()
        self._changed = Notifier()

    @property
    def ended(self) -> bool:
        return self.phase in (Phase.DONE, Phase.FAILED)

    def enter(self, phase: Phase) -> None:
        self.phase = phase
        self._changed.notify()

    def fail(self, error: DriverError) -> None:
        self.error = error
        self.enter(Phase.FAILED)

    async def announce_retry(self, reason: str, delay_s: float) -> bool:
        self.retries += 1
        self.retry_reason, self.retry_in_s = reason, delay_s
        self.enter(Phase.RETRYING)
        await trio.lowlevel.checkpoint()
        return True

    async def wait_for_change(self, phase: Phase, retries: int) -> None:
        """Wait until the phase or the number of retries is another."""
        while self.phase is phase and self.retries == retries:
            await self._changed.next.wait()

    async def wait(self) -> None:
        """Wait for the end, and report each retry as one of this task. Raises DriverError if the download failed."""
        while not self.ended:
            phase, retries = self.phase, self.retries
            if phase is Phase.RETRYING:
                await report_retry(self.retry_reason, self.retry_in_s)
            await self.wait_for_change(phase, retries)
        if self.error is not None:
            raise self.error.again()


class Downloads:
    """Downloads blobs, and lets concurrent pulls share a download. Start `run` before calling other async methods.

    Args:
        registry: The source of blobs.
        blobs: The store that receives the blobs.
        parallel: The maximum number of concurrent layer downloads from each registry; 0 for no limit.
        attempts: How often the download of a blob is tried.
        retry_step_s: Added to the delay before each further attempt.
    """

    def __init__(
        self, registry: Registry, blobs: BlobStore, *, parallel: int = 3, attempts: int = 5, retry_step_s: float = 5.0
    ) -> None:
        self._registry = registry
        self._blobs = blobs
        self._limiters = KeyedLimiters(UNLIMITED)
        self.configure(parallel=parallel, attempts=attempts)
        self._retry_step_s = retry_step_s
        self._in_progress: dict[Digest, dict[str, Download]] = {}
        """By digest and registry."""
        self._nursery: trio.Nursery | None = None

    def configure(self, *, parallel: int, attempts: int) -> None:
        """Set the number of concurrent layer downloads per registry (0: no limit), and of attempts per blob."""
        self._limiters.resize(parallel or UNLIMITED)
        self._attempts = max(attempts, 1)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await Bulkhead("downloads").supervise(trio.sleep_forever)

    async def fetch(
        self,
        reference: Reference,
        descriptor: Descriptor,
        credentials: Credentials | None,
        watch: Callable[[Download], Awaitable[None]] = Download.wait,
        *,
        is_layer: bool = True,
    ) -> None:
        """Download a blob, or join a download of it that is in progress, and return when the blob is stored.

        `watch` receives the `Download`. It must wait for the end, and raise the download's error if there is one. A
        download that another pull began may fail because of that pull's reference, descriptor or credentials. If these
        differ from the caller's, the download is tried again.

        Raises:
            DriverError: The download with the caller's own arguments has failed.
        """
        while True:
            async with self.fetching(reference, descriptor, credentials, is_layer=is_layer) as download:
                try:
                    return await watch(download)
                except DriverError:
                    source = (download.reference, download.descriptor, download.credentials)
                    if download.error is None or source == (reference, descriptor, credentials):
                        raise

    @asynccontextmanager
    async def fetching(
        self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None, *, is_layer: bool = True
    ) -> AsyncIterator[Download]:
        """Yield the running download of a blob, starting one if there is none.

        Several tasks can share the download. It is cancelled when the last of them leaves its `async with` block.
        """
        download = self._in_progress.get(descriptor.digest, {}).get(reference.domain)
        if download is None:
            download = self._begin(Download(reference, descriptor, credentials), is_layer)
        download.watchers += 1
        try:
            yield download
        finally:
            download.watchers -= 1
            if download.watchers == 0:
                self._forget(download)
                download.scope.cancel()

    def watchers(self, digest: str) -> int:
        """Return the number of tasks that wait for a blob in progress."""
        return sum(download.watchers for download in self._in_progress.get(Digest(digest), {}).values())

    def _begin(self, download: Download, is_layer: bool) -> Download:
        assert self._nursery is not None, "downloads are not running"
        by_registry = self._in_progress.setdefault(download.descriptor.digest, {})
        download.owns_partial = not by_registry
        by_registry[download.reference.domain] = download
        self._nursery.start_soon(self._run, download, is_layer, name=f"download {download.descriptor.digest}")
        return download

    def _forget(self, download: Download) -> None:
        by_registry = self._in_progress.get(download.descriptor.digest, {})
        if by_registry.get(download.reference.domain) is not download:
            return
        del by_registry[download.reference.domain]
        if not by_registry:
            del self._in_progress[download.descriptor.digest]

    async def _run(self, download: Download, is_layer: bool) -> None:
        limiter = self._limiters[download.reference.domain]
        with download.scope, reporting_retries_to(download.announce_retry):
            try:
                if is_layer and limiter.available_tokens < 1:
                    download.enter(Phase.WAITING)
                async with limiter if is_layer else nullcontext():
                    await self._fetch_from_any_host(download)
                download.enter(Phase.DONE)
            except DriverError as error:
                download.fail(error)
            except Exception as error:
                logger.exception("a download failed unexpectedly")
                cause = most_relevant_error(error)
                download.fail(DriverError("pull", str(cause) or type(cause).__name__))
            finally:
                self._forget(download)

    async def _fetch_from_any_host(self, download: Download) -> None:
        route = download.route
        while True:
            try:
                return await self._fetch(download)
            except DriverError as error:
                if not route.mirror or error.kind is ErrorKind.DISK_FULL:
                    raise
                logger.warning("mirror %s has not delivered %s: %s", route.mirror, download.descriptor.digest, error)
            route.avoided |= {route.mirror}
            route.mirror = ""
            download.attempt = 1

    async def _fetch(self, download: Download) -> None:
        digest = download.descriptor.digest
        from_scratch = False
        while not await self._blobs.has(digest):
            start = await self._blobs.partial(digest) if download.owns_partial else 0
            attempt = download.attempt
            download.received = start
            download.enter(Phase.DOWNLOADING)
            try:
                await self._ingest(download, start, in_ranges=not (from_scratch or download.route.avoided))
            except DriverError as error:
                came_in_parts = start or download.attempt > attempt or download.has_used_ranges
                if error.kind is not ErrorKind.INVALID:
                    await self._wait_to_retry(download, error)
                elif from_scratch or not came_in_parts:
                    raise  # the registry's blob itself is wrong
                from_scratch = error.kind is ErrorKind.INVALID

    async def _ingest(self, download: Download, start: int, *, in_ranges: bool) -> None:
        """Store the blob's bytes from `start` on. Raises DriverError."""
        descriptor = download.descriptor

        def progress(done: int, _total: int) -> None:
            download.received = done
            if done >= descriptor.size:
                download.enter(Phase.VERIFYING)

        failure: DriverError | None = None
        async with trio.open_nursery() as nursery:
            stream = self._stream(download, start, nursery if in_ranges else None)
            try:
                await self._blobs.ingest(
                    stream, descriptor.digest, size=descriptor.size, progress=progress, resume=download.owns_partial
                )
            except DriverError as error:
                failure = error  # raised outside the nursery, which would wrap it in a group
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _stream(self, download: Download, start: int, nursery: trio.Nursery | None) -> AsyncIterator[bytes]:
        """Yield the blob's bytes from `start` on as one stream, across interruptions of the connection.

        Ranges are requested in `nursery`; without one, a single connection is used.
        """
        offset = start
        size = download.descriptor.size
        if nursery is not None and size - offset >= RANGED_BYTES_MIN:
            fetch = partial(
                self._registry.blob_range, download.reference, download.descriptor.digest, download.credentials
            )
            async with aclosing(read_ranges(fetch, offset, size, nursery)) as ranges:
                async for chunk in ranges:
                    download.has_used_ranges = True
                    offset += len(chunk)
                    yield chunk
        while offset < size:
            interruption = None
            try:
                source = self._registry.blob(
                    download.reference, download.descriptor.digest, download.credentials, offset, download.route
                )
                async with aclosing(cast(Any, source)) as chunks:
                    async for chunk in chunks:
                        if download.phase is Phase.RETRYING:
                            download.enter(Phase.DOWNLOADING)
                        offset += len(chunk)
                        yield chunk
            except DriverError as error:
                interruption = error
            if offset < size:
                message = f"unexpected EOF: the registry sent {offset} bytes, but the manifest gives the size {size}"
                await self._wait_to_retry(download, interruption or DriverError("pull", message, retriable=True))
                download.enter(Phase.DOWNLOADING)

    async def _wait_to_retry(self, download: Download, error: DriverError) -> None:
        """Wait before the next attempt, or raise the error.

        It is raised after the last attempt, if it is not retriable, for a full disk, which only the user can change,
        and if the registry is unavailable: the driver has waited for as long as its policy allows.
        """
        is_final = not error.retriable or error.kind in (ErrorKind.DISK_FULL, ErrorKind.UNAVAILABLE)
        if is_final or download.attempt >= self._attempts:
            raise error
        logger.info("download of %s failed, attempt %d: %s", download.descriptor.digest, download.attempt, error)
        await download.announce_retry(error.message, self._retry_step_s * download.attempt)
        download.attempt += 1
        await trio.sleep(download.retry_in_s)
