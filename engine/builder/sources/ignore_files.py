"""Checks the ignore files that others apply: a frontend's image, or the client of the classic builder."""

from collections.abc import Sequence

from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.formats.llb.ignore import TEXT_LENGTH_MAX, check_encoding
from engine.lib.errors import Rejected


async def encoding_error(trees: BuildTrees, tree: Tree, paths: Sequence[str]) -> str:
    """Return why one of these ignore files cannot work; "" if all that exist can. Raises DriverError."""
    files = await trees.read(tree, paths, length=TEXT_LENGTH_MAX) if paths else {}
    for path, data in files.items():
        try:
            check_encoding(data)
        except Rejected as error:
            return f"failed parsing {path}: {error}"
    return ""
