"""The entry point for operations on images, and their background tasks.

It combines pull, push, load, commit, names, removal and collection, which share the same holds and downloads.
"""

from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import trio

from engine.aggregates.catalog import TRANSFER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.image.transfer import ReportTransferFailed
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import ChainID, Digest, ImageID
from engine.aggregates.values.image.commit import CommitRequest
from engine.aggregates.values.image.platform import Platform
from engine.config.daemon import DaemonConfig
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.planning.image.requests import ImportRequest, LoadRequest, PullRequest, PushRequest
from engine.projections.images import Resolved
from engine.reactors.image.attestations import AttestationPuller, read_statements
from engine.reactors.image.commit import ImageCommitter
from engine.reactors.image.content.compression import Compression
from engine.reactors.image.content.discards import Discarder
from engine.reactors.image.content.downloads import UNLIMITED, Downloads
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.recorded_layers import RecordedLayers
from engine.reactors.image.content.staging import StagingArea
from engine.reactors.image.content.transfers import LEASE_KEPT_NS, NAME
from engine.reactors.image.content.uploads import Uploads
from engine.reactors.image.drivers import ImageDrivers
from engine.reactors.image.image_configs import ImageConfigs
from engine.reactors.image.load import ImageLoader
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.progress import Emit
from engine.reactors.image.pull import ImagePuller, RemoteImage
from engine.reactors.image.push import Gate, ImagePusher
from engine.reactors.image.registrar import ImageRegistrar
from engine.reactors.image.registry_queries import RegistryQueries
from engine.reactors.image.removal import ContentCollector, ImageRemover
from engine.reactors.image.save import ImageSaver
from engine.reactors.image.selection import Selection, Selector
from engine.reactors.image.url_imports import fetched
from engine.reactors.placements import Placements


