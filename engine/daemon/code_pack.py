"""Imports the modules of an engine's start from one file, which has their bytecode without documentation.

That saves a fifth of the start and 4 MiB (docs/decisions/0032-a-code-pack.md). code_packer.py writes it at set-up.
It is a cache, like the other files in `__pycache__`: a module that it lacks, or whose source has changed since, is
imported as usual.

dataclasses and attrs write the methods of their classes as text and compile it, for a tenth of the imports' time. The
pack has that code too, under its text.

The file has the marshalled code of each module, then the marshalled pair of `Index` and `Generated`, then the offset
of that in eight bytes.
This module imports little, because its own imports cannot come from the pack.
"""

from __future__ import annotations

import _imp
import marshal
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import MAGIC_NUMBER
from types import CodeType, ModuleType

PATH = f"{os.path.dirname(__file__)}/__pycache__/start.{MAGIC_NUMBER.hex()}.pack"
Index = dict[str, tuple[str, tuple[int, int], int, int]]
"""By module: its source file, relative to its parent package; `version_of` that; offset and length of its code."""
Generated = dict[str, bytes]
"""Marshalled code by its text."""
_generated: Generated = {}


def version_of(source: str) -> tuple[int, int]:
    """Return size and second of the last change, which Python also compares for a .pyc file. Raises OSError."""
    found = os.stat(source)
    return found.st_size, int(found.st_mtime)


@contextmanager
def packed(path: str = PATH) -> Iterator[None]:
    """Let imports inside the block use the pack, if there is a readable one."""
    with ExitStack() as stack:
        with suppress(OSError, EOFError, ValueError, TypeError):
            file = stack.enter_context(open(path, "rb"))
            file.seek(-8, os.SEEK_END)
            file.seek(int.from_bytes(file.read()))
            index, generated = marshal.loads(file.read())  # noqa: S302 - installed code
            stack.callback(_generated.clear)
            _generated.update(generated)
            sys.meta_path.insert(0, finder := _Finder(file.fileno(), dict(index)))
            stack.callback(sys.meta_path.remove, finder)
        yield


class _Finder:
    def __init__(self, fd: int, index: Index) -> None:
        self._fd, self._index = fd, index

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        try:
            file, version, offset, length = self._index[name]
            source = f"{path[0]}/{file}" if path else getattr(PathFinder.find_spec(name), "origin", "")
            if version_of(source) != version:
                return None
            code = marshal.loads(os.pread(self._fd, length, offset))  # noqa: S302 - installed code
            _imp._fix_co_filename(code, source)  # type: ignore[attr-defined]  # as importlib does for a .pyc file
        except (KeyError, OSError, EOFError, ValueError, TypeError):
            return None
        spec = _Spec(name, _Loader(name, source, code), origin=source)
        spec.has_location = True
        if file.endswith("/__init__.py"):
            spec.submodule_search_locations = [os.path.dirname(source)]
        return spec


class _Spec(ModuleSpec):
    cached = None


class _Loader(SourceFileLoader):
    """Like the usual loader, it gives tracebacks the source and packages their data."""

    def __init__(self, name: str, source: str, code: CodeType) -> None:
        super().__init__(name, source)
        self._code: CodeType | None = code

    def get_code(self, fullname: str) -> CodeType | None:
        code, self._code = self._code, None
        return code or super().get_code(fullname)

    def exec_module(self, module: ModuleType) -> None:
        vars(module).update(_BUILTINS.get(self.name, {}))
        super().exec_module(module)


def _compile(text: str, filename: str, mode: str) -> CodeType:
    if mode != "exec" or text not in _generated:
        code: CodeType = compile(text, filename, mode, dont_inherit=True)
        return code
    code = marshal.loads(_generated[text])  # noqa: S302 - installed code
    _imp._fix_co_filename(code, filename)  # type: ignore[attr-defined]
    return code


def _exec(text: str, scope: dict[str, object], local_scope: dict[str, object]) -> None:
    exec(_compile(text, "<string>", "exec"), scope, local_scope)  # noqa: S102 - what the caller would have done


_BUILTINS: dict[str, dict[str, object]] = {"attr._make": {"compile": _compile}, "dataclasses": {"exec": _exec}}
"""By module: the functions with which it finds its generated code in the pack."""
