"""Results of build steps by key, so that a new build can reuse them.

A result is dropped when its parts are discarded.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from engine.aggregates.builder.build import BuildCancelled, BuildFailed, BuildFinished, BuildStepDone, Step
from engine.aggregates.builder.cache import ResultsDiscarded
from engine.aggregates.decider import Recorded
from engine.aggregates.image.image import ImageRemoved


class KeptStep(msgspec.Struct, frozen=True, kw_only=True):
    """created_at, used_at: ns. uses: how often the result was reused."""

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
        self._kept: dict[str, KeptStep] = {}
        self._by_part: dict[str, str] = {}
        self._of_build: dict[str, set[str]] = {}
        """Keys of the steps of builds in progress."""
        self._of_image: dict[str, frozenset[str]] = {}

    def apply(self, recorded: Recorded) -> None:
        event = recorded.event
        if isinstance(event, BuildStepDone):
            self._of_build.setdefault(recorded.key, set()).add(event.step.key)
            before = self._kept.get(event.step.key)
            if before is not None and event.found:
                self._put(msgspec.structs.replace(before, used_at=event.at, uses=before.uses + 1))
            elif not event.found:
                self._put(KeptStep(step=event.step, created_at=event.at, used_at=event.at))
        elif isinstance(event, ResultsDiscarded):
            for part in event.parts:
                self._kept.pop(self._by_part.pop(part, ""), None)
            gone = set(event.parts)
            for step in [kept.step for kept in self._kept.values() if not kept.step.parts]:  # merges
                if not all(map(gone.isdisjoint, step.outputs)):
                    del self._kept[step.key]
        elif isinstance(event, BuildFinished | BuildFailed | BuildCancelled):
            keys = frozenset(self._of_build.pop(recorded.key, ()))
            if isinstance(event, BuildFinished):
                self._of_image |= dict.fromkeys(event.images, keys)
        elif isinstance(event, ImageRemoved):
            self._of_image.pop(recorded.key, None)

    def _put(self, kept: KeptStep) -> None:
        """Store a result. It replaces an older one with the same key, whose parts then have no key and can be
        discarded."""
        before = self._kept.get(kept.step.key)
        for part in before.step.parts if before is not None else ():
            self._by_part.pop(part, None)
        self._kept[kept.step.key] = kept
        for part in kept.step.parts:
            self._by_part[part] = kept.step.key

    def get(self, key: str) -> KeptStep | None:
        return self._kept.get(key)

    def of_part(self, part: str) -> KeptStep | None:
        """Return the step that wrote a part, or None if its result was dropped."""
        return self._kept.get(self._by_part.get(part, ""))

    def outdated(self, is_source: Callable[[str], bool]) -> tuple[str, ...]:
        """Return the parts of results that lie on a part which is neither a result nor a source any more."""
        return tuple(
            part
            for kept in self._kept.values()
            if not all(self.of_part(below) or is_source(below) for tree in kept.step.outputs for below in tree)
            for part in kept.step.parts
        )

    def of_image(self, image_id: str) -> frozenset[str]:
        """Return the keys of the steps of the last build that made an image."""
        return self._of_image.get(image_id, frozenset())

    def is_in_an_image(self, key: str) -> bool:
        """Whether a step belongs to an image that is here."""
        return any(key in keys for keys in self._of_image.values())

    def all(self) -> tuple[KeptStep, ...]:
        """Return all results, oldest first."""
        return tuple(self._kept.values())

    def dump(self) -> object:
        return (list(self._kept.values()), dict(self._of_build), dict(self._of_image))

    def restore(self, dumped: bytes) -> None:
        self.reset()
        found = msgspec.msgpack.decode(dumped, type=_Dumped)
        for kept in found[0]:
            self._put(kept)
        self._of_build, self._of_image = found[1], found[2]

    def reset(self) -> None:
        for each in (self._kept, self._by_part, self._of_build, self._of_image):
            each.clear()
