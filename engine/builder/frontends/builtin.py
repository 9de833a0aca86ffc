"""Runs the Dockerfile frontend, and answers its questions with the solver and the sources.

The frontend is a generator without I/O (engine/dockerfile/interface.py). With a long Dockerfile it runs in a
thread, because it can take seconds from one question to the next.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TypeVar, cast

import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.progress import VertexWarning
from engine.builder.results import Pin
from engine.builder.solver.solver import SolveError, Solver
from engine.builder.sources.sources import Sources
from engine.clock import SECOND_NS, Clock
from engine.dockerfile.frontend import build as begin
from engine.dockerfile.interface import (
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
)
from engine.dockerfile.steps import Output, StepDraft, assemble, named
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.errors import DriverError, ErrorKind, Reason, Rejected
from engine.llb.graph import Graph
from engine.llb.operations import Source
from engine.llb.source_policy import NotAnImageError

T = TypeVar("T")
_INLINE_BYTES_MAX = 8 << 10
_running = trio.CapacityLimiter(1)


class FrontendRunner:
    """Runs the built-in Dockerfile frontend."""

    def __init__(self, solver: Solver, sources: Sources, trees: BuildTrees, clock: Clock) -> None:
        self._clock = clock
        self._solver = solver
        self._sources = sources
        self._trees = trees

    async def run(self, build: Build, request: Request) -> Outcome | ExternalFrontend:
        """Return a Dockerfile's graphs and configurations. Raises Rejected, DriverError or SolveError."""
        return await self.answer(build, begin(request))

    async def answer(self, build: Build, frontend: Asking[T]) -> T:
        """Answer all questions of a computation, and return its result."""
        reply: object = None
        failure: Exception | None = None
        is_long = False

        def proceed() -> Question | StopIteration:
            try:
                return frontend.send(reply) if failure is None else frontend.throw(failure)
            except StopIteration as ended:
                return ended

        while True:
            outcome = await trio.to_thread.run_sync(proceed, limiter=_running) if is_long else proceed()
            if isinstance(outcome, StopIteration):
                return cast(T, outcome.value)
            try:
                reply = await self._answer(build, outcome)
                failure = None
            except Rejected as error:
                failure = error
            except DriverError as error:
                failure = Rejected(
                    Reason.NOT_FOUND if error.kind is ErrorKind.NOT_FOUND else Reason.SYSTEM, error.message
                )
            is_long = is_long or _may_take_long(reply)

    async def _answer(self, build: Build, question: Question) -> object:
        match question:
            case ReadFiles():
                tree = await self._solve(build, question.graph)
                return await self._trees.read(tree, question.paths, length=question.length)
            case ResolveImages():
                return await together(partial(self.resolve, build), question.images)
            case ReadTime():
                return (await self.pin(build, question.source, question.name)).changed_at // SECOND_NS or None
            case Warn():
                for warning in question.warnings:
                    build.progress.show(VertexWarning(vertex=Digest(question.vertex), warning=warning))
        return None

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


def _may_take_long(reply: object) -> bool:
    """Whether files or configurations are large, or have variables, whose values can grow with each line."""
    texts: list[bytes] = list(reply.values()) if isinstance(reply, Mapping) else []
    if isinstance(reply, list):
        texts = [image.config for image in reply if isinstance(image, ResolvedImage)]
    return sum(map(len, texts)) > _INLINE_BYTES_MAX or any(b"$" in text or b"\\u0024" in text for text in texts)
