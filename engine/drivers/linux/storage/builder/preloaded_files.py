"""Small files that a worker returned with a received snapshot, so that reading them needs no further worker."""

import base64
from collections.abc import Mapping, Sequence

from engine.drivers.interfaces.build_trees import SnapshotID, Tree

PATHS_MAX = 8
"""The most paths of one snapshot."""
SNAPSHOTS_MAX = 32


class PreloadedFiles:
    """The files of the most recently received snapshots. A snapshot never changes, so they cannot become stale."""

    def __init__(self) -> None:
        self._snapshots: dict[SnapshotID, Mapping[str, str | None]] = {}

    def add(self, snapshot: SnapshotID, contents: Mapping[str, str | None]) -> None:
        """Remember the result of `read_small_files`."""
        if contents:
            self._snapshots[snapshot] = contents
        if len(self._snapshots) > SNAPSHOTS_MAX:
            del self._snapshots[next(iter(self._snapshots))]

    def remove(self, snapshot: SnapshotID) -> None:
        self._snapshots.pop(snapshot, None)

    def read(self, tree: Tree, paths: Sequence[str], offset: int, length: int) -> dict[str, bytes] | None:
        """Like `BuildTrees.read`, but return None unless all of the paths were preloaded."""
        contents = self._snapshots.get(tree[0]) if len(tree) == 1 else None
        if contents is None or not contents.keys() >= set(paths):
            return None
        end = offset + length if length else None
        return {path: base64.b64decode(data)[offset:end] for path in paths if (data := contents[path]) is not None}
