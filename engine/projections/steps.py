"""Results of build steps by key, so that a new build can reuse them.

A key has one result for each of its runs. A result is dropped when its parts are discarded.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import (
    BuildCancelled,
    BuildFailed,
    BuildFinished,
    BuildStepDone,
    Step,
    refresh_times,
)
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


REFRESHES_MAX = 10_000
"""The times of so many refreshed steps are remembered. The results that they outdate are discarded long before."""
PINNED_INPUTS_MAX = 32
"""The limit for one result. Each commit of a repository that has the same files adds an entry."""


class _BuiltImage(msgspec.Struct, frozen=True):
    """The results that the last build of an image has used, in all stages, and the snapshots in its layers."""

    results: frozenset[str] = frozenset()
    snapshots: frozenset[str] = frozenset()


_Dumped = tuple[list[KeptStep], dict[str, dict[str, bool]], dict[str, _BuiltImage], list[tuple[str, int]]]


class Steps:
    """A projection (base.Projection) of the results of steps, which it names by `Step.result_id`."""

    name = "steps"
    kinds = frozenset(("build", "build_cache", "image"))
    event_types = (BuildStepDone, BuildFinished, BuildFailed, BuildCancelled, ResultsDiscarded, ImageRemoved)

    def __init__(self) -> None:
        self._results: dict[str, KeptStep] = {}
        """Oldest first, so each comes after those on which it lies."""
        self._by_key: dict[str, list[str]] = {}
        self._by_part: dict[str, str] = {}
        self._by_pinned_input: dict[str, set[str]] = {}
        self._of_build: dict[str, dict[str, bool]] = {}
        """The results of each build in progress, and whether it has made them because of `--no-cache`."""
        self._of_image: dict[str, _BuiltImage] = {}
        self._refreshed_at: dict[str, int] = {}
        """By `Step.refresh_key`, least recently used first."""

    def apply(self, recorded: Recorded) -> None:
        match event := recorded.event:
            case BuildStepDone():
                self._of_build.setdefault(recorded.key, {})[event.step.result_id] = event.step.ignores_cache
                self._apply_step(event)
            case ResultsDiscarded():
                self._discard(set(event.parts))
            case BuildFinished():
                results = self._of_build.pop(recorded.key, {})
                self._confirm(results, event.at)
                self._of_image |= dict.fromkeys(
                    event.images, _BuiltImage(frozenset(results), frozenset(event.snapshots))
                )
            case BuildFailed() | BuildCancelled():
                self._of_build.pop(recorded.key, None)
            case ImageRemoved():
                self._of_image.pop(recorded.key, None)

    def _apply_step(self, event: BuildStepDone) -> None:
        """Keep a new result, or count the use of one.

        An imported refresh is noted even if its files were never fetched, so that the older local result stays out of
        date in builds that import nothing.
        """
        step = event.step
        if not event.found:
            self._put(KeptStep(step=step, created_at=event.at, used_at=event.at))
        elif (before := self._results.get(step.result_id)) is not None:
            latest = list({**before.step.pinned_inputs, **step.pinned_inputs}.items())[-PINNED_INPUTS_MAX:]
            used = replace(before.step, pinned_inputs=dict(latest))
            self._results[step.result_id] = replace(before, step=used, used_at=event.at, uses=before.uses + 1)
            self._forget_pinned_inputs(before.step)
            self._index_pinned_inputs(used)
        if step.not_before:
            self._note_refresh(step.refresh_key, step.not_before, event.at)

    def _confirm(self, results: Mapping[str, bool], now: int) -> None:
        """Note that a build with these results has succeeded."""
        refreshed = []
        for result_id, is_refresh in results.items():
            if (kept := self._results.get(result_id)) is not None:
                self._results[result_id] = replace(kept, step=replace(kept.step, is_provisional=False))
                if is_refresh:
                    refreshed.append(kept.step)
        for refresh_key, at in refresh_times(refreshed).items():
            self._note_refresh(refresh_key, at, now)

    def _note_refresh(self, refresh_key: str, at: int, now: int) -> None:
        times = (at, self._refreshed_at.pop(refresh_key, 0))
        self._refreshed_at[refresh_key] = max((time for time in times if time <= now), default=0)
        if len(self._refreshed_at) > REFRESHES_MAX:
            del self._refreshed_at[next(iter(self._refreshed_at))]

    def _put(self, kept: KeptStep) -> None:
        """Store a result. The snapshots of an earlier copy of it then belong to no result, and can be discarded."""
        result_id = kept.step.result_id
        if (before := self._results.get(result_id)) is not None:
            self._remove(before.step)
        self._results[result_id] = kept
        self._by_key.setdefault(kept.step.key, []).append(result_id)
        self._by_part |= dict.fromkeys(kept.step.parts, result_id)
        self._index_pinned_inputs(kept.step)

    def _index_pinned_inputs(self, step: Step) -> None:
        for name in step.pinned_inputs:
            self._by_pinned_input.setdefault(name, set()).add(step.result_id)

    def _forget_pinned_inputs(self, step: Step) -> None:
        for name in step.pinned_inputs:
            self._by_pinned_input[name].remove(step.result_id)
            if not self._by_pinned_input[name]:
                del self._by_pinned_input[name]

    def _discard(self, parts: set[str]) -> None:
        for step in [kept.step for kept in self._results.values()]:
            own = step.parts or _snapshots_of(step)  # a merge has no parts
            if not parts.isdisjoint(own):
                self._remove(step)

    def _remove(self, step: Step) -> None:
        del self._results[step.result_id]
        self._by_key[step.key].remove(step.result_id)
        if not self._by_key[step.key]:
            del self._by_key[step.key]
        for part in step.parts:
            self._by_part.pop(part, None)
        self._forget_pinned_inputs(step)

    def pinned_input(self, name: str) -> str | None:
        """Return an entry of `Step.pinned_inputs` from any result that has it."""
        result_ids = self._by_pinned_input.get(name)
        return self._results[min(result_ids)].step.pinned_inputs[name] if result_ids else None

    def of_key(self, key: str) -> list[Step]:
        """Return the results with a key, in the order in which the engine got them."""
        return [self._results[result_id].step for result_id in self._by_key.get(key, ())]

    def of_part(self, part: str) -> KeptStep | None:
        """Return the step that wrote a part, or None if its result was dropped."""
        return self._results.get(self._by_part.get(part, ""))

    def refreshed_at(self, refresh_key: str) -> int:
        """Return the time of the latest refresh of a step, as a Unix time in ns; 0 if none is known."""
        return self._refreshed_at.get(refresh_key, 0)

    def outdated(self, is_source: Callable[[str], bool], in_use: Iterable[str] = ()) -> tuple[str, ...]:
        """Return the parts of the results that are of no further use.

        Those are the results that are superseded, those that lie on a part which is neither a result nor a source any
        more, and the earlier runs of a file operation on which nothing lies, unless their parts are `in_use`.
        """
        in_progress = {result_id for results in self._of_build.values() for result_id in results}
        steps = [kept.step for kept in self._results.values()]
        superseded = (step for step in steps if step.result_id not in in_progress and self._is_superseded(step))
        remaining = self._by_part.keys() - {part for step in superseded for part in step.parts}
        outdated: list[str] = []
        needed = set(in_use)
        for step in reversed(steps):
            snapshots = _snapshots_of(step)
            is_complete = all(snapshot in remaining or is_source(snapshot) for snapshot in snapshots)
            is_needed = step.result_id in in_progress or not needed.isdisjoint(step.parts) or not self._is_spare(step)
            if not (is_complete and is_needed):
                outdated += step.parts
            elif step.parts:
                needed.update(snapshots)
        return tuple(outdated)

    def _is_superseded(self, step: Step) -> bool:
        """Whether a refresh has outdated a result, or it is from a failed refresh and its key had a result before."""
        if step.ignores_cache and step.is_provisional:
            first = next((other for other in self.of_key(step.key) if other.made_at), step)
            if first.run != step.run:
                return True
        return step.made_at < self.refreshed_at(step.refresh_key)

    def _is_spare(self, step: Step) -> bool:
        """Whether a successful build has used a later run of a file operation, which has the same files."""
        latest = self._results[self._by_key[step.key][-1]].step
        return not step.refresh_key and latest.run != step.run and not latest.is_provisional

    def of_image(self, image_id: str) -> frozenset[str]:
        """Return the results that the last build of an image has used."""
        return self._of_image.get(image_id, _BuiltImage()).results

    def snapshots_in_images(self) -> set[str]:
        """Return the snapshots that are layers of the images that are here. Other stages of their builds are not."""
        return {snapshot for image in self._of_image.values() for snapshot in image.snapshots}

    def all(self) -> tuple[KeptStep, ...]:
        """Return all results, oldest first."""
        return tuple(self._results.values())

    def dump(self) -> object:
        of_build = {build_id: dict(results) for build_id, results in self._of_build.items()}
        return (list(self._results.values()), of_build, dict(self._of_image), list(self._refreshed_at.items()))

    def restore(self, dumped: bytes) -> None:
        self.reset()
        results, self._of_build, self._of_image, refreshes = msgspec.msgpack.decode(dumped, type=_Dumped)
        self._refreshed_at = dict(refreshes)
        for kept in results:
            self._put(kept)

    def reset(self) -> None:
        for index in (self._results, self._by_key, self._by_part, self._of_build, self._of_image, self._refreshed_at):
            index.clear()
        self._by_pinned_input.clear()


def _snapshots_of(step: Step) -> set[str]:
    return {snapshot for tree in (step.parts, *step.outputs) for snapshot in tree}
