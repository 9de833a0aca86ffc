"""Writes the file that code_pack.py reads. `python -m engine pack-code` does that at set-up.

The code lacks what a running engine never reads: docstrings, annotations of functions, and the columns that tracebacks
underline. Line numbers and assertions stay.
"""

from __future__ import annotations

import ast
import itertools
import marshal
import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from types import CodeType, ModuleType

from engine.daemon.code_pack import PATH, Generated, Index, version_of

# Entries of a location table. Source: CPython, Objects/locations.md.
_ENTRY, _NO_COLUMN, _NO_LOCATION, _UNITS_MAX = 0x80, 13 << 3, 15 << 3, 8


def watch_generators() -> set[str]:
    """Return a set that gets the text of all generated functions which this process compiles from now on."""
    texts: set[str] = set()

    def note(event: str, arguments: tuple[object, ...]) -> None:
        match event, *arguments:
            case "compile", bytes(text), str(filename) if filename.startswith("<") and b"def " in text:
                texts.add(text.decode())

    sys.addaudithook(note)
    return texts


def write_pack(modules: Iterable[ModuleType], texts: Iterable[str] = (), path: str = PATH) -> None:
    """Replace the pack with one of those modules that have a source file. texts: generated code. Raises OSError."""
    generated: Generated = {
        text: marshal.dumps(compile(text, "", "exec", dont_inherit=True, optimize=0)) for text in sorted(texts)
    }
    index: Index = {}
    Path(path).parent.mkdir(0o755, exist_ok=True)
    # Root runs this code, so the umask must not let others write it. A .pyc file has the mode of its source.
    with open(f"{path}.new", "wb", opener=partial(os.open, mode=0o644)) as file:
        for spec in [vars(module).get("__spec__") for module in modules]:
            if spec and spec.has_location and spec.origin.endswith(".py"):
                relative = "/".join(Path(spec.origin).parts[-2 if spec.submodule_search_locations else -1 :])
                version, code = version_of(spec.origin), marshal.dumps(lean_code(spec.origin))
                index[spec.name] = relative, version, file.tell(), len(code)
                file.write(code)
        file.write(marshal.dumps((index, generated)) + file.tell().to_bytes(8))
        file.flush()
        os.fsync(file)
    os.replace(file.name, path)


def lean_code(source: str) -> CodeType:
    """Compile a file. The code does not know its folder. Raises OSError or SyntaxError."""
    tree = ast.parse(Path(source).read_bytes(), source)
    _strip(tree)
    return _without_columns(compile(tree, Path(source).name, "exec", dont_inherit=True, optimize=0))


def _strip(node: ast.AST) -> None:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
        node.value.value = " "  # still a text, because libraries append to docstrings or make up a missing one
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not any(map(_dispatches, node.decorator_list)):
        node.returns = None
        for argument in ast.iter_child_nodes(node.args):
            if isinstance(argument, ast.arg):
                argument.annotation = None
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            _strip(child)


def _dispatches(decorator: ast.expr) -> bool:
    """Whether it may be that of `functools.singledispatch`, which reads annotations."""
    return isinstance(decorator, ast.Attribute) and decorator.attr == "register"


def _without_columns(code: CodeType) -> CodeType:
    constants = tuple(_without_columns(each) if isinstance(each, CodeType) else each for each in code.co_consts)
    lean = code.replace(co_consts=constants, co_linetable=bytes(_location_table(code)))
    return lean if _lines(lean) == _lines(code) else code  # a later Python may have another format


def _lines(code: CodeType) -> list[tuple[int | None, int]]:
    """Return each line with the number of code units in a row that belong to it."""
    runs = itertools.groupby(code.co_lines(), lambda span: span[2])
    return [(line, sum(end - start for start, end, _ in spans) // 2) for line, spans in runs]


def _location_table(code: CodeType) -> Iterator[int]:
    last = code.co_firstlineno
    for line, units in _lines(code):
        for left in range(units, 0, -_UNITS_MAX):
            yield _ENTRY | (_NO_LOCATION if line is None else _NO_COLUMN) | min(left, _UNITS_MAX) - 1
            if line is not None:
                yield from _signed_varint(line - last)
                last = line


def _signed_varint(number: int) -> Iterator[int]:
    rest = abs(number) << 1 | (number < 0)
    while rest >= 64:
        yield 64 | rest & 63
        rest >>= 6
    yield rest
