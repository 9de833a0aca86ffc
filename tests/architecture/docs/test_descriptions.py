"""A description of a field, an argument or a result names its noun."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.architecture.imports import modules

WITHOUT_NOUN = re.compile(
    r"""
    (?: [\w*]+:[ ] )?  # the name, in a section
    (?: (?: That[ ]of | Those | Of | As[ ]of | Their | Likewise | Such[ ]as ) \b
      | The[ ](?: same | ones? )[ ](?: as | by | for | in | of | that | with ) \b
      | The[ ]\w+'s[.,;]
    )
    """,
    re.VERBOSE,
)
SECTION = re.compile(r"^(?:Args|Attributes|Returns|Yields):\n((?: {4}.*\n?)+)", re.MULTILINE)


def descriptions(source: str) -> Iterator[str]:
    """Yield the first line of each entry of a section, and of each docstring under a field or a constant."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for section in SECTION.findall(ast.get_docstring(node) or ""):
            yield from re.findall(r"^ {4}(\S.*)", section, re.MULTILINE)
        for statement in node.body[1:]:
            match statement:
                case ast.Expr(ast.Constant(str(text))):
                    yield text.partition("\n")[0]


def without_noun(source: str) -> list[str]:
    return [text for text in descriptions(source) if WITHOUT_NOUN.match(text)]


def test_descriptions_name_their_noun() -> None:
    """Write "subnet: The subnet of the gateway bridge", not "subnet: That of the gateway bridge"."""
    assert [f"{name}: {text}" for name, path in modules().items() for text in without_noun(path.read_text())] == []


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [("That of the bridge.", True), ("The bridge's.", True), ("The bridge's subnet.", False), ("Offsets.", False)],
)
def test_sections_and_docstrings_of_fields_are_checked(text: str, is_refused: bool) -> None:
    source = f'''
class Mesh:
    """A mesh.

    Attributes:
        subnet: {text}
    """

    pool: str
    """{text}"""
'''
    assert without_noun(source) == ([f"subnet: {text}", text] if is_refused else [])
