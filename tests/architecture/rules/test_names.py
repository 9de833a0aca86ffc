"""A variable is named for what it holds."""

import ast

from tests.architecture.imports import PACKAGES, ROOT


def test_no_variable_is_called_each() -> None:
    folders = (*PACKAGES, "benchmarks", "scripts", "tests")
    sources = {path: path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py")}
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path, source in sources.items()
        if any(text in source for text in (" each in ", " each, ", " each:", "(each", " each = "))
        for node in ast.walk(ast.parse(source))
        if (isinstance(node, ast.Name) and node.id == "each") or (isinstance(node, ast.arg) and node.arg == "each")
    ]
    assert found == []
