"""The solver executes a build's graph: each step once, and only if its result is not in the cache.

All vertices of a graph start together, and each waits for its inputs. With their results a step has a cache key. If the
caches have results with this key, engine/builder/cache/step_cache.py chooses one. Otherwise the step runs
(executor.py). A running step is shared by all builds that need the same key at the same time, and is cancelled when
none of them waits for it.

A result that only an imported cache has is *deferred*: its identity is enough for the keys of later steps. Its files
are fetched when a running step or the build's result needs them. If they are unavailable, running the step in its place
would put other files below the results that were chosen since. So the result is *withdrawn* with everything that
depends on it, and those vertices are solved again. All others go on.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.builder.build import BeginStep, ReportStepDone, ReportStepFailed, ReportStepsFound, Step
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build, ClientCommand
from engine.builder.cache.input_digests import announce_readings
from engine.builder.cache.misses import CacheMisses
from engine.builder.cache.mounts import caches_of, with_cache_names
from engine.builder.cache.step_cache import StepCache, has_runs, needs_its_client
from engine.builder.concurrency import Future, together
from engine.builder.decoding import read_graph
from engine.builder.documents.cache_format import CachedOutput, bases, stack_digest
from engine.builder.documents.redaction import shortened, without_arguments
from engine.builder.exporters.image import ImagePacker, layer_names
from engine.builder.progress import OUTPUT_BYTES_MAX, VertexOutput, VertexProgress, VertexState
from engine.builder.results import Deferred, ImportedStep, Result, ResultWithdrawnError, SolvedStep
from engine.builder.solver.devices import allowed_devices
from engine.builder.solver.entitlements import check_entitlements
from engine.builder.solver.executor import (
    ProcessFailedError,
    Restore,
    StepExecutor,
    StepRequest,
    check_owners,
    network_of,
)
from engine.builder.solver.processes import StepProcesses
from engine.builder.sources.sources import Sources
from engine.drivers.interfaces.build_trees import CACHE_PATH, BuildTrees, Tree
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Excerpt, Graph, Vertex
from engine.formats.llb.keys import Key, identity
from engine.formats.llb.operations import NONE, Exec, File, Passthrough, Source
from engine.formats.llb.operations import Build as Nested
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, Reason, Rejected, describe_unexpected
from engine.lib.printable import without_url_secrets

DEFINITION = "buildkit.llb.definition"
"""The input of a nested build, and the usual name of its file."""
DEFINITION_BYTES_MAX = 16 << 20
VERTICES_MAX = 200_000
"""The limit for all graphs of one build."""
RUN_LENGTH = 32
"""Hexadecimal digits of the id of a run."""
EXCERPTS_MAX = 8
"""The limit for one error. Each has a copy of its file."""

_RunningName = tuple[str, str, bool, ClientCommand | None]

logger = logging.getLogger("ishmael.build")


class SolveError(Exception):
    """A source or a step of a graph has failed.

    Attributes:
        error: The reason.
        digest: The vertex, to find its position in the source.
    """

    def __init__(self, error: Rejected | DriverError, graph: Graph, digest: Digest) -> None:
        super().__init__(error.message)
        self.error = error
        self.graph = graph
        self.digest = digest

    @property
    def excerpts(self) -> tuple[Excerpt, ...]:
        """The positions of the vertex in its source files. As in BuildKit, the last comes first."""
        files = self.graph.files
        locations = self.graph.locations.get(self.digest, ())
        valid = [location for location in locations if 0 <= location.source < len(files)]
        return tuple(Excerpt(files[location.source], location.ranges) for location in reversed(valid[:EXCERPTS_MAX]))


class _PendingStep(msgspec.Struct, frozen=True):
    """A vertex of a build whose inputs are solved, and which is not solved yet itself."""

    build: Build
    graph: Graph
    vertex: Vertex
    inputs: Sequence[Result]
    state: VertexState
    outcome: Future[Result]

    def check_not_withdrawn(self) -> None:
        """Raise ResultWithdrawnError if the build has withdrawn the vertex, or one of its inputs."""
        if self.build.vertices.get(self.vertex.digest) is not self.outcome:
            raise ResultWithdrawnError

    async def tree(self, number: int) -> Tree:
        """Return the files of an input; none for NONE."""
        return () if number == NONE else await self.inputs[number].tree(self.vertex.inputs[number].index)

    async def trees(self) -> list[Tree]:
        """Return the files of all inputs."""
        return await together(self.tree, range(len(self.inputs)))


class _RunningStep:
    """A running step, which several builds may wait for.

    Attributes:
        request: The request of the build that started it.
        builds: The waiting builds, each with its vertex.
    """

    def __init__(self, request: StepRequest) -> None:
        self.request = request
        self.keepers = 0
        """How many of the builds provide all that the request needs. The step is cancelled with the last of them."""
        self.outcome: Future[Step] = Future()
        self.has_ended = False
        self.recorded_for = ""
        """The build that has the step in the log as done. The others record it as found."""
        self.scope = trio.CancelScope()
        self.builds: list[tuple[Build, Digest]] = []
        self._written: list[VertexOutput] = []
        self._written_bytes = 0

    def join(self, build: Build, digest: Digest) -> None:
        """Let a build wait for the step. It also gets the earlier output."""
        self.builds.append((build, digest))
        for output in self._written:
            build.progress.show(replace(output, vertex=digest))

    def write(self, output: VertexOutput) -> None:
        if self._written_bytes <= OUTPUT_BYTES_MAX:
            self._written_bytes += output.weight
            self._written.append(output)
        for build, digest in self.builds:
            build.progress.show(replace(output, vertex=digest))

    def owner(self, starter: Build) -> str:
        """Return the build to which its end is attributed, because the one that started it may have ended."""
        return self.builds[0][0].build_id if self.builds else starter.build_id


class Solver:
    """Solves the graphs of all builds.

    Args:
        nursery: Runs the steps, which outlive the build that started them if another one waits.
    """

    def __init__(
        self,
        store: StateStore,
        trees: BuildTrees,
        sources: Sources,
        executor: StepExecutor,
        processes: StepProcesses,
        packer: ImagePacker,
        nursery: trio.Nursery,
    ) -> None:
        self._store = store
        self._trees = trees
        self._sources = sources
        self._executor = executor
        self._processes = processes
        self._packer = packer
        self._nursery = nursery
        self._running: dict[_RunningName, _RunningStep] = {}
        self._cache = StepCache(store, trees)
        self._misses = CacheMisses(store, self._cache.input_digests)
        self.writing: set[str] = set()
        """Snapshots that steps are writing."""

    async def solve(
        self, build: Build, graph: Graph, on_layer: Callable[[Tree], Awaitable[None]] | None = None
    ) -> Tree:
        """Return the graph's result.

        Args:
            build: Receives the progress, and keeps the snapshots.
            graph: What to solve.
            on_layer: Gets each new tree on which the result will lie, while the next steps run.

        Raises:
            SolveError: A source or a step has failed.
        """
        if graph.result is None:
            return ()
        result_digest = Digest(graph.result.digest)
        below_result = _below_result(graph) if on_layer else {}

        async def solve_missing() -> Future[Result]:
            new_vertices = _add_vertices(build, graph)
            outcomes = {digest: build.vertices[digest] for digest in graph.vertices}
            await together(partial(solve_one, outcomes), new_vertices)
            return outcomes[result_digest]

        async def solve_one(outcomes: dict[Digest, Future[Result]], vertex: Vertex) -> None:
            try:
                await self._solve_vertex(build, graph, outcomes, vertex)
                if on_layer and vertex.digest in below_result and vertex.digest in build.executed:
                    await on_layer(await (await outcomes[vertex.digest].get()).tree(below_result[vertex.digest]))
            except ResultWithdrawnError:
                if vertex.digest not in build.vertices:  # at once, instead of after the steps that still run
                    await solve_missing()

        try:
            while True:
                outcome = await solve_missing()
                with suppress(ResultWithdrawnError):
                    tree = await (await outcome.get()).tree(graph.result.index)
                    if build.vertices.get(result_digest) is outcome:
                        return tree
        finally:
            with trio.CancelScope(shield=True):
                await self._report_cache_hits(build)

    async def _report_cache_hits(self, build: Build) -> None:
        """Record steps from the cache, and received contexts, in one transaction instead of one for each."""
        cache_hits = tuple(build.cache_hits.values())
        changed = tuple(build.changed)
        build.cache_hits.clear()
        build.changed.clear()
        if cache_hits or changed:
            now = self._store.clock.now_ns()
            command = ReportStepsFound(build_id=build.build_id, at=now, steps=cache_hits, changed=changed)
            await self._store.log.execute(command, cause=build.cause)

    async def _solve_vertex(
        self, build: Build, graph: Graph, outcomes: dict[Digest, Future[Result]], vertex: Vertex
    ) -> None:
        future = outcomes[vertex.digest]
        state = _waiting_state(graph, vertex)
        build.progress.show(state)
        try:
            inputs = [await outcomes[Digest(edge.digest)].get() for edge in vertex.inputs]
            future.settle(await self._source_or_step(_PendingStep(build, graph, vertex, inputs, state, future)))
        except (SolveError, ResultWithdrawnError) as failed:
            future.settle(None, failed)
            raise
        except Exception as bug:  # Settled too, because other vertices and requests wait for this one.
            logger.exception("a build met a bug in %s", state.name)
            failure = SolveError(DriverError("build", describe_unexpected(bug)), graph, vertex.digest)
            future.settle(None, failure)
            raise failure from bug
        except trio.Cancelled:
            if build.vertices.get(vertex.digest) is future:
                del build.vertices[vertex.digest]  # the next build that needs it starts again
            future.settle(None, SolveError(DriverError("build", "context canceled"), graph, vertex.digest))
            raise

    @contextmanager
    def _reporting_progress(self, pending: _PendingStep) -> Iterator[VertexState]:
        """Show a vertex as started; the block shows its success. Its errors are shown, and raised as SolveError."""
        started = replace(pending.state, started_at=self._store.clock.now_ns())
        pending.build.progress.show(started)
        try:
            yield started
        except ResultWithdrawnError:
            pending.build.progress.show(replace(started, completed_at=self._store.clock.now_ns()))
            raise
        except BaseException as error:
            pending.build.progress.show(
                replace(started, completed_at=self._store.clock.now_ns(), error=_error_message(error))
            )
            if isinstance(error, Rejected | DriverError):
                raise SolveError(error, pending.graph, pending.vertex.digest) from error
            raise

    async def _source_or_step(self, pending: _PendingStep) -> Result:
        is_cached = False
        with self._reporting_progress(pending) as started:
            match pending.vertex.operation:
                case Source():
                    result = await self._source(pending)
                case Nested() as operation:
                    result = await self._nested(pending, operation)
                case Passthrough(outputs=outputs):
                    trees = await pending.trees()
                    selected = tuple(() if index == NONE else trees[index] for index in outputs)
                    result = Result(outputs=selected)
                case _:
                    result, is_cached = await self._lookup_or_produce(replace(pending, state=started))
        # buildx shows a vertex once for all targets of a bake file, and as cached if any of them says so.
        if any(pending.vertex.digest in other.executed for other in pending.build.builds_with(pending.vertex.digest)):
            is_cached = False
        pending.build.progress.show(replace(started, completed_at=self._store.clock.now_ns(), cached=is_cached))
        return result

    async def _source(self, pending: _PendingStep) -> Result:
        """Fetch a source. If its files come later, its vertex is shown again then, and gets their errors."""
        result = await self._sources.fetch(pending.vertex, pending.build)
        if (files := result.deferred) is None:
            return result

        async def fetch_files() -> Result:
            with self._reporting_progress(pending) as started:
                fetched = await files.get()
            pending.build.progress.show(replace(started, completed_at=self._store.clock.now_ns()))
            return fetched

        deferred = Deferred(fetch_files)
        pending.build.bases.deferred_layers.update(dict.fromkeys(result.outputs[0][-1:], deferred))
        return replace(result, deferred=deferred)

    async def _nested(self, pending: _PendingStep, operation: Nested) -> Result:
        """Solve the graph in a file of an input. Later steps depend on the contents of its result."""
        if operation.builder != NONE or DEFINITION not in operation.inputs:
            raise Rejected(Reason.INVALID, f"a nested build needs the LLB builder and the input {DEFINITION}")
        name = operation.attributes.get("llbbuild.filename", DEFINITION)
        tree = await pending.tree(operation.inputs[DEFINITION].input)
        files = await self._trees.read(tree, (name,), length=DEFINITION_BYTES_MAX)
        if name not in files:
            raise Rejected(Reason.NOT_FOUND, f"open {name}: no such file or directory")
        graph = await read_graph(files[name])
        if pending.vertex.digest in graph.vertices:
            raise Rejected(Reason.INVALID, "a nested build contains itself")
        if graph.result is not None:
            pending.build.dependents[Digest(graph.result.digest)].add(pending.vertex.digest)
        return Result(outputs=(await self.solve(pending.build, graph),))

    async def _lookup_or_produce(self, pending: _PendingStep) -> tuple[Result, bool]:
        """Return the result, and whether it was in a cache."""
        build = pending.build
        digest = pending.vertex.digest
        if isinstance(pending.vertex.operation, Exec):
            pending = await self._with_privileges(pending, pending.vertex.operation)
        elif isinstance(pending.vertex.operation, File):
            check_owners(pending.vertex.operation)
        described = await self._cache.describe(build, pending.graph, pending.vertex, pending.inputs)
        solved, is_cached = await self._cache.choose(build, pending.graph, pending.vertex, described)
        trees: Sequence[Tree] = ()
        if not is_cached:
            try:
                trees = await pending.trees()
            except ResultWithdrawnError:  # The steps below will run because of this one, and would hide its reason.
                self._misses.explain(build, pending.graph, pending.vertex, solved.step)
                raise
            # Another build may have finished the step meanwhile. A second run would not share the steps after it.
            solved, is_cached = await self._cache.choose(build, pending.graph, pending.vertex, described)
        pending.check_not_withdrawn()
        step = solved.step
        build.keys[digest] = step.key
        if isinstance(pending.vertex.operation, Exec):
            operation = with_cache_names(pending.vertex.operation, step.inputs)
            pending = replace(pending, vertex=replace(pending.vertex, operation=operation))
            for cache in caches_of(operation):
                build.cache_mounts.named.add(cache.id)
                if is_cached and step.ignores_cache:  # Another refresh has emptied it, and filled it for later steps.
                    build.cache_mounts.cleared.add(cache.id)
                    build.cache_mounts.mounted.add(cache.id)
        if not is_cached:
            return await self._produce(pending, solved, trees), False
        build.cache_hits[digest] = step
        result = _record_result(pending, solved, step)
        if not solved.imported:
            return result, True
        deferred = Deferred(partial(self._fetch, pending, solved))
        outputs = {
            output: Deferred(partial(self._fetch_output, pending, step, imported, output, deferred))
            for imported in solved.imported
            if imported.step.outputs.keys() < set(range(len(bases(pending.vertex))))
            for output in imported.step.outputs
        }
        return replace(result, deferred=deferred, deferred_outputs=outputs), True

    async def _with_privileges(self, pending: _PendingStep, operation: Exec) -> _PendingStep:
        """Check the entitlements of a process, and name the devices that it gets, which are a part of its key."""
        granted = pending.build.settings.entitlements
        check_entitlements(operation, granted)
        if not operation.devices:
            return pending
        progress = VertexProgress(pending.build.progress, pending.vertex.digest, self._store.clock)
        devices = allowed_devices(operation.devices, granted, await self._processes.cdi_devices(), progress.note)
        return replace(pending, vertex=replace(pending.vertex, operation=replace(operation, devices=devices)))

    async def _produce(self, pending: _PendingStep, solved: SolvedStep, inputs: Sequence[Tree]) -> Result:
        """Get the result of a step that is not cached, by running it or by waiting for another build's."""
        build = pending.build
        metadata = pending.graph.metadata.get(pending.vertex.digest)
        request = StepRequest(
            build=build,
            vertex=pending.vertex.digest,
            inputs=tuple(inputs),
            new_snapshot=self._store.entropy.hex_id,
            network=build.settings.network,
            resources=metadata.resources if metadata is not None else None,
        )
        build.executed.add(pending.vertex.digest)
        build.progress.show(replace(pending.state, missed=True))
        self._misses.explain(build, pending.graph, pending.vertex, solved.step)
        if isinstance(pending.vertex.operation, Exec):
            await self._prepare_caches(build, pending.vertex.operation, is_uncached=solved.step.ignores_cache)
        return _record_result(
            pending, solved, await self._await_running_step(build, pending.vertex, solved.step, request)
        )

    async def _prepare_caches(self, build: Build, operation: Exec, *, is_uncached: bool) -> None:
        """Empty a step's cache mounts for `--no-cache`, once in a build, or create missing ones from an import."""
        for cache in caches_of(operation):
            name = cache.id
            build.cache_mounts.mounted.add(name)
            if is_uncached and name not in build.cache_mounts.cleared:
                build.cache_mounts.cleared.add(name)
                await self._executor.caches.clear(name)
            imported = None if name in build.cache_mounts.cleared else build.imported_mount(name)
            if imported is not None and not await self._trees.has_cache(name):
                with suppress(DriverError):  # the step then starts with a new mount
                    outputs = await self._sources.cached_layers(build, imported, (0,), f"the cache mount {name}")
                    tree = tuple(build.temporary_snapshot(self._store.entropy.hex_id()) for _ in outputs[0])
                    for snapshot, layer in zip(tree, outputs[0], strict=True):
                        await self._trees.restore(snapshot, layer)
                    await self._trees.cache_directory(name, tree, CACHE_PATH)

    async def _fetch(self, pending: _PendingStep, solved: SolvedStep) -> Result:
        """Get the files of a deferred step, or withdraw it if no cache can deliver them."""
        build = pending.build
        if local := await self._cache.local_copy(build, solved.step):
            return _record_result(pending, solved, local)
        if not has_runs(pending.vertex):
            return await self._combine(pending, solved)
        below = bases(pending.vertex)
        await together(pending.tree, below)  # first, so that a whole stage without files is withdrawn at once
        pending.check_not_withdrawn()
        build.cache_hits.pop(pending.vertex.digest, None)  # the running step records it
        for imported in solved.imported:
            if imported.step.has_all_outputs(pending.vertex):
                with suppress(DriverError):
                    restored = await self._restore(pending, solved.step, imported, range(len(below)))
                    return _record_result(pending, solved, restored)
        pending.check_not_withdrawn()
        build.imports.withdrawals[solved.step.key, solved.step.run] += 1
        build.withdraw(pending.vertex.digest)
        raise ResultWithdrawnError

    async def _combine(self, pending: _PendingStep, solved: SolvedStep) -> Result:
        """Make a deferred merge or difference from the files of its inputs."""
        trees = await pending.trees()
        pending.check_not_withdrawn()
        pending.build.cache_hits.pop(pending.vertex.digest, None)  # the running step records it
        with self._reporting_progress(pending) as started:
            result = await self._produce(replace(pending, state=started), solved, trees)
        pending.build.progress.show(replace(started, completed_at=self._store.clock.now_ns()))
        return result

    async def _fetch_output(
        self, pending: _PendingStep, step: Step, imported: ImportedStep, output: int, whole: Deferred
    ) -> Result:
        """Make the files of one output of a deferred step, or else of the `whole` step.

        The result lacks the other outputs, so it enters the cache under a key of its own.
        """
        step = replace(step, key=identity(Key(step.key), output, step.run))
        with suppress(DriverError):
            cached = await self._cache.local_copy(pending.build, step)
            return Result(outputs=(cached or await self._restore(pending, step, imported, (output,))).outputs)
        return await whole.get()

    async def _restore(self, pending: _PendingStep, step: Step, imported: ImportedStep, outputs: Sequence[int]) -> Step:
        """Put the layers of some outputs of an imported step on its inputs. The other outputs stay empty.

        Raises:
            DriverError: The layers are unavailable, or were made on other layers than those of the inputs.
        """
        build = pending.build
        below = [base if output in outputs else NONE for output, base in enumerate(bases(pending.vertex))]
        inputs = tuple(await together(pending.tree, below))
        for output in outputs:
            await self._check_fit(pending, inputs[output], imported.step.outputs[output])
        layers = await self._sources.cached_layers(build, imported, outputs, pending.state.name)
        # Another build may have imported it meanwhile. A second copy would replace that one, and all that lies on it.
        if local := await self._cache.local_copy(build, step):
            build.cache_hits[pending.vertex.digest] = local
            return local
        restore = Restore(tuple(layers.get(output, ()) for output in range(len(inputs))))
        request = StepRequest(
            build=build,
            vertex=pending.vertex.digest,
            inputs=inputs,
            new_snapshot=self._store.entropy.hex_id,
            restore=restore,
        )
        return await self._await_running_step(build, pending.vertex, replace(step, is_imported=True), request)

    async def _check_fit(self, pending: _PendingStep, below: Tree, cached: CachedOutput) -> None:
        """Warn and raise DriverError unless cached layers on this tree are the result that their step gave.

        Equal keys should imply that. With this check, a mistake in a key costs time, and cannot give a wrong image.
        """
        packed = await self._packer.pack(pending.build, below)
        if stack_digest((*layer_names(below, packed), *cached.layers)) != cached.stack:
            message = "ignoring a cached result of this step, because it was made on other layers"
            progress = VertexProgress(pending.build.progress, pending.vertex.digest, self._store.clock)
            progress.note(f"WARNING: {message}")
            raise DriverError("build", message)

    # -- running steps -------------------------------------------------------------------------------------------------

    async def _await_running_step(self, build: Build, vertex: Vertex, step: Step, request: StepRequest) -> Step:
        """Wait for the running step with this key, and start it if there is none.

        If it has lost its inputs or secrets with another build, it is started again. `--no-cache` shares only with
        `--no-cache`, and the import of a result only with that of the same result.
        """
        name = _running_name(build, vertex, step)
        while True:
            running = self._running.get(name)
            if running is None or running.scope.cancel_called:
                running = self._running[name] = _RunningStep(request)
                self._nursery.start_soon(
                    self._run_shared, running, build, vertex, step, request, name=f"step {step.key[:12]}"
                )
            is_same = (request.inputs, request.restore) == (running.request.inputs, running.request.restore)
            is_keeper = request is running.request or (is_same and not needs_its_client(vertex.operation))
            running.keepers += is_keeper
            running.join(build, vertex.digest)
            try:
                result = await running.outcome.get()
            except DriverError:
                if not running.scope.cancel_called:
                    raise
            else:
                build.snapshots |= {snapshot for tree in result.outputs for snapshot in tree}
                if running.recorded_for not in ("", build.build_id):
                    build.cache_hits[vertex.digest] = replace(result, name=step.name)
                return result
            finally:
                running.builds.remove((build, vertex.digest))
                running.keepers -= is_keeper
                if not running.keepers and not running.has_ended:
                    running.scope.cancel()

    async def _run_shared(
        self, running: _RunningStep, build: Build, vertex: Vertex, step: Step, request: StepRequest
    ) -> None:
        """Run a step for all builds that wait for it. They get its error; this never raises."""
        error: Exception | None = None
        result: Step | None = None

        def on_wait(reason: str) -> None:
            message = f"waiting for {reason}\n".encode()
            running.write(VertexOutput(vertex=vertex.digest, stream=1, data=message, at=self._store.clock.now_ns()))

        with running.scope:
            try:
                async with self._executor.admitted(request.restore or vertex.operation, build, on_wait):
                    result = await self._execute_step(running, build, vertex, step, request)
            except Exception as failure:
                error = failure
        running.has_ended = True
        if self._running.get(name := _running_name(build, vertex, step)) is running:
            del self._running[name]
        if result is None and error is None:
            error = DriverError("build", "context canceled")
        running.outcome.settle(result, error)

    async def _execute_step(
        self, running: _RunningStep, build: Build, vertex: Vertex, step: Step, request: StepRequest
    ) -> Step:
        """Execute the step, from its intent in the log to its result, or to nothing."""
        started_at = self._store.clock.now_ns()
        snapshots = _SnapshotIds(self._store.entropy, self.writing)
        operation = request.restore or vertex.operation
        network = network_of(operation, request.network)
        begin = BeginStep(
            build_id=build.build_id, at=started_at, part=snapshots.first, step_key=step.key, name=step.name
        )
        needs = self._processes.networks.needs(snapshots.first, network)
        with trio.CancelScope(shield=True):  # a cancellation does not undo the intent, which then needs its outcome
            await self._store.log.execute(begin, *needs, cause=build.cause)

        def on_output(stream: int, data: bytes) -> None:
            output = VertexOutput(vertex=vertex.digest, stream=stream, data=data, at=self._store.clock.now_ns())
            running.write(output)

        report: ReportStepDone | ReportStepFailed
        try:
            outputs = await self._executor.perform(operation, replace(request, new_snapshot=snapshots.new), on_output)
            await trio.lowlevel.checkpoint_if_cancelled()  # The log ignores the result of a build that has ended.
        except BaseException as error:
            message = shortened(without_arguments(_error_message(error), build.options))
            kept = error.snapshots if isinstance(error, ProcessFailedError) else set()
            for waiting, _ in running.builds:
                waiting.snapshots.update(kept)
            with trio.CancelScope(shield=True):
                with suppress(DriverError):  # the sweep after the build tries again, and also discards what is kept.
                    for snapshot in snapshots.issued:
                        if snapshot not in kept:
                            await self._trees.discard(snapshot)
                snapshots.end()
                now = self._store.clock.now_ns()
                report = ReportStepFailed(build_id=running.owner(build), at=now, part=snapshots.first, error=message)
                await self._report(report, snapshots.first, network, build)
            raise
        ended = self._store.clock.now_ns()
        completed = replace(step, parts=tuple(snapshots.issued), outputs=outputs, duration_ns=ended - started_at)
        # What was deferred keeps its time, except one in the future, with which it would outlast a refresh.
        completed = replace(completed, made_at=min(step.made_at or ended, ended))
        if not step.is_imported:
            run = self._store.entropy.hex_id()[:RUN_LENGTH] if has_runs(vertex) else ""
            completed = replace(completed, run=run, is_provisional=True)
            build.command.runs.add(run)
        running.recorded_for = running.owner(build)
        report = ReportStepDone(build_id=running.recorded_for, at=ended, step=completed)
        try:
            with trio.CancelScope(shield=True):
                await self._report(report, snapshots.first, network, build)
        finally:
            snapshots.end()
        return completed

    async def _report(
        self, report: ReportStepDone | ReportStepFailed, step_id: str, network: str, build: Build
    ) -> None:
        """Report the end, and release what the step's process held."""
        releases = self._processes.networks.releases(step_id, network)
        # The report itself is not repeated: the step fails with this error, and its snapshots are discarded.
        with self._store.backlog.on_failure(*releases, cause=build.cause):
            await self._store.log.execute(report, *releases, cause=build.cause)


