"""The solver executes a build's graph: each vertex once, and only if its result is not in the cache.

All vertices of a graph are tasks that start together, and each waits for its inputs. With their results a step has a
key. If the log has a result with this key, and its files exist, that is the step's result. Otherwise the step is a
*run*, shared by all builds that need the same key at the same time, and cancelled when none of them waits for it.

A step that only an imported cache knows is *deferred*: its key is enough for the keys of later steps. Its files are
fetched, or made, when a step that runs or the build's result needs them.

    solve > _solve_vertex > _source_or_step > _cached_or_run > _make > _join_run > _run > _execute_step

Does not know: how an operation is executed (steps.py), the sources of files (sources.py), the clients.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.builder.build import BeginStep, ReportStepDone, ReportStepFailed, ReportStepsFound, Step
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.cache.input_digests import announce_readings
from engine.builder.cache.step_cache import StepCache
from engine.builder.concurrency import Once, together
from engine.builder.decoding import read_graph
from engine.builder.documents.cache_format import bases
from engine.builder.documents.redaction import without_arguments
from engine.builder.progress import OUTPUT_BYTES_MAX, Output, VertexShown
from engine.builder.results import Deferred, Imported, Result, Solved
from engine.builder.solver.executor import (
    Restore,
    Steps,
    Task,
    check_entitlements,
    check_owners,
    cleared_caches,
    needs_its_client,
    network_of,
)
from engine.builder.solver.processes import StepProcesses
from engine.builder.sources.sources import Sources
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.entropy import Entropy
from engine.errors import DriverError, Reason, Rejected
from engine.llb.graph import Excerpt, Graph, Vertex
from engine.llb.keys import Key
from engine.llb.operations import NONE, Exec, File, Passthrough, Source
from engine.llb.operations import Build as Nested
from engine.operations.context import EngineContext

DEFINITION = "buildkit.llb.definition"
"""The input of a nested build, and the usual name of its file."""
DEFINITION_BYTES_MAX = 16 << 20
VERTICES_MAX = 200_000
"""Of all graphs of one build."""
EXCERPTS_MAX = 8
"""Of one error. Each has a copy of its file."""

logger = logging.getLogger("ishmael.build")


class Failed(Exception):  # noqa: N818 - it says what became of the build
    """A vertex failed. error: the reason; digest: of the vertex, to find its position in the source."""

    def __init__(self, error: Rejected | DriverError, graph: Graph, digest: Digest) -> None:
        super().__init__(error.message)
        self.error = error
        self.graph = graph
        self.digest = digest

    @property
    def excerpts(self) -> tuple[Excerpt, ...]:
        """The positions of the vertex in its source files. As in BuildKit, the last comes first."""
        files, locations = self.graph.files, self.graph.locations.get(self.digest, ())
        known = [location for location in locations if 0 <= location.source < len(files)]
        return tuple(Excerpt(files[location.source], location.ranges) for location in reversed(known[:EXCERPTS_MAX]))


class _Visit(msgspec.Struct, frozen=True):
    """A vertex of a build, with the results of its inputs."""

    build: Build
    graph: Graph
    vertex: Vertex
    inputs: Sequence[Result]
    shown: VertexShown

    async def tree(self, number: int) -> Tree:
        """Return the files of an input; none for NONE."""
        return () if number == NONE else await self.inputs[number].tree(self.vertex.inputs[number].index)


class _Run:
    """A running step. task: of the build that started it. builds: those that wait for it."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self.keepers = 0
        """How many of the builds provide all that the task needs. The run is cancelled with the last of them."""
        self.outcome: Once[Step] = Once()
        self.has_ended = False
        self.recorded_for = ""
        """The build that has the step in the log as done. The others record it as found."""
        self.scope = trio.CancelScope()
        self.builds: list[tuple[Build, Digest]] = []
        self._written: list[Output] = []
        self._written_bytes = 0

    def join(self, build: Build, digest: Digest) -> None:
        """Let a build wait for the run. It also gets the earlier output."""
        self.builds.append((build, digest))
        for output in self._written:
            build.progress.show(replace(output, vertex=digest))

    def write(self, output: Output) -> None:
        if self._written_bytes <= OUTPUT_BYTES_MAX:
            self._written_bytes += output.weight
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
        context: EngineContext,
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
        self._runs: dict[tuple[str, bool], _Run] = {}
        self._cache = StepCache(context, trees)
        self.writing: set[str] = set()
        """Parts that steps are writing."""

    async def solve(
        self, build: Build, graph: Graph, on_layer: Callable[[Tree], Awaitable[None]] | None = None
    ) -> Tree:
        """Return the graph's result. on_layer: gets each new tree on which the result will lie, while the next steps
        run. Raises Failed."""
        if graph.result is None:
            return ()
        if len(build.vertices) > VERTICES_MAX:
            raise Rejected(Reason.INVALID, f"the build has more than {VERTICES_MAX} vertexes")
        for name in cleared_caches(graph) - build.cleared:
            build.cleared.add(name)
            await self._steps.caches.clear(name)
        mine = [vertex for vertex in graph.vertices.values() if vertex.digest not in build.vertices]
        announce_readings(build, mine)
        # Before any task runs, because they look for their inputs there
        outcomes = {digest: build.vertices.setdefault(digest, Once()) for digest in graph.vertices}
        below_result = _below_result(graph) if on_layer else {}

        async def solve_one(vertex: Vertex) -> None:
            await self._solve_vertex(build, graph, outcomes, vertex)
            if on_layer and vertex.digest in below_result and vertex.digest in build.ran:
                await on_layer(await (await outcomes[vertex.digest].get()).tree(below_result[vertex.digest]))

        try:
            await together(solve_one, mine)
            return await (await outcomes[Digest(graph.result.digest)].get()).tree(graph.result.index)
        finally:
            with trio.CancelScope(shield=True):
                await self.report_found(build)

    async def report_found(self, build: Build) -> None:
        """Record steps from the cache, and received contexts, in one transaction instead of one for each."""
        found, build.found = tuple(build.found), []
        changed, build.changed = tuple(build.changed), []
        if found or changed:
            now = self._context.clock.now_ns()
            command = ReportStepsFound(build_id=build.build_id, at=now, steps=found, changed=changed)
            await self._context.application.execute(command, cause=build.cause)

    async def _solve_vertex(
        self, build: Build, graph: Graph, outcomes: dict[Digest, Once[Result]], vertex: Vertex
    ) -> None:
        once = outcomes[vertex.digest]
        shown = VertexShown(
            digest=vertex.digest, name=graph.name(vertex.digest), inputs=tuple(each.digest for each in vertex.inputs)
        )
        build.progress.show(shown)
        try:
            inputs = [await outcomes[Digest(each.digest)].get() for each in vertex.inputs]
            once.settle(await self._source_or_step(_Visit(build, graph, vertex, inputs, shown)))
        except Failed as failed:
            once.settle(None, failed)
            raise
        except Exception as bug:  # Settled too, because other vertices and requests wait for this one.
            logger.exception("a build met a bug in %s", shown.name)
            failure = Failed(DriverError("build", f"internal error: {bug!r}"), graph, vertex.digest)
            once.settle(None, failure)
            raise failure from bug
        except trio.Cancelled:
            del build.vertices[vertex.digest]  # the next build that needs it starts again
            once.settle(None, Failed(DriverError("build", "context canceled"), graph, vertex.digest))
            raise

    @contextmanager
    def _showing(self, visit: _Visit) -> Iterator[VertexShown]:
        """Show a vertex as started; the block shows its success. Its errors are shown, and raised as Failed."""
        started = replace(visit.shown, started_at=self._context.clock.now_ns())
        visit.build.progress.show(started)
        try:
            yield started
        except BaseException as error:
            visit.build.progress.show(replace(started, completed_at=self._context.clock.now_ns(), error=_words(error)))
            if isinstance(error, Rejected | DriverError):
                raise Failed(error, visit.graph, visit.vertex.digest) from error
            raise

    async def _source_or_step(self, visit: _Visit) -> Result:
        with self._showing(visit) as started:
            match visit.vertex.operation:
                case Source():
                    result, is_found = await self._sources.fetch(visit.vertex, visit.build), False
                case Nested() as operation:
                    result, is_found = await self._nested(visit, operation), False
                case Passthrough(outputs=outputs):
                    trees = await together(visit.tree, range(len(visit.inputs)))
                    selected = tuple(() if index == NONE else trees[index] for index in outputs)
                    result, is_found = Result(outputs=selected), False
                case _:
                    result, is_found = await self._cached_or_run(replace(visit, shown=started))
        visit.build.progress.show(replace(started, completed_at=self._context.clock.now_ns(), cached=is_found))
        return result

    async def _nested(self, visit: _Visit, operation: Nested) -> Result:
        """Solve the graph in a file of an input. Later steps depend on the contents of its result."""
        if operation.builder != NONE or DEFINITION not in operation.inputs:
            raise Rejected(Reason.INVALID, f"a nested build needs the LLB builder and the input {DEFINITION}")
        name = operation.attributes.get("llbbuild.filename", DEFINITION)
        tree = await visit.tree(operation.inputs[DEFINITION].input)
        files = await self._trees.read(tree, (name,), length=DEFINITION_BYTES_MAX)
        if name not in files:
            raise Rejected(Reason.NOT_FOUND, f"open {name}: no such file or directory")
        graph = await read_graph(files[name])
        if visit.vertex.digest in graph.vertices:
            raise Rejected(Reason.INVALID, "a nested build contains itself")
        return Result(outputs=(await self.solve(visit.build, graph),))

    async def _cached_or_run(self, visit: _Visit) -> tuple[Result, bool]:
        """Return the result, and whether it was in a cache."""
        build, digest = visit.build, visit.vertex.digest
        if isinstance(visit.vertex.operation, Exec):
            check_entitlements(visit.vertex.operation, build.settings.entitlements)
        elif isinstance(visit.vertex.operation, File):
            check_owners(visit.vertex.operation)
        solved = await self._cache.describe(build, visit.graph, visit.vertex, visit.inputs)
        step = solved.step
        build.keys[digest] = step.key
        cached = None if step.run else await self._cache.lookup(build, step.key)
        if cached is not None:
            build.found.append(replace(cached, name=step.name))
            return _noted(visit, solved, cached), True
        imported = None if step.run else build.imported.get(step.key)
        if imported is None:
            return await self._make(visit, solved), False
        solved = replace(solved, step=replace(step, run=imported.step.run))
        build.found.append(solved.step)
        deferred = Deferred(partial(self._fetch_or_make, visit, solved, imported))
        return replace(_noted(visit, solved, solved.step), deferred=deferred), True

    async def _make(self, visit: _Visit, solved: Solved) -> Result:
        build, metadata = visit.build, visit.graph.metadata.get(visit.vertex.digest)
        task = Task(
            build=build,
            inputs=tuple(await together(visit.tree, range(len(visit.inputs)))),
            new_part=self._context.entropy.hex_id,
            network=build.settings.network,
            resources=metadata.resources if metadata is not None else None,
        )
        build.ran.add(visit.vertex.digest)
        build.progress.show(replace(visit.shown, missed=True))
        return _noted(visit, solved, await self._join_run(build, visit.vertex, solved.step, task))

    async def _fetch_or_make(self, visit: _Visit, solved: Solved, imported: Imported) -> Result:
        """Make the files of a deferred step. It runs after all if the cache lacks them, or cannot deliver them."""
        build, below = visit.build, bases(visit.vertex)
        with suppress(ValueError):
            build.found.remove(solved.step)  # the run records it
        if below and len(below) == len(imported.step.layers):
            with suppress(DriverError):
                layers = await self._sources.cached_layers(build, imported, visit.shown.name)
                inputs = tuple(await together(visit.tree, below))
                task = Task(build=build, inputs=inputs, new_part=self._context.entropy.hex_id, instead=Restore(layers))
                step = replace(solved.step, made_at=imported.step.made_at)
                return _noted(visit, solved, await self._join_run(build, visit.vertex, step, task))
        await together(visit.tree, range(len(visit.inputs)))
        with self._showing(visit) as started:
            result = await self._make(replace(visit, shown=started), solved)
        build.progress.show(replace(started, completed_at=self._context.clock.now_ns()))
        return result

    # -- runs ----------------------------------------------------------------------------------------------------------

    async def _join_run(self, build: Build, vertex: Vertex, step: Step, task: Task) -> Step:
        """Wait for the run of this key, and start it if there is none. If a run has lost its inputs or secrets with
        another build, it is started again. `--no-cache` shares only with `--no-cache`."""
        name = (step.key, bool(step.run))
        while True:
            run = self._runs.get(name)
            if run is None or run.scope.cancel_called:
                run = self._runs[name] = _Run(task)
                self._nursery.start_soon(self._run, run, build, vertex, step, task, name=f"step {step.key[:12]}")
            is_same = (task.inputs, task.instead) == (run.task.inputs, run.task.instead)
            is_keeper = task is run.task or (is_same and not needs_its_client(vertex.operation))
            run.keepers += is_keeper
            run.join(build, vertex.digest)
            try:
                result = await run.outcome.get()
            except DriverError:
                if not run.scope.cancel_called:
                    raise
            else:
                build.parts |= {part for tree in result.outputs for part in tree}
                if run.recorded_for not in ("", build.build_id):
                    build.found.append(replace(result, name=step.name))
                return result
            finally:
                run.builds.remove((build, vertex.digest))
                run.keepers -= is_keeper
                if not run.keepers and not run.has_ended:
                    run.scope.cancel()

    async def _run(self, run: _Run, build: Build, vertex: Vertex, step: Step, task: Task) -> None:
        """Never raises: the waiting builds get the error."""
        error: Exception | None = None
        result: Step | None = None
        with run.scope:
            try:
                async with self._places:
                    result = await self._execute_step(run, build, vertex, step, task)
            except Exception as failure:
                error = failure
        run.has_ended = True
        if self._runs.get(name := (step.key, bool(step.run))) is run:
            del self._runs[name]
        if result is None and error is None:
            error = DriverError("build", "context canceled")
        run.outcome.settle(result, error)

    async def _execute_step(self, run: _Run, build: Build, vertex: Vertex, step: Step, task: Task) -> Step:
        """Execute the step, from its intent in the log to its result, or to nothing."""
        begun, parts = self._context.clock.now_ns(), _Parts(self._context.entropy, self.writing)
        operation = task.instead or vertex.operation
        network = network_of(operation, task.network)
        begin = BeginStep(build_id=build.build_id, at=begun, part=parts.first, step_key=step.key, name=step.name)
        needs = self._processes.networks.needs(parts.first, network)
        with trio.CancelScope(shield=True):  # a cancellation does not undo the intent, which then needs its outcome
            await self._context.application.execute(begin, *needs, cause=build.cause)

        def on_output(stream: int, data: bytes) -> None:
            output = Output(vertex=vertex.digest, stream=stream, data=data, at=self._context.clock.now_ns())
            run.write(output)

        report: ReportStepDone | ReportStepFailed
        try:
            outputs = await self._steps.perform(operation, replace(task, new_part=parts.new), on_output)
        except BaseException as error:
            words = without_arguments(_words(error), build.options)
            with trio.CancelScope(shield=True):
                with suppress(DriverError):  # the sweep after the build tries again.
                    for part in parts.given:
                        await self._trees.discard(part)
                parts.end()
                now = self._context.clock.now_ns()
                report = ReportStepFailed(build_id=run.owner(build), at=now, part=parts.first, error=words)
                await self._report(report, parts.first, network, build)
            raise
        ended = self._context.clock.now_ns()
        done = replace(step, parts=tuple(parts.given), outputs=outputs, duration_ns=ended - begun)
        run.recorded_for = run.owner(build)
        report = ReportStepDone(build_id=run.recorded_for, at=ended, step=done)
        with trio.CancelScope(shield=True):
            await self._report(report, parts.first, network, build)
        parts.end()
        return done

    async def _report(
        self, report: ReportStepDone | ReportStepFailed, step_id: str, network: str, build: Build
    ) -> None:
        """Report the end, and release what the step's process held."""
        given_back = self._processes.networks.releases(step_id, network)
        await self._context.application.execute(report, *given_back, cause=build.cause)


def _below_result(graph: Graph) -> dict[str, int]:
    """Return the outputs on top of which the result is written, by their vertices."""
    found, output = {}, graph.result
    while output is not None:
        vertex = graph.vertices[Digest(output.digest)]
        found[output.digest] = output.index
        base = dict(enumerate(bases(vertex))).get(output.index, NONE)
        output = None if base == NONE else vertex.inputs[base]
    return found


def _words(error: BaseException) -> str:
    """Return the message for the log and the client."""
    if isinstance(error, Rejected | DriverError):
        return error.message
    is_bug = isinstance(error, Exception) and not isinstance(error, Failed)
    return f"internal error: {error!r}" if is_bug else "context canceled"


def _noted(visit: _Visit, solved: Solved, step: Step) -> Result:
    """Return the result of a step, which the build keeps for the export of its cache."""
    visit.build.solved[visit.vertex.digest] = replace(solved, step=step)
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
