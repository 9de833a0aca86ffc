"""The history of builds, by the references that BuildKit's clients gave them: `docker buildx history`.

Builds without a reference (`POST /build`) are listed by their ids. The newest hundred finished builds are kept,
as far as they fit into KEPT_BYTES.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import BuildCancelled, BuildFailed, BuildFinished, BuildStarted, BuildStepDone
from engine.aggregates.builder.cache import BuildsForgotten
from engine.aggregates.decider import Recorded

KEPT = 100
KEPT_BYTES = 4 << 20


class PastBuild(msgspec.Struct, frozen=True, kw_only=True):
    """A running or finished build.

    Attributes:
        started_at: When the build started, as a Unix time in ns.
        ended_at: When the build ended, as a Unix time in ns; 0 while it runs.
        error: "" unless the build failed or was cancelled.
        steps: The number of finished steps.
        found: How many steps were found in the cache.
    """

    reference: str
    build_id: str
    frontend: str
    options: Mapping[str, str]
    names: tuple[str, ...]
    started_at: int
    ended_at: int = 0
    error: str = ""
    is_cancelled: bool = False
    steps: int = 0
    found: int = 0


class Builds:
    """A projection (base.Projection) from references to PastBuild."""

    name = "builds"
    kinds = frozenset(("build", "build_cache"))
    event_types = (BuildStarted, BuildStepDone, BuildFinished, BuildFailed, BuildCancelled, BuildsForgotten)

    def __init__(self) -> None:
        self._builds: dict[str, PastBuild] = {}
        """The builds by id, oldest first."""

    def apply(self, recorded: Recorded) -> None:
        event = recorded.event
        if isinstance(event, BuildStarted):
            self._builds[recorded.key] = PastBuild(
                reference=event.reference or recorded.key,
                build_id=recorded.key,
                frontend=event.frontend,
                options=event.options,
                names=event.names,
                started_at=event.at,
            )
            return
        if isinstance(event, BuildsForgotten):
            for other in self.all():
                if other.reference in event.references and other.ended_at:
                    del self._builds[other.build_id]
            return
        build = self._builds.get(recorded.key)
        if build is None:
            return
        match event:
            case BuildStepDone():
                cache_hits = build.found + (event.found or event.step.is_imported)
                self._builds[recorded.key] = replace(build, steps=build.steps + 1, found=cache_hits)
                return
            case BuildFinished():
                self._builds[recorded.key] = replace(build, ended_at=event.at)
            case BuildFailed():
                self._builds[recorded.key] = replace(build, ended_at=event.at, error=event.error)
            case BuildCancelled():
                self._builds[recorded.key] = replace(build, ended_at=event.at, error=event.why, is_cancelled=True)
        self._forget_surplus()

    def _forget_surplus(self) -> None:
        room = KEPT_BYTES
        for number, build in enumerate([build for build in reversed(self._builds.values()) if build.ended_at]):
            size = len(msgspec.msgpack.encode(build))
            if number < KEPT and size <= room:
                room -= size
            else:
                del self._builds[build.build_id]

    def get(self, build_id: str) -> PastBuild | None:
        return self._builds.get(build_id)

    def all(self) -> tuple[PastBuild, ...]:
        """Return all builds, oldest first."""
        return tuple(self._builds.values())

    def dump(self) -> object:
        return list(self._builds.values())

    def restore(self, dumped: bytes) -> None:
        self.reset()
        self._builds |= {build.build_id: build for build in msgspec.msgpack.decode(dumped, type=list[PastBuild])}

    def reset(self) -> None:
        self._builds.clear()
