"""Small files that a worker returned with the part that it received, so that reading them needs no further worker."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence

from engine.drivers.interfaces.build_trees import Part, Tree

PATHS_MAX = 8
"""Of one part."""
PARTS_MAX = 32


class PreloadedFiles:
    """The files of the most recently received parts. A part never changes, so they cannot become stale."""

    def __init__(self) -> None:
        self._parts: dict[Part, Mapping[str, str | None]] = {}

    def add(self, part: Part, contents: Mapping[str, str | None]) -> None:
        """Remember the result of `read_small_files`."""
        if contents:
            self._parts[part] = contents
        if len(self._parts) > PARTS_MAX:
            del self._parts[next(iter(self._parts))]

    def remove(self, part: Part) -> None:
        self._parts.pop(part, None)

    def read(self, tree: Tree, paths: Sequence[str], offset: int, length: int) -> dict[str, bytes] | None:
        """Like `BuildTrees.read`, but return None unless all of the paths were preloaded."""
        contents = self._parts.get(tree[0]) if len(tree) == 1 else None
        if contents is None or not contents.keys() >= set(paths):
            return None
        end = offset + length if length else None
        return {path: base64.b64decode(data)[offset:end] for path in paths if (data := contents[path]) is not None}
