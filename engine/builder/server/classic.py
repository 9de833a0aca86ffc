"""`POST /build`: a build whose context is sent as a tar, with the same solver as every other build.

transcript.py has the messages for steps. Source: moby daemon/builder/dockerfile/builder.go,
daemon/builder/remotecontext/detect.go.
"""

from collections.abc import AsyncIterator, Iterator, Mapping
from itertools import islice

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ImageID
from engine.builder.build import Build, Settings
from engine.builder.cache.import_export import OLD_EXPORT, CacheTransfers
from engine.builder.documents.outputs import Exporter
from engine.builder.exporters.image import ImagePacker, Product
from engine.builder.frontends.builtin import FrontendRunner
from engine.builder.lifecycle import BuildLifecycle
from engine.builder.server.transcript import transcript
from engine.builder.solver.entitlements import HOST_NETWORK
from engine.builder.solver.executor import ProcessFailedError
from engine.builder.solver.solver import SolveError, Solver
from engine.builder.sources.ignore_files import encoding_error
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.contexts import IGNORE_FILE, dockerfile_paths
from engine.formats.dockerfile.interface import DOCKERFILE, BuiltImage, InstructionError, Outcome, Request
from engine.formats.llb.graph import Graph
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.builder.requests import ArchiveBuild
from engine.reactors.image.progress import Emit


class ClassicBuilds:
    """Serves `POST /build` with the behaviour and the messages of Docker's classic builder."""

    def __init__(
        self,
        store: StateStore,
        trees: BuildTrees,
        lifecycle: BuildLifecycle,
        frontend: FrontendRunner,
        solver: Solver,
        caches: CacheTransfers,
        packer: ImagePacker,
    ) -> None:
        self._store = store
        self._lifecycle = lifecycle
        self._worker = lifecycle.worker
        self._frontend = frontend
        self._solver = solver
        self._caches = caches
        self._packer = packer
        self._trees = trees

    async def serve(self, request: ArchiveBuild, context: AsyncIterator[bytes], emit: Emit, cause: Cause) -> None:
        """Run a build, and emit its JSON stream.

        Errors in the request or in the Dockerfile's syntax are raised before the first message, as Rejected or
        DriverError.
        """
        settings = Settings(
            network=request.network,
            pull=request.pull,
            is_classic=True,
            cache_from=self._cache_from(request),
            entitlements=self._worker.entitlements([HOST_NETWORK] if request.network == "host" else []),
            credentials=request.credentials,
            platform=self._worker.platform,
        )
        names = tuple(map(str, request.names))
        opening = self._lifecycle.open_build(
            settings, cause, frontend=DOCKERFILE, options=request.options, names=names, client_id=request.build_id
        )
        async with opening as build:
            imports = [
                Exporter(type="registry", attributes={"ref": name})
                for name in request.cache_from
                if self._store.views.images.lookup(name)
            ]
            has_old_cache = await self._caches.load(build, imports)
            if not request.remote:
                snapshot = build.temporary_snapshot(self._store.entropy.hex_id())
                await self._trees.receive(snapshot, context, preload=_frontend_files(request.options["filename"]))
                build.contexts = {"context": (snapshot,), "dockerfile": (snapshot,)}
                await self._check_dockerfile(snapshot, request.options["filename"])
                # The client has applied this file, even if the frontend reads the Dockerfile's own instead.
                if error := await encoding_error(self._trees, (snapshot,), (IGNORE_FILE,)):
                    raise Rejected(Reason.INVALID, error)
            image = await self._convert(build, request, emit)
            if has_old_cache and not request.quiet:
                await emit({"stream": OLD_EXPORT})
            try:
                tree = await self._solve(build, image, request, emit)
            except SolveError as failed:
                raise _classic_error(failed) from failed
            product = Product(image=image, tree=tree, cache="layers")
            image_id = await self._packer.to_image(build, product, request.names, is_classic=True)
        await _report_image(image_id, request, emit)

    async def _check_dockerfile(self, snapshot: str, name: str) -> None:
        """Docker's classic builder has its own message for a missing one."""
        names = (name, name.lower()) if name == "Dockerfile" else (name,)
        if not await self._trees.read((snapshot,), names, length=1):
            raise Rejected(Reason.SYSTEM, f"Cannot locate specified Dockerfile: {name}")

    def _cache_from(self, request: ArchiveBuild) -> tuple[ImageID, ...] | None:
        images = [self._store.views.images.lookup(name) for name in request.cache_from]
        return tuple(state.image_id for state in images if state is not None) if request.cache_from else None

    async def _convert(self, build: Build, request: ArchiveBuild, emit: Emit) -> BuiltImage:
        """Run the frontend.

        An instruction's error, such as a missing base image, is in the stream: only then docker-py raises BuildError.
        """
        frontend_request = Request(options=request.options, session="", platform=self._worker.platform, is_classic=True)
        try:
            outcome = await self._frontend.run(build, frontend_request)
        except InstructionError as error:
            await emit({"stream": f"{error.heading}\n"})
            raise
        if not isinstance(outcome, Outcome) or len(outcome.images) != 1:
            raise Rejected(Reason.INVALID, "multi-platform builds need BuildKit")
        return outcome.images[0]

    async def _solve(self, build: Build, image: BuiltImage, request: ArchiveBuild, emit: Emit) -> Tree:
        """Solve one stage after the other, and report the progress. A quiet build reports it only if it fails."""
        failures: list[Exception] = []
        results: list[Tree] = []
        withheld: list[Mapping[str, object]] = []

        async def solve() -> None:
            try:
                for graph in _earlier_stages(image):
                    await self._solver.solve(build, graph)
                results.append(await self._solver.solve(build, image.graph, self._packer.layer_callback(build)))
            except Exception as failure:
                failures.append(failure)  # raised outside, because a nursery would wrap it in a group
            finally:
                build.progress.end()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(solve, name="solve")
            try:
                async for message in transcript(build.progress, image, build.keys, nursery):
                    if request.quiet:
                        withheld.append(message)
                    else:
                        await emit(message)
            except Exception as failure:
                failures.append(failure)
                nursery.cancel_scope.cancel()
        if failures:
            for message in withheld:
                await emit(message)
            raise failures[0]
        return results[0]


