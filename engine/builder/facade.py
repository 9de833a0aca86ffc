"""The builder as the API sees it, and the place where its components are put together."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial

from engine.aggregates.decider import Cause
from engine.builder.cache.images import CachedImages
from engine.builder.cache.import_export import CacheTransfers
from engine.builder.cache.pruning import BuildCache
from engine.builder.content.stores import Content
from engine.builder.drivers import BuildDrivers
from engine.builder.exporters.file_outputs import FileExporter
from engine.builder.exporters.image import ImagePacker
from engine.builder.exporters.image_outputs import ImageExporter
from engine.builder.frontends.builtin import FrontendRunner
from engine.builder.frontends.gateway import Gateway
from engine.builder.lifecycle import BuildLifecycle
from engine.builder.server.bridge import Bridge, BridgeDependencies
from engine.builder.server.classic import ClassicBuilds
from engine.builder.server.containers import ContainerDependencies
from engine.builder.server.control import Control
from engine.builder.server.failed_step import FailedStepExporter
from engine.builder.server.jobs import Job, JobDependencies
from engine.builder.server.session_builds import SessionBuilds
from engine.builder.session.sessions import Sessions
from engine.builder.session.source_cache import SourceCache
from engine.builder.solver.executor import StepExecutor
from engine.builder.solver.processes import StepProcesses
from engine.builder.solver.slots import StepSlots
from engine.builder.solver.solver import Solver
from engine.builder.sources.remote import RemoteSources
from engine.builder.sources.sources import Sources
from engine.builder.worker import Worker
from engine.config.daemon import DaemonConfig
from engine.eventlog.store import StateStore
from engine.lib.concurrency.quotas import Charge
from engine.lib.errors import DriverError
from engine.lib.rpc.http2 import ByteStream, Stream
from engine.planning.builder.cache_policy import Prune, Record
from engine.planning.builder.requests import ArchiveBuild
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.retention import RetentionPolicy


class Builder:
    """Serves `POST /build`, BuildKit's gRPC protocol and the build cache.

    Args:
        span_readers: Get the OpenTelemetry spans that clients send.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: BuildDrivers,
        config: DaemonConfig,
        images: ImageReactor,
        processes: StepProcesses,
        retention: RetentionPolicy,
        span_readers: Sequence[Callable[[bytes], None]],
    ) -> None:
        trees = drivers.trees
        tasks = processes.tasks
        worker = Worker(drivers.host, config, images.host_platform, processes.host_gateway)
        content = Content(drivers.blobs, drivers.layers)
        source_cache = SourceCache(trees, store.clock)
        self._sessions = sessions = Sessions(trees, source_cache, store.clock, store.entropy)
        self._cache = BuildCache(
            store, trees, source_cache, CachedImages(store, images), self._in_use, config.builder, retention
        )
        self._schedule_sweep = partial(tasks.retry_later, "sweep", self._cache.sweep)
        self._lifecycle = BuildLifecycle(store, trees, worker, images.staging, source_cache, self._schedule_sweep)

        remote = RemoteSources(trees, sessions, source_cache, drivers.registry, drivers.repositories, store.entropy)
        sources = Sources(store, drivers, config.builder.egress, images, content, sessions, remote)
        slots = StepSlots(config.builder.steps_max, config.builder.builds_max)
        self._executor = StepExecutor(trees, processes, sessions, slots)
        packer = ImagePacker(store, trees, content, images)
        self._solver = solver = Solver(store, trees, sources, self._executor, processes, packer, tasks.nursery)
        frontend = FrontendRunner(drivers.dockerfiles(), solver, sources, trees, store.clock)
        gateway = Gateway(store, trees, frontend, solver, processes, worker)

        caches = CacheTransfers(store, drivers.registry, content, sessions, packer, self._executor.caches, images)

        bridge_dependencies = BridgeDependencies(
            worker=worker,
            frontend=frontend,
            gateway=gateway,
            solver=solver,
            caches=caches,
            trees=trees,
            entropy=store.entropy,
            containers=ContainerDependencies(executor=self._executor, processes=processes, entropy=store.entropy),
        )
        job_dependencies = JobDependencies(
            clock=store.clock,
            trees=trees,
            host=worker.platform,
            solver=solver,
            caches=caches,
            packer=packer,
            image_exporter=ImageExporter(store, drivers.archives, images, content, sessions, packer),
            file_exporter=FileExporter(trees, sessions, store.clock, store.entropy),
            failed_step_exporter=FailedStepExporter(trees, packer, images.registrar, store.clock),
        )
        new_bridge = partial(Bridge, bridge_dependencies)
        new_job = partial(Job, job_dependencies)
        self._classic_builds = ClassicBuilds(store, trees, self._lifecycle, frontend, solver, caches, packer)
        self._session_builds = SessionBuilds(store, trees, self._lifecycle, new_job, new_bridge)
        self._control = Control(store, self._lifecycle, sessions, self._cache, new_job, new_bridge, span_readers)

    async def build_archive(
        self,
        request: ArchiveBuild,
        context: AsyncIterator[bytes],
        emit: Callable[[object], Awaitable[None]],
        cause: Cause,
    ) -> None:
        """Serve `POST /build`, whose body is `context`."""
        server = self._session_builds if request.is_buildkit else self._classic_builds
        await server.serve(request, context, emit, cause)

    def cancel(self, client_id: str) -> None:
        """Cancel a build by the id that its client chose. Nothing happens if there is none."""
        self._lifecycle.cancel(client_id)

    async def serve_grpc(self, transport: ByteStream, early: bytes, cause: Cause, header_charge: Charge | None) -> None:
        """Serve BuildKit's protocol until the client disconnects."""
        await self._control.serve(transport, early, cause, header_charge)

    async def serve_call(self, call: Stream, cause: Cause) -> None:
        """Serve one call of BuildKit's protocol that arrived on the API's own connection."""
        await self._control.server(cause)(call)

    async def serve_session(
        self, session_id: str, shared_key: str, methods: Sequence[str], transport: ByteStream, early: bytes
    ) -> None:
        """Serve a session, in which the client provides what its builds need."""
        await self._sessions.serve(session_id, shared_key, methods, transport, early)

    async def cached(self) -> Sequence[Record]:
        """Return the records of the build cache."""
        return await self._cache.records()

    async def prune(self, selection: Prune, cause: Cause) -> Sequence[Record]:
        """Remove records from the build cache, and return them."""
        try:
            return await self._cache.prune(selection, cause)
        except DriverError:
            self._schedule_sweep()  # The records are gone already, so another prune would not find their files.
            raise

    async def collect_garbage(self) -> None:
        """Keep the build cache within the limits of its policy."""
        await self._cache.clean_up()

    def _in_use(self) -> Iterator[str]:
        """Yield the snapshots and the names of the cache mounts that builds currently use."""
        yield from self._solver.writing
        yield from self._executor.caches.names()
        for build in self._lifecycle.in_use():
            yield from build.snapshots
            yield from build.temporary
