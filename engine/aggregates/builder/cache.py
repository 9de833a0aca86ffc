"""The build cache: one stream that records the removal of cached step results and of build history entries.

This stream records only removals. Projections compute which results and history entries still exist, from the events of
the builds and from this stream (engine/projections/steps.py, builds.py).
"""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event

CACHE = "steps"


class DiscardResults(Command, frozen=True, kw_only=True):
    """Delete the results of build steps from the build cache.

    Attributes:
        why: A reason for users to read.
        parts: The ids of the file system snapshots that the steps wrote (`Step.parts`).
    """

    at: int
    why: str
    parts: tuple[str, ...]

    @property
    @override
    def key(self) -> str:
        return CACHE


class ForgetBuilds(Command, frozen=True, kw_only=True):
    """Remove builds that have ended from the history, by their references."""

    at: int
    references: tuple[str, ...]

    @property
    @override
    def key(self) -> str:
        return CACHE


class BuildsForgotten(Event, frozen=True, kw_only=True):
    """Builds were removed from the history with `docker buildx history rm`. Their events stay in the log."""

    NAME: ClassVar[str] = "build_cache.builds_forgotten"
    at: int
    references: tuple[str, ...]


class ResultsDiscarded(Event, frozen=True, kw_only=True):
    """Cached results are about to be deleted.

    The event is appended first. If a crash interrupts the deletion, the next engine start completes it.
    """

    NAME: ClassVar[str] = "build_cache.results_discarded"
    at: int
    why: str
    parts: tuple[str, ...]


class BuildCacheState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the build cache: a count of the steps' file system snapshots that were deleted from it."""

    key: str
    discarded: int = 0


def evolve(state: BuildCacheState, event: ResultsDiscarded | BuildsForgotten) -> BuildCacheState:
    if isinstance(event, BuildsForgotten):
        return state
    return BuildCacheState(key=state.key, discarded=state.discarded + len(event.parts))


def decide(_state: BuildCacheState, command: DiscardResults | ForgetBuilds) -> tuple[Event, ...]:
    """Return the events for a command; none if there is nothing to discard."""
    if isinstance(command, ForgetBuilds):
        return (BuildsForgotten(at=command.at, references=command.references),)
    return (ResultsDiscarded(at=command.at, why=command.why, parts=command.parts),) if command.parts else ()


DECIDER: Decider[BuildCacheState] = Decider(
    name="build_cache",
    initial=lambda key: BuildCacheState(key=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(DiscardResults, ForgetBuilds),
    events=(ResultsDiscarded, BuildsForgotten),
)
