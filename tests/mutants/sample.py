"""Draws a sample of the mutants that mutmut generates.

`mutmut run` is not used, because it first writes all of the tens of thousands of mutants into the modules. That makes
every import and every call slow, although only a sample is wanted.
"""

import hashlib
import heapq
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import libcst
from mutmut.configuration import config
from mutmut.mutation.file_mutation import Mutation, create_mutations, deep_replace

from tests.mutants.messages import Messages
from tests.mutants.mutant import Mutant


def draw(size: int, seed: int) -> list[Mutant]:
    """Return a uniform sample from `source_paths` of pyproject.toml, which must be in the current folder.

    It has the mutants with the lowest hashes, so an edit of the code replaces only few of them.
    """
    paths = sorted(path for folder in config().source_paths for path in folder.rglob("*.py"))
    population = [candidate for path in paths for candidate in _candidates(path)]
    print(f"mutmut makes {len(population)} mutants of {len(paths)} files, without those of messages", flush=True)
    chosen = heapq.nsmallest(size, population, key=lambda candidate: _hash(seed, candidate[0]))
    mutants = []
    for name, path, module, mutation in chosen:
        mutated = deep_replace(module, mutation.original_node, mutation.mutated_node)
        function = mutation.contained_by_top_level_function.name.value
        mutants.append(Mutant.between(module.code, mutated.code, name=name, path=str(path), function=function))
    return sorted(mutants, key=lambda mutant: (mutant.path, mutant.line))


def _candidates(path: Path) -> Iterator[tuple[str, Path, libcst.Module, Mutation]]:
    module, mutations, _, _ = create_mutations(str(path), path.read_text())
    messages = Messages(module)
    occurrences: Counter[tuple[str, ...]] = Counter()
    for mutation in mutations:
        function = mutation.contained_by_top_level_function
        nodes = (mutation.original_node, mutation.mutated_node)
        # mutmut changes nothing outside of functions.
        if isinstance(function, libcst.FunctionDef) and not messages.is_only_change(*nodes):
            change = (str(path), function.name.value, *map(module.code_for_node, nodes))
            occurrences[change] += 1
            yield _hash(*change, occurrences[change])[:8], path, module, mutation


def _hash(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()
