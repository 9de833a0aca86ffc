"""Records when problems of the engine or its host, such as a full disk, appear and disappear.

Such a problem is called a condition. All these events are in one stream, `conditions:host`.

| state of a condition | it is reported | event |
|---|---|---|
| unknown | yes | `conditions.raised` |
| open | yes, with another severity or revision | `conditions.raised` |
| open | yes, with the same ones | none, even if its cause has other numbers now |
| open | no | `conditions.cleared` |
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.condition import Condition

HOST = "host"


class ReportConditions(Command, frozen=True, kw_only=True):
    """Report all current problems of the engine and its host. A recorded problem that is not listed is cleared."""

    conditions: tuple[Condition, ...]

    @property
    @override
    def key(self) -> str:
        return HOST


class ConditionRaised(Event, frozen=True, kw_only=True):
    """A problem of the engine or its host has appeared, or a known one has a new severity or `revision`."""

    NAME: ClassVar[str] = "conditions.raised"
    condition: Condition


class ConditionCleared(Event, frozen=True, kw_only=True):
    """A problem of the engine or its host, such as a full disk, no longer exists."""

    NAME: ClassVar[str] = "conditions.cleared"
    condition: Condition


class ConditionsState(msgspec.Struct, frozen=True, kw_only=True):
    """The current problems of the engine and its host, by `Condition.key`."""

    host: str
    open: Mapping[str, Condition] = {}


def evolve(state: ConditionsState, event: ConditionRaised | ConditionCleared) -> ConditionsState:
    match event:
        case ConditionRaised(condition=condition):
            return replace(state, open={**state.open, condition.key: condition})
        case ConditionCleared(condition=condition):
            return replace(state, open={key: other for key, other in state.open.items() if key != condition.key})
        case _:
            assert_never(event)


def decide(state: ConditionsState, command: ReportConditions) -> tuple[Event, ...]:
    reported = {condition.key: condition for condition in command.conditions}
    events: list[Event] = [ConditionCleared(condition=old) for key, old in state.open.items() if key not in reported]
    for key, condition in reported.items():
        old = state.open.get(key)
        if old is None or (old.severity, old.revision) != (condition.severity, condition.revision):
            events.append(ConditionRaised(condition=condition))
    return tuple(events)


DECIDER: Decider[ConditionsState] = Decider(
    name="conditions",
    initial=lambda key: ConditionsState(host=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(ReportConditions,),
    events=(ConditionRaised, ConditionCleared),
)
