"""The last transfers of build contexts and downloads, so that the next build fetches only what has changed.

Owns which snapshot belongs to which source, and discards a replaced snapshot when no build uses it any more. In memory
only: a start discards all of these snapshots.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable

import msgspec

from engine.builder.build import Build, ContextChanges
from engine.drivers.interfaces.build_trees import BuildTrees, SnapshotID
from engine.lib.clock import Clock

SOURCES_MAX = 128
"""A build has a source for each of its contexts and downloads."""


class CachedSource(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshot of a build context or a download.

    A context has the `session` that has last sent it, when that began (`sent_at`), and the files that had `changed`
    then. The other fields are set only for a download. Times are Unix times in ns.
    """

    snapshot: SnapshotID
    session: str = ""
    sent_at: int = 0
    changed: ContextChanges | None = None
    etag: str = ""
    digest: str = ""
    changed_at: int = 0
    filename: str = ""


class SourceCache:
    """The latest snapshot of each source, and how many builds use it."""

    def __init__(self, trees: BuildTrees, clock: Clock) -> None:
        self._trees = trees
        self._clock = clock
        self._latest: OrderedDict[str, CachedSource] = OrderedDict()
        self._users: Counter[SnapshotID] = Counter()
        self.used_at: dict[SnapshotID, int] = {}
        """The last use of each snapshot that is not discarded yet, ns."""

    def take(self, build: Build, key: str) -> CachedSource | None:
        """Return the last transfer of a source. Its snapshot stays until the build has ended."""
        if key in self._latest:
            self.keep(build, key, self._latest[key])
        return self._latest.get(key)

    def keep(self, build: Build, key: str, source: CachedSource) -> None:
        """Store the latest transfer of a source, and mark it as used by the build."""
        self._latest[key] = source
        self._latest.move_to_end(key)
        while len(self._latest) > SOURCES_MAX:
            self._latest.popitem(last=False)
        self._users[source.snapshot] += 1
        self.used_at[source.snapshot] = self._clock.now_ns()
        build.snapshots.add(source.snapshot)
        build.contexts_used.append(source.snapshot)

    async def release(self, build: Build) -> None:
        """Call after a build. Raises DriverError."""
        self._users -= Counter(build.contexts_used)
        await self.forget(())

    async def forget(self, snapshots: Iterable[SnapshotID]) -> None:
        """Discard these snapshots and the replaced ones, as soon as no build uses them. Raises DriverError."""
        unwanted = set(snapshots)
        self._latest = OrderedDict(
            (key, source) for key, source in self._latest.items() if source.snapshot not in unwanted
        )
        unused = sorted(
            self.used_at.keys() - {source.snapshot for source in self._latest.values()} - self._users.keys()
        )
        for snapshot in unused:
            del self.used_at[snapshot]
        for snapshot in unused:
            await self._trees.discard(snapshot)
