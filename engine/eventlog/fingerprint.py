"""Fingerprints of the code that folds events. Derived state is used only by the code that made it.

A fingerprint covers source files: for each aggregate and each projection, the modules of its functions or classes with
everything that they import of aggregates and projections, and for all of them the codec of stored events. An upgrade
that changes one aggregate therefore invalidates only the state derived from that one. This is coarser than version
numbers kept by hand, but it cannot be forgotten.
"""

from __future__ import annotations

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

_HOME = Path(engine.__file__).parents[1]
_FOLLOWED = ("engine.aggregates", "engine.gocompat", "engine.projections")
_ALWAYS = ("engine.eventlog.codec", "engine.eventlog.upcasters")
_IMPORT = re.compile(
    rb"\n[ \t]*(?:from[ \t]+(engine[\w.]*)[ \t]+import[ \t]+(\([^)]*\)|[^\n]*)|import[ \t]+(engine[\w.]*))"
)
_NAME = re.compile(rb"(\w+)(?:[ \t]+as[ \t]+\w+)?")


def fingerprint_of(folding: Decider[Any] | type) -> str:
    """Return the fingerprint as hexadecimal. folding: a decider (its `initial`, `evolve`, `terminal` and events), or
    the class of a projection."""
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
    waiting = [Path(file) for file in roots if file is not None]
    waiting += [_required(module) for module in _ALWAYS]
    found: set[Path] = set()
    while waiting:
        file = waiting.pop()
        if file not in found:
            found.add(file)
            waiting += _imported(file)
    return frozenset(found)


def _required(module: str) -> Path:
    """Raises LookupError for a missing module. Otherwise changes of the codec would go unnoticed after it was moved."""
    file = _file(module)
    if file is None:
        raise LookupError(f"no module {module}")
    return file


@functools.cache
def _digest(file: Path) -> bytes:
    return hashlib.sha256(f"{file.name}\0".encode() + file.read_bytes()).digest()


@functools.cache
def _imported(file: Path) -> tuple[Path, ...]:
    """Return the followed modules that a file imports anywhere."""
    modules: set[str] = set()
    for base, names, plain in _IMPORT.findall(b"\n" + file.read_bytes()):
        module = (base or plain).decode()
        modules.add(module)
        # An imported name may be a module: `from engine.aggregates import image`.
        if (package := _file(module)) is not None and package.name == "__init__.py":
            modules.update(f"{module}.{name.decode()}" for name in _NAME.findall(names))
    return tuple(found for module in modules if module.startswith(_FOLLOWED) and (found := _file(module)) is not None)


@functools.cache
def _file(module: str) -> Path | None:
    path = f"{_HOME}/{module.replace('.', '/')}"
    return next((Path(file) for file in (f"{path}.py", f"{path}/__init__.py") if os.path.isfile(file)), None)
