"""Chooses among several runs of a step by how many later steps the caches have for each.

Two projects that begin with `FROM node` and `WORKDIR /app` have that step in common, each with a run of its own, and
the rest of each cache is valid only on its own run. So the graph is walked once without running anything. Each cached
result that some choice of runs would reach is a *candidate*. The best candidates that agree with each other give the
runs.

The outcome is only a preference. Whatever it says, a step gets a result with its key (step_cache.py).
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import islice, product

import msgspec
import trio

from engine.aggregates.values.ids import Digest
from engine.builder.results import Result
from engine.formats.llb.graph import Graph, Vertex
from engine.formats.llb.operations import Exec

CANDIDATES_MAX = 20_000
"""The limit for one graph. Later vertices are not looked at."""
COMBINATIONS_MAX = 128
"""The limit for the combinations of the inputs of one vertex, and for its candidates."""


class CachedResult(msgspec.Struct, frozen=True, kw_only=True):
    """A result that a vertex can get without running. See `Step` for `made_at` and `is_provisional`."""

    result: Result
    made_at: int = 0
    is_provisional: bool = False


FindResults = Callable[[Vertex, Sequence[Result]], Awaitable[Sequence[CachedResult]]]
"""Returns the cached results that a vertex has on these inputs."""


class _Choice(msgspec.Struct, frozen=True):
    """Results for some vertices. Both are sets of bits, because each candidate has those of all its ancestors."""

    vertices: int = 0
    results: int = 0

    def __or__(self, other: _Choice) -> _Choice:
        return _Choice(self.vertices | other.vertices, self.results | other.results)

    @property
    def is_consistent(self) -> bool:
        """Whether each vertex has only one result."""
        return self.vertices.bit_count() == self.results.bit_count()


class _Candidate(msgspec.Struct, frozen=True):
    """A cached result of a vertex, and the choice that leads to it."""

    cached: CachedResult
    choice: _Choice


class Lookahead:
    """Finds the preferred runs of one graph."""

    def __init__(self, graph: Graph, find_results: FindResults) -> None:
        self._graph = graph
        self._find_results = find_results
        self._candidates: dict[str, list[_Candidate]] = {}
        """By vertex, the best first."""
        self._bits: dict[tuple[Digest, str, str], int] = {}
        """The bit of each result, by vertex, key and run."""
        self._processes = 0
        self._provisional = 0
        """The bits of the results of processes, and of those that no successful build has used."""

    async def preferred_runs(self) -> dict[Digest, str]:
        """Return the run for each vertex that leaves the least to execute."""
        candidates: list[_Candidate] = []
        for vertex in self._graph.vertices.values():
            if len(candidates) < CANDIDATES_MAX:
                candidates += await self._visit(vertex)
        chosen = _Choice()
        for candidate in sorted(candidates, key=self._merit, reverse=True):
            if (extended := chosen | candidate.choice).is_consistent:
                chosen = extended
        return {digest: run for (digest, _, run), bit in self._bits.items() if chosen.results & bit}

    async def _visit(self, vertex: Vertex) -> list[_Candidate]:
        """Find the candidates of a vertex whose inputs were visited."""
        vertex_bit = 1 << len(self._candidates)
        found: list[_Candidate] = []
        for inputs, below in await self._combinations(vertex):
            results = await self._find_results(vertex, inputs)
            for cached in results[: COMBINATIONS_MAX - len(found)]:
                bit = self._bits.setdefault((vertex.digest, cached.result.key, cached.result.run), 1 << len(self._bits))
                if isinstance(vertex.operation, Exec):
                    self._processes |= bit
                if cached.is_provisional:
                    self._provisional |= bit
                found.append(_Candidate(cached, below | _Choice(vertex_bit, bit)))
        if found:
            self._candidates[vertex.digest] = sorted(found, key=self._merit, reverse=True)
        return found

    async def _combinations(self, vertex: Vertex) -> list[tuple[tuple[Result, ...], _Choice]]:
        """Return the results that the inputs of a vertex can have together."""
        combinations: list[tuple[tuple[Result, ...], _Choice]] = [((), _Choice())]
        for edge in vertex.inputs:
            await trio.lowlevel.checkpoint()
            extended = (
                ((*inputs, candidate.cached.result), joined)
                for (inputs, choice), candidate in product(combinations, self._candidates.get(edge.digest, ()))
                if (joined := choice | candidate.choice).is_consistent
            )
            combinations = list(islice(extended, COMBINATIONS_MAX))
        return combinations

    def _merit(self, candidate: _Candidate) -> tuple[int, ...]:
        """Rank by the saved processes, then by all saved steps, then by age. Failed builds count only in a tie."""
        saved = candidate.choice.results
        proven = saved & ~self._provisional
        counted = (proven & self._processes, proven, saved & self._processes, saved)
        return (*(results.bit_count() for results in counted), candidate.cached.made_at)
