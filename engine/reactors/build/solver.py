"""The solver executes a build's graph: each vertex once, and only if its result is not in the cache.

All vertices of a graph are tasks that start together, and each waits for its inputs. With their results a step has a
key. If the log has a result with this key, and its files exist, that is the step's result. Otherwise the step is a
*run*, shared by all builds that need the same key at the same time, and cancelled when none of them waits for it.

    solve > _solve_all > _solve_vertex > _source_or_step > _cached_or_run > _join_run > _run > _execute_step

Does not know: how an operation is executed (steps.py), the sources of files (sources.py), the clients.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from engine.aggregates.build import BeginStep, ReportStepDone, ReportStepFailed, ReportStepsFound, Step
from engine.aggregates.decider import Rejected
from engine.aggregates.values.ids import Digest
from engine.build.dockerfile.interface import DockerfileError
from engine.build.graph import Graph, Vertex
from engine.build.keys import Ingredients, Key, Reading, Selection, identity, recipe
from engine.build.operations import Exec, Source
from engine.drivers.ports.build_trees import BuildTrees, Tree
from engine.entropy import Entropy
from engine.errors import Fault, PortError
from engine.reactors.base import ReactorContext
from engine.reactors.build.processes import StepProcesses
from engine.reactors.build.progress import Output, VertexShown
from engine.reactors.build.results import Build, Once, Result
from engine.reactors.build.sources import Sources
from engine.reactors.build.steps import Steps, Task, cleared_caches, network_of

EVERYTHING = Selection(path="/")
DIGESTS_KEPT = 500
NAMES = ("/etc/passwd", "/etc/group")
"""Read for owners; not every image has them."""

logger = logging.getLogger("ishmael.build")


class Failed(Exception):  # noqa: N818 - it says what became of the build
    """A vertex failed. error: the reason; digest: of the vertex, to find its position in the source."""

    def __init__(self, error: Rejected | PortError, graph: Graph, digest: Digest) -> None:
        super().__init__(error.message)
        self.error = error
        self.graph = graph
        self.digest = digest

    def error_with_place(self) -> Rejected | PortError:
        """Return the error with the position of the vertex in the Dockerfile."""
        places = self.graph.locations.get(self.digest, ())
        if isinstance(self.error, DockerfileError) or not places or not self.graph.files:
            return self.error
        file = self.graph.files[places[0].source]
        return DockerfileError(self.error.message, tuple(place.ranges for place in places), file)


class _Run:
    """A running step. builds: those that wait for it."""

    def __init__(self) -> None:
        self.outcome: Once[Result] = Once()
        self.scope = trio.CancelScope()
        self.builds: list[tuple[Build, Digest]] = []
        self._written: list[Output] = []

    def join(self, build: Build, digest: Digest) -> None:
        """Let a build wait for the run. It also gets the earlier output."""
        self.builds.append((build, digest))
        for output in self._written:
            build.progress.show(replace(output, vertex=digest))

    def leave(self, build: Build, digest: Digest) -> None:
        self.builds.remove((build, digest))
        if not self.builds:
            self.scope.cancel()

    def write(self, output: Output) -> None:
        self._written.append(output)
        for build, digest in self.builds:
            build.progress.show(replace(output, vertex=digest))

    def owner(self, begun_by: Build) -> str:
        """Return the build to which its end is attributed, because the one that started it may have ended."""
        return self.builds[0][0].build_id if self.builds else begun_by.build_id


class Solver:
    """nursery: for runs, which continue after the build that started them if another one waits. parallel: the maximal
    number of concurrent steps."""

    def __init__(
        self,
        context: ReactorContext,
        trees: BuildTrees,
        sources: Sources,
        steps: Steps,
        processes: StepProcesses,
        nursery: trio.Nursery,
        parallel: int,
    ) -> None:
        self._context = context
        self._trees = trees
        self._sources = sources
        self._steps = steps
        self._processes = processes
        self._nursery = nursery
        self._places = trio.CapacityLimiter(parallel)
        self._runs: dict[str, _Run] = {}
        self._digests: OrderedDict[tuple[Tree, tuple[Selection, ...]], tuple[str, ...]] = OrderedDict()
        """Digests of recently read trees. The parts of a tree never change, so an unchanged context is not read
        again."""
        self.writing: set[str] = set()
        """Parts that steps are writing."""

    async def solve(self, build: Build, graph: Graph) -> Tree:
        """Return the graph's result. Raises Failed."""
        if graph.result is None:
            return ()
        mine = [vertex for vertex in graph.vertices.values() if vertex.digest not in build.vertices]
        for vertex in mine:  # before any task runs, because they look for their inputs there
            build.vertices[vertex.digest] = Once()
        for name in cleared_caches(graph) - build.cleared:
            build.cleared.add(name)
            await self._steps.caches.clear(name)
        try:
            await self._solve_all(build, graph, mine)
        finally:
            with trio.CancelScope(shield=True):
                await self.report_found(build)
        result = await build.vertices[Digest(graph.result.digest)].get()
        return result.outputs[graph.result.index]

    async def _solve_all(self, build: Build, graph: Graph, vertices: Sequence[Vertex]) -> None:
        """Run the tasks concurrently. The first failure cancels the others."""
        failures: list[Failed] = []
        async with trio.open_nursery() as nursery:

            async def one(vertex: Vertex) -> None:
                try:
                    await self._solve_vertex(build, graph, vertex)
                except Failed as failed:
                    failures.append(failed)
                    nursery.cancel_scope.cancel()

            for vertex in vertices:
                nursery.start_soon(one, vertex, name=f"vertex {vertex.digest[:19]}")
        if failures:
            raise failures[0]

    async def report_found(self, build: Build) -> None:
        """Record steps from the cache, and received contexts, in one transaction instead of one for each."""
        found, build.found = tuple(build.found), []
        changed, build.changed = tuple(build.changed), []
        if found or changed:
            now = self._context.clock.now_ns()
            command = ReportStepsFound(build_id=build.build_id, at=now, steps=found, changed=changed)
            await self._context.application.execute(command, cause=build.cause)

    async def _solve_vertex(self, build: Build, graph: Graph, vertex: Vertex) -> None:
        once = build.vertices[vertex.digest]
        shown = VertexShown(
            digest=vertex.digest, name=graph.name(vertex.digest), inputs=tuple(each.digest for each in vertex.inputs)
        )
        build.progress.show(shown)
        try:
            inputs = [await build.vertices[Digest(each.digest)].get() for each in vertex.inputs]
            once.settle(await self._source_or_step(build, graph, vertex, inputs, shown))
        except Failed as failed:
            once.settle(None, failed)
            raise
        except (Rejected, PortError) as error:
            failure = Failed(error, graph, vertex.digest)
            once.settle(None, failure)
            raise failure from error
        except Exception as bug:  # Settled too, because other vertices and requests wait for this one.
            logger.exception("a build met a bug in %s", shown.name)
            failure = Failed(PortError("build", f"internal error: {bug!r}"), graph, vertex.digest)
            once.settle(None, failure)
            raise failure from bug
        except trio.Cancelled:
            del build.vertices[vertex.digest]  # the next build that needs it starts again
            once.settle(None, Failed(PortError("build", "context canceled"), graph, vertex.digest))
            raise

    async def _source_or_step(
        self, build: Build, graph: Graph, vertex: Vertex, inputs: Sequence[Result], shown: VertexShown
    ) -> Result:
        begun, is_found = self._context.clock.now_ns(), False
        build.progress.show(replace(shown, started_at=begun))
        try:
            if isinstance(vertex.operation, Source):
                result = await self._sources.fetch(vertex, build)
            else:
                doing = replace(shown, started_at=begun, missed=True)
                result, is_found = await self._cached_or_run(build, graph, vertex, inputs, doing)
        except BaseException as error:
            words = _words(error)
            ended = self._context.clock.now_ns()
            build.progress.show(replace(shown, started_at=begun, completed_at=ended, error=words))
            raise
        ended = self._context.clock.now_ns()
        build.progress.show(replace(shown, started_at=begun, completed_at=ended, cached=is_found))
        return result

    async def _cached_or_run(
        self, build: Build, graph: Graph, vertex: Vertex, inputs: Sequence[Result], doing: VertexShown
    ) -> tuple[Result, bool]:
        """Return the result, and whether it was in the cache. doing: reported if it was not."""
        trees = tuple(result.outputs[each.index] for result, each in zip(inputs, vertex.inputs, strict=True))
        made_of = recipe(vertex)
        read = [
            await self._read(reading, result, each.index, tree)
            for reading, result, each, tree in zip(made_of.readings, inputs, vertex.inputs, trees, strict=True)
        ]
        if build.settings.network and isinstance(vertex.operation, Exec):
            read.append(f"network {build.settings.network}")
        key = Ingredients(operation=made_of.operation, inputs=tuple(read)).key
        metadata = graph.metadata.get(vertex.digest)
        build.keys[vertex.digest] = key
        anew = metadata is not None and metadata.ignore_cache
        kept = None if anew else self._kept(build, key)
        if kept is not None:
            # Mark it as used before the first pause, so that a prune cannot remove it.
            build.parts |= {part for tree in kept.outputs for part in tree}
            if all([await self._trees.has(tree) for tree in kept.outputs]):
                build.found.append(replace(kept, name=graph.name(vertex.digest)))
                return _result(kept), True
        build.progress.show(doing)
        run = self._context.entropy.hex_id()[:16] if anew else ""
        name = graph.name(vertex.digest)
        files = tuple(" ".join(one.path for one in reading.selections) for reading in made_of.readings)
        step = Step(key=key, name=name, operation=made_of.operation, inputs=tuple(read), files=files, run=run)
        task = Task(
            build=build,
            inputs=trees,
            new_part=self._context.entropy.hex_id,
            network=build.settings.network,
            entitlements=build.settings.entitlements,
            resources=metadata.resources if metadata is not None else None,
        )
        return await self._join_run(build, vertex, step, task), False

    def _kept(self, build: Build, key: str) -> Step | None:
        """Return a cached result, made here or imported. With `--cache-from` of `POST /build`, only results that belong
        to the named images are used."""
        steps, allowed = self._context.views.steps, build.settings.cache_from
        if allowed is not None and not any(key in steps.of_image(image_id) for image_id in allowed):
            return build.imported.get(key)
        kept = steps.get(key)
        return kept.step if kept is not None else build.imported.get(key)

    async def _read(self, reading: Reading, result: Result, index: int, tree: Tree) -> str:
        """Return the digest of an input for the step's key."""
        if result.key and not reading.selections:
            return identity(result.key, index, result.run)
        selections = reading.selections or (EVERYTHING,)
        digests = self._digests.get((tree, selections))
        if digests is None:
            digests = self._digests[tree, selections] = await self._trees.digests(tree, selections)
            while len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)
        for selection, digest in zip(selections, digests, strict=True):
            if not digest and not selection.wildcard and selection.path not in NAMES:
                where = f"failed to calculate checksum of ref {(tree or ('scratch',))[-1][:25]}"
                words = f'failed to compute cache key: {where}: "{selection.path}": not found'
                raise PortError("build", words, fault=Fault.NOT_FOUND)
        return " ".join(digests)

    # -- runs ----------------------------------------------------------------------------------------------------------

    async def _join_run(self, build: Build, vertex: Vertex, step: Step, task: Task) -> Result:
        """Wait for the run of this key, and start it if there is none."""
        run = self._runs.get(step.key)
        if run is None:
            run = self._runs[step.key] = _Run()
            self._nursery.start_soon(self._run, run, build, vertex, step, task, name=f"step {step.key[:12]}")
        run.join(build, vertex.digest)
        try:
            result = await run.outcome.get()
            build.parts |= {part for tree in result.outputs for part in tree}
            return result
        finally:
            run.leave(build, vertex.digest)
            if not run.builds and self._runs.get(step.key) is run:
                del self._runs[step.key]  # It is being cancelled: the next build of this step must not wait for it.

    async def _run(self, run: _Run, build: Build, vertex: Vertex, step: Step, task: Task) -> None:
        """Never raises: the waiting builds get the error."""
        error: Exception | None = None
        result: Result | None = None
        with run.scope:
            try:
                async with self._places:
                    result = await self._execute_step(run, build, vertex, step, task)
            except Exception as failure:
                error = failure
        if self._runs.get(step.key) is run:
            del self._runs[step.key]
        if result is None and error is None:
            error = PortError("build", "context canceled")
        run.outcome.settle(result, error)

    async def _execute_step(self, run: _Run, build: Build, vertex: Vertex, step: Step, task: Task) -> Result:
        """Execute the step, from its intent in the log to its result, or to nothing."""
        begun, parts = self._context.clock.now_ns(), _Parts(self._context.entropy, self.writing)
        network = network_of(vertex.operation, task.network)
        begin = BeginStep(build_id=build.build_id, at=begun, part=parts.first, step_key=step.key, name=step.name)
        needs = self._processes.needs(parts.first, network)
        with trio.CancelScope(shield=True):  # a cancellation does not undo the intent, which then needs its outcome
            await self._context.application.execute(begin, *needs, cause=build.cause)

        def on_output(stream: int, data: bytes) -> None:
            output = Output(vertex=vertex.digest, stream=stream, data=data, at=self._context.clock.now_ns())
            run.write(output)

        report: ReportStepDone | ReportStepFailed
        try:
            outputs = await self._steps.perform(vertex.operation, replace(task, new_part=parts.new), on_output)
        except BaseException as error:
            words = _words(error)
            with trio.CancelScope(shield=True):
                with suppress(PortError):  # the sweep after the build tries again.
                    for part in parts.given:
                        await self._trees.discard(part)
                parts.end()
                now = self._context.clock.now_ns()
                report = ReportStepFailed(build_id=run.owner(build), at=now, part=parts.first, error=words)
                await self._report(report, parts.first, network, build)
            raise
        ended = self._context.clock.now_ns()
        done = replace(step, parts=tuple(parts.given), outputs=outputs, duration_ns=ended - begun)
        report = ReportStepDone(build_id=run.owner(build), at=ended, step=done)
        with trio.CancelScope(shield=True):
            await self._report(report, parts.first, network, build)
        parts.end()
        return _result(done)

    async def _report(
        self, report: ReportStepDone | ReportStepFailed, step_id: str, network: str, build: Build
    ) -> None:
        """Report the end, and release what the step's process held."""
        given_back = self._processes.gives_back(step_id, network)
        await self._context.application.execute(report, *given_back, cause=build.cause)


def _words(error: BaseException) -> str:
    """Return the message for the log and the client."""
    if isinstance(error, Rejected | PortError):
        return error.message
    return f"internal error: {error!r}" if isinstance(error, Exception) else "context canceled"


def _result(step: Step) -> Result:
    return Result(outputs=step.outputs, key=Key(step.key), run=step.run)


class _Parts:
    """Creates ids for the parts that a step writes; the first one is in the log before the step starts. writing: the
    parts of all running steps."""

    def __init__(self, entropy: Entropy, writing: set[str]) -> None:
        self._entropy = entropy
        self._writing = writing
        self.first = entropy.hex_id()
        self.given: list[str] = []

    def new(self) -> str:
        self.given.append(self._entropy.hex_id() if self.given else self.first)
        self._writing.add(self.given[-1])
        return self.given[-1]

    def end(self) -> None:
        self._writing.difference_update(self.given)
