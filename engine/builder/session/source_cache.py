"""The last transfers of build contexts and downloads, so that the next build fetches only what has changed.

Owns which part belongs to which source, and discards a replaced part when no build uses it any more. In memory only: a
start discards all of these parts.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable

import msgspec

from engine.builder.build import Build
from engine.clock import Clock
from engine.drivers.interfaces.build_trees import BuildTrees, SnapshotID

SOURCES_KEPT = 128
"""A build has one for each of its contexts and downloads."""


class KeptSource(msgspec.Struct, frozen=True, kw_only=True):
    """The other fields are those of a download. changed_at: ns."""

    part: SnapshotID
    etag: str = ""
    digest: str = ""
    changed_at: int = 0
    filename: str = ""


class KeptSources:
    def __init__(self, trees: BuildTrees, clock: Clock) -> None:
        self._trees = trees
        self._clock = clock
        self._latest: OrderedDict[str, KeptSource] = OrderedDict()
        self._users: Counter[SnapshotID] = Counter()
        self.used_at: dict[SnapshotID, int] = {}
        """The last use of each part that is not discarded yet, ns."""

    def take(self, build: Build, key: str) -> KeptSource | None:
        """Return the last transfer of a source. Its part stays until the build has ended."""
        if key in self._latest:
            self.keep(build, key, self._latest[key])
        return self._latest.get(key)

    def keep(self, build: Build, key: str, source: KeptSource) -> None:
        self._latest[key] = source
        self._latest.move_to_end(key)
        while len(self._latest) > SOURCES_KEPT:
            self._latest.popitem(last=False)
        self._users[source.part] += 1
        self.used_at[source.part] = self._clock.now_ns()
        build.parts.add(source.part)
        build.contexts_used.append(source.part)

    async def release(self, build: Build) -> None:
        """Call after a build. Raises DriverError."""
        self._users -= Counter(build.contexts_used)
        await self.forget(())

    async def forget(self, parts: Iterable[SnapshotID]) -> None:
        """Discard these parts and the replaced ones, as soon as no build uses them. Raises DriverError."""
        unwanted = set(parts)
        self._latest = OrderedDict(one for one in self._latest.items() if one[1].part not in unwanted)
        gone = sorted(self.used_at.keys() - {one.part for one in self._latest.values()} - self._users.keys())
        for part in gone:
            del self.used_at[part]
        for part in gone:
            await self._trees.discard(part)
