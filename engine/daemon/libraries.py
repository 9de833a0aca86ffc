"""Imports the engine's libraries without the parts that it never uses.

Several libraries import their command line, their test helpers or all their protocols with their first module. Those
imports are made lazy here. All others stay eager, so that a request neither waits for an import nor fails in one when
the engine has run out of file descriptors.
"""

import importlib
import sys

LIBRARIES = ("httpx", "pyroute2.netlink", "quart", "sqlite_utils")
_UNUSED_IMPORTERS = frozenset({"httpx._main", "quart.cli", "quart.testing"})
"""Modules whose own imports are all unused."""
_UNUSED = ("aiofiles", "click.testing", "dateutil", "hypercorn.asyncio", "pdb", "unittest")


def load() -> None:
    """Import the libraries. Call it before anything else imports them."""
    mode, former_filter = sys.get_lazy_imports(), sys.get_lazy_imports_filter()
    sys.set_lazy_imports("all")
    sys.set_lazy_imports_filter(_is_unused)
    try:
        for name in LIBRARIES:
            importlib.import_module(name)
    finally:
        sys.set_lazy_imports(mode)
        sys.set_lazy_imports_filter(former_filter)


def _is_unused(importer: str | None, name: str, _names: tuple[str, ...] | None) -> bool:
    return importer in _UNUSED_IMPORTERS or name.startswith(_UNUSED)
