"""Every regular expression in the sources is valid for RE2, also those that are compiled only when they are used."""

import ast

from engine.lib.gocompat import regexp
from tests.architecture.imports import modules

COMPILING = {f"regexp.{name}" for name in ("compile", "fullmatch", "match", "search", "findall", "sub")}


def test_every_literal_expression_compiles() -> None:
    sources = [source for path in modules().values() if "regexp." in (source := path.read_text())]
    calls = [node for source in sources for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    arguments = [call.args[0] for call in calls if ast.unparse(call.func) in COMPILING]
    literals = [argument.value for argument in arguments if isinstance(argument, ast.Constant)]
    assert len(literals) > 100
    for literal in literals:
        regexp.compile(literal)