def _add_vertices(build: Build, graph: Graph) -> list[Vertex]:
    """Return the vertices that the build does not have, and give each a future in which the others find its result."""
    if build.vertex_count > VERTICES_MAX:
        raise Rejected(Reason.INVALID, f"the build has more than {VERTICES_MAX} vertexes")
    new_vertices = [vertex for vertex in graph.vertices.values() if vertex.digest not in build.vertices]
    build.vertex_count += len(new_vertices)
    announce_readings(build, new_vertices)
    for vertex in new_vertices:
        build.vertices[vertex.digest] = Future()
        for edge in vertex.inputs:
            build.dependents[Digest(edge.digest)].add(vertex.digest)
    return new_vertices


def _waiting_state(graph: Graph, vertex: Vertex) -> VertexState:
    """Return how a vertex is shown before it starts: a command as it is, and the URL of a source without secrets."""
    metadata = graph.metadata.get(vertex.digest)
    group = metadata.progress_group if metadata is not None else None
    name = graph.name(vertex.digest)
    return VertexState(
        digest=vertex.digest,
        name=name if isinstance(vertex.operation, Exec) else without_url_secrets(name),
        inputs=tuple(edge.digest for edge in vertex.inputs),
        group=None if group is None else replace(group, name=without_url_secrets(group.name)),
    )


