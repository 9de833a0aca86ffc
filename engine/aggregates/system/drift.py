"""Records drift: differences between what the event log says and what exists on the host, such as a missing bridge.

The stream `drift:host` has these differences and their repairs. Differences are recorded as part of a repair; a check
alone appends no event.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.drift import Difference

HOST = "host"


class DriftCommand(Command, frozen=True, kw_only=True):
    @property
    @override
    def key(self) -> str:
        return HOST


class ReportDrift(DriftCommand, frozen=True, kw_only=True):
    """Report differences between the event log and the host, such as a missing bridge, before repairing them.

    Attributes:
        partial: The check covered only a part of the host, so recorded differences that it does not list may still
            exist.
    """

    at: int
    differences: tuple[Difference, ...]
    partial: bool = False


class ReportRepaired(DriftCommand, frozen=True, kw_only=True):
    at: int
    difference: Difference


class ReportUnmended(DriftCommand, frozen=True, kw_only=True):
    """Report that a difference between the event log and the host remains.

    The repair has failed, is not possible, or needs a user's consent. `error` says which.
    """

    at: int
    difference: Difference
    error: str


class DriftFound(Event, frozen=True, kw_only=True):
    """The host differs from the event log, for example by a missing bridge."""

    NAME: ClassVar[str] = "drift.found"
    at: int
    differences: tuple[Difference, ...]


class DriftRepaired(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "drift.mended"
    at: int
    difference: Difference


class DriftLeft(Event, frozen=True, kw_only=True):
    """A difference between the event log and the host was not repaired. `error` says why."""

    NAME: ClassVar[str] = "drift.left"
    at: int
    difference: Difference
    error: str


class DriftEnded(Event, frozen=True, kw_only=True):
    """These differences between the event log and the host are gone, although no repair was recorded.

    For example, somebody else repaired them, or the engine did and crashed before it could record that.
    """

    NAME: ClassVar[str] = "drift.ended"
    at: int
    differences: tuple[Difference, ...]


DriftEvent = DriftFound | DriftRepaired | DriftLeft | DriftEnded


class DriftState(msgspec.Struct, frozen=True, kw_only=True):
    """The unrepaired differences between the event log and the host (`open`), and a count of repairs (`mended`)."""

    host: str
    open: Mapping[str, Difference] = {}
    mended: int = 0


def initial(key: str) -> DriftState:
    return DriftState(host=key)


def evolve(state: DriftState, event: DriftEvent) -> DriftState:
    match event:
        case DriftFound():
            return replace(
                state, open={**state.open, **{difference.key: difference for difference in event.differences}}
            )
        case DriftRepaired():
            return replace(state, open=_without(state, (event.difference,)), mended=state.mended + 1)
        case DriftLeft():
            return state
        case DriftEnded():
            return replace(state, open=_without(state, event.differences))
        case _:
            assert_never(event)


def _without(state: DriftState, differences: tuple[Difference, ...]) -> dict[str, Difference]:
    keys = {difference.key for difference in differences}
    return {key: difference for key, difference in state.open.items() if key not in keys}


DriftCommands = ReportDrift | ReportRepaired | ReportUnmended


def decide(state: DriftState, command: DriftCommands) -> tuple[Event, ...]:
    match command:
        case ReportDrift():
            reported = {difference.key: difference for difference in command.differences}
            new = tuple(difference for key, difference in reported.items() if state.open.get(key) != difference)
            ended = tuple(difference for key, difference in state.open.items() if key not in reported)
            events: list[Event] = []
            if ended and not command.partial:
                events.append(DriftEnded(at=command.at, differences=ended))
            if new:
                events.append(DriftFound(at=command.at, differences=new))
            return tuple(events)
        case ReportRepaired():
            is_open = command.difference.key in state.open
            return (DriftRepaired(at=command.at, difference=command.difference),) if is_open else ()
        case ReportUnmended():
            is_open = command.difference.key in state.open
            unrepaired = DriftLeft(at=command.at, difference=command.difference, error=command.error)
            return (unrepaired,) if is_open else ()
        case _:
            assert_never(command)


DECIDER: Decider[DriftState] = Decider(
    name="drift",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=DriftCommands.__args__,
    events=DriftEvent.__args__,
)
