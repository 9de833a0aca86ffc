"""Chooses the result of a step, such as a COPY or a RUN, from the engine's cache and the imported ones.

This is the only place that chooses; imports and exports just carry results. There are two rules:

1. A result is valid only on the layers on which it was made. Each execution of a step gets a random id, its *run*,
   which stays with its layers through exports and imports. A key is a digest of the operation
   (engine/formats/llb/keys.py) and of what the step reads from each input (input_digests.py): the run of an input that
   it reads whole, or else the selected files. So the results with a step's key are those that are valid on what was
   chosen below.
2. Of those the newest wins, local or imported, even if later steps must then run.

A cache with `mode=min` lists results without their files. If the files of the newest result turn out to be needed and
unavailable, the solver asks again. The engine's own result is then good enough, unless it is older than `not_before`.
Without that exception, two runners that share such a cache would run a stage again in turns, for ever.

The engine's cache is the `steps` view of the event log, which maps keys to the snapshots that the steps wrote.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.builder.build import Step
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.cache.input_digests import InputDigests
from engine.builder.documents.cache_format import CachedStep
from engine.builder.documents.redaction import shortened, without_arguments
from engine.builder.progress import VertexProgress
from engine.builder.results import Result, SolvedStep
from engine.drivers.interfaces.build_trees import BuildTrees, is_layer
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Graph, Vertex
from engine.formats.llb.keys import Ingredients, recipe, settings
from engine.formats.llb.operations import Exec, File, MountType

OLD_RECORDS = "WARNING: ignoring the build cache of Ishmael 0.4.0 or earlier, whose layers may not fit together\n"


def has_runs(vertex: Vertex) -> bool:
    """Whether each execution of a step has a result of its own, if only in the times of its files."""
    return isinstance(vertex.operation, Exec | File)


def rank(results: Sequence[Step | CachedStep], now: int) -> tuple[list[Step | CachedStep], int]:
    """Return the results of one key that are not out of date, newest first, and the time before which they would be.

    A result whose time is in the future counts only if there is no other. Times are Unix times in ns.
    """
    past = [result for result in results if result.made_at <= now]
    not_before = max((result.not_before for result in past if result.not_before <= now), default=0)
    current = (result for result in past or results if result.made_at >= not_before)
    return sorted(current, key=lambda result: (result.made_at, result.run), reverse=True), not_before


class StepCache:
    """Computes the cache keys of steps, and chooses their results."""

    def __init__(self, store: StateStore, trees: BuildTrees) -> None:
        self._store = store
        self._trees = trees
        self._input_digests = InputDigests(trees)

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
            await self._input_digests.digest(build, reading, result, edge, file_digests)
            for reading, result, edge in zip(step_recipe.readings, inputs, vertex.inputs, strict=True)
        ]
        if build.settings.network and isinstance(vertex.operation, Exec):
            input_digests.append(f"network {build.settings.network}")
        metadata = graph.metadata.get(vertex.digest)
        step = Step(
            key=Ingredients(operation=step_recipe.operation, inputs=tuple(input_digests)).key,
            name=shortened(without_arguments(graph.name(vertex.digest), build.options)),
            operation=step_recipe.operation,
            inputs=tuple(input_digests),
            files=tuple(
                shortened(" ".join(selection.path for selection in reading.selections))
                for reading in step_recipe.readings
            ),
            ignores_cache=metadata is not None and metadata.ignore_cache,
            settings=settings(vertex),
        )
        return SolvedStep(step=step, readings=file_digests)

    async def choose(self, build: Build, vertex: Vertex, solved: SolvedStep) -> tuple[SolvedStep, bool]:
        """Choose the result for what `describe` has returned.

        Returns:
            The step, and whether a cache has its result. A local result has its outputs, and an imported one its
            entries in `imported`.
        """
        step = solved.step
        if step.ignores_cache:
            return solved, False
        local = self._recorded(build, step.key)
        if local is not None and not local.made_at:
            local = None
            if not build.has_met_old_record:
                build.has_met_old_record = True
                VertexProgress(build.progress, vertex.digest, self._store.clock).write(2, OLD_RECORDS.encode())
        entries = [
            entry for entry in build.imports.results.get(step.key, ()) if bool(entry.step.run) == has_runs(vertex)
        ]
        results: list[Step | CachedStep] = [entry.step for entry in entries]
        ranked, not_before = rank([local, *results] if local is not None else results, self._store.clock.now_ns())
        for run, result in {result.run: result for result in ranked}.items():
            if local is not None and local.run == run and await self._hold(build, local):
                return replace(solved, step=replace(local, name=step.name, not_before=not_before)), True
            if step.key in build.imports.withdrawals:
                continue
            if imported := tuple(entry for entry in entries if entry.step.run == run):
                step = replace(step, run=run, made_at=result.made_at, not_before=not_before)
                return replace(solved, step=step, imported=imported), True
        return replace(solved, step=replace(step, not_before=not_before)), False

    async def local_copy(self, build: Build, step: Step) -> Step | None:
        """Return the engine's own copy of an imported result, if it has one by now."""
        local = self._recorded(build, step.key)
        if local is None or not local.made_at or local.run != step.run:
            return None
        return local if await self._hold(build, local) else None

    async def _hold(self, build: Build, step: Step) -> bool:
        """Keep the files of a local result until the build ends, and return whether they still exist."""
        # Mark it as used before the first checkpoint, so that a prune cannot remove it.
        snapshots = {snapshot for tree in step.outputs for snapshot in tree}
        build.snapshots |= snapshots
        for layer in sorted(snapshots & build.bases.deferred_layers.keys()):  # it has outlived its base image
            await build.bases.deferred_layers[layer].get()
        return all([await self._trees.has(tree) for tree in step.outputs])

    def _recorded(self, build: Build, key: str) -> Step | None:
        """Return the step in the log. `--cache-from` of `POST /build` allows only the steps of the named images."""
        steps = self._store.views.steps
        allowed_images = build.settings.cache_from
        if allowed_images is not None and not any(key in steps.of_image(image_id) for image_id in allowed_images):
            return None
        entry = steps.get(key)
        if entry is None:
            return None
        # The user has chosen those images, however old they are.
        step = entry.step if allowed_images is None else replace(entry.step, not_before=0)
        if step.parts:
            return step
        # A merge is valid only as long as the results that it joins.
        merged = (snapshot for tree in step.outputs for snapshot in tree)
        return step if all(is_layer(snapshot) or steps.of_part(snapshot) for snapshot in merged) else None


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
