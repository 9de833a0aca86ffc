"""Runs the Dockerfile frontend, and answers its questions with the solver and the sources.

The frontend is a generator without I/O (engine/formats/dockerfile/interface.py). A driver runs it in the sandbox.
"""

from collections.abc import Sequence
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.progress import VertexWarning
from engine.builder.results import Pin
from engine.builder.solver.solver import SolveError, Solver
from engine.builder.sources.sources import Sources
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.drivers.interfaces.dockerfiles import Dockerfiles
from engine.formats.dockerfile.interface import (
    Asking,
    ExternalFrontend,
    ImageQuery,
    Outcome,
    Question,
    ReadFiles,
    ReadTime,
    Request,
    ResolvedImage,
    ResolveImages,
    Unresolved,
    Warn,
    drive_async,
)
from engine.formats.dockerfile.steps import Output, StepDraft, assemble, named
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Source
from engine.formats.llb.source_policy import NotAnImageError
from engine.lib.clock import SECOND_NS, Clock
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected

_LOOKUPS_MAX = 8
_CONFIG_BYTES_MAX = 16 << 20


class FrontendRunner:
    """Runs the built-in Dockerfile frontend."""

    def __init__(
        self, dockerfiles: Dockerfiles, solver: Solver, sources: Sources, trees: BuildTrees, clock: Clock
    ) -> None:
        self._dockerfiles = dockerfiles
        self._clock = clock
        self._solver = solver
        self._sources = sources
        self._trees = trees

    async def run(self, build: Build, request: Request) -> Outcome | ExternalFrontend:
        """Return a Dockerfile's graphs and configurations. Raises Rejected, DriverError or SolveError."""
        return await self._dockerfiles.convert(request, partial(self._answer, build))

    async def answer[T](self, build: Build, asking: Asking[T]) -> T:
        """Answer all questions of a short computation that evaluates no Dockerfile, and return its result."""
        return await drive_async(asking, partial(self._answer, build))

    async def _answer(self, build: Build, question: Question) -> object:
        try:
            return await self._look_up(build, question)
        except DriverError as error:
            reason = Reason.NOT_FOUND if error.kind is ErrorKind.NOT_FOUND else Reason.SYSTEM
            raise Rejected(reason, error.message) from error

    async def _look_up(self, build: Build, question: Question) -> object:
        match question:
            case ReadFiles():
                tree = await self._solve(build, question.graph)
                return await self._trees.read(tree, question.paths, length=question.length)
            case ResolveImages():
                return await self._resolve_all(build, question.images)
            case ReadTime():
                return (await self.pin(build, question.source, question.name)).changed_at // SECOND_NS or None
            case Warn():
                for warning in question.warnings:
                    build.progress.show(VertexWarning(vertex=Digest(question.vertex), warning=warning))
        return None

    async def _resolve_all(self, build: Build, queries: Sequence[ImageQuery]) -> list[ResolvedImage | Unresolved]:
        """Resolve a few images at a time. Raises Rejected if their configurations together are too large."""
        lookups = trio.CapacityLimiter(_LOOKUPS_MAX)
        size = 0

        async def resolve_one(query: ImageQuery) -> ResolvedImage | Unresolved:
            nonlocal size
            async with lookups:
                image = await self.resolve(build, query)
            size += len(image.config) if isinstance(image, ResolvedImage) else 0
            if size > _CONFIG_BYTES_MAX:
                limit_mib = _CONFIG_BYTES_MAX >> 20
                raise Rejected(Reason.INVALID, f"the configurations of the base images exceed {limit_mib} MiB")
            return image

        return await together(resolve_one, queries)

    async def resolve(self, build: Build, query: ImageQuery) -> ResolvedImage | Unresolved:
        try:
            async with build.vertex_progress(query.name, self._clock) as progress:
                return await self._sources.resolve(query, build, progress)
        except NotAnImageError as error:
            return Unresolved(message=error.message, converted=error.source)
        except (Rejected, DriverError) as error:
            return Unresolved(message=error.message)

    async def pin(self, build: Build, source: Source, name: str) -> Pin:
        """Fetch a source under a name for the progress, and return what it resolved to.

        An archive without `Last-Modified` has the time of its newest file. Raises Rejected or DriverError.
        """
        graph = assemble(Output(StepDraft(operation=source, metadata=named(name))))
        tree = await self._solve(build, graph)
        pin = build.pins[next(iter(graph.vertices))]
        is_download = isinstance(fetched := pin.vertex.operation, Source) and fetched.identifier.startswith("http")
        if is_download and not pin.changed_at:
            return replace(pin, changed_at=min(max(await self._trees.archive_time(tree[0]), 0), self._clock.now_ns()))
        return pin

    async def _solve(self, build: Build, graph: Graph) -> Tree:
        try:
            return await self._solver.solve(build, graph)
        except SolveError as failed:
            raise failed.error from failed
