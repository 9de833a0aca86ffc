"""Size limits for modules, classes and functions."""

import ast
from collections import Counter
from collections.abc import Iterator

from tests.architecture.imports import ROOT, modules, within

PARAMETERS_MAX = 7
LINES_MAX = 60
LOOSE_MODULES_MAX = 8
FOLDER_MODULES_MAX = 24
ANY_PER_THOUSAND_LINES = 8
LINES_BEFORE_TABLE_MAX = 10


def nodes(word: str) -> Iterator[tuple[str, ast.AST]]:
    """(module, node) for every node of every module whose source has the word."""
    for name, path in modules().items():
        if word in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                yield name, node


def is_table(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Return whether a function is read by looking up one entry, so that splitting it would not help.

    That is a blueprint, whose routes are functions with their own limit, or one `match` or one document after a few
    lines.
    """
    if function.returns is not None and ast.unparse(function.returns) == "Blueprint":
        return True
    last = function.body[-1]
    is_document = isinstance(last, ast.Return) and isinstance(last.value, ast.Dict)
    return (isinstance(last, ast.Match) or is_document) and last.lineno - function.lineno <= LINES_BEFORE_TABLE_MAX


def test_no_constructor_takes_more_than_seven_parameters() -> None:
    """Records (`msgspec.Struct`, dataclasses) are exempt: they have no constructor of their own, and their fields are
    passed by name."""
    violations = []
    for name, node in nodes("__init__"):
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            arguments = node.args
            count = len([*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs]) - 1
            if count > PARAMETERS_MAX:
                violations.append(f"{name}:{node.lineno} takes {count}")
    assert violations == []


def test_only_tables_are_longer_than_sixty_lines() -> None:
    violations = []
    for name, node in nodes("def"):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > LINES_MAX and not is_table(node):
                violations.append(f"{name}.{node.name} has {lines} lines")
    assert violations == []


def test_the_engine_has_few_modules_beside_its_packages() -> None:
    loose = [path.name for path in (ROOT / "engine").glob("*.py") if path.name != "__init__.py"]
    assert len(loose) <= LOOSE_MODULES_MAX


def test_no_folder_has_too_many_modules() -> None:
    folders = Counter(path.parent for root in ("engine", "replay", "tests") for path in (ROOT / root).rglob("*.py"))
    assert {str(folder.relative_to(ROOT)) for folder, count in folders.items() if count > FOLDER_MODULES_MAX} == set()


def test_the_engine_is_typed() -> None:
    """`Any` switches the type checker off. The remaining uses are JSON of other programs and arguments that decorators
    pass on."""
    lines = sum(path.read_text().count("\n") for name, path in modules().items() if within(name, "engine"))
    candidates = (node for name, node in nodes("Any") if within(name, "engine"))
    count = sum(isinstance(node, ast.Name) and node.id == "Any" for node in candidates)
    assert 1000 * count / lines < ANY_PER_THOUSAND_LINES
