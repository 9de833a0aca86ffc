"""Results of build steps by key, so that a new build can reuse them.

A result is dropped when its parts are discarded.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import BuildCancelled, BuildFailed, BuildFinished, BuildStepDone, Step
from engine.aggregates.builder.cache import ResultsDiscarded
from engine.aggregates.decider import Recorded
from engine.aggregates.image.image import ImageRemoved


class KeptStep(msgspec.Struct, frozen=True, kw_only=True):
    """The cached result of a build step.

    Attributes:
        created_at: When it was created, as a Unix time in ns.
        used_at: When it was last used, as a Unix time in ns.
        uses: How often the result was reused.
    """

    step: Step
    created_at: int
    used_at: int
    uses: int = 0


_Dumped = tuple[list[KeptStep], dict[str, set[str]], dict[str, frozenset[str]]]


class Steps:
    """A projection (base.Projection) of step key -> KeptStep."""

    name = "steps"
    kinds = frozenset(("build", "build_cache", "image"))
    event_types = (BuildStepDone, BuildFinished, BuildFailed, BuildCancelled, ResultsDiscarded, ImageRemoved)

    def __init__(self) -> None:
        self._by_key: dict[str, KeptStep] = {}
        self._by_part: dict[str, str] = {}
        self._of_build: dict[str, set[str]] = {}
        """Keys of the steps of builds in progress."""
        self._of_image: dict[str, frozenset[str]] = {}

    def apply(self, recorded: Recorded) -> None:
        event = recorded.event
        if isinstance(event, BuildStepDone):
            self._of_build.setdefault(recorded.key, set()).add(event.step.key)
            self._apply_step(event)
        elif isinstance(event, ResultsDiscarded):
            for part in event.parts:
                self._by_key.pop(self._by_part.pop(part, ""), None)
            discarded = set(event.parts)
            for step in [cached.step for cached in self._by_key.values() if not cached.step.parts]:  # merges
                if not all(map(discarded.isdisjoint, step.outputs)):
                    del self._by_key[step.key]
        elif isinstance(event, BuildFinished | BuildFailed | BuildCancelled):
            keys = frozenset(self._of_build.pop(recorded.key, ()))
            if isinstance(event, BuildFinished):
                self._of_image |= dict.fromkeys(event.images, keys)
        elif isinstance(event, ImageRemoved):
            self._of_image.pop(recorded.key, None)

    def _apply_step(self, event: BuildStepDone) -> None:
        """Keep a new result, or count the use of one.

        A key keeps the latest `not_before` that a build has seen. So a result goes out of date even if the newer one
        was imported without its files, and a slow import cannot bring an old result back.
        """
        before = self._by_key.get(event.step.key)
        if not event.found:
            kept = KeptStep(step=event.step, created_at=event.at, used_at=event.at)
        elif before is None:
            return
        elif before.step.run == event.step.run:
            kept = replace(before, used_at=event.at, uses=before.uses + 1)
        else:
            kept = before
        limits = (event.step.not_before, before.step.not_before if before is not None else 0)
        not_before = max((limit for limit in limits if limit <= event.at), default=0)
        self._put(replace(kept, step=replace(kept.step, not_before=not_before)))

    def _put(self, cached: KeptStep) -> None:
        """Store a result. The snapshots of an older one with the same key then have no key, and can be discarded."""
        before = self._by_key.get(cached.step.key)
        for part in before.step.parts if before is not None else ():
            self._by_part.pop(part, None)
        self._by_key[cached.step.key] = cached
        for part in cached.step.parts:
            self._by_part[part] = cached.step.key

    def get(self, key: str) -> KeptStep | None:
        return self._by_key.get(key)

    def of_part(self, part: str) -> KeptStep | None:
        """Return the step that wrote a part, or None if its result was dropped."""
        return self._by_key.get(self._by_part.get(part, ""))

    def outdated(self, is_source: Callable[[str], bool]) -> tuple[str, ...]:
        """Return the parts of results that lie on a part which is neither a result nor a source any more."""
        return tuple(
            part
            for cached in self._by_key.values()
            if not all(self.of_part(below) or is_source(below) for tree in cached.step.outputs for below in tree)
            for part in cached.step.parts
        )

    def of_image(self, image_id: str) -> frozenset[str]:
        """Return the keys of the steps of the last build that made an image."""
        return self._of_image.get(image_id, frozenset())

    def is_in_an_image(self, key: str) -> bool:
        """Whether a step belongs to an image that is here."""
        return any(key in keys for keys in self._of_image.values())

    def all(self) -> tuple[KeptStep, ...]:
        """Return all results, oldest first."""
        return tuple(self._by_key.values())

    def dump(self) -> object:
        return (list(self._by_key.values()), dict(self._of_build), dict(self._of_image))

    def restore(self, dumped: bytes) -> None:
        self.reset()
        cached_steps, self._of_build, self._of_image = msgspec.msgpack.decode(dumped, type=_Dumped)
        for cached in cached_steps:
            self._put(cached)

    def reset(self) -> None:
        for index in (self._by_key, self._by_part, self._of_build, self._of_image):
            index.clear()
