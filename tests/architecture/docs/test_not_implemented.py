"""Each place that answers 501 has a row in docs/reference/differences.md, which quotes a part of its message."""

import ast
import re
from collections.abc import Iterator

from tests.support.project.pages import ROOT

HELPERS = {"not_implemented", "_not_implemented", "unsupported", "UnsupportedError"}
"""Functions that make the error from a part of its message."""


def is_refusal(node: ast.AST) -> bool:
    """Whether this makes a 501. A call with `*arguments` only passes on one that another process has made."""
    if not isinstance(node, ast.Call) or any(isinstance(argument, ast.Starred) for argument in node.args):
        return False
    arguments = (*node.args, *(keyword.value for keyword in node.keywords))
    has_reason = any(
        isinstance(argument, ast.Attribute) and argument.attr == "NOT_IMPLEMENTED" for argument in arguments
    )
    return has_reason or (isinstance(node.func, ast.Name) and node.func.id in HELPERS)


def texts_in(node: ast.AST) -> str:
    return " ".join(str(child.value) for child in ast.walk(node) if isinstance(child, ast.Constant))


def refusals() -> Iterator[tuple[str, str]]:
    """Yield the place and the text of each refusal. If a variable has the message, the text is all of its module."""
    for path in sorted((ROOT / "engine").rglob("*.py")):
        source = path.read_text()
        tree = ast.parse(source if "NOT_IMPLEMENTED" in source or any(f"{name}(" in source for name in HELPERS) else "")
        tree.body = [statement for statement in tree.body if getattr(statement, "name", "") not in HELPERS]
        functions = (child for child in ast.walk(tree) if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef))
        for function in (function for function in functions if function.name not in HELPERS):
            for call in filter(is_refusal, ast.walk(function)):
                text = texts_in(call)
                yield f"{path.relative_to(ROOT)}:{call.lineno}", text if len(text) > 20 else source


def test_each_501_has_a_row_and_each_row_has_a_501() -> None:
    section = (ROOT / "docs/reference/differences.md").read_text().partition("### All requests that get 501")[2]
    rows = re.findall(r"^\| .* \| (\".*\") \|$", section.partition("\n## ")[0], re.MULTILINE)
    quotes = [quote for row in rows for quote in re.findall(r'"(.+?)"', row)]
    found = dict(refusals())
    assert [place for place, text in found.items() if not any(quote in text for quote in quotes)] == []
    assert [quote for quote in quotes if not any(quote in text for text in found.values())] == []
