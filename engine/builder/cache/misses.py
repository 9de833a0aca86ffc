"""Says in the output of a step why it was not cached. The steps on top of it run because of it, and say nothing.

The step is compared with the most similar result in the engine's cache and in the imported ones. The reason has names
of variables and files, but never a value. `replay why-rebuilt` has the whole log, and may know more.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from weakref import WeakKeyDictionary

from engine.aggregates.builder.build import Step
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.cache.input_digests import InputDigests
from engine.builder.cache.step_cache import has_runs
from engine.builder.documents.cache_format import Outline, instruction_digest, outline_of, short_digest
from engine.builder.documents.redaction import has_argument_value, shortened
from engine.builder.progress import VertexProgress
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Graph, Vertex
from engine.formats.llb.keys import COMMAND, Reading, recipe
from engine.formats.llb.operations import Source
from engine.formats.llb.step_changes import changed_below, changed_settings, differing_settings, listed

CANDIDATES_MAX = 64
"""How many of the latest results of one instruction are compared."""
_INTERNAL = "[internal] "


class _Results:
    """The results in the caches, by their instructions and by their commands; the latest come last."""

    def __init__(self, local: Iterable[Step], imported: Iterable[Outline]) -> None:
        self._by_instruction: defaultdict[str, list[Step | Outline]] = defaultdict(list)
        self._by_command: defaultdict[str | None, list[Step | Outline]] = defaultdict(list)
        results: list[Step | Outline] = [*local, *imported]
        for result in results:
            instruction = instruction_digest(result.name) if isinstance(result, Step) else result.instruction
            self._by_instruction[instruction].append(result)
            self._by_command[result.settings.get(COMMAND)].append(result)

    def most_similar(self, step: Outline) -> Outline | None:
        """Return the result of the same instruction that differs least from a step."""
        candidates = _outlines(self._by_instruction[step.instruction])
        if COMMAND in step.settings:  # A name shows the values of variables, so the instruction may have had another.
            same_command = _outlines(self._by_command[step.settings[COMMAND]])
            candidates += (other for other in same_command if other.inputs == step.inputs)

        def distance(other: Outline) -> tuple[bool, int, int]:
            pairs = zip((other.operation, *other.inputs), (step.operation, *step.inputs), strict=False)
            settings = differing_settings(other.settings, step.settings)
            return other.inputs[:1] != step.inputs[:1], sum(before != now for before, now in pairs), len(settings)

        return min(candidates, key=distance, default=None)


class CacheMisses:
    """Explains why steps have to run."""

    def __init__(self, store: StateStore, input_digests: InputDigests) -> None:
        self._store = store
        self._input_digests = input_digests
        self._results = WeakKeyDictionary[Build, _Results]()
        """What the caches had when each build first missed them."""

    def explain(self, build: Build, graph: Graph, vertex: Vertex, step: Step) -> None:
        """Show the reason for a step that is about to run, unless a step below it has shown one."""
        if build.settings.is_classic:
            return
        inputs = [Digest(edge.digest) for edge in vertex.inputs]
        if any(below in other.misses.explained for below in inputs for other in build.builds_with(below)):
            build.misses.explained.add(vertex.digest)
        elif has_runs(vertex) and not step.name.startswith(_INTERNAL):
            # The builds of a command share a step, and the client shows its output once for all of them.
            if not any(vertex.digest in other.misses.explained for other in build.builds_with(vertex.digest)):
                progress = VertexProgress(build.progress, vertex.digest, self._store.clock)
                progress.note(shortened(f"not cached: {self._reason(build, graph, vertex, step)}"))
            build.misses.explained.add(vertex.digest)

    def _reason(self, build: Build, graph: Graph, vertex: Vertex, step: Step) -> str:
        if step.ignores_cache:
            return "--no-cache was given"
        imported = [entry.step for entry in build.imported_results(vertex.digest, step.key)]
        if withdrawn := [result for result in imported if (step.key, result.run) in build.imports.withdrawals]:
            if any(result.has_all_outputs(vertex) for result in withdrawn):
                return "the imported cache lists its files, but they are unavailable or unusable"
            return "the imported cache lacks its files; one that is exported with mode=max has those of all stages"
        if self._store.views.steps.of_key(step.key) or imported:
            return "a build with --no-cache has outdated its result" if step.not_before else "its result is unusable"
        outline = outline_of(step)
        before = self._results_for(build).most_similar(outline)
        if before is None:
            return "the cache has no result of this instruction"
        reasons = []
        if before.operation != outline.operation:
            reasons.append(changed_settings(before.settings, step.settings) or "an option or a variable has changed")
        network = slice(len(vertex.inputs), None)
        if len(before.inputs) != len(outline.inputs) or before.inputs[network] != outline.inputs[network]:
            reasons.append("its network, or the stages that it reads, have changed")
        else:
            reasons += _changed_inputs(build, graph, vertex, step, before, self._input_digests)
        return "; ".join(dict.fromkeys(reasons)) or "its result has been removed from the cache"

    def _results_for(self, build: Build) -> _Results:
        if build not in self._results:
            local = sorted(self._store.views.steps.all(), key=lambda kept: kept.used_at)
            imported = (
                entry.step
                for other in build.command.builds
                for entries in other.imports.results.values()
                for entry in entries
            )
            outlines = (step.outline for step in sorted(imported, key=lambda step: step.made_at) if step.outline)
            earlier = (kept.step for kept in local if kept.created_at < build.command.started_at)
            self._results[build] = _Results(earlier, outlines)
        return self._results[build]


def _outlines(results: list[Step | Outline]) -> list[Outline]:
    """Return the outlines of the last results in a list, in reverse order."""
    latest = reversed(results[-CANDIDATES_MAX:])
    return [outline_of(result) if isinstance(result, Step) else result for result in latest]


def _changed_inputs(
    build: Build, graph: Graph, vertex: Vertex, step: Step, before: Outline, input_digests: InputDigests
) -> Iterator[str]:
    digests = zip(before.inputs, outline_of(step).inputs, strict=True)
    for edge, reading, (was, now) in zip(vertex.inputs, recipe(vertex).readings, digests, strict=False):
        if was == now:
            continue
        below = graph.vertices[Digest(edge.digest)]
        scheme = below.operation.identifier.partition("://")[0] if isinstance(below.operation, Source) else ""
        if scheme in ("git", "http", "https"):
            yield f"the files of its {'repository' if scheme == 'git' else 'URL'} have changed"
        elif scheme == "local":
            yield _changed_files(build, below.digest, reading, was, input_digests) or _changed_paths(build, reading)
        elif not scheme and graph.name(below.digest).startswith(_INTERNAL):
            yield "its heredoc or one of its options has changed"
        elif reading.selections:
            yield f"the files that it reads from {'an image' if scheme else 'another stage'} have changed"
        elif scheme:
            yield "the cache has it only on another base image"
        else:
            yield "the cache has it only after other steps"


def _changed_files(build: Build, context: Digest, reading: Reading, was: str, input_digests: InputDigests) -> str:
    """Name files that differ from those which a cached result has read; "" if none is known to.

    Only the changes since the last transfer of the context are known. They count if that transfer had the same files
    as the result, whose entry in `Outline.inputs` is `was`.
    """
    changes = build.misses.changed_files.get(context)
    if changes is None:
        return ""
    last_digest = input_digests.remembered(changes.since, reading)
    if last_digest is None or short_digest(last_digest) != was:
        return ""
    # With `--exclude` or `--parents`, a step reads only some of the files below a path.
    paths = [selection.path for selection in reading.selections if not (selection.include or selection.exclude)]
    names = changed_below(paths if reading.selections else ["/"], [changes.files])
    if not names or any(has_argument_value(name, build.options) for name in names):
        return ""
    text = listed(names, [changes.files])
    return f"{text} {'has' if text == names[0] else 'have'} changed"


def _changed_paths(build: Build, reading: Reading) -> str:
    """Name the paths that a step reads of a context. A cached result has one digest for all of them."""
    paths = list(dict.fromkeys(selection.path.lstrip("/") or "." for selection in reading.selections))
    if paths in ([], ["."]) or any(
        has_argument_value(selection.path, build.options) for selection in reading.selections
    ):
        return "files of the context have changed"
    return f"files of the context have changed: {'at least one of ' if len(paths) > 1 else ''}{', '.join(paths)}"