class ImageReactor:
    """The entry point for operations on images, such as pull, push, load and commit.

    It creates the object for each operation and delegates to it. Call `recover` first, and then start `run`.

    Args:
        retry_step_s: How many seconds the delay grows with each retry of a failed download.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: ImageDrivers,
        config: DaemonConfig,
        host_platform: Platform,
        placements: Placements,
        retry_step_s: float = 5.0,
    ) -> None:
        blobs = drivers.blobs
        layers = drivers.layers
        self._store = store
        self._drivers = drivers
        self._deletes_unused = bool(config.disk.images_unused_for)
        self.host_platform = host_platform
        self.configs = ImageConfigs(blobs)
        self.holds = Holds()
        store.claims.holders.append(lambda key: key[0] is ObjectKind.IMAGE and self.holds.has_image(key[1]))
        self.queries = RegistryQueries(drivers.registry)
        self.enforcer = PolicyEnforcer(store, drivers.registry, drivers.signatures, config.image_policy)
        self.registrar = ImageRegistrar(store, host_platform, placements)
        self.downloads = Downloads(
            drivers.registry,
            blobs,
            parallel=config.max_concurrent_downloads,
            attempts=config.max_download_attempts,
            retry_step_s=retry_step_s,
        )
        self._uploads = Uploads(
            drivers.registry, blobs, views=store.views.images, parallel=config.max_concurrent_uploads
        )
        discarder = Discarder(store, blobs, layers)
        selector = Selector(store.views.images, self.configs, host_platform, is_classic=config.classic_store)
        attestations = AttestationPuller(store.views.images, drivers.registry, blobs, self.downloads)
        self.staging = StagingArea(store, blobs, layers, self.holds, discarder)
        self._puller = ImagePuller(
            store,
            drivers,
            self.downloads,
            self.registrar,
            self.holds,
            self.enforcer,
            None if config.classic_store else attestations,
        )
        self.recorded_layers = RecordedLayers(store.views.images, layers)
        self.compression = Compression(store, blobs, layers, drivers.archives)
        self._pusher = ImagePusher(
            store, self._uploads, selector, self.registrar, self.compression, self.staging, self.recorded_layers
        )
        self._loader = ImageLoader(store, drivers, self.registrar, self.holds, self.staging)
        self._committer = ImageCommitter(store, drivers, self.registrar, self.staging)
        self._saver = ImageSaver(store, drivers.archives, self.holds, self.recorded_layers, selector)
        self._remover = ImageRemover(store, blobs, layers, self.holds)
        self._collector = ContentCollector(store, layers, self.holds, discarder)

    def configure(self, config: DaemonConfig) -> None:
        """Apply a reloaded image policy and the limits for downloads and uploads, also to transfers in progress."""
        self.enforcer.policy = config.image_policy
        self.downloads.configure(parallel=config.max_concurrent_downloads, attempts=config.max_download_attempts)
        self._uploads.limiters.resize(config.max_concurrent_uploads or UNLIMITED)

    async def recover(self) -> int:
        """Mark the pulls, pushes, loads, imports and commits that the previous engine left unfinished as failed.

        Unused blobs and layers are then deleted, except those that a transfer had reserved for a retry. Unfinished
        image removals are completed later, by `run`.

        Returns:
            The number of discarded blobs and layers.
        """
        for transfer_id in self._store.log.live(TRANSFER):
            failed = ReportTransferFailed(
                transfer_id=transfer_id,
                error="interrupted by a restart of the engine",
                kept_until=self._store.clock.now_ns() + LEASE_KEPT_NS,
            )
            await self._store.report(NAME, "start-up", failed)
        await self._committer.recover()
        return await self._collector.collect("a start")

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background tasks for downloads, image removals and garbage collection until cancelled.

        `after` is the position in the event log from which new removal requests are read.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(self.downloads.run)
            await nursery.start(self._remover.run, after)
            await nursery.start(self._collector.run)
            task_status.started()

    async def prune(self, occasion: str = "a prune") -> int:
        """Discard unused content, including that of failed pulls. Return the number of blobs and layers."""
        return await self._collector.prune(occasion)

    async def borrowed_layers(self) -> Mapping[ChainID, str]:
        """Return the layers that share their files with a snapshot in the build cache, each with the snapshot's id.

        The shared files stay on disk until both the layer and the snapshot are gone.
        """
        return await self._drivers.layers.borrowed()

    async def collect_unused(self) -> int:
        """Delete unused blobs and layers, and return their number. Those kept for retrying a failed pull stay."""
        return await self._collector.collect("a repair of drift")

    async def collect_kept(self, kept_ids: Collection[str]) -> None:
        """Delete the blobs and layers that are stored only so that `docker undo` can restore certain removed images.

        `kept_ids` are the ids of the undo records of these images.
        """
        await self._collector.collect("the end of a kept image", kept_ids)

    async def expire(self, now_ns: int) -> None:
        """Delete the blobs and layers that failed transfers kept for a retry, if their time is up at `now_ns`."""
        await self._collector.expire(now_ns)

    @asynccontextmanager
    async def reserved(self, names: Iterable[str]) -> AsyncIterator[None]:
        """Keep the images with these names from being deleted to free space. Unknown names are skipped."""
        async with self.holds.hold() as hold:
            for name in names if self._deletes_unused else ():
                with suppress(Rejected):
                    await hold.add(blobs=(Digest(self._store.views.images.find(name).image_id),))
            yield

    async def statements(
        self, image: Resolved, predicate_types: Collection[str], *, with_bodies: bool
    ) -> list[dict[str, object]]:
        """Return the in-toto statements of an image's attestations, such as its SBOM or provenance.

        `predicate_types` selects the kinds of statements; if it is empty, all are returned. Without `with_bodies`, only
        their descriptors and types are returned. Raises Rejected and DriverError.
        """
        return await read_statements(
            self._drivers.blobs, self._store.views.images, image, predicate_types, with_bodies=with_bodies
        )

    async def pull(self, request: PullRequest, emit: Emit, cause: Cause) -> ImageID:
        async with self._collecting_on_failure():
            return await self._puller.pull(request, emit, cause)

    async def look_up(self, request: PullRequest, hold: Hold, cause: Cause) -> RemoteImage:
        async with self._collecting_on_failure():
            return await self._puller.look_up(request, hold, cause)

    async def complete(self, image: RemoteImage, emit: Emit, cause: Cause) -> None:
        async with self._collecting_on_failure():
            await self._puller.complete(image, emit, cause)

    async def push(
        self,
        request: PushRequest,
        emit: Emit,
        cause: Cause,
        built: Selection | None = None,
        gate: Gate = trio.lowlevel.checkpoint,
    ) -> None:
        await self._pusher.push(request, emit, cause, built, gate)

    async def load(
        self, archive: AsyncIterator[bytes], request: LoadRequest, emit: Emit, cause: Cause
    ) -> tuple[ImageID, ...]:
        async with self._collecting_on_failure():
            return await self._loader.load(archive, request, emit, cause)

    async def import_image(
        self, archive: AsyncIterator[bytes], request: ImportRequest, emit: Emit, cause: Cause
    ) -> ImageID:
        async with AsyncExitStack() as stack:
            if request.url:
                archive = await stack.enter_async_context(fetched(self._drivers.registry, request.url, emit))
            await stack.enter_async_context(self._collecting_on_failure())
            return await self._loader.import_image(archive, request, cause)

    async def commit(self, state: ContainerState, request: CommitRequest, cause: Cause) -> ImageID:
        return await self._committer.commit(state, request, cause)

    def save(self, names: Sequence[str], cause: Cause, platforms: Sequence[Platform] = ()) -> AsyncIterator[bytes]:
        return self._saver.save(names, cause, platforms)

    @asynccontextmanager
    async def _collecting_on_failure(self) -> AsyncIterator[None]:
        """Discard content without a lease at once if the block fails.

        That is the layers of an incomplete archive, or everything that was fetched if the disk is full.
        """
        try:
            yield
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._collector.collect("the end of a failed transfer")
            raise
