"""Fingerprints of the code that folds events. Derived state is used only by the code that made it.

A fingerprint covers source files: for each aggregate and each projection, the modules of its functions or classes with
everything that they import of aggregates and projections, and for all of them the codec of stored events. An upgrade
that changes one aggregate therefore invalidates only the state derived from that one. This is coarser than version
numbers kept by hand, but it cannot be forgotten.
"""

import functools
import hashlib
import os
import re  # noqa: TID251 - it reads only the engine's own source files
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

import engine
from engine.aggregates.decider import Decider

_PACKAGE_PARENT = Path(engine.__file__).parents[1]
_FOLLOWED = ("engine.aggregates", "engine.lib.gocompat", "engine.projections")
_ALWAYS = ("engine.eventlog.codec", "engine.eventlog.upcasters")
_IMPORT = re.compile(
    rb"\n[ \t]*(?:lazy[ \t]+)?"
    rb"(?:from[ \t]+(engine[\w.]*)[ \t]+import[ \t]+(\([^)]*\)|[^\n]*)|import[ \t]+(engine[\w.]*))"
)
_NAME = re.compile(rb"(\w+)(?:[ \t]+as[ \t]+\w+)?")


def fingerprint_of(folding: Decider[Any] | type) -> str:
    """Return the hexadecimal fingerprint of a decider's folding code, or of a projection's class."""
    digest = hashlib.sha256(f"{sys.version_info[:2]} msgspec {msgspec.__version__}".encode())
    digest.update(b"".join(sorted(map(_digest, files_of(folding)))))
    return digest.hexdigest()


def files_of(folding: Decider[Any] | type) -> frozenset[Path]:
    """Return the source files that determine the result of a fold."""
    if isinstance(folding, Decider):
        items: Iterable[Any] = (folding.initial, folding.evolve, folding.terminal, *folding.events)
    else:
        items = folding.__mro__
    roots = {sys.modules[item.__module__].__file__ for item in items if item.__module__ not in ("builtins", "typing")}
    pending = [Path(file) for file in roots if file is not None]
    pending += [_required_file(module) for module in _ALWAYS]
    visited: set[Path] = set()
    while pending:
        file = pending.pop()
        if file not in visited:
            visited.add(file)
            pending += _imported_files(file)
    return frozenset(visited)


def _required_file(module: str) -> Path:
    """Return a module's file. A missing one is an error, or changes of a moved codec would go unnoticed."""
    file = _module_file(module)
    if file is None:
        raise LookupError(f"no module {module}")
    return file


@functools.cache
def _digest(file: Path) -> bytes:
    return hashlib.sha256(f"{file.name}\0".encode() + file.read_bytes()).digest()


@functools.cache
def _imported_files(file: Path) -> tuple[Path, ...]:
    """Return the followed modules that a file imports anywhere, also lazily."""
    modules: set[str] = set()
    for from_module, names, imported_module in _IMPORT.findall(b"\n" + file.read_bytes()):
        module = (from_module or imported_module).decode()
        modules.add(module)
        # An imported name may be a module: `from engine.aggregates import image`.
        if (package := _module_file(module)) is not None and package.name == "__init__.py":
            modules.update(f"{module}.{name.decode()}" for name in _NAME.findall(names))
    return tuple(
        path for module in modules if module.startswith(_FOLLOWED) and (path := _module_file(module)) is not None
    )


@functools.cache
def _module_file(module: str) -> Path | None:
    path = f"{_PACKAGE_PARENT}/{module.replace('.', '/')}"
    return next((Path(file) for file in (f"{path}.py", f"{path}/__init__.py") if os.path.isfile(file)), None)
