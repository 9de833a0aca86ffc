"""Prunes: one stream for each kind of object (`container`, `image`, ...), with the space that each prune reclaimed.

The removal of each object has its own event.
"""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event


class ReportPruned(Command, frozen=True, kw_only=True):
    """A prune has ended. `kind` is `container`, `image`, `volume`, `network` or `builder`."""

    kind: str
    reclaimed_bytes: int

    @property
    @override
    def key(self) -> str:
        return self.kind


class Pruned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "prune.done"
    reclaimed_bytes: int


class PruneState(msgspec.Struct, frozen=True, kw_only=True):
    """The number of prunes of one kind, and the bytes that they have reclaimed in all."""

    kind: str
    count: int = 0
    reclaimed_bytes: int = 0


def evolve(state: PruneState, event: Pruned) -> PruneState:
    return PruneState(
        kind=state.kind, count=state.count + 1, reclaimed_bytes=state.reclaimed_bytes + event.reclaimed_bytes
    )


def decide(_state: PruneState, command: ReportPruned) -> tuple[Event, ...]:
    return (Pruned(reclaimed_bytes=command.reclaimed_bytes),)


DECIDER: Decider[PruneState] = Decider(
    name="prune",
    initial=lambda key: PruneState(kind=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(ReportPruned,),
    events=(Pruned,),
)
