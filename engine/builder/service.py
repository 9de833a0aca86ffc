"""The interface of builds for the API: combines the parts, and owns the life cycle of a build.

Owns: a build is in the log before anything happens for it, and so is its end in all cases; its temporary data is
removed. archives.py, session_builds.py and control.py implement the clients' protocols.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING

import trio

from engine.aggregates.builder.build import BeginBuild, ReportBuildFailed, ReportBuildFinished
from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import ImageState
from engine.builder.cache.pruning import BuildCache
from engine.builder.cache.stores import Content
from engine.builder.documents.redaction import without_arguments, without_values
from engine.builder.exporters.image import Exporters
from engine.builder.progress import Progress
from engine.builder.results import Build, Settings
from engine.builder.server.history import History
from engine.builder.session.sessions import Sessions
from engine.builder.solver.frontend import Frontend
from engine.builder.solver.processes import Later, StepProcesses
from engine.builder.solver.solver import Solver
from engine.builder.solver.steps import Steps
from engine.builder.sources.remote import RemoteSources
from engine.builder.sources.sources import Sources
from engine.dockerfile.interface import DOCKERFILE_VERSION
from engine.errors import DriverError
from engine.llb.operations import Platform as WirePlatform
from engine.operations.context import EngineContext
from engine.operations.image.content.transfers import first_failure
from engine.operations.image.manager import ImageManager
from engine.planning.builder.cache_policy import Prune, Record
from engine.planning.builder.requests import ArchiveBuild
from engine.rpc.http2 import ByteStream, Stream
from engine.rpc.messages import to_message
from engine.rpc.proto import buildkit_pb2 as pb
from engine.rpc.proto import llb_pb2

if TYPE_CHECKING:
    from engine.builder.server.control import Control
    from engine.builder.server.session_builds import SessionBuilds

_LABEL = "org.mobyproject.buildkit.worker."
VERSION = pb.Version(package="ishmael", version="v0.13.0", dockerfile=DOCKERFILE_VERSION)
"""The version of BuildKit whose protocol is implemented."""


class Builds:
    """nursery: for the steps that several builds share. later: see StepProcesses."""

    def __init__(
        self,
        context: EngineContext,
        images: ImageManager,
        processes: StepProcesses,
        nursery: trio.Nursery,
        later: Later,
    ) -> None:
        trees, host_platform = context.drivers.build_trees, context.host_profile.platform
        self._context = context
        self.images = images
        self._later = later
        parallel = len(context.host_profile.rules.cpus) or 1
        self.trees = trees
        self.content = Content(context.drivers.blobs, context.drivers.layers)
        self.registry, self.archives = context.drivers.registry, context.drivers.archives
        self.clock, self.span_readers = context.clock, context.span_readers
        self.host = WirePlatform(
            os=host_platform.os, architecture=host_platform.architecture, variant=host_platform.variant
        )
        self.sessions = Sessions(trees, context.clock, context.entropy)
        self.processes = processes
        remote = RemoteSources(
            trees, self.sessions, context.drivers.registry, context.drivers.repositories, context.entropy
        )
        self.sources = Sources(context, images, self.content, self.sessions, remote)
        self.exporters = Exporters(context, self.content, images.registrar)
        self._steps = Steps(trees, self.processes, self.sessions)
        self.solver = Solver(context, trees, self.sources, self._steps, processes, nursery, parallel)
        self.frontend = Frontend(self.solver, self.sources, trees, context.clock)
        self.history = History(context)
        self.cache = BuildCache(context, trees, self.sessions.kept, self.in_use, context.config.builder)
        self.config = context.config.builder
        self._active: list[Build] = []
        self._under_way: dict[str, trio.CancelScope] = {}
        """By the client's id, for `/build/cancel`."""

    def in_use(self) -> Iterator[str]:
        """Yield parts and names of cache mounts that builds currently use."""
        yield from self.solver.writing
        yield from self._steps.caches.names()
        for build in self._active:
            yield from build.parts
            yield from build.temporary

    # -- clients -------------------------------------------------------------------------------------------------------

    async def build_archive(
        self,
        wish: ArchiveBuild,
        context: AsyncIterator[bytes],
        emit: Callable[[object], Awaitable[None]],
        cause: Cause,
    ) -> None:
        """See archives.py, and session_builds.py for a client with a session."""
        if wish.is_buildkit:
            await self._session_builds.serve(wish, context, emit, cause)
            return
        from engine.builder.server.classic import build_archive

        await build_archive(self, wish, context, emit, cause)

    def cancel(self, client_id: str) -> None:
        """Cancel a build by its client's id; nothing happens if there is none."""
        scope = self._under_way.get(client_id)
        if scope is not None:
            scope.cancel()

    async def cached(self) -> Sequence[Record]:
        """Return the records of the cache."""
        return await self.cache.records()

    async def prune(self, wanted: Prune, cause: Cause) -> Sequence[Record]:
        """Return the removed records."""
        return await self.cache.prune(wanted, "a prune of the cache of builds", cause)

    async def serve_grpc(self, transport: ByteStream, early: bytes, cause: Cause) -> None:
        """Serve BuildKit's protocol until the client disconnects."""
        await self._control.serve(transport, early, cause)

    async def serve_call(self, call: Stream, cause: Cause) -> None:
        """Serve one call of it that came on the API's own connection."""
        await self._control.server(cause)(call)

    @cached_property
    def _control(self) -> Control:
        from engine.builder.server.control import Control

        return Control(self)

    @cached_property
    def _session_builds(self) -> SessionBuilds:
        from engine.builder.server.session_builds import SessionBuilds

        return SessionBuilds(self)

    def worker(self) -> pb.Worker:
        """Describe the engine to clients. Without the label `snapshotter`, buildx refuses several platforms,
        attestations, OCI archives and separate caches."""
        labels = {"hostname": "ishmael"}
        if not self._context.config.classic_store:
            labels["snapshotter"] = "overlayfs"
        if addresses := self.processes.host_gateway():
            labels["moby.host-gateway-ip"] = addresses[0]
        emulated = (WirePlatform(os="linux", architecture=name) for name in self._context.drivers.host.emulated())
        return pb.Worker(
            id="ishmael",
            labels={_LABEL + name: value for name, value in labels.items()},
            platforms=[to_message(platform, llb_pb2.Platform) for platform in (self.host, *emulated)],
            version=VERSION,
        )

    async def serve_session(
        self, session_id: str, shared_key: str, methods: Sequence[str], transport: ByteStream, early: bytes
    ) -> None:
        """Serve a session, in which the client provides what its builds need."""
        await self.sessions.serve(session_id, shared_key, methods, transport, early)

    # -- the life of a build -------------------------------------------------------------------------------------------

    def new_id(self) -> str:
        return self._context.entropy.hex_id()

    def find_image(self, name: str) -> ImageState | None:
        return self._context.views.images.lookup(name)

    def images_named(self, name: str) -> Sequence[ImageState]:
        """Return the images of all platforms that a name stands for."""
        images, image = self._context.views.images, self.find_image(name)
        return () if image is None else images.of_index(images.index_of(image, name)) or (image,)

    @asynccontextmanager
    async def begun(
        self,
        settings: Settings,
        cause: Cause,
        *,
        frontend: str,
        options: Mapping[str, str],
        names: Sequence[str],
        client_id: str = "",
        reference: str = "",
        is_recorded: bool = True,
        progress: Progress | None = None,
    ) -> AsyncIterator[Build]:
        """Record a build in the log, and its end after the block. If the client disconnects, the build is cancelled.
        client_id: for cancelling it; reference: in the history. is_recorded: False for a client's query in the form
        of a build."""
        begin = BeginBuild(
            build_id=self.new_id(),
            at=self._context.clock.now_ns(),
            frontend=frontend,
            options=without_values(options),
            names=tuple(names),
            reference=reference or client_id,
        )
        async with self.images.staging.hold() as hold:
            build = Build(begin.build_id, cause, settings, hold, progress)
            build.options, build.reference = options, begin.reference or begin.build_id
            await self._record(build, begin, is_recorded=is_recorded)
            async with self._running(build, client_id, is_recorded=is_recorded):
                yield build

    @asynccontextmanager
    async def _running(self, build: Build, client_id: str, *, is_recorded: bool) -> AsyncIterator[None]:
        self._active.append(build)
        scope = trio.CancelScope()
        if client_id:
            self._under_way[client_id] = scope
        try:
            with scope:
                yield
            if scope.cancelled_caught:
                _raise_cancelled()
            now = self._context.clock.now_ns()
            finished = ReportBuildFinished(build_id=build.build_id, at=now, images=tuple(build.images))
            await self._record(build, finished, is_recorded=is_recorded)
        except BaseException as error:
            await self._record(build, self._failed(build, error, scope), is_recorded=is_recorded)
            raise
        finally:
            self._under_way.pop(client_id, None)
            self._active.remove(build)
            with trio.CancelScope(shield=True):
                with suppress(DriverError):  # the sweep tries again.
                    await self.sessions.kept.release(build)
                    for part in build.temporary:
                        await self.trees.discard(part)
            if is_recorded or build.vertices:
                self._later("sweep", self.cache.sweep)  # replaced results, and what could not be discarded

    async def _record(self, build: Build, command: Command, *, is_recorded: bool) -> None:
        if is_recorded:
            with trio.CancelScope(shield=True):
                await self._context.application.execute(command, cause=build.cause)

    def _failed(self, build: Build, error: BaseException, scope: trio.CancelScope) -> ReportBuildFailed:
        failure = first_failure(error)
        cancelled = scope.cancelled_caught or isinstance(failure, trio.Cancelled)
        words = "cancelled by the client" if cancelled else str(failure) or type(failure).__name__
        return ReportBuildFailed(
            build_id=build.build_id,
            at=self._context.clock.now_ns(),
            error=without_arguments(words, build.options),
            cancelled=cancelled,
        )


def _raise_cancelled() -> None:
    """`/build/cancel` was called: the waiting client gets the reason."""
    raise DriverError("build", "build cancelled")