def _running_name(build: Build, vertex: Vertex, step: Step) -> _RunningName:
    """Return what builds must have in common to share a running step. A refresh uses its own command's secrets."""
    is_private = step.ignores_cache and needs_its_client(vertex.operation)
    return step.key, step.run, step.ignores_cache, build.command if is_private else None


def _below_result(graph: Graph) -> dict[str, int]:
    """Return the outputs on top of which the result is written, by their vertices."""
    outputs = {}
    output = graph.result
    while output is not None:
        vertex = graph.vertices[Digest(output.digest)]
        outputs[output.digest] = output.index
        base = dict(enumerate(bases(vertex))).get(output.index, NONE)
        output = None if base == NONE else vertex.inputs[base]
    return outputs


def _error_message(error: BaseException) -> str:
    """Return the message for the log and the client."""
    if isinstance(error, Rejected | DriverError):
        return error.message
    is_bug = isinstance(error, Exception) and not isinstance(error, SolveError)
    return describe_unexpected(error) if is_bug else "context canceled"


def _record_result(pending: _PendingStep, solved: SolvedStep, step: Step) -> Result:
    """Return the result of a step, which the build keeps for the export of its cache."""
    pending.check_not_withdrawn()
    solved = pending.build.solved[pending.vertex.digest] = replace(solved, step=step)
    return solved.result


class _SnapshotIds:
    """Creates ids for the snapshots that a step writes. The first one is in the log before the step starts.

    Args:
        writing: The snapshots of all running steps, to which these are added until `end`.
    """

    def __init__(self, entropy: Entropy, writing: set[str]) -> None:
        self._entropy = entropy
        self._writing = writing
        self.first = entropy.hex_id()
        self.issued: list[str] = []

    def new(self) -> str:
        self.issued.append(self._entropy.hex_id() if self.issued else self.first)
        self._writing.add(self.issued[-1])
        return self.issued[-1]

    def end(self) -> None:
        self._writing.difference_update(self.issued)