def _frontend_files(dockerfile: str) -> tuple[str, ...]:
    """Return the files of a context that the frontend reads."""
    return (*dockerfile_paths(dockerfile), IGNORE_FILE)


def _earlier_stages(image: BuiltImage) -> Iterator[Graph]:
    """Yield the graph up to the result of each stage before the target."""
    ends: dict[str, int] = {digest: number for number, digest in enumerate(image.graph.vertices, 1)}
    for result in image.listing.earlier:
        yield replace(
            image.graph, vertices=dict(islice(image.graph.vertices.items(), ends[result.digest])), result=result
        )


async def _report_image(image_id: ImageID, request: ArchiveBuild, emit: Emit) -> None:
    if request.quiet:
        await emit({"stream": f"{image_id}\n"})
        return
    await emit({"aux": {"ID": image_id}})
    await emit({"stream": f"Successfully built {image_id.partition(':')[2][:12]}\n"})
    for name in request.names:
        await emit({"stream": f"Successfully tagged {name.familiar}\n"})


def _classic_error(failed: SolveError) -> Rejected | DriverError:
    """Return the error for the client, with the message of Docker's classic builder."""
    error = failed.error
    if not isinstance(error, ProcessFailedError):
        # The CLI exits with the code. For a program that did not start it is 1, not the 127 of `docker run`.
        return DriverError("build", error.message, kind=error.kind) if isinstance(error, DriverError) else error
    message = f"The command '{error.command}' returned a non-zero code: {error.exit_code}"
    return DriverError("build", message, exit_code=error.exit_code)
