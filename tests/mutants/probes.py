"""Finds out which tests reach a mutant, by a call in front of its statement.

Unlike tracing, this does not slow the tests down, and it also works in the processes that they start.
"""

import ast
import contextlib
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.mutants.mutant import Mutant

_recorded: set[tuple[str, str]] = set()


def reached(mutant: str, file: str) -> None:
    """Append a line with the mutant's name and the running test to a file. No test runs during imports."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "")
    if (mutant, test) not in _recorded:
        _recorded.add((mutant, test))
        with contextlib.suppress(OSError), open(file, "a") as lines:  # A test may have limited the size of files.
            lines.write(f"{mutant} {without_parameters(test)}\n")


def without_parameters(test: str) -> str:
    return test.partition("[")[0].partition(" ")[0]


def with_probes(source: str, mutants: Iterable[Mutant], file: str) -> str:
    """Return a module that calls `reached` wherever one of the mutants would make a difference."""
    module = ast.parse(source)
    for mutant, (block, statement) in [(mutant, _place(module, mutant)) for mutant in mutants]:
        probe = f"__import__({__name__!r}, fromlist=['reached']).reached({mutant.name!r}, {file!r})"
        block.insert(block.index(statement), ast.parse(probe).body[0])
    return ast.unparse(module)


def _place(module: ast.Module, mutant: Mutant) -> tuple[list[ast.stmt], ast.stmt]:
    """Return the innermost statement with the mutant's line, and the block that it is in."""
    enclosing = [
        (block, statement)
        for node in ast.walk(module)  # breadth first
        for field in ("body", "orelse", "finalbody")
        if isinstance(block := getattr(node, field, None), list)
        for statement in block
        if statement.lineno <= mutant.line <= statement.end_lineno
    ]
    block, statement = enclosing[-1]
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):  # the default of a parameter
        return statement.body, statement.body[0]
    if isinstance(statement, ast.Match) and not mutant.after:  # a case is dropped
        case = next(case for case in statement.cases if case.body[-1].end_lineno >= mutant.line)
        return case.body, case.body[0]
    return block, statement
