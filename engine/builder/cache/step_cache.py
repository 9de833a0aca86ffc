"""Chooses the result of a step, such as a COPY or a RUN, from the engine's cache and the imported ones.

This is the only place that chooses; imports and exports just carry results. There are three rules:

1. A result is valid only on the layers on which it was made. Each execution of a step gets a random id, its *run*,
   which stays with its layers through exports and imports. A key is a digest of the operation
   (engine/formats/llb/keys.py) and of what the step reads from each input (input_digests.py): the run of an input that
   it reads whole, or else the selected files. So the results with a step's key are those that are valid on what was
   chosen below.
2. A *refresh*, which is a successful build with `--no-cache`, outdates the earlier results of its processes, on
   whichever runs they were made. The results of a failed one count only for keys that have no other.
3. Of the remaining results, the one that leaves the least to run wins (lookahead.py), and then the newest. Results that
   no successful build has used come last.

A cache with `mode=min` lists results without their files. If the files of the chosen result turn out to be needed and
unavailable, the solver withdraws it and asks again.

The engine's cache is the `steps` view of the event log, which maps keys to the snapshots that the steps wrote.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from engine.aggregates.builder.build import Step
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.cache.input_digests import InputDigests, pinned_name
from engine.builder.cache.lookahead import CachedResult, Lookahead
from engine.builder.documents.cache_format import CachedStep
from engine.builder.documents.redaction import shortened, without_arguments
from engine.builder.progress import VertexProgress
from engine.builder.results import Deferred, ImportedStep, Result, ResultWithdrawnError, SolvedStep
from engine.drivers.interfaces.build_trees import BuildTrees, is_layer
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Graph, Vertex
from engine.formats.llb.keys import Ingredients, copies_from_whole_inputs, identity, recipe, settings
from engine.formats.llb.operations import Diff, Exec, File, Merge, MountType, Source
from engine.formats.llb.step_changes import NETWORK
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, Rejected

OLD_RECORDS = "WARNING: ignoring the build cache of Ishmael 0.4.0 or earlier, whose layers may not fit together\n"


def has_runs(vertex: Vertex) -> bool:
    """Whether each execution of a step has a result of its own, if only in the times of its files."""
    return isinstance(vertex.operation, Exec | File)


def needs_its_client(operation: object) -> bool:
    """Whether a step uses secrets or ssh agents."""
    return isinstance(operation, Exec) and any(
        (*operation.secret_env, *(mount.type in (MountType.SECRET, MountType.SSH) for mount in operation.mounts))
    )


class StepCache:
    """Computes the cache keys of steps, and chooses their results."""

    def __init__(self, store: StateStore, trees: BuildTrees) -> None:
        self._store = store
        self._trees = trees
        self.input_digests = InputDigests(trees, store)
        self._lookaheads = KeyedLocks()

    async def describe(self, build: Build, graph: Graph, vertex: Vertex, inputs: Sequence[Result]) -> SolvedStep:
        """Return the step for a vertex, with its cache key and without outputs.

        Args:
            build: The build that needs it.
            graph: The graph that contains the vertex.
            vertex: Any operation but a source.
            inputs: The results of the vertex's inputs.
        """
        step_recipe = recipe(vertex)
        file_digests: dict[str, str] = {}
        folders = _new_cache_folders(graph, vertex)
        inputs = [replace(result, run="") if index in folders else result for index, result in enumerate(inputs)]
        input_digests = [
            await self.input_digests.digest(build, reading, result, edge, file_digests)
            for reading, result, edge in zip(step_recipe.readings, inputs, vertex.inputs, strict=True)
        ]
        for index, selection in copies_from_whole_inputs(vertex):
            await self.input_digests.check_pattern(build, inputs[index], vertex.inputs[index], selection)
        plain_digests = [
            identity(result.plain_key, edge.index) if result.plain_key and not reading.selections else digest
            for reading, result, edge, digest in zip(
                step_recipe.readings, inputs, vertex.inputs, input_digests, strict=True
            )
        ]
        plain_key = Ingredients(operation=step_recipe.operation, inputs=tuple(plain_digests)).key
        is_process = isinstance(vertex.operation, Exec)
        if build.settings.network and is_process:
            input_digests.append(NETWORK + build.settings.network)
        metadata = graph.metadata.get(vertex.digest)
        pinned = (pinned_name(*read) for read in zip(inputs, step_recipe.readings, strict=True) if read[0].pinned_as)
        step = Step(
            key=Ingredients(operation=step_recipe.operation, inputs=tuple(input_digests)).key,
            name=shortened(without_arguments(graph.name(vertex.digest), build.options)),
            operation=step_recipe.operation,
            inputs=tuple(input_digests),
            files=tuple(
                shortened(" ".join(selection.path for selection in reading.selections))
                for reading in step_recipe.readings
            ),
            refresh_key=plain_key if is_process else "",
            ignores_cache=metadata is not None and metadata.ignore_cache,
            settings=settings(vertex),
            pinned_inputs={name: file_digests[name] for name in pinned if name in file_digests},
        )
        return SolvedStep(step=step, readings=file_digests, plain_key=plain_key)

    async def choose(self, build: Build, graph: Graph, vertex: Vertex, solved: SolvedStep) -> tuple[SolvedStep, bool]:
        """Choose the result for what `describe` has returned.

        Returns:
            The step, and whether a cache has its result. A local result has its outputs, and an imported one its
            entries in `imported`.
        """
        if solved.step.ignores_cache:
            fresh = await self._from_concurrent_refresh(build, vertex, solved.step)
            return (solved, False) if fresh is None else (replace(solved, step=fresh), True)
        runs = self._usable_runs(build, vertex, solved)
        if len(runs) > 1:
            preferred = await self._preferred_run(build, graph, vertex)
            runs.sort(key=lambda run: run.step.run != preferred)
        for run in runs:
            if local := await self.local_copy(build, run.step):
                return replace(solved, step=local), True
            if run.imported:
                return run, True
        if not build.has_met_old_record and any(not old.made_at for old in self._recorded(solved.step.key)):
            build.has_met_old_record = True
            VertexProgress(build.progress, vertex.digest, self._store.clock).write(2, OLD_RECORDS.encode())
        not_before = self._refreshed_at(build, vertex, solved.step)
        return replace(solved, step=replace(solved.step, not_before=not_before)), False

    async def _from_concurrent_refresh(self, build: Build, vertex: Vertex, step: Step) -> Step | None:
        """Return the first result that `--no-cache` has made since the command of this build has started.

        Secrets are not in keys, and a new one is a reason for `--no-cache`. So commands do not share such steps.
        """
        since = build.command.started_at
        now = self._store.clock.now_ns()
        for result in self._recorded(step.key):
            if needs_its_client(vertex.operation) and result.run not in build.command.runs:
                continue
            if result.ignores_cache and since < result.made_at <= now and await self._hold(build, result):
                return replace(result, name=step.name)
        return None

    def _usable_runs(self, build: Build, vertex: Vertex, solved: SolvedStep) -> list[SolvedStep]:
        """Return the step once for each run that it may get, without outputs, and the best first."""
        step = replace(solved.step, not_before=self._refreshed_at(build, vertex, solved.step))
        oldest = max(step.not_before, 1)  # records of earlier versions have no time
        imported = [
            entry
            for entry in build.imported_results(vertex.digest, step.key)
            if entry.step.made_at >= oldest and bool(entry.step.run) == has_runs(vertex)
        ]
        local = [result for result in self._allowed(build, step.key) if result.made_at >= oldest]
        without_failed_refreshes = [result for result in local if not (result.ignores_cache and result.is_provisional)]
        if imported or without_failed_refreshes:
            local = without_failed_refreshes
        entries: defaultdict[str, list[ImportedStep]] = defaultdict(list)
        for entry in imported:
            if (step.key, entry.step.run) not in build.imports.withdrawals:
                entries[entry.step.run].append(entry)
        results: list[Step | CachedStep] = [*local, *(entry.step for same in entries.values() for entry in same)]
        now = self._store.clock.now_ns()
        results = [result for result in results if result.made_at <= now] or results
        runs: dict[str, SolvedStep] = {}
        for result in sorted(results, key=lambda result: (result.is_provisional, -result.made_at, result.run)):
            run = replace(step, run=result.run, made_at=result.made_at, is_provisional=result.is_provisional)
            runs.setdefault(result.run, replace(solved, step=run, imported=tuple(entries[result.run])))
        return list(runs.values())

    def _refreshed_at(self, build: Build, vertex: Vertex, step: Step) -> int:
        """Return the time before which the results of a step are out of date. One in the future does not count."""
        imported = max(
            other.imports.refreshed_at.get(step.refresh_key, 0) for other in build.builds_with(vertex.digest)
        )
        local = self._store.views.steps.refreshed_at(step.refresh_key)
        # With `cache_from`, the user has chosen the images, however old they are.
        if build.settings.cache_from is not None or local > self._store.clock.now_ns():
            return imported
        return max(imported, local)

    async def _preferred_run(self, build: Build, graph: Graph, vertex: Vertex) -> str:
        async with self._lookaheads.hold(build.build_id):
            if vertex.digest not in build.preferred_runs:
                runs = await Lookahead(graph, partial(self._cached_results, build, graph)).preferred_runs()
                build.preferred_runs |= dict.fromkeys(graph.vertices, "") | runs
            return build.preferred_runs[vertex.digest]

    async def _cached_results(
        self, build: Build, graph: Graph, vertex: Vertex, inputs: Sequence[Result]
    ) -> list[CachedResult]:
        """Tell the lookahead what a vertex would get on these inputs. It waits for sources, but never for a step."""
        if isinstance(vertex.operation, Source) and vertex.digest in build.vertices:
            return [CachedResult(result=await build.vertices[vertex.digest].get())]
        if not isinstance(vertex.operation, Exec | File | Merge | Diff):
            return []
        if chosen := build.solved.get(vertex.digest):
            runs = [chosen]
        else:
            try:
                solved = await self.describe(build, graph, vertex, inputs)
            except DriverError, Rejected, ResultWithdrawnError:
                return []  # The step meets the error itself if it gets these inputs.
            runs = [] if solved.step.ignores_cache else self._usable_runs(build, vertex, solved)
        return [
            CachedResult(
                result=replace(run.result, deferred=Deferred(partial(self._local_files, build, run.step))),
                made_at=run.step.made_at,
                is_provisional=run.step.is_provisional,
            )
            for run in runs
        ]

    async def _local_files(self, build: Build, step: Step) -> Result:
        """Return the files of a result without importing it. Raises ResultWithdrawnError if the engine lacks them."""
        local = await self.local_copy(build, step)
        if local is None:
            raise ResultWithdrawnError
        return Result(outputs=local.outputs)

    async def local_copy(self, build: Build, step: Step) -> Step | None:
        """Return the engine's own copy of the result with the step's key and run, if it has one."""
        for local in self._recorded(step.key):
            if local.made_at and local.run == step.run and await self._hold(build, local):
                local = replace(local, name=step.name, pinned_inputs=step.pinned_inputs)
                return replace(local, not_before=step.not_before, ignores_cache=False)
        return None

    async def _hold(self, build: Build, step: Step) -> bool:
        """Keep the files of a local result until the build ends, and return whether they still exist."""
        # Mark it as used before the first checkpoint, so that a prune cannot remove it.
        snapshots = {snapshot for tree in step.outputs for snapshot in tree}
        build.snapshots |= snapshots
        for layer in sorted(snapshots & build.bases.deferred_layers.keys()):  # it has outlived its base image
            await build.bases.deferred_layers[layer].get()
        return all([await self._trees.has(tree) for tree in step.outputs])

    def _allowed(self, build: Build, key: str) -> list[Step]:
        """Return the local results to choose from. `--cache-from` of `POST /build` allows only those of its images."""
        steps = self._store.views.steps
        images = build.settings.cache_from
        return [
            step
            for step in self._recorded(key)
            if images is None or any(step.result_id in steps.of_image(image) for image in images)
        ]

    def _recorded(self, key: str) -> list[Step]:
        return [step for step in self._store.views.steps.of_key(key) if step.parts or self._is_valid_merge(step)]

    def _is_valid_merge(self, step: Step) -> bool:
        """Whether the results that a merge joins still exist."""
        merged = (snapshot for tree in step.outputs for snapshot in tree)
        return all(is_layer(snapshot) or self._store.views.steps.of_part(snapshot) for snapshot in merged)


def _new_cache_folders(graph: Graph, vertex: Vertex) -> set[int]:
    """Return the inputs that only give a cache mount its `uid`, `gid` or `mode`.

    It does not matter which run made such an empty folder, and the mount must have the same name on every engine.
    """
    mounts = vertex.operation.mounts if isinstance(vertex.operation, Exec) else ()
    of_caches = {mount.input for mount in mounts if mount.type == MountType.CACHE}
    of_others = {mount.input for mount in mounts if mount.type != MountType.CACHE}
    return {
        index
        for index, edge in enumerate(vertex.inputs)
        if index in of_caches and index not in of_others and _makes_only_folders(graph.vertices[Digest(edge.digest)])
    }


def _makes_only_folders(vertex: Vertex) -> bool:
    operation = vertex.operation
    return isinstance(operation, File) and not vertex.inputs and all(action.mkdir for action in operation.actions)
